//! `bbadm cluster rebalance`, and the space that `df`, the mount and the eject preview report.

use bb_testkit::{ClusterSpec, clock};
use serde_json::Value;

use crate::load::{self, Model};
use crate::membership::{blocks, expect};
use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, can_mount};
use crate::support::{TestCluster, bytes, write};

const MIB: u64 = 1 << 20;

fn writable(cluster: &TestCluster) -> u64 {
    let df: Value = serde_json::from_str(&cluster.bbctl_ok(&["df", "--json"])).expect("JSON");
    df["usable"]["free_bytes"].as_u64().expect("a number")
}

#[test]
fn real_full_cluster_gains_the_space_of_a_larger_new_node() {
    let servers = [64, 64, 64, 64, 96].map(|mib| server(1, mib)).to_vec();
    // The data must stay in the buffer.
    let mut cluster = TestCluster::unformatted(ClusterSpec { automatic: false, ..spec(servers) });
    let join = |cluster: &mut TestCluster, indexes: std::ops::Range<usize>| {
        for index in indexes.clone() {
            cluster.format(index);
            cluster.start(index);
        }
        cluster.wait("the nodes join", 60, |status| {
            status["state"] == "full" && status["nodes"][indexes.end - 1]["state"] == "active"
        });
    };
    join(&mut cluster, 0..4);
    expect(&cluster, "rebalance stop", 0, "rebalance: stopped");
    // Placement by load could avoid a slow node until the others are full.
    expect(&cluster, "set placement deterministic", 0, "");
    let client = cluster.client(60);
    let files = (0..65).map(|file| (format!("/f{file}"), bytes(file, 2 << 20)));
    let model: Model =
        files.inspect(|(path, data)| write(&client, path, data).expect("writes")).collect();
    expect(&cluster, "eject 4", 1, "the rebuild would NOT FIT");

    join(&mut cluster, 4..5);
    let before = writable(&cluster);
    assert!(before <= 53 * MIB, "the new node alone can hold no group: {before}");
    assert!(cluster.bbctl_ok(&["df"]).contains("is on too few nodes"));
    if can_mount() {
        let mount = TestMount::new(&cluster, &[]);
        let is_equal = || {
            let space = rustix::fs::statvfs(mount.mount.path()).expect("statvfs");
            Ok((space.f_bavail * space.f_frsize).abs_diff(writable(&cluster)) < space.f_frsize)
        };
        clock::wait("the mount reports the writable space", 60, is_equal).expect("reported");
    }
    expect(&cluster, "rebalance --wait", 3, "rebalancing is stopped");
    assert_eq!(blocks(&cluster.status(), 4), 0);

    expect(&cluster, "rebalance start --wait", 0, "rebalance: balanced");
    cluster.wait("the status shows the moves", 60, |status| {
        status["rebalance"]["moved_bytes"].as_u64() > Some(40 * MIB)
            && status["state"] == "full"
            && status["groups"]["crowded"] == 0
    });
    let has_grown = || Ok(writable(&cluster) > 80 * MIB);
    clock::wait("the writable space grows", 60, has_grown).expect("grows");
    write(&cluster.client(60), "/more", &bytes(99, 54 << 20)).expect("fits now");
    load::check(&cluster, &model);
}
