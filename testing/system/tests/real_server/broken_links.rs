//! Servers that run, but cannot reach each other or renew their lease.

use crate::support::cluster::single;
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, bytes, not_run, pause, read, write};

#[test]
fn real_broken_link_excludes_one_server_until_it_is_repaired() {
    let net = match Namespaces::new(3) {
        Ok(net) => net,
        Err(why) => return not_run(&why),
    };
    let cluster = TestCluster::balanced(3, "2+1", Some(&net));
    cluster.wait_until_full(60);
    let client = cluster.client(120);
    net.blackhole(2, 3, true);
    for number in 0..16 {
        write(&client, &format!("/file{number}"), &bytes(number, 30_000)).expect("writes");
    }
    cluster.wait("the exclusion", 90, |status| status["impairments"][0]["cause"] == "link");
    cluster.wait("a report of the cause", 60, |_| {
        let health = cluster.client_command("bbadm").arg("health").output().expect("bbadm starts");
        let text = String::from_utf8_lossy(&health.stdout);
        health.status.success() && text.contains("is excluded: broken link")
    });
    net.blackhole(2, 3, false);
    cluster.wait_until_full(120);
    let reader = cluster.client(60);
    for number in 0..16 {
        assert!(read(&reader, &format!("/file{number}")) == bytes(number, 30_000));
    }
}

#[test]
fn real_server_logs_the_loss_and_the_recovery_of_its_lease() {
    let mut cluster = TestCluster::started(single(64));
    write(&cluster.client(60), "/file", b"needs a lease").expect("writes");
    cluster.pause(0);
    // Longer than a lease.
    pause(3_500);
    cluster.resume(0);
    cluster.wait("both messages", 60, |_| {
        let log = cluster.log(0);
        let has =
            |text: &str| log.lines().any(|line| line.contains(text) && line.contains("cause"));
        has("lost the lease") && has("regained the lease")
    });
}
