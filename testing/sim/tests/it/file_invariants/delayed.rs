//! Delayed requests, hung processes, and lookups that miss an existing entry.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{Credentials, Namespace, NamespaceOp, encode};
use bb_proto::{ClientSequence, Code, Kind};
use bb_sim::bfs::BfsFaults;

use super::world::{Client, TICK, World, at, open, rename, simulate};
use super::{NEW, SEEDS};

/// A request that acknowledges the replies to all requests up to `acknowledged`.
fn request(client: &Client<'_>, acknowledged: ClientSequence, op: NamespaceOp) -> Vec<u8> {
    let uid = client.uid;
    encode(&Namespace {
        session: client.session.0,
        sequence: client.next_sequence(),
        acknowledged: acknowledged.0,
        credentials: Credentials { uid, gid: uid, groups: vec![], umask: 0 },
        op: Some(op),
        ..Namespace::default()
    })
}

#[test]
fn invariant_8_delayed_duplicate_of_acknowledged_request_is_rejected() {
    simulate(12, |world: Rc<World>| async move {
        let client = world.session(1).await;
        client.open("/other", NEW).await.expect("create");
        let number = client.next_sequence();
        let unlink = client.request(number, NamespaceOp::Unlink(at("/f")));
        let send = |body: &Vec<u8>| world.call(Kind::Namespace, client.home(), body.clone());
        assert_eq!(send(&unlink).await.expect_err("does not exist").errno, libc::ENOENT);
        // Neither is logged: the failed unlink's reply, and this request, which evicts it.
        let open_other = request(&client, ClientSequence(number), open("/other", libc::O_RDWR));
        send(&open_other).await.expect("opens");
        world.session(2).await.open("/f", NEW).await.expect("create");
        send(&unlink).await.expect_err("late");
        assert!(world.bfs.files().contains_key(&b"/f"[..]), "a delayed duplicate removed the file");
    });
}

#[test]
fn invariant_8_rename_target_is_dropped_even_if_a_lookup_missed_it() {
    for seed in 0..SEEDS {
        simulate(seed, |world: Rc<World>| async move {
            world.rt.sleep(world.grace.get()).await;
            let client = world.session(1).await;
            client.open("/a", NEW).await.expect("create");
            let (fid, handle) = client.open("/b", NEW).await.expect("create");
            client.write(fid, &handle, 1_000).await.expect("write");
            client.update_size(fid, &handle, 1_000, Kind::FileClose).await.expect("close");
            // Rare enough that consecutive lookups do not all miss. If they did, the operation
            // would stay in doubt and be resolved by another lookup.
            world.bfs.set_faults(BfsFaults { race_ppm: 150_000, ..BfsFaults::default() });
            // The lookup of the old name can miss too.
            while let Err(failure) = client.op(rename("/a", "/b")).await {
                assert_eq!(failure.errno, libc::ENOENT);
            }
            world.bfs.set_faults(BfsFaults::default());
            world.rt.sleep(Duration::from_secs(5)).await;
            assert!(
                !world.file(fid).await.known,
                "seed {seed}: the replaced file's data was leaked"
            );
        });
    }
}

/// A retried `open(O_CREAT)` of `path` that was first sent at tick `sent`.
fn create_request(client: &Client<'_>, path: &str, sent: u64) -> Vec<u8> {
    let uid = client.uid;
    encode(&Namespace {
        session: client.session.0,
        sequence: client.next_sequence(),
        credentials: Credentials { uid, gid: uid, groups: vec![], umask: 0 },
        sent_tick: sent,
        is_retry: true,
        op: Some(open(path, libc::O_CREAT | libc::O_RDWR)),
        ..Namespace::default()
    })
}

/// Sends a create of `path` that hangs in the backing file system, then restarts the server. The
/// previous incarnation cannot be fenced while that call is in flight.
async fn restart_with_hung_create(world: &Rc<World>, client: &Client<'_>, path: &str) {
    let hang_max = Duration::from_secs(3600);
    world.bfs.set_faults(BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() });
    let hangs = world.call(Kind::Namespace, client.home(), create_request(client, path, TICK));
    world.rt.timeout(Duration::from_secs(1), hangs).await.expect_err("hangs");
    world.kill();
    world.bfs.set_faults(BfsFaults::default());
    world.start().await;
}

#[test]
fn invariant_10_create_sent_after_a_hang_does_not_wait_for_fencing() {
    simulate(3, |world: Rc<World>| async move {
        let client = world.session(1).await;
        let send = |path, sent| {
            world.call_once(Kind::Namespace, client.home(), create_request(&client, path, sent))
        };
        send("/g", TICK).await.expect("created");
        restart_with_hung_create(&world, &client, "/f").await;
        let busy =
            send("/f", TICK).await.expect_err("the previous incarnation may still create it");
        assert_eq!(busy.kind(), Code::Busy);
        send("/f", TICK + 1)
            .await
            .expect("the previous incarnation cannot have started this create");
    });
}

#[test]
fn invariant_10_open_of_an_existing_file_does_not_wait_for_fencing() {
    simulate(4, |world: Rc<World>| async move {
        let client = world.session(1).await;
        client.open("/f", NEW).await.expect("created");
        let opened = create_request(&client, "/f", TICK);
        world.call_once(Kind::Namespace, client.home(), opened).await.expect("opened");
        restart_with_hung_create(&world, &client, "/f").await;
        let opened = create_request(&client, "/f", TICK);
        world.call_once(Kind::Namespace, client.home(), opened).await.expect("no create is needed");
    });
}
