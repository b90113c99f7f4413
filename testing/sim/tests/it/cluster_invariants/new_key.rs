//! Open files across a change of the cluster key or the authentication method. See invariant 17
//! (client trust).

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions, File, Lock, LockOwner, Place};
use bb_proto::meta::Credentials;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Setup, World};
use bb_transport::Address;

use super::{FAILOVER_TIME, FLAGS, REGION_BYTES, bytes_of, client, expect_bytes, home_of, primary};

const ANN: u32 = 4001;
const BEN: u32 = 4002;
/// Longer than a session lease and a grace period.
const EXPIRY_TIME: Duration = Duration::from_secs(180);
const NO_WAIT: Option<Duration> = Some(Duration::ZERO);

/// Runs a test in a cluster without authentication, and in one with a key. Every user may create
/// files in `/d`, and in the write-back tree `/t`.
fn before_new_key(test: impl AsyncFn(&Rc<World>) + Copy) {
    for first_key in [None, Some(1)] {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let setup = Setup::draw(&rt, Scenario::NodesCalm);
            let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
            let world = World::new(&rt, Setup { authenticates: true, ..setup });
            world.key.set(first_key);
            world.start_cluster(0).await.expect("a cluster");
            rt.sleep(FAILOVER_TIME * 2).await;
            let root = user(&world, 0).await;
            root.client.mkdir(b"/d", 0o777).await.expect("mkdir");
            root.client.mkdir(b"/t", 0o777).await.expect("mkdir");
            root.client.write_back_tree(b"/t").await.expect("the tree starts");
            test(&world).await;
        });
    }
}

fn credentials(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, ..Credentials::default() }
}

async fn user(world: &World, uid: u32) -> Rc<ClientProcess> {
    let options = ClientOptions {
        credentials: credentials(uid),
        command_timeout: Duration::from_secs(120),
        ..ClientOptions::default()
    };
    world.connect_as(options, 32 << 20, |caller| caller).await.expect("connected")
}

/// Restarts all servers with another key.
async fn change_key(world: &World) {
    world.key.set(Some(world.key.get().map_or(1, |key| key + 1)));
    world.machines.iter().for_each(|machine| machine.kill());
    world.net.heal_all();
    let all_serve = || world.machines.iter().all(|machine| machine.is_serving());
    while !all_serve() {
        world.rt.sleep(Duration::from_millis(100)).await;
    }
}

async fn create(client: &Client, path: &str, flags: i32, mode: u32) -> File {
    let file = client.open(path.as_bytes(), flags | libc::O_CREAT, mode).await.expect("created");
    file.pwrite(&bytes_of(100_000, 1), 0).await.expect("written");
    file.fsync().await.expect("fsync");
    file
}

async fn assert_readable(file: &File) {
    let mut found = vec![0; 100_000];
    assert_eq!(file.pread(&mut found, 0).await.expect("read"), found.len());
    assert!(found == bytes_of(100_000, 1));
}

fn errno<T>(result: bb_client::Result<T>) -> i32 {
    result.map_or_else(|error| error.errno(), |_| 0)
}

#[test]
fn invariant_17_open_files_survive_a_new_key() {
    before_new_key(async |world| {
        for top in ["/d", "/t"] {
            let ann = user(world, ANN).await;
            let other = user(world, ANN).await;
            let path = |name: &str| format!("{top}/{name}");
            let plain = create(&ann.client, &path("plain"), libc::O_RDWR, 0o600).await;
            let locked_out = create(&ann.client, &path("0400"), libc::O_WRONLY, 0o400).await;
            let renamed = create(&ann.client, &path("old"), libc::O_RDWR, 0o600).await;
            other
                .client
                .rename(path("old").as_bytes(), path("new").as_bytes(), 0)
                .await
                .expect("renamed");
            let unlinked = create(&ann.client, &path("gone"), libc::O_RDWR, 0o600).await;
            other.client.unlink(path("gone").as_bytes()).await.expect("unlinked");
            let reader = other.client.open(path("plain").as_bytes(), libc::O_RDONLY, 0).await;
            let reader = reader.expect("opened");
            let writers = [plain, locked_out, renamed, unlinked];
            let tail = bytes_of(3 * 100_000, 2);
            for file in &writers {
                file.pwrite(&tail, 100_000).await.expect("buffered");
            }
            change_key(world).await;
            assert_readable(&reader).await;
            assert_readable(&writers[3]).await;
            for file in writers {
                file.fsync().await.expect("fsync");
                file.pwrite(b"end", REGION_BYTES).await.expect("written");
                file.truncate(400_000).await.expect("truncated");
                file.close().await.expect("closed");
            }
            for name in ["plain", "0400", "new"] {
                let expected = [bytes_of(100_000, 1), tail.clone()].concat();
                expect_bytes(world, path(name).as_bytes(), &expected).await;
            }
        }
    });
}

#[test]
fn invariant_17_idle_files_and_locks_survive_a_new_key() {
    before_new_key(async |world| {
        let lock = Lock { owner: LockOwner::Fcntl(1), range: 0..u64::MAX, exclusive: true, pid: 1 };
        let idle = user(world, ANN).await;
        let unlinked = create(&idle.client, "/d/gone", libc::O_RDWR, 0o600).await;
        idle.client.unlink(b"/d/gone").await.expect("unlinked");
        let holder = user(world, ANN).await;
        let locked = create(&holder.client, "/d/locked", libc::O_RDWR, 0o666).await;
        locked.lock(&lock, NO_WAIT).await.expect("locked");
        let rival = user(world, BEN).await;
        let wanted = rival.client.open(b"/d/locked", libc::O_RDWR, 0).await.expect("opened");
        change_key(world).await;
        assert!(wanted.test_lock(&lock).await.expect("tested").is_some());
        world.rt.sleep(EXPIRY_TIME).await;
        assert_readable(&unlinked).await;
        assert_eq!(errno(wanted.lock(&lock, NO_WAIT).await), libc::EAGAIN);
        locked.close().await.expect("the lock was not lost");
        wanted.lock(&lock, NO_WAIT).await.expect("locked");
    });
}

#[test]
fn invariant_3_writes_in_doubt_at_a_new_key_take_effect_once() {
    before_new_key(async |world| {
        for (number, flags) in [0, libc::O_APPEND, 0, libc::O_APPEND].into_iter().enumerate() {
            let ann = user(world, ANN).await;
            let path = format!("/d/{number}");
            let file = create(&ann.client, &path, libc::O_RDWR | flags, 0o600).await;
            let home = primary(world, home_of(file.fid(), 0));
            let own = Address::from(format!("client{}", ann.actor.0).as_str());
            match number {
                0 | 1 => world.net.block(&home.address, &own),
                _ => world.net.block(&own, &home.address),
            }
            let writing = ann.rt.spawn(async move {
                file.pwrite(b"tail", 100_000).await?;
                file.close().await
            });
            world.rt.sleep(Duration::from_millis(300)).await;
            assert!(!writing.is_finished());
            change_key(world).await;
            writing.await.expect("alive").expect("written");
            let expected = [&bytes_of(100_000, 1), &b"tail"[..]].concat();
            expect_bytes(world, path.as_bytes(), &expected).await;
            world.rt.sleep(FAILOVER_TIME * 2).await;
        }
    });
}

#[test]
fn invariant_17_open_that_races_with_the_renewal_can_write() {
    before_new_key(async |world| {
        let ann = user(world, ANN).await;
        let mut older = create(&ann.client, "/d/0", libc::O_RDWR, 0o600).await;
        for round in 1..4 {
            change_key(world).await;
            world.rt.sleep(Duration::from_secs(5)).await;
            let latency_max = Duration::from_millis(200);
            world.bfs.set_faults(bb_sim::bfs::BfsFaults { latency_max, ..Default::default() });
            let path = format!("/d/{round}");
            let opening = create(&ann.client, &path, libc::O_RDWR, 0o600);
            let (newer, truncated) = futures_util::future::join(opening, older.truncate(1)).await;
            truncated.expect("truncated");
            std::mem::replace(&mut older, newer).close().await.expect("closed");
        }
    });
}

#[test]
fn invariant_17_deferred_create_survives_a_new_key() {
    before_new_key(async |world| {
        let ann = user(world, ANN).await;
        ann.client.mkdir(b"/t/own", 0o755).await.expect("mkdir");
        for name in [&b"/t/own/a"[..], b"/t/own/b", b"/t/own/c"] {
            ann.client
                .open(name, FLAGS, 0o644)
                .await
                .expect("created")
                .close()
                .await
                .expect("closed");
        }
        let requests = ann.client.namespace_requests();
        let file = ann.client.open(b"/t/own/late", FLAGS, 0o644).await.expect("created");
        file.pwrite(b"data", 0).await.expect("written");
        assert_eq!(ann.client.namespace_requests(), requests, "the create is deferred");
        change_key(world).await;
        file.close().await.expect("closed");
        expect_bytes(world, b"/t/own/late", b"data").await;
    });
}

#[test]
fn invariant_17_new_key_leaves_only_what_the_permissions_allow() {
    before_new_key(async |world| {
        let ann = user(world, ANN).await;
        let ben = user(world, BEN).await;
        // Like root's mount, it has opens of several users.
        let mount = client(world).await;
        for top in ["/d", "/t"] {
            let path = |name: &str| format!("{top}/{name}");
            ann.client.mkdir(path("closed").as_bytes(), 0o755).await.expect("mkdir");
            let mut files = Vec::new();
            let mut handles = Vec::new();
            for name in ["kept", "closed/file", "private", "unlinked"] {
                let file = create(&ann.client, &path(name), libc::O_RDWR, 0o666).await;
                file.close().await.expect("closed");
                let place = path(name);
                let opened = ben.client.open_at(Place::Path(place.as_bytes()), libc::O_RDWR, 0);
                let (file, entry) = opened.await.expect("opened");
                files.push(file);
                handles.push(entry.handle);
            }
            let open_on_mount = async |uid| {
                let client = mount.client.acting_as(credentials(uid));
                client.open(path("private").as_bytes(), libc::O_RDWR, 0).await.expect("opened")
            };
            let bens = open_on_mount(BEN).await;
            let anns = open_on_mount(ANN).await;
            ann.client.chmod(path("closed").as_bytes(), 0o700).await.expect("chmod");
            ann.client.chmod(path("private").as_bytes(), 0o600).await.expect("chmod");
            ann.client.unlink(path("unlinked").as_bytes()).await.expect("unlinked");
            change_key(world).await;

            assert_readable(&files[0]).await;
            for file in &files[1..] {
                assert_eq!(errno(file.pread(&mut [0; 9], 0).await), libc::EACCES, "{top}");
                assert_ne!(errno(file.truncate(0).await), 0);
            }
            // A mount also passes on the handles of its users.
            for client in [ben.client.clone(), mount.client.acting_as(credentials(BEN))] {
                let mut errnos = Vec::new();
                for handle in &handles {
                    errnos
                        .push(errno(client.open_at(Place::Handle(handle), libc::O_RDWR, 0).await));
                }
                assert_eq!(errnos, [0, libc::EACCES, libc::EACCES, libc::ESTALE], "{top}");
            }
            anns.pwrite(b"new", 0).await.expect("written");
            anns.close().await.expect("another user's refusal does not matter");
            drop(bens);
        }
    });
}
