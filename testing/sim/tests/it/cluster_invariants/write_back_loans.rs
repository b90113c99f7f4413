//! The names and files that a write-back tree lends to clients. See invariant 22.

use std::time::Duration;

use bb_client::{Client, File, Place, TreeCache};
use bb_mutants::Mutant;
use bb_proto::lease::{ABSENCE_MAX, LEASE, owner_of};
use bb_proto::{RegionIndex, partition_of};
use bb_server::node::SESSION_LEASE;
use bb_sim::world::World;
use futures_util::future::join;

use super::tree_cache::{SECOND, connect, contents, detects, put, user};
use super::{FAILOVER_TIME, FLAGS, bytes_of, client, in_cluster, kill_and_keep_down, primary};

/// Too large for the log, and stored in one block.
const FILE_BYTES: usize = 30_000;

fn path(number: usize) -> Vec<u8> {
    format!("/t/d/{number}").into_bytes()
}

/// Runs a test in which `maker` has made the directory /t/d with `files` files.
fn in_tree<T>(files: usize, test: impl AsyncFnOnce(&World, &Client) -> T) -> T {
    in_cluster(4, async |world| {
        let maker = connect(&world).await;
        maker.mkdir(b"/t", 0o777).await.expect("mkdir");
        maker.write_back_tree(b"/t").await.expect("a tree");
        world.rt.sleep(SESSION_LEASE).await;
        maker.mkdir(b"/t/d", 0o777).await.expect("mkdir");
        for number in 0..files {
            put(&maker, &path(number), &bytes_of(FILE_BYTES, number)).await;
        }
        world.rt.sleep(2 * SECOND).await;
        test(&world, &maker).await
    })
}

/// Everything that a client sees of the directory and of three names in it.
async fn view(client: &Client) -> String {
    let mut seen = format!("{:?}", client.readdir(b"/t/d").await.expect("listed"));
    for number in 0..3 {
        let found = client.stat(&path(number)).await.map_err(|error| error.errno());
        let found = found.map(|found| (found.mode, found.links, found.size, found.mtime_ns));
        let data = match client.open(&path(number), libc::O_RDONLY, 0).await {
            Ok(file) => bb_erasure::crc32c(&contents(&file).await),
            Err(_) => 0,
        };
        seen += &format!(" {found:?} {data}");
    }
    seen
}

/// Repeats [`view`] until it needs no request.
async fn lent_view(world: &World, client: &Client) -> String {
    for _ in 0..10 {
        world.rt.sleep(SECOND * 6 / 5).await;
        view(client).await;
        let before = client.namespace_requests();
        let seen = view(client).await;
        if client.namespace_requests() == before {
            return seen;
        }
    }
    panic!("the directory is not lent");
}

async fn uncached_view(world: &World) -> String {
    let plain = connect(world).await;
    plain.set_tree_cache(TreeCache::new(0));
    view(&plain).await
}

#[test]
fn epoch_takes_few_queries_for_the_maker_and_for_other_clients() {
    const FILES: usize = 1_000;
    in_tree(FILES, async |world, maker| {
        for client in [maker, &connect(world).await] {
            for queries_max in [FILES as u64 / 5, 0] {
                let before = client.namespace_requests();
                for number in (0..FILES).map(|step| step * 7_919 % FILES) {
                    let file = client.open(&path(number), libc::O_RDONLY, 0).await.unwrap();
                    assert!(contents(&file).await == bytes_of(FILE_BYTES, number));
                    file.close().await.unwrap();
                }
                let queries = client.namespace_requests() - before;
                assert!(queries <= queries_max + 20, "{queries} of {queries_max}");
            }
        }
    });
}

#[test]
fn page_permits_no_open_that_the_mode_forbids() {
    in_tree(3, async |world, maker| {
        maker.chmod(&path(1), 0o600).await.unwrap();
        let reader = user(&connect(world).await, 7);
        world.rt.sleep(2 * SECOND).await;
        reader.open(&path(0), libc::O_RDONLY, 0).await.unwrap();
        let refused = reader.open(&path(1), libc::O_RDONLY, 0).await.map(drop);
        assert_eq!(refused.unwrap_err().errno(), libc::EACCES);
    });
}

#[test]
fn page_reveals_no_name_of_a_directory_that_the_user_may_only_search() {
    in_tree(200, async |world, maker| {
        let mut cached_bytes = Vec::new();
        for mode in [0o755, 0o711] {
            maker.chmod(b"/t/d", mode).await.unwrap();
            world.rt.sleep(2 * SECOND).await;
            let reader = user(&connect(world).await, 7);
            reader.stat(&path(0)).await.unwrap();
            cached_bytes.push(reader.tree_cache().used_bytes());
        }
        assert!(cached_bytes[0] > 12_000 && cached_bytes[1] < 6_000, "{cached_bytes:?}");
    });
}

#[test]
fn open_file_that_has_moved_into_a_lent_directory_is_written_without_delay() {
    in_tree(2, async |world, _| {
        let writer = connect(world).await;
        writer.readdir(b"/t/d").await.unwrap();
        writer.mkdir(b"/t/own", 0o755).await.unwrap();
        let file = writer.open(b"/t/own/f", FLAGS, 0o644).await.unwrap();
        file.pwrite(b"first", 0).await.unwrap();
        file.fsync().await.unwrap();
        writer.rename(b"/t/own/f", b"/t/d/f", 0).await.unwrap();
        world.rt.sleep(2 * SECOND).await;
        let reader = connect(world).await;
        reader.readdir(b"/t/d").await.unwrap();
        reader.stat(b"/t/d/f").await.unwrap();
        let began = world.rt.now();
        file.pwrite(b"second", 0).await.unwrap();
        file.close().await.unwrap();
        assert!(world.rt.now().since(began) < SECOND);
        assert_eq!(reader.stat(b"/t/d/f").await.unwrap().size, 6);
    });
}

#[test]
fn dead_holder_keeps_no_large_file_and_a_small_one_for_a_minute() {
    in_tree(1, async |world, maker| {
        put(maker, &path(1), &bytes_of(2 << 20, 1)).await;
        world.rt.sleep(2 * SECOND).await;
        let dead = client(world).await;
        dead.client.readdir(b"/t/d").await.unwrap();
        dead.client.stat(&path(0)).await.unwrap();
        world.kill_client(&dead);
        for number in 0..2 {
            maker.unlink(&path(number)).await.unwrap();
        }
        for (time, expected) in [(LEASE, 1), (ABSENCE_MAX, 0)] {
            world.rt.sleep(time).await;
            let nodes = world.nodes();
            let partitions = nodes.iter().flat_map(|node| node.partitions());
            let unlinked = partitions.map(|partition| {
                let state = partition.state();
                state.names.trees().values().map(|tree| tree.unlinked().len()).sum::<usize>()
            });
            assert_eq!(unlinked.sum::<usize>(), expected);
        }
    });
}

#[test]
fn invariant_22_each_kind_of_change_ends_the_loan() {
    for kind in 0..8 {
        let is_seen = || {
            in_tree(2, async |world, maker| {
                let reader = connect(world).await;
                let before = lent_view(world, &reader).await;
                match kind {
                    0 => put(maker, &path(2), b"new").await,
                    1 => put(maker, &path(0), b"changed").await,
                    2 => maker.unlink(&path(0)).await.unwrap(),
                    3 => maker.rename(&path(0), &path(1), 0).await.unwrap(),
                    4 => maker.chmod(&path(0), 0o600).await.unwrap(),
                    5 => maker.utimens(&path(0), None, Some(1)).await.unwrap(),
                    6 => maker.truncate(&path(0), 5).await.unwrap(),
                    _ => drop(maker.link(Place::Path(&path(0)), Place::Path(b"/t/l")).await),
                }
                let after = view(&reader).await;
                after != before && after == uncached_view(world).await
            })
        };
        detects(&[Mutant::KeepLoan], is_seen);
    }
}

#[test]
fn invariant_22_directory_is_not_lent_while_a_change_waits_for_the_log() {
    detects(&[Mutant::LendDuringChange], || {
        in_tree(2, async |world, maker| {
            let reader = connect(world).await;
            reader.stat(b"/t/d/missing").await.unwrap_err();
            let disks = || world.machines.iter().flat_map(|machine| machine.all_disks());
            disks().for_each(bb_nvme::SimDisk::stall);
            let read = async {
                world.rt.sleep(Duration::from_millis(300)).await;
                reader.readdir(b"/t/d").await.unwrap();
                disks().for_each(bb_nvme::SimDisk::release);
            };
            join(maker.unlink(&path(0)), read).await.0.unwrap();
            reader.readdir(b"/t/d").await.unwrap().len() == 1
        })
    });
}

#[test]
fn invariant_22_new_primary_recalls_the_loans_of_its_predecessor() {
    detects(&[Mutant::ForgetLoans], || {
        in_tree(0, async |world, maker| {
            // The tree's owner must survive, because a new one would end all answers.
            let owner = primary(world, owner_of(maker.trees().await.unwrap()[0].id, 8));
            let mut number = 0;
            let (directory, host) = loop {
                number += 1;
                let made = maker.mkdir_at(Place::Path(&path(number)), 0o755).await.unwrap();
                let host = primary(world, partition_of(made.handle.fid(), RegionIndex(0), 8));
                if !std::rc::Rc::ptr_eq(&host, &owner) {
                    break (made.handle, host);
                }
            };
            let reader = connect(world).await;
            let names = async || reader.readdir(&path(number)).await.unwrap().len();
            world.rt.sleep(2 * SECOND).await;
            names().await;
            kill_and_keep_down(&host);
            for _ in 0..FAILOVER_TIME.as_secs() * 2 {
                names().await;
                world.rt.sleep(SECOND).await;
            }
            maker.open_at(Place::Name(&directory, b"new"), FLAGS, 0o644).await.unwrap();
            names().await == 1
        })
    });
}

async fn open_unread(client: &Client) -> File {
    client.stat(&path(0)).await.expect("found");
    let before = (client.namespace_requests(), client.counters().gets);
    let file = client.open(&path(1), libc::O_RDONLY, 0).await.expect("opened");
    assert_eq!((client.namespace_requests(), client.counters().gets), before);
    file
}

/// Removes the file of a local open that has read nothing, and reads it afterwards.
fn outlives_its_name(is_exclusive: bool, stops_holder: bool) -> bool {
    in_tree(0, async |world, remover| {
        let process = client(world).await;
        let holder = user(&process.client, 0);
        remover.rmdir(b"/t/d").await.expect("rmdir");
        let maker = if is_exclusive { &holder } else { remover };
        maker.mkdir(b"/t/d", 0o777).await.expect("mkdir");
        for number in 0..2 {
            put(maker, &path(number), &bytes_of(FILE_BYTES, number)).await;
        }
        world.rt.sleep(2 * SECOND).await;
        holder.open(&path(0), libc::O_RDONLY, 0).await.expect("opened");
        let file = open_unread(&holder).await;
        let frozen = stops_holder.then(|| process.rt.freeze());
        remover.unlink(&path(1)).await.expect("removed");
        world.rt.sleep(3 * LEASE).await;
        drop(frozen);
        let mut bytes = vec![0; FILE_BYTES];
        file.pread(&mut bytes, 0).await.is_ok() && bytes == bytes_of(FILE_BYTES, 1)
    })
}

#[test]
fn invariant_22_removed_file_stays_readable_for_a_running_and_a_stopped_holder() {
    for is_exclusive in [false, true] {
        detects(&[Mutant::KeepLocalOpens], || outlives_its_name(is_exclusive, false));
        detects(&[Mutant::ForgetAbsentHolder], || outlives_its_name(is_exclusive, true));
    }
}

#[test]
fn direct_edit_of_a_published_file_shows_at_the_next_open() {
    for is_exclusive in [false, true] {
        in_tree(2, async |world, maker| {
            let reader = if is_exclusive { maker.clone() } else { connect(world).await };
            let read = async || contents(&reader.open(&path(0), 0, 0).await.unwrap()).await;
            read().await;
            let before = reader.namespace_requests();
            assert!(read().await == bytes_of(FILE_BYTES, 0));
            assert_eq!(reader.namespace_requests(), before);
            assert_eq!(maker.publish(Place::Path(b"/t"), |_| ()).await.unwrap().failed, 0);
            world.rt.sleep(2 * SECOND).await;
            read().await;
            world.bfs.external_write(&path(0), b"edited").unwrap();
            assert_eq!(read().await, b"edited");
            assert_eq!(reader.stat(&path(0)).await.unwrap().size, 6);
        });
    }
}
