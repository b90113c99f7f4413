//! Calls that the backing file system can never accept fail at once, and spare earlier writes.

use std::os::unix::fs::FileExt;

use bb_client::blocking::{Client, File};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, not_run, read};

/// The size that 64 MiB regions can address.
const ADDRESSABLE_BYTES: u64 = ((1 << 32) - 1024) << 26;

/// Finds the maximum file size, by growing a file directly on the backing file system.
fn size_max(cluster: &TestCluster) -> u64 {
    let file = std::fs::File::create(cluster.path("bfs/probe")).expect("creates");
    let (mut fits, mut exceeds) = (0, ADDRESSABLE_BYTES + 1);
    while fits + 1 < exceeds {
        let size = u64::midpoint(fits, exceeds);
        if file.set_len(size).is_ok() { fits = size } else { exceeds = size }
    }
    std::fs::remove_file(cluster.path("bfs/probe")).expect("removes");
    fits
}

fn create(client: &Client, path: &[u8], flags: i32) -> File {
    client.open(path, libc::O_RDWR | libc::O_CREAT | flags, 0o644).expect("opens")
}

fn errno<T>(result: bb_client::Result<T>) -> Option<i32> {
    result.err().map(|error| error.errno())
}

#[test]
fn real_calls_beyond_the_maximum_file_size_fail_and_spare_earlier_writes() {
    let cluster = TestCluster::started(single(64));
    let (client, limit) = (cluster.client(60), size_max(&cluster));
    let (file, appender) = (create(&client, b"/f", 0), create(&client, b"/f", libc::O_APPEND));
    file.pwrite(b"first", 0).expect("writes");
    for beyond in [limit, ADDRESSABLE_BYTES, 1 << 62] {
        assert_eq!(errno(file.pwrite(b"x", beyond)), Some(libc::EFBIG), "{beyond}");
        assert_eq!(errno(file.truncate(beyond + 1)), Some(libc::EFBIG), "{beyond}");
        assert_eq!(errno(client.truncate(b"/f", beyond + 1)), Some(libc::EFBIG), "{beyond}");
    }
    assert_eq!(file.fstat().expect("stats").size, 5);

    file.truncate(limit - 6).expect("grows");
    assert_eq!(appender.pwrite(b"appended", 0).expect("appends a part"), 6);
    assert_eq!(errno(appender.pwrite(b"x", 0)), Some(libc::EFBIG));
    assert_eq!(file.pwritev(&[b"1", b"234"], limit - 3).expect("writes a part"), 3);
    file.close().and(appender.close()).expect("both close");

    cluster.bbctl_ok(&["sync", "/f"]);
    let synced = std::fs::File::open(cluster.path("bfs/f")).expect("exists");
    let (mut head, mut tail) = ([0; 5], [0; 6]);
    synced.read_exact_at(&mut head, 0).expect("reads");
    synced.read_exact_at(&mut tail, limit - 6).expect("reads");
    assert_eq!((&head, &tail), (b"first", b"app123"));
    assert_eq!(synced.metadata().expect("stats").len(), limit);
}

#[test]
fn real_truncate_of_a_file_that_became_immutable_fails_and_keeps_its_data() {
    let cluster = TestCluster::started(single(64));
    let client = cluster.client(60);
    let (file, data) = (create(&client, b"/f", 0), bytes(1, 100_000));
    file.pwrite(&data, 0).and_then(|_| file.fsync()).expect("writes");
    let direct = std::fs::File::open(cluster.path("bfs/f")).expect("exists");
    let ordinary = ioctl_getflags(&direct).unwrap_or(IFlags::empty());
    for flag in [IFlags::IMMUTABLE, IFlags::APPEND] {
        if let Err(error) = ioctl_setflags(&direct, ordinary | flag) {
            return not_run(&format!("needs the right to make a file immutable: {error}"));
        }
        let errors = [0, 200_000].map(|size| errno(file.truncate(size)));
        let opened = errno(client.open(b"/f", libc::O_WRONLY | libc::O_APPEND, 0));
        ioctl_setflags(&direct, ordinary).expect("clears the flag");
        assert_eq!((errors, opened), ([Some(libc::EPERM); 2], Some(libc::EPERM)), "{flag:?}");
    }
    file.close().expect("closes");
    assert!(read(&client, "/f") == data);
    cluster.bbctl_ok(&["sync", "/f"]);
    assert!(std::fs::read(cluster.path("bfs/f")).expect("reads") == data);
}
