//! Rebuilds that need no command.

use bb_testkit::ClusterSpec;
use serde_json::Value;

use crate::load::{Model, check};
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, write};

fn blocks(status: &Value, node: usize) -> u64 {
    let devices = status["nodes"][node]["devices"].as_array().into_iter().flatten();
    devices.filter_map(|device| device["blocks"].as_u64()).sum()
}

#[test]
fn real_blocks_of_a_down_node_are_rebuilt_and_freed_when_it_returns() {
    let servers = vec![server(1, 128); 4];
    let mut cluster =
        TestCluster::started(ClusterSpec { status_timeout_seconds: 1, ..spec(servers) });
    cluster.wait_until_full(60);
    let (client, mut model) = (cluster.client(60), Model::new());
    while model.len() < 8 || blocks(&cluster.status(), 3) == 0 {
        let (path, data) = (format!("/f{}", model.len()), bytes(model.len() as u64, 1 << 20));
        write(&client, &path, &data).expect("writes");
        model.insert(path, data);
    }
    client.disconnect().expect("ends");
    let mut set = cluster.client_command("bbadm");
    assert!(set.args(["cluster", "set", "rebuild-after", "1s"]).status().expect("runs").success());

    cluster.stop(3);
    cluster.wait("the rebuild", 60, |status| {
        let is_rebuilt = status["rebuild"]["state"] == "idle" && status["groups"]["degraded"] == 0;
        is_rebuilt && status["nodes"][3]["state"] == "down" && status["partitions"]["full"] == 16
    });
    check(&cluster, &model);

    cluster.spawn(3);
    cluster.wait("the node frees its old blocks", 120, |status| {
        status["state"] == "full" && blocks(status, 3) == 0
    });
    check(&cluster, &model);
}
