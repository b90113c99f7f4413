//! The size, the memory and the boundaries of write-back trees.

use std::time::Duration;

use bb_client::{Client, Place};
use bb_proto::meta::{Credentials, Residency};
use bb_proto::write_back::DEFERRED_BYTES_MAX;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};
use bb_transport::sim::SimNetConfig;
use futures_util::{StreamExt, stream};

use super::{FAILOVER_TIME, FLAGS, bytes_of, client, expect_bytes, in_cluster, kill_and_keep_down};

fn errno<T>(result: bb_client::Result<T>) -> i32 {
    result.map_or_else(|error| error.errno(), |_| 0)
}

fn user(client: &Client, uid: u32) -> Client {
    client.acting_as(Credentials { uid, gid: uid, ..Credentials::default() })
}

async fn start_tree(client: &Client, root: &[u8]) {
    user(client, 0).mkdir(root, 0o777).await.expect("mkdir");
    client.write_back_tree(root).await.expect("the tree starts");
}

fn in_tree(nodes: usize, prepare: fn(&World), test: impl AsyncFnOnce(&World, &Client)) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup { log_bytes: 200 << 20, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let setup = Setup { calls_itself_by_network: true, ..setup };
        let partitions = 4 * u32::try_from(nodes).expect("few nodes");
        let world = World::new(
            &rt,
            Setup { nodes, devices: 1, data: 2, parity: 1, partitions, shards: 1..=1, ..setup },
        );
        prepare(&world);
        world.start_cluster(0).await.expect("the cluster starts");
        rt.sleep(FAILOVER_TIME * 5).await;
        let process = client(&world).await;
        start_tree(&process.client, b"/t").await;
        test(&world, &process.client).await;
    });
}

async fn make(client: &Client, path: String) -> i32 {
    errno(client.symlink(b"target", Place::Path(path.as_bytes())).await)
}

#[test]
fn large_directory_spreads_over_the_servers() {
    const FILES: usize = 6_000;
    in_tree(
        16,
        |world| world.split_entries.set(512),
        async |world, client| {
            let creates = stream::iter(0..FILES).map(|number| make(client, format!("/t/{number}")));
            creates.buffer_unordered(32).for_each(async |errno| assert_eq!(errno, 0)).await;
            let listed = client.readdir(b"/t").await.unwrap();
            assert!(listed.len() == FILES && listed.is_sorted_by(|a, b| a.name < b.name));
            // The last transactions finish after their replies.
            world.rt.sleep(FAILOVER_TIME).await;
            let names = |node: &std::rc::Rc<bb_sim::world::Node>| -> u64 {
                node.partitions()
                    .map(|it| {
                        it.state().names.trees().values().map(|tree| tree.differing).sum::<u64>()
                    })
                    .sum()
            };
            let counts: Vec<u64> = world.nodes().iter().map(names).collect();
            assert_eq!(counts.iter().sum::<u64>(), FILES as u64);
            assert!(counts.iter().all(|count| *count * 16 * 2 <= FILES as u64 * 3), "{counts:?}");
        },
    );
}

#[test]
fn one_user_cannot_use_up_the_memory_for_names() {
    in_tree(
        3,
        |world| world.metadata_bytes_max.set(1 << 20),
        async |_, client| {
            let (greedy, mut made) = (user(client, 1), 0);
            while make(&greedy, format!("/t/{made}")).await == 0 {
                made += 1;
            }
            assert!(made > 100, "{made}");
            assert_eq!(make(&greedy, format!("/t/{made}")).await, libc::ENOSPC);
            for number in 0..made / 4 {
                assert_eq!(make(&user(client, 2), format!("/t/other{number}")).await, 0);
            }
            for number in 0..made {
                greedy.unlink(format!("/t/{number}").as_bytes()).await.unwrap();
            }
            assert_eq!(make(&greedy, "/t/again".to_owned()).await, 0);
        },
    );
}

#[test]
fn sync_takes_no_room_from_new_names() {
    in_tree(
        3,
        |world| world.metadata_bytes_max.set(1 << 20),
        async |_, client| {
            let mut made = 0;
            while make(client, format!("/t/{made}")).await == 0 {
                made += 1;
            }
            for number in 0..made / 6 {
                client.unlink(format!("/t/{number}").as_bytes()).await.unwrap();
            }
            assert_eq!(client.publish(Place::Path(b"/t"), |_| ()).await.unwrap().failed, 0);
            for number in 0..made / 20 {
                assert_eq!(make(client, format!("/t/{number}")).await, 0);
            }
        },
    );
}

#[test]
fn names_make_no_call_on_the_backing_file_system() {
    in_cluster(4, |world| async move {
        let client = &client(&world).await.client;
        start_tree(client, b"/t").await;
        client.mkdir(b"/t/warm", 0o755).await.unwrap();
        world
            .bfs
            .set_faults(bb_sim::bfs::BfsFaults { io_error_ppm: 1_000_000, ..Default::default() });
        let began = world.rt.now();
        client.mkdir(b"/t/d", 0o755).await.unwrap();
        let file = client.open(b"/t/d/f", FLAGS | libc::O_EXCL, 0o644).await.unwrap();
        file.pwrite(b"data", 0).await.unwrap();
        file.close().await.unwrap();
        client.rename(b"/t/d/f", b"/t/g", 0).await.unwrap();
        client.link(Place::Path(b"/t/g"), Place::Path(b"/t/d/h")).await.unwrap();
        client.symlink(b"d/h", Place::Path(b"/t/s")).await.unwrap();
        client.chmod(b"/t/s", 0o600).await.unwrap();
        assert_eq!(
            client.stat(b"/t/g").await.map(|it| (it.size, it.links, it.mode & 0o777)).unwrap(),
            (4, 2, 0o600)
        );
        assert_eq!(client.readdir(b"/t").await.unwrap().len(), 4);
        client.unlink(b"/t/g").await.unwrap();
        assert!(world.rt.now().since(began) < Duration::from_secs(1));
    });
}

#[test]
fn small_file_is_one_durable_request() {
    let sizes = [0, 1, 16 << 10, (16 << 10) + 1, 100_000, 128 << 10, (128 << 10) + 1];
    let path = |size| format!("/t/d/{size}").into_bytes();
    in_tree(
        4,
        |_| (),
        async |world, client| {
            // The client learns of the tree from its next renewal.
            world.rt.sleep(FAILOVER_TIME).await;
            client.mkdir(b"/t/d", 0o755).await.unwrap();
            // The first create in each partition fetches the handles for the later ones.
            for number in 200..264 {
                client.open(&path(number), FLAGS, 0o644).await.unwrap().close().await.unwrap();
            }
            for size in sizes {
                let before = client.namespace_requests();
                let file = client.open(&path(size), FLAGS, 0o644).await.unwrap();
                for (offset, part) in (0..).step_by(5_000).zip(bytes_of(size, 3).chunks(5_000)) {
                    file.pwrite(part, offset).await.unwrap();
                }
                let requests = client.namespace_requests() - before;
                assert_eq!(requests, u64::from(size > DEFERRED_BYTES_MAX), "{size}");
                file.close().await.unwrap();
                assert_eq!(client.namespace_requests() - before, 1, "{size}");
            }
            for machine in &world.machines {
                machine.cut_power();
            }
            world.machines.iter().for_each(|machine| machine.start());
            world.rt.sleep(FAILOVER_TIME * 3).await;
            kill_and_keep_down(&world.machines[0]);
            for size in sizes {
                expect_bytes(world, &path(size), &bytes_of(size, 3)).await;
            }
        },
    );
}

#[test]
fn tree_has_boundaries_and_ends_only_when_closed() {
    in_cluster(4, |world| async move {
        let client = &client(&world).await.client;
        client.mkdir(b"/full", 0o755).await.unwrap();
        client.symlink(b"../t", Place::Path(b"/full/link")).await.unwrap();
        assert_eq!(errno(client.write_back_tree(b"/full").await), libc::ENOTEMPTY);
        assert_eq!(errno(client.write_back_tree(b"/").await), libc::EINVAL);
        start_tree(client, b"/t").await;
        let file = client.open(b"/full/link/f", FLAGS, 0o644).await.unwrap();
        assert!(world.bfs.files().is_empty());
        assert_eq!(client.lookup(Place::Path(b"/t/f")).await.unwrap().handle.fid(), file.fid());
        assert_eq!(errno(client.rename(b"/t/f", b"/full/f", 0).await), libc::EXDEV);
        assert_eq!(errno(client.rename(b"/t", b"/u", 0).await), libc::EBUSY);
        assert_eq!(errno(client.rmdir(b"/t").await), libc::EBUSY);
        assert_eq!(errno(user(client, 1).end_tree(b"/t").await), libc::EPERM);
        assert_eq!(errno(client.end_tree(b"/t").await), libc::EBUSY);
        // The root has new times.
        assert_eq!(client.unpublished(Place::Path(b"/")).await.unwrap(), 2);
        file.pwrite(b"data", 0).await.unwrap();
        file.close().await.unwrap();
        // A new primary needs this long to learn which files are open.
        world.rt.sleep(std::time::Duration::from_secs(80)).await;
        client.end_tree(b"/t").await.unwrap();
        assert_eq!(Vec::from_iter(world.bfs.files()), [(b"/t/f".to_vec(), b"data".to_vec())]);
        super::expect_bytes(&world, b"/t/f", b"data").await;
    });
}

/// A rename reads its two names one after the other, and may thus see two different files.
#[test]
fn rename_onto_itself_succeeds_while_the_name_is_exchanged() {
    in_tree(
        4,
        |_| (),
        async |world, owner| {
            owner.mkdir(b"/t/a", 0o777).await.expect("mkdir");
            assert_eq!(make(owner, "/t/b".to_owned()).await, 0);
            let exchange = (b"/t/b", libc::RENAME_EXCHANGE);
            let renames = stream::iter([exchange].into_iter().chain([(b"/t/a", 0); 4]));
            let renames = renames.for_each_concurrent(None, async |(to, flags)| {
                let process = client(world).await;
                for _ in 0..100 {
                    assert_eq!(errno(process.client.rename(b"/t/a", to, flags).await), 0);
                }
            });
            renames.await;
        },
    );
}

/// A late copy of a request must not truncate the backing file after the next sync.
#[test]
fn synced_data_survives_late_duplicates_of_a_truncate() {
    in_tree(
        4,
        |_| (),
        async |world, client| {
            let file = client.open(b"/t/f", FLAGS, 0o644).await.unwrap();
            for round in 0..20 {
                world.net.set_config(SimNetConfig {
                    duplicate_ppm: 1_000_000,
                    late_ppm: 500_000,
                    late_max: Duration::from_secs(2),
                    ..SimNetConfig::fault_free()
                });
                file.truncate(0).await.unwrap();
                world.net.set_config(SimNetConfig::fault_free());
                file.pwrite(&[round; 100], 0).await.unwrap();
                file.fsync().await.unwrap();
                file.start(Residency::Sync, 0, 0, 0).await.unwrap().wait(|_| {}).await.unwrap();
                world.rt.sleep(Duration::from_secs(3)).await;
                super::expect_bytes(world, b"/t/f", &[round; 100]).await;
            }
        },
    );
}
