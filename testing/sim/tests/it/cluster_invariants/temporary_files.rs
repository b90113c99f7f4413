//! A file of `O_TMPFILE` survives while it is open or named, and leaves nothing behind otherwise.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Entry, File, Place};
use bb_sim::world::World;

use super::{bytes_of, client, expect_bytes, in_cluster};

/// Longer than a session's lease and a grace period together.
const CLEANUP_TIME: Duration = Duration::from_secs(200);
const CRASHES: u32 = 16;

/// Runs a test in `/d`, as a default directory and as each kind of tree.
fn in_each_directory(test: impl AsyncFn(&Rc<World>) + Copy) {
    for kind in ["default", "cached", "write-back"] {
        println!("{kind}");
        in_cluster(4, async |world| {
            let owner = &client(&world).await.client;
            owner.mkdir(b"/d", 0o777).await.expect("made");
            match kind {
                "cached" => _ = owner.cache_tree(b"/d").await.expect("started"),
                "write-back" => _ = owner.write_back_tree(b"/d").await.expect("started"),
                _ => {}
            }
            test(&world).await;
        });
    }
}

async fn create(client: &Client) -> (File, Entry) {
    let flags = libc::O_TMPFILE | libc::O_RDWR;
    client.open_at(Place::Path(b"/d"), flags, 0o644).await.expect("created")
}

async fn create_and_write(client: &Client) -> (File, Entry) {
    let (file, entry) = create(client).await;
    file.pwrite(&bytes_of(40_000, 1), 0).await.expect("written");
    file.fsync().await.expect("synced");
    (file, entry)
}

async fn restart_all(world: &World) {
    world.machines.iter().for_each(|machine| machine.kill());
    world.rt.sleep(Duration::from_secs(1)).await;
    assert!(world.wait_until_healthy(CLEANUP_TIME).await);
}

async fn expect_only(world: &World, names: usize) {
    world.rt.sleep(CLEANUP_TIME).await;
    assert_eq!(world.bfs.hidden_names(), [""; 0]);
    assert!(world.bfs.files().len() <= names, "{:?}", world.bfs.files().keys());
    assert_eq!(client(world).await.client.readdir(b"/d").await.expect("listed").len(), names);
    let mut records = 0;
    for partition in world.nodes().iter().flat_map(|node| node.partitions()) {
        records += partition.state().files.len();
        assert!(partition.state().names.trees().values().all(|tree| tree.unlinked().is_empty()));
    }
    assert_eq!(records, names);
}

#[test]
fn invariant_8_crash_at_any_step_of_a_tmpfile_leaves_nothing() {
    in_each_directory(async |world| {
        for step in 0..=CRASHES {
            let process = client(world).await;
            let _written = create_and_write(&process.client).await;
            let began = world.rt.now();
            let _empty = create(&process.client).await;
            let delay = world.rt.now().since(began) * step / CRASHES;
            let mut third = pin!(create_and_write(&process.client));
            let early = world.rt.timeout(delay, &mut third).await;
            restart_all(world).await;
            if step % 2 == 0 && early.is_err() {
                third.await.0.close().await.expect("closed");
            }
            world.kill_client(&process);
        }
        expect_only(world, 0).await;
    });
}

#[test]
fn invariant_8_tmpfile_survives_restarts_before_during_and_after_its_link() {
    in_each_directory(async |world| {
        let process = client(world).await;
        let delays_us = [0, 500, 1_000, 2_000, 4_000, 1_000_000];
        for delay_us in delays_us {
            let (file, entry) = create_and_write(&process.client).await;
            restart_all(world).await;
            let path = format!("/d/{delay_us}").into_bytes();
            let mut link =
                pin!(process.client.link(Place::Handle(&entry.handle), Place::Path(&path)));
            let early = world.rt.timeout(Duration::from_micros(delay_us), &mut link).await;
            if early.is_ok() {
                world.bfs.lose_unflushed_names();
            }
            restart_all(world).await;
            let linked = match early {
                Ok(linked) => linked,
                Err(_) => link.await,
            };
            assert_eq!(linked.expect("linked").attributes.links, 1);
            file.close().await.expect("closed");
        }
        expect_only(world, delays_us.len()).await;
        for delay_us in delays_us {
            expect_bytes(world, format!("/d/{delay_us}").as_bytes(), &bytes_of(40_000, 1)).await;
        }
    });
}

#[test]
fn invariant_8_link_that_races_with_the_last_close_never_names_lost_data() {
    in_each_directory(async |world| {
        let process = client(world).await;
        for step in 0..60_u64 {
            let (file, entry) = create_and_write(&process.client).await;
            file.close().await.expect("closed");
            world.rt.sleep(Duration::from_micros(step.pow(3) * 6)).await;
            let path = format!("/d/{step}").into_bytes();
            match process.client.link(Place::Handle(&entry.handle), Place::Path(&path)).await {
                Ok(_) => expect_bytes(world, &path, &bytes_of(40_000, 1)).await,
                Err(error) => assert!(matches!(error.errno(), libc::ENOENT | libc::ESTALE)),
            }
        }
    });
}
