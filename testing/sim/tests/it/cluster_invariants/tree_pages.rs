//! Pages of names, and the opens that read a file from its places. See invariant 21 (cached trees).

use bb_client::{Client, File, TreeCache};
use bb_mutants::Mutant;
use bb_proto::lease::{ABSENCE_MAX, LEASE, owner_of};
use bb_proto::meta::Residency;
use bb_sim::world::World;

use super::tree_cache::{SECOND, connect, contents, detects, in_tree, put, user};
use super::{bytes_of, client, kill_and_keep_down, primary};

/// Too large for the log, and stored in one block.
const FILE_BYTES: usize = 30_000;
const FILES: usize = 120;

fn path(number: usize) -> Vec<u8> {
    format!("/a/t/d/{number}").into_bytes()
}

async fn run(client: &Client, path: &[u8], residency: Residency) {
    let file = client.open(path, libc::O_RDONLY, 0).await.expect("opened");
    file.start(residency, 0, 0, 0).await.expect("runs").wait(|_| ()).await.expect("runs");
    file.close().await.expect("closed");
}

/// Prestages `count` files, and enters them in the servers' pages if `fills` is set.
async fn prestage(world: &World, plain: &Client, count: usize, fills: bool) {
    for number in 0..count {
        world.bfs.external_write(&path(number), &bytes_of(FILE_BYTES, number)).expect("written");
    }
    // The owner trusts a directory's ctime only after it has settled.
    world.rt.sleep(4 * SECOND).await;
    let filler = plain.page_filler();
    for number in 0..count {
        run(plain, &path(number), Residency::Prestage).await;
        if fills {
            filler.add(&path(number)).await;
        }
    }
    filler.finish().await;
}

/// Reads all files in a scattered order. Returns the queries and the reads of blocks.
async fn epoch(client: &Client) -> (u64, u64) {
    let queries = client.namespace_requests();
    let gets = client.counters().gets;
    for number in (0..FILES).map(|step| step * 7_919 % FILES) {
        let file = client.open(&path(number), libc::O_RDONLY, 0).await.expect("opened");
        assert!(contents(&file).await == bytes_of(FILE_BYTES, number));
        file.close().await.expect("closed");
    }
    (client.namespace_requests() - queries, client.counters().gets - gets)
}

/// Opens a prestaged file without a request, and without its data.
async fn open_unread(client: &Client, number: usize) -> File {
    client.stat(&path(number)).await.expect("found");
    let before = (client.namespace_requests(), client.counters().gets);
    let file = client.open(&path(number), libc::O_RDONLY, 0).await.expect("opened");
    assert_eq!((client.namespace_requests(), client.counters().gets), before);
    file
}

async fn has_its_data(file: &File, number: usize) -> bool {
    let mut bytes = vec![0; FILE_BYTES];
    file.pread(&mut bytes, 0).await.is_ok() && bytes == bytes_of(FILE_BYTES, number)
}

#[test]
fn prestaged_epoch_takes_one_request_per_file_and_no_call_on_the_file_system() {
    in_tree(async |world, plain, _| {
        prestage(world, plain, FILES, true).await;
        let mount = connect(world).await;
        let library = connect(world).await;
        mount.set_tree_cache(TreeCache::for_kernel(64 << 20));
        for (client, gets_again) in [(&mount, FILES), (&library, 0)] {
            let calls = world.bfs.counts().calls;
            let (queries, gets) = epoch(client).await;
            let calls = world.bfs.counts().calls - calls;
            assert!(queries <= 24 && gets == FILES as u64, "{queries} queries, {gets} gets");
            assert!(calls <= 24, "{calls} calls");
            assert_eq!(epoch(client).await, (0, gets_again as u64));
        }
        // The kernel has the mount's copy.
        assert!(mount.tree_cache().used_bytes() < (FILES * FILE_BYTES / 10) as u64);
    });
}

#[test]
fn reader_of_a_listing_fills_the_pages_for_its_own_user() {
    in_tree(async |world, plain, holder| {
        prestage(world, plain, FILES, false).await;
        plain.chmod(&path(5), 0o600).await.unwrap();
        let first = user(holder, 7);
        first.readdir(b"/a/t/d").await.unwrap();
        for number in 0..3 {
            first.open(&path(number), libc::O_RDONLY, 0).await.unwrap();
        }
        let second = user(&connect(world).await, 7);
        // The refused open takes two queries and a request.
        for (client, queries_max) in [(&first, 3), (&second, 24)] {
            let before = client.namespace_requests();
            for number in 0..FILES {
                match client.open(&path(number), libc::O_RDONLY, 0).await {
                    Ok(file) => assert!(has_its_data(&file, number).await && number != 5),
                    Err(error) => assert_eq!((number, error.errno()), (5, libc::EACCES)),
                }
            }
            let queries = client.namespace_requests() - before;
            assert!(queries <= queries_max, "{queries} of {queries_max}");
        }
        plain.chmod(b"/a/t/d", 0o750).await.unwrap();
        epoch(holder).await;
        assert_eq!(user(holder, 7).stat(&path(9)).await.unwrap_err().errno(), libc::EACCES);
    });
}

#[test]
fn outdated_places_give_way_to_the_present_ones() {
    in_tree(async |world, plain, holder| {
        prestage(world, plain, 3, true).await;
        let files = [open_unread(holder, 0).await, open_unread(holder, 1).await];
        run(plain, &path(0), Residency::Purge).await;
        run(plain, &path(1), Residency::Prestage).await;
        world.rt.sleep(4 * SECOND).await;
        assert!(has_its_data(&files[0], 0).await && has_its_data(&files[1], 1).await);

        let file = open_unread(holder, 2).await;
        put(plain, &path(2), &bytes_of(FILE_BYTES, 9)).await;
        // An ordinary open keeps its fragment map for a second.
        world.rt.sleep(2 * SECOND).await;
        assert!(has_its_data(&file, 9).await);
    });
}

#[test]
fn invariant_21_page_has_no_recalled_answer() {
    detects(&[Mutant::PageRecalledAnswers], || {
        in_tree(async |world, plain, holder| {
            prestage(world, plain, 24, true).await;
            for number in 12..24 {
                plain.unlink(&path(number)).await.unwrap();
            }
            let mut is_right = true;
            for number in 0..24 {
                is_right &= holder.stat(&path(number)).await.is_ok() == (number < 12);
            }
            is_right
        })
    });
}

/// Removes the file of a local open that has read nothing, and reads it afterwards.
fn outlives_its_name(stops_holder: bool, fails_over: bool) -> bool {
    in_tree(async |world, plain, _| {
        prestage(world, plain, 1, true).await;
        let process = client(world).await;
        let file = open_unread(&user(&process.client, 0), 0).await;
        let frozen = stops_holder.then(|| process.rt.freeze());
        if fails_over {
            let tree = plain.trees().await.expect("listed")[0].id;
            kill_and_keep_down(&primary(world, owner_of(tree, 8)));
        }
        plain.unlink(&path(0)).await.expect("removed");
        world.rt.sleep(3 * LEASE).await;
        drop(frozen);
        let is_readable = has_its_data(&file, 0).await;
        drop(file);
        world.rt.sleep(2 * ABSENCE_MAX).await;
        assert_eq!(world.bfs.hidden_names(), [""; 0]);
        is_readable
    })
}

#[test]
fn invariant_21_recall_registers_an_open_that_has_read_nothing() {
    detects(&[Mutant::KeepLocalOpens], || outlives_its_name(false, false));
    assert!(outlives_its_name(false, true));
}

#[test]
fn invariant_21_stopped_holder_keeps_a_removed_file() {
    detects(&[Mutant::ForgetAbsentHolder], || outlives_its_name(true, false));
    assert!(outlives_its_name(true, true));
}
