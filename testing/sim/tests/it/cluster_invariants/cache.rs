//! The read cache: admission, the order of purges, prestaged data without parity, and the changes
//! that leave data in the buffer.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, File, Place};
use bb_proto::meta::Residency;
use bb_sim::bfs::Personality;
use bb_sim::world::World;
use futures_util::future::{join, join_all};

use super::engine::{contents, held, in_small_cluster};
use super::stranded::{run, settle, total, write};
use super::{
    FAILOVER_TIME, client, expect_bytes, home_of, in_cluster, kill_and_keep_down, primary,
};

const MIB: usize = 1 << 20;
const FILE_BYTES: usize = MIB / 4;
/// The files that fill the small cluster's devices to three quarters, together with their reserves.
const FILES_THAT_FIT: usize = 108;

/// Files on the backing file system, each with its own contents.
struct DataSet {
    name: &'static str,
    files: usize,
}

impl DataSet {
    fn new(world: &World, name: &'static str, files: usize) -> Self {
        let set = Self { name, files };
        for number in 0..files {
            let data = contents(FILE_BYTES, number);
            world.bfs.external_write(set.path(number).as_bytes(), &data).expect("written");
        }
        set
    }

    fn path(&self, number: usize) -> String {
        format!("/{}{number}", self.name)
    }

    async fn is_buffered(&self, client: &Client, number: usize) -> bool {
        held(client, &self.path(number)).await.clean == FILE_BYTES as u64
    }

    /// The percentage of the files that are in the buffer.
    async fn share(&self, client: &Client) -> usize {
        let mut buffered = 0;
        for number in 0..self.files {
            buffered += usize::from(self.is_buffered(client, number).await);
        }
        100 * buffered / self.files
    }

    /// Reads all files in a random order, and returns the percentage of misses.
    async fn epoch(&self, world: &World, client: &Client) -> usize {
        let mut order: Vec<usize> = (0..self.files).collect();
        fastrand::Rng::with_seed(world.rt.random_u64()).shuffle(&mut order);
        let mut misses = 0;
        let mut data = vec![0; FILE_BYTES];
        for number in order {
            misses += usize::from(!self.is_buffered(client, number).await);
            let path = self.path(number);
            let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opened");
            assert_eq!(file.pread(&mut data, 0).await.expect("read"), FILE_BYTES);
            assert!(data == contents(FILE_BYTES, number), "{path} differs");
            file.close().await.expect("closed");
            world.rt.sleep(Duration::from_millis(30)).await;
        }
        100 * misses / self.files
    }
}

async fn filled_bytes(client: &Client) -> u64 {
    total(client, |node| node.engine.as_ref().map_or(0, |engine| engine.filled_bytes)).await
}

#[test]
fn set_enters_at_its_second_read_and_outlasts_a_scan_and_a_writer() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let set = DataSet::new(&world, "set", FILES_THAT_FIT / 3);
        assert_eq!(set.epoch(&world, client).await, 100);
        assert_eq!(set.share(client).await, 0);
        assert_eq!(set.epoch(&world, client).await, 100);
        assert_eq!(set.epoch(&world, client).await, 0);

        let scan = DataSet::new(&world, "scan", FILES_THAT_FIT);
        scan.epoch(&world, client).await;
        assert_eq!(scan.share(client).await, 0);
        for number in 0..100 {
            let path = format!("/output{number}");
            let data = contents(MIB, number);
            write(client, &path, 0, &data).await;
            if number % 4 == 0 {
                expect_bytes(&world, path.as_bytes(), &data).await;
            }
        }
        let share = set.share(client).await;
        assert!(share >= 90, "{share} % of the set is left");
    });
}

#[test]
fn part_of_a_larger_set_stays_until_another_set_replaces_it() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let large = DataSet::new(&world, "large", FILES_THAT_FIT * 3 / 2);
        for _ in 0..2 {
            large.epoch(&world, client).await;
        }
        let filled = filled_bytes(client).await;
        for _ in 0..2 {
            let misses = large.epoch(&world, client).await;
            assert!(misses < 45, "{misses} % of the reads have missed");
        }
        let refilled = filled_bytes(client).await - filled;
        assert!(refilled < filled / 20, "{refilled} of {filled} bytes were replaced");

        world.rt.sleep(Duration::from_secs(2)).await;
        let next = DataSet::new(&world, "next", FILES_THAT_FIT / 2);
        for _ in 0..2 {
            next.epoch(&world, client).await;
        }
        // The fills of so small a buffer outrun its purges, and some wait for the next epoch.
        let misses = next.epoch(&world, client).await;
        assert!(misses < 10, "{misses} % of the reads have missed");
    });
}

#[test]
fn prestaged_data_has_no_parity_and_its_loss_is_no_fault() {
    in_cluster(5, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let pinned = DataSet::new(&world, "pinned", 24);
        let other = DataSet::new(&world, "other", 24);
        for number in 0..24 {
            run(client, &pinned.path(number), Residency::Pin).await;
            run(client, &pinned.path(number), Residency::Prestage).await;
            run(client, &other.path(number), Residency::Prestage).await;
        }
        let used = total(client, |node| node.devices.iter().map(|one| one.used_bytes).sum()).await;
        assert_eq!(used, 48 * FILE_BYTES as u64);

        kill_and_keep_down(&world.machines[4]);
        world.rt.sleep(FAILOVER_TIME).await;
        let began = world.rt.now();
        other.epoch(&world, client).await;
        assert!(world.rt.now().since(began) < Duration::from_secs(5), "no read waits");
        assert_eq!(total(client, |node| node.degraded_groups + node.unreadable_groups).await, 0);

        world.rt.sleep(Duration::from_secs(70)).await;
        assert!(other.share(client).await < 100, "the lost part is dropped");
        settle(&world, "the pinned files are loaded", async || pinned.share(client).await == 100)
            .await;
    });
}

/// Prestages a set, and opens the files whose primary is not on the first machine. Some of them
/// have their block there. Then cuts the first client off from that machine.
async fn open_and_cut_off(world: &World, client: &Client, set: &DataSet) -> Vec<(usize, File)> {
    let machine = &world.machines[0];
    let mut files = Vec::new();
    for number in 0..set.files {
        run(client, &set.path(number), Residency::Prestage).await;
        let path = set.path(number);
        let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opened");
        if !Rc::ptr_eq(machine, &primary(world, home_of(file.fid(), 0))) {
            files.push((number, file));
        }
    }
    world.net.partition(&"client1".into(), &machine.address);
    files
}

/// Reads the files at the same time. Some reads must wait for the first machine, but not for long.
async fn read_all(world: &World, files: &[(usize, File)]) -> Vec<Vec<u8>> {
    let began = world.rt.now();
    let read = async |(_, file): &(usize, File)| {
        let mut data = vec![0; FILE_BYTES];
        assert_eq!(file.pread(&mut data, 0).await.expect("read"), FILE_BYTES);
        data
    };
    let all = join_all(files.iter().map(read)).await;
    let seconds = world.rt.now().since(began).as_secs();
    assert!((1..30).contains(&seconds), "{seconds} s");
    all
}

#[test]
fn reader_uses_the_backing_file_system_if_it_cannot_reach_a_block() {
    in_cluster(4, |world| async move {
        let reader = client(&world).await;
        let set = DataSet::new(&world, "set", 24);
        let files = open_and_cut_off(&world, &reader.client, &set).await;
        for ((number, _), data) in files.iter().zip(read_all(&world, &files).await) {
            assert!(data == contents(FILE_BYTES, *number), "file {number} differs");
        }
    });
}

#[test]
fn reader_finds_the_data_that_has_replaced_an_unreachable_block() {
    in_cluster(4, |world| async move {
        let reader = client(&world).await;
        let writer = client(&world).await;
        let set = DataSet::new(&world, "set", 24);
        let files = open_and_cut_off(&world, &reader.client, &set).await;
        let new = contents(FILE_BYTES, 99);
        let overwrite = async |(number, _): &(usize, File)| {
            // The reader has the old fragment map by now.
            world.rt.sleep(Duration::from_millis(200)).await;
            write(&writer.client, &set.path(*number), 0, &new).await;
        };
        let (all, _) = join(read_all(&world, &files), join_all(files.iter().map(overwrite))).await;
        assert!(all.contains(&new));
    });
}

#[test]
fn direct_write_right_after_a_touch_is_seen() {
    in_cluster(3, |world| async move {
        world.bfs.set_personality(Personality { whole_seconds: true, ..Personality::default() });
        let process = client(&world).await;
        let client = &process.client;
        world.bfs.external_write(b"/f", &contents(2 * MIB, 1)).expect("written");
        run(client, "/f", Residency::Prestage).await;
        let into_second_ns = world.rt.wall().0.rem_euclid(1_000_000_000).cast_unsigned();
        world.rt.sleep(Duration::from_nanos(2_200_000_000 - into_second_ns)).await;
        client.utimens(b"/f", None, Some(world.rt.wall().0)).await.expect("changed");
        let rewritten = contents(2 * MIB, 2);
        world.bfs.external_write(b"/f", &rewritten).expect("written");
        expect_bytes(&world, b"/f", &rewritten).await;
    });
}

#[test]
fn changes_of_names_and_attributes_keep_the_data() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let data = contents(2 * MIB, 1);
        world.bfs.external_write(b"/f", &data).expect("written");
        run(client, "/f", Residency::Prestage).await;
        let check = async |path: &str, change: &str| {
            assert_eq!(held(client, path).await.clean, data.len() as u64, "after {change}");
            world.rt.sleep(Duration::from_secs(3)).await;
        };
        check("/f", "the prestage").await;
        client.chmod(b"/f", 0o664).await.expect("changed");
        check("/f", "chmod").await;
        client.chown(b"/f", None, Some(0)).await.expect("changed");
        check("/f", "chown").await;
        client.utimens(b"/f", Some(5), None).await.expect("changed");
        check("/f", "a new atime").await;
        client.utimens(b"/f", None, Some(7_000_000_000)).await.expect("changed");
        check("/f", "a new mtime").await;
        client.set_xattr(Place::Path(b"/f"), b"user.a", b"1", 0).await.expect("changed");
        check("/f", "setxattr").await;
        client.link(Place::Path(b"/f"), Place::Path(b"/g")).await.expect("linked");
        check("/f", "link").await;
        client.unlink(b"/f").await.expect("removed");
        check("/g", "unlink").await;
        client.rename(b"/g", b"/h", 0).await.expect("renamed");
        check("/h", "rename").await;

        // A change through the buffer must not vouch for an earlier direct one.
        let rewritten = contents(2 * MIB, 2);
        world.bfs.external_write_keeping_mtime(b"/h", &rewritten).expect("written");
        world.rt.sleep(Duration::from_secs(3)).await;
        client.chmod(b"/h", 0o644).await.expect("changed");
        expect_bytes(&world, b"/h", &rewritten).await;
    });
}
