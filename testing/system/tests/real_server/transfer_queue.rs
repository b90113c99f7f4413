//! The servers' side of transfers, through the client library. The simulator tests the failovers.

use std::fs;
use std::time::UNIX_EPOCH;

use bb_client::{Client, ClientOptions, Error};
use bb_proto::transfer::{Action, QueueReply};

use crate::support::TestCluster;
use crate::support::cluster::single;

const UID: u32 = 4242;

/// Runs `work` with an asynchronous client.
pub fn with_client<T>(servers: &[String], work: impl AsyncFnOnce(&Client) -> T) -> T {
    let (executor, ring) = bb_client::executor().expect("an executor");
    executor.block_on(Box::pin(async {
        let connect =
            Client::connect_tcp(&executor, &ring, servers, ClientOptions::default(), 8 << 20);
        let client = Box::pin(connect).await.expect("connects");
        let result = work(&client).await;
        client.disconnect().await.expect("ends");
        result
    }))
}

/// Sends an action to the queue of the user 4242.
pub fn send(servers: &[String], action: Action) -> Result<QueueReply, Error> {
    let as_user = || {
        // munge reports the user of the calling thread.
        let uid = rustix::process::Uid::from_raw(UID);
        rustix::thread::set_thread_res_uid(uid, uid, uid).expect("root can change its user");
        with_client(servers, async |client| client.transfer_queue(UID, Some(action)).await)
    };
    std::thread::scope(|scope| scope.spawn(as_user).join().expect("no panic"))
}

#[test]
fn real_birth_time_is_that_of_the_name_on_the_backing_file_system() {
    let cluster = TestCluster::started(single(64));
    fs::write(cluster.bfs().join("file"), "old").expect("writes");
    std::os::unix::fs::symlink("missing", cluster.bfs().join("link")).expect("links");
    cluster.bbctl_ok(&["cp", concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"), "bb:/file"]);
    with_client(&cluster.addresses(), async |client| {
        for path in ["/file", "/link", "/"] {
            let born =
                fs::symlink_metadata(cluster.bfs().join(&path[1..])).expect("exists").created();
            let expected =
                born.ok().map(|at| at.duration_since(UNIX_EPOCH).expect("later").as_nanos());
            let found = client.birth_time_ns(path.as_bytes()).await.expect("exists");
            assert_eq!(found.map(|ns| u128::try_from(ns).expect("positive")), expected, "{path}");
        }
        let missing = client.birth_time_ns(b"/missing").await.expect_err("is missing");
        assert_eq!(missing.errno(), libc::ENOENT);
    });
}
