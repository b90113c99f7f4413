//! The start and end of trees, and their rights.

use std::time::Duration;

use bb_client::{Place, TreeState};
use bb_proto::meta::Credentials;
use bb_sim::bfs::BfsFaults;
use bb_sim::world::World;

use super::{FAILOVER_TIME, FLAGS, client, in_cluster};

fn errno<T>(result: bb_client::Result<T>) -> i32 {
    result.map_or_else(|error| error.errno(), |_| 0)
}

/// The state of the only tree on each node.
fn states(world: &World) -> Vec<Option<TreeState>> {
    let annexes = world.nodes().into_iter().map(|node| node.context().shared.annex());
    annexes.map(|annex| annex.all_trees().next().map(bb_cluster::Tree::state)).collect()
}

#[test]
fn tree_obeys_only_owners() {
    in_cluster(4, |world| async move {
        let root = &client(&world).await.client;
        let user = |uid| root.acting_as(Credentials { uid, gid: uid, ..Credentials::default() });
        for (path, uid) in [("/a", 1), ("/a/t", 2), ("/a/t/d", 3)] {
            root.mkdir(path.as_bytes(), 0o755).await.unwrap();
            root.chown(path.as_bytes(), Some(uid), None).await.unwrap();
        }
        root.open(b"/a/t/f", FLAGS, 0o644).await.unwrap().close().await.unwrap();
        root.symlink(b"a/t", Place::Path(b"/link")).await.unwrap();
        assert_eq!(errno(user(1).cache_tree(b"/a/t").await), libc::EPERM);
        assert_eq!(errno(root.cache_tree(b"/a/t/f").await), libc::ENOTDIR);
        let tree = user(2).cache_tree(b"/link/").await.unwrap();
        assert_eq!(states(&world), [Some(TreeState::Active); 4]);
        assert_eq!(root.cache_tree(b"/a/t").await.unwrap(), tree);
        assert_eq!(errno(user(3).refresh_tree(b"/a/t").await), libc::EPERM);
        assert_eq!(errno(user(3).end_tree(b"/a/t").await), libc::EPERM);
        assert_eq!(errno(root.end_tree(b"/a/t/d").await), libc::EINVAL);
        user(2).refresh_tree(b"/link").await.unwrap();
        user(1).end_tree(b"/a/t").await.unwrap();
        assert_eq!(states(&world), [None; 4]);
    });
}

#[test]
fn start_waits_for_an_older_change_and_survives_a_power_cut() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        process.client.mkdir(b"/t", 0o755).await.unwrap();
        let (changer, starter) = (process.client.clone(), process.client.clone());
        let hang_max = Duration::from_secs(100_000);
        world.bfs.set_faults(BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() });
        let _ = world.rt.timeout(Duration::from_millis(20), changer.chmod(b"/t", 0o700)).await;
        world.bfs.set_faults(BfsFaults::default());
        assert!(world.rt.timeout(Duration::from_secs(3), starter.cache_tree(b"/t")).await.is_err());
        assert_eq!(states(&world), [Some(TreeState::Starting); 3]);
        world.kill_client(&process);
        for machine in &world.machines {
            machine.cut_power();
            machine.start();
        }
        world.rt.sleep(FAILOVER_TIME * 5).await;
        assert_eq!(states(&world), [Some(TreeState::Active); 3]);
    });
}
