//! Failure domains, their maintenance, and the dry run of an ejection.

use bb_testkit::ServerSpec;

use crate::salvage::bbadm;
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

fn in_domains(names: &[&str]) -> TestCluster {
    let named = |name: &&str| ServerSpec { domain: Some((*name).to_owned()), ..server(1, 96) };
    let cluster = TestCluster::started(spec(names.iter().map(named).collect()));
    cluster.wait_until_full(90);
    cluster
}

#[test]
fn real_domain_stops_for_maintenance_while_all_files_stay_readable() {
    let mut cluster = in_domains(&["a", "a", "b", "b", "c", "c"]);
    cluster.wait_until_balanced(90).unwrap();
    let client = cluster.client(60);
    for seed in 0..20 {
        write(&client, &format!("/{seed}"), &bytes(seed, 1 << 20)).unwrap();
    }
    cluster.wait("the groups are spread", 90, |status| status["domains"]["survives_loss"] == true);
    assert!(bbadm(&cluster, 0, "cluster eject 3 --dry-run").contains("can be ejected"));
    assert_eq!(cluster.status()["nodes"][2]["state"], "active");
    assert!(bbadm(&cluster, 1, "cluster domain stop A --for 1h").contains("are a, b, c"));
    bbadm(&cluster, 2, "cluster domain stop a --for 2");

    bbadm(&cluster, 0, "cluster domain stop a --for 1h");
    for server in &mut cluster.servers[..2] {
        assert!(server.wait_for_exit(30).unwrap().success());
    }
    for seed in 0..20 {
        assert!(read(&client, &format!("/{seed}")) == bytes(seed, 1 << 20));
    }
    write(&client, "/meanwhile", &bytes(20, 1 << 20)).unwrap();
    cluster.wait_until_failed_over(0, 30);
    cluster.wait_until_failed_over(1, 30);
    assert!(bbadm(&cluster, 1, "cluster domain stop b --for 1h").contains("would be unreadable"));
    assert!(bbadm(&cluster, 1, "cluster eject 3 --dry-run --json").contains("lost_groups"));
    assert!(cluster.status()["problems"].to_string().contains("node 1 is down for maintenance"));
    let left = || cluster.status()["domains"]["list"][0]["maintenance_seconds"].as_u64();
    assert!(left() > Some(3000));
    bbadm(&cluster, 0, "cluster domain resume a");
    assert_eq!(left(), Some(0));
    cluster.start(0);
    cluster.start(1);
    cluster.wait_until_full(90);
}

#[test]
fn real_status_says_what_too_few_domains_survive() {
    let cluster = in_domains(&["a", "a", "A"]);
    write(&cluster.client(60), "/f", &bytes(1, 1 << 20)).unwrap();
    cluster.wait("the status warns", 60, |status| {
        let warnings = status["warnings"].to_string();
        status["domains"]["survives_loss"] == false
            && status["domains"]["exposed_groups"].as_u64() > Some(0)
            && warnings.contains("survives the loss of 1 node")
            && warnings.contains("domain_spelling")
            && warnings.contains("2+1 needs 3 domains")
    });
}
