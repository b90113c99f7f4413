//! Bounds the system calls that the common operations make on the file system.

use std::process::Command;

use bb_runtime::BufPool;

use super::tests::{O_NEW, Scratch, errno, real, user};
use super::{Limits, Method, PosixBfs};
use crate::anchor::anchored;
use crate::{Bfs, Times};

const METHODS: [Method; 3] = [Method::KernelHandle, Method::InodeAndBirth, Method::InodeAndTag];

/// The most calls for each operation and method. A create includes its path, and a new bucket for
/// its hint.
const BOUNDS: [(&str, [usize; 3]); 15] = [
    ("missing", [2, 3, 4]),
    ("create", [7, 15, 17]),
    ("lookup", [5, 7, 9]),
    ("stat", [3, 3, 4]),
    ("open", [6, 11, 13]),
    ("chmod", [3, 3, 4]),
    ("unlink", [3, 5, 6]),
    ("hidden", [1, 1, 1]),
    ("sync", [9, 11, 14]),
    ("read", [3, 5, 6]),
    ("next", [2, 3, 4]),
    ("removed", [2, 3, 3]),
    ("gone", [2, 7, 7]),
    ("name", [3, 6, 6]),
    ("check", [2, 2, 2]),
];

/// Starts a section of the trace.
fn mark(method: Method, operation: &str) {
    assert!(std::fs::metadata(format!("/mark/{method:?}/{operation}")).is_err());
}

#[test]
#[ignore = "operations_stay_within_their_system_calls runs it under strace"]
fn traced_operations() {
    for method in METHODS {
        let scratch = Scratch::new();
        let (bfs, caller) = (scratch.bfs_with(method), user(4001));
        real().block_on(async {
            let base = bfs.mkdir(&caller, b"/d", 0o755).await.unwrap().bfs_handle;
            bfs.check().await.unwrap();
            bfs.open(&caller, &anchored(&base, b"first"), O_NEW, 0o644).await.unwrap();
            let name = anchored(&base, b"f");
            mark(method, "missing");
            assert_eq!(errno(bfs.lookup_with_xattrs(&caller, &name, true).await), libc::ENOENT);
            mark(method, "create");
            let found = bfs.open(&caller, &name, O_NEW, 0o644).await.unwrap();
            assert_eq!(found.path.as_deref(), Some(&b"/d/f"[..]));
            let file = anchored(&found.bfs_handle, b"");
            mark(method, "lookup");
            let mut described = bfs.lookup_with_xattrs(&caller, &name, true).await.unwrap();
            assert!(described.1.is_some());
            // Only a lookup by name reports the birth time.
            described.0.birth_ns = None;
            mark(method, "stat");
            assert_eq!(bfs.lookup_with_xattrs(&caller, &file, true).await, Ok(described));
            mark(method, "open");
            bfs.open(&caller, &file, libc::O_RDONLY, 0).await.unwrap();
            mark(method, "chmod");
            bfs.chmod(&caller, &file, 0o600).await.unwrap();
            mark(method, "unlink");
            let (bfs_handle, inode) = (&found.bfs_handle, found.attributes.inode);
            bfs.remove_expected(&caller, None, &name, bfs_handle, inode).await.unwrap();
            mark(method, "hidden");
            bfs.remove_hidden("open.1").await.unwrap();
            mark(method, "end");
            calls_of_a_sync(&bfs, &anchored(&base, b"synced"), method).await;
            calls_of_another_node(&scratch, &bfs, method).await;
            repeated_check(&scratch, &bfs, method).await;
        });
    }
}

/// The calls by handle with which a small file is synced, and then prestaged.
async fn calls_of_a_sync(bfs: &PosixBfs, path: &[u8], method: Method) {
    let file = bfs.open(&user(4001), path, O_NEW, 0o644).await.unwrap().bfs_handle;
    let pool = BufPool::new(4 << 20, false).unwrap();
    let mut data = pool.alloc(4096).await;
    data.fill(7);
    mark(method, "sync");
    bfs.stat(&file).await.unwrap();
    bfs.write(&file, vec![(0, data.freeze())]).await.unwrap();
    bfs.set_times(&file, Times { atime_ns: None, mtime_ns: Some(1) }).await.unwrap();
    bfs.fsync(&file).await.unwrap();
    bfs.release(&file).await.unwrap();
    bfs.stat(&file).await.unwrap();
    mark(method, "read");
    bfs.read(&file, 0, pool.alloc(4096).await).await.unwrap();
    mark(method, "end");
}

/// The other node has used one file of a deep directory, and knows the others only by their hints.
async fn calls_of_another_node(scratch: &Scratch, first: &PosixBfs, method: Method) {
    std::fs::create_dir_all(scratch.bfs_path().join("1/2/3/4/5/6")).unwrap();
    let root = user(0);
    let create =
        async |path: &[u8]| first.open(&root, path, O_NEW, 0o644).await.unwrap().bfs_handle;
    let used = create(b"/1/2/3/4/5/6/used").await;
    let next = create(b"/1/2/3/4/5/6/next").await;
    let removed = create(b"/1/2/3/4/5/6/removed").await;
    first.unlink(&root, b"/1/2/3/4/5/6/removed").await.unwrap();
    let other = PosixBfs::open(&scratch.bfs_path(), Limits::default()).unwrap();
    other.check().await.unwrap();
    other.stat(&used).await.unwrap();
    mark(method, "next");
    other.stat(&next).await.unwrap();
    mark(method, "removed");
    assert_eq!(errno(other.stat(&removed).await), libc::ESTALE);
    mark(method, "end");
    let directory = first.mkdir(&root, b"/1/2/3/empty", 0o755).await.unwrap().bfs_handle;
    first.rmdir(&root, b"/1/2/3/empty").await.unwrap();
    mark(method, "gone");
    assert_eq!(first.fsync_removals(Some(&anchored(&directory, b""))).await, Ok(false));
    mark(method, "name");
    let files = vec![(b"next".to_vec(), next)];
    assert_eq!(other.fsync_names(b"/1/2/3/4/5/6", files).await, Ok(vec![true]));
    mark(method, "end");
}

/// Checks are full ones until the marker is older than the file system's timestamps can resolve.
async fn repeated_check(scratch: &Scratch, bfs: &PosixBfs, method: Method) {
    while !bfs.inner.root().last_check.still_holds() {
        bfs.check().await.unwrap();
    }
    mark(method, "check");
    bfs.check().await.unwrap();
    mark(method, "end");
    let marker = scratch.bfs_path().join(".burstbay/marker");
    std::fs::write(marker, super::marker::encode([99; 16])).unwrap();
    assert!(bfs.check().await.is_err(), "a marker that was rewritten in place goes unnoticed");
}

#[test]
fn operations_stay_within_their_system_calls() {
    let mut strace = Command::new("strace");
    strace.args(["-fqqy", "-e", "trace=%file,%fstat,open_by_handle_at,pread64,getdents64"]);
    // strace prints the working directory, which must not look like the BFS of the test.
    strace.arg(std::env::current_exe().unwrap()).current_dir("/");
    let output =
        strace.args(["--ignored", "call_count_tests::traced_operations"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    let trace = String::from_utf8_lossy(&output.stderr);
    let is_call = |line: &&str| {
        (line.contains("/bfs") || line.contains("/proc/self/fd")) && !line.contains("resumed>")
    };
    let mut excess = Vec::new();
    for (operation, bounds) in BOUNDS {
        for (method, bound) in METHODS.into_iter().zip(bounds) {
            let title = format!("{method:?}/{operation}");
            let section = trace.split("/mark/").find(|text| text.starts_with(&title)).unwrap();
            let calls = section.lines().filter(is_call).count();
            if !(1..=bound).contains(&calls) {
                excess.push((title, calls));
            }
        }
    }
    assert_eq!(excess, []);
}
