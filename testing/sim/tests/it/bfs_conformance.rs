//! Conformance tests that both the real and the simulated backing file system must pass. The real
//! one needs root, as the server does.

use std::future::Future;
use std::rc::Rc;

use bb_proto::meta::{BfsHandle, Credentials};
use bb_runtime::uring::{UringOptions, executor};
use bb_runtime::{BufPool, Executor};
use bb_server::bfs::posix::{Limits, PosixBfs, format};
use bb_server::bfs::{Bfs, BfsError, LockOrigin, Times};
use bb_server::process_id::ProcessId;
use bb_sim::bfs::SimBfs;

const O_NEW: i32 = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;

/// The fixture of a test.
struct Fixture {
    bfs: Rc<dyn Bfs>,
    /// The same file system as another process sees it.
    other: Rc<dyn Bfs>,
    pool: BufPool,
}

/// Runs a test against the simulated and then the real file system.
fn on_both<F: Future<Output = ()>>(test: impl Fn(Fixture) -> F) {
    let pool = BufPool::new(4 << 20, false).expect("pool");
    let simulated = Executor::simulated(11);
    let sim = SimBfs::new(&simulated.rt(), [3; 16]);
    let (bfs, other): (Rc<dyn Bfs>, Rc<dyn Bfs>) = (sim.process(), sim.process());
    simulated.block_on(test(Fixture { bfs, other, pool: pool.clone() }));

    let scratch = tempfile::tempdir().expect("a temporary directory");
    let path = scratch.path();
    std::os::unix::fs::chown(path, Some(0), Some(0)).expect("root");
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o777))
        .expect("chmod");
    format(path, [3; 16]).expect("format");
    let open = || Rc::new(PosixBfs::open(path, Limits::default()).expect("open"));
    let real = executor(&UringOptions::for_reactor()).expect("ring").0;
    real.block_on(test(Fixture { bfs: open(), other: open(), pool }));
}

fn user(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, groups: vec![], umask: 0o022 }
}

fn errno<T: std::fmt::Debug>(result: Result<T, BfsError>) -> i32 {
    match result {
        Err(BfsError::Errno(errno)) => errno,
        other => panic!("an errno was expected, not {other:?}"),
    }
}

impl Fixture {
    async fn create(&self, caller: &Credentials, path: &str) -> BfsHandle {
        self.bfs.open(caller, path.as_bytes(), O_NEW, 0o644).await.expect("create").bfs_handle
    }

    async fn write(&self, handle: &BfsHandle, offset: u64, bytes: &[u8]) -> Result<(), BfsError> {
        let mut buf = self.pool.alloc(bytes.len()).await;
        buf.copy_from_slice(bytes);
        self.bfs.write(handle, vec![(offset, buf.freeze())]).await
    }

    async fn read(&self, handle: &BfsHandle, offset: u64, len: usize) -> Vec<u8> {
        let buf = self.pool.alloc(len).await;
        let (buf, len) = self.bfs.read(handle, offset, buf).await.expect("read");
        buf[..len].to_vec()
    }

    async fn names(&self, path: &str) -> Vec<String> {
        let page = self.bfs.readdir(&user(0), path.as_bytes(), b"", 1000).await.expect("list");
        assert!(page.last);
        page.entries.iter().map(|e| String::from_utf8_lossy(&e.name).into_owned()).collect()
    }
}

#[test]
fn reads_return_written_data_and_are_short_at_eof() {
    on_both(async |fixture| {
        let file = fixture.create(&user(0), "/f").await;
        fixture.write(&file, 3, b"abc").await.expect("write");
        assert_eq!(fixture.read(&file, 0, 100).await, b"\0\0\0abc");
        assert_eq!(fixture.read(&file, 4, 1).await, b"b");
        assert_eq!(fixture.read(&file, 100, 8).await, b"");
        fixture.bfs.truncate(&file, 4).await.expect("truncate");
        fixture.bfs.truncate(&file, 6).await.expect("truncate");
        assert_eq!(fixture.read(&file, 0, 100).await, b"\0\0\0a\0\0");
        fixture.bfs.fsync(&file).await.expect("fsync");
        fixture.bfs.fsync_name(&file).await.expect("fsync of the name");
        fixture.bfs.commit_metadata().await.expect("barrier");
        assert_eq!(fixture.bfs.stat(&file).await.expect("stat").size, 6);
        let times = Times { atime_ns: None, mtime_ns: Some(1_234_567_890_123_456_700) };
        fixture.bfs.set_times(&file, times).await.expect("times");
        let mtime = fixture.bfs.stat(&file).await.expect("stat").mtime_ns;
        assert_eq!(mtime, 1_234_567_890_123_456_700);
    });
}

#[test]
fn fsync_names_skips_renamed_and_replaced_files() {
    on_both(async |fixture| {
        let root = user(0);
        fixture.bfs.mkdir(&root, b"/d", 0o755).await.expect("mkdir");
        let (kept, moved) =
            (fixture.create(&root, "/d/a").await, fixture.create(&root, "/d/b").await);
        let (gone, other) =
            (fixture.create(&root, "/d/c").await, fixture.create(&root, "/e").await);
        fixture.bfs.rename(&root, b"/d/b", b"/b", 0).await.expect("rename");
        fixture.bfs.unlink(&root, b"/d/c").await.expect("unlink");
        // Another file now has that name.
        fixture.create(&root, "/d/c").await;
        let entries = |names: [(&str, &BfsHandle); 3]| {
            names.map(|(name, file)| (name.as_bytes().to_vec(), file.clone())).to_vec()
        };
        let files = entries([("a", &kept), ("b", &moved), ("c", &gone)]);
        let found = fixture.bfs.fsync_names(b"/d", files).await.expect("fsync");
        assert_eq!(found, [true, false, false]);
        let found =
            fixture.bfs.fsync_names(b"", entries([("e", &other), ("a", &kept), ("b", &moved)]));
        assert_eq!(found.await.expect("fsync"), [true, false, true]);
        let found = fixture.bfs.fsync_names(b"/none", entries([("e", &other); 3])).await;
        assert_eq!(found.expect("a missing directory is not an error"), [false; 3]);
    });
}

#[test]
fn open_reports_whether_it_created_the_file() {
    on_both(async |fixture| {
        let caller = user(4001);
        let create = libc::O_CREAT | libc::O_RDWR;
        let first = fixture.bfs.open(&caller, b"/f", create, 0o666).await.expect("create");
        assert!(first.created);
        assert_eq!(first.attributes.mode & 0o7777, 0o644, "less the umask");
        assert_eq!(first.attributes.uid, 4001);
        let second = fixture.bfs.open(&caller, b"/f", create, 0o666).await.expect("open");
        assert!(!second.created);
        assert_eq!(second.bfs_handle, first.bfs_handle);
        assert_eq!(errno(fixture.bfs.open(&caller, b"/f", O_NEW, 0o666).await), libc::EEXIST);
        assert_eq!(errno(fixture.bfs.open(&caller, b"/no", libc::O_RDONLY, 0).await), libc::ENOENT);
        let write = fixture.bfs.open(&caller, b"/", libc::O_RDWR, 0).await;
        assert_eq!(errno(write), libc::EISDIR);
        let below = fixture.bfs.open(&caller, b"/f/x", libc::O_RDONLY, 0).await;
        assert_eq!(errno(below), libc::ENOTDIR);
    });
}

#[test]
fn setuid_bits_stay_until_they_are_cleared_explicitly() {
    on_both(async |fixture| {
        let alice = user(4001);
        let file = fixture.create(&alice, "/f").await;
        for (mode, cleared) in [(0o6755, 0o755), (0o6644, 0o2644)] {
            fixture.bfs.chmod(&alice, b"/f", mode).await.expect("chmod");
            fixture.bfs.open(&alice, b"/f", libc::O_RDWR | libc::O_TRUNC, 0).await.expect("open");
            fixture.write(&file, 0, b"abc").await.expect("write");
            fixture.bfs.truncate(&file, 1).await.expect("truncate");
            assert_eq!(fixture.bfs.stat(&file).await.expect("stat").mode & 0o7777, mode);
            assert_eq!(
                fixture.bfs.clear_set_id(&file).await.expect("clear").mode & 0o7777,
                cleared
            );
        }
    });
}

#[test]
fn caller_permissions_are_checked() {
    on_both(async |fixture| {
        let (alice, bob) = (user(4001), user(4002));
        fixture.bfs.mkdir(&alice, b"/d", 0o700).await.expect("mkdir");
        fixture.create(&alice, "/d/f").await;
        assert_eq!(errno(fixture.bfs.lookup(&bob, b"/d/f", false).await), libc::EACCES);
        assert_eq!(errno(fixture.bfs.readdir(&bob, b"/d", b"", 9).await), libc::EACCES);
        assert_eq!(errno(fixture.bfs.unlink(&bob, b"/d/f").await), libc::EACCES);
        fixture.bfs.chmod(&alice, b"/d", 0o755).await.expect("chmod");
        assert_eq!(errno(fixture.bfs.unlink(&bob, b"/d/f").await), libc::EACCES);
        assert_eq!(errno(fixture.bfs.open(&bob, b"/d/f", libc::O_WRONLY, 0).await), libc::EACCES);
        let truncate = libc::O_RDONLY | libc::O_TRUNC;
        assert_eq!(errno(fixture.bfs.open(&bob, b"/d/f", truncate, 0).await), libc::EACCES);
        fixture.bfs.open(&bob, b"/d/f", libc::O_RDONLY, 0).await.expect("readable");
        assert_eq!(errno(fixture.bfs.access(&bob, b"/d/f", 2).await), libc::EACCES);
        assert_eq!(errno(fixture.bfs.chmod(&bob, b"/d/f", 0o777).await), libc::EPERM);
        assert_eq!(errno(fixture.bfs.chown(&alice, b"/d/f", Some(1), None).await), libc::EPERM);
        fixture.bfs.chown(&user(0), b"/d/f", Some(4002), None).await.expect("root may");
        fixture.bfs.chmod(&bob, b"/d/f", 0o600).await.expect("now bob's");
    });
}

#[test]
fn recreated_file_has_a_new_handle_and_the_old_one_is_stale() {
    on_both(async |fixture| {
        let root = user(0);
        let old = fixture.create(&root, "/f").await;
        fixture.write(&old, 0, b"old").await.expect("write");
        fixture.bfs.unlink(&root, b"/f").await.expect("unlink");
        let new = fixture.create(&root, "/f").await;
        assert_ne!(new, old);
        assert_eq!(errno(fixture.bfs.stat(&old).await), libc::ESTALE);
        assert_eq!(errno(fixture.write(&old, 0, b"x").await), libc::ESTALE);
        assert_eq!(errno(fixture.bfs.truncate(&old, 0).await), libc::ESTALE);
        assert_eq!(fixture.read(&new, 0, 10).await, b"");
    });
}

#[test]
fn rename_honours_noreplace_and_exchange() {
    on_both(async |fixture| {
        let root = user(0);
        let (a, b) = (fixture.create(&root, "/a").await, fixture.create(&root, "/b").await);
        let keep = libc::RENAME_NOREPLACE;
        assert_eq!(errno(fixture.bfs.rename(&root, b"/a", b"/b", keep).await), libc::EEXIST);
        fixture.bfs.rename(&root, b"/a", b"/b", libc::RENAME_EXCHANGE).await.expect("exchange");
        assert_eq!(fixture.bfs.lookup(&root, b"/a", false).await.expect("a").bfs_handle, b);
        fixture.bfs.rename(&root, b"/a", b"/b", 0).await.expect("replace");
        assert_eq!(fixture.bfs.lookup(&root, b"/b", false).await.expect("b").bfs_handle, b);
        assert_eq!(errno(fixture.bfs.stat(&a).await), libc::ESTALE);
        fixture.bfs.mkdir(&root, b"/d", 0o755).await.expect("mkdir");
        assert_eq!(errno(fixture.bfs.rename(&root, b"/b", b"/d", 0).await), libc::EISDIR);
        assert_eq!(errno(fixture.bfs.rename(&root, b"/d", b"/d/e", 0).await), libc::EINVAL);
        fixture.bfs.rename(&root, b"/b", b"/d/b", 0).await.expect("into");
        assert_eq!(errno(fixture.bfs.rmdir(&root, b"/d").await), libc::ENOTEMPTY);
        assert_eq!(errno(fixture.bfs.unlink(&root, b"/d").await), libc::EISDIR);
        assert_eq!(errno(fixture.bfs.rmdir(&root, b"/d/b").await), libc::ENOTDIR);
        fixture.bfs.unlink(&root, b"/d/b").await.expect("unlink");
        fixture.bfs.rmdir(&root, b"/d").await.expect("rmdir");
        assert_eq!(errno(fixture.bfs.rmdir(&root, b"/").await), libc::EBUSY);
    });
}

#[test]
fn readdir_pages_in_byte_order_and_hides_the_private_directory() {
    on_both(async |fixture| {
        let root = user(0);
        for name in ["/b", "/a", "/ab", "/B", "/c"] {
            fixture.create(&root, name).await;
        }
        let mut seen = Vec::new();
        let mut after = Vec::new();
        loop {
            let page = fixture.bfs.readdir(&root, b"/", &after, 2).await.expect("page");
            after = page.entries.last().map(|entry| entry.name.clone()).unwrap_or_default();
            seen.extend(page.entries);
            if page.last {
                break;
            }
        }
        let names: Vec<_> = seen.iter().map(|entry| entry.name.as_slice()).collect();
        assert_eq!(names, [&b"B"[..], b"a", b"ab", b"b", b"c"]);
        assert!(seen.iter().all(|entry| entry.kind == u32::from(libc::DT_REG)));
        assert_eq!(errno(fixture.bfs.mkdir(&root, b"/.burstbay", 0o777).await), libc::EACCES);
    });
}

#[test]
fn hidden_link_keeps_an_unlinked_file_alive() {
    on_both(async |fixture| {
        let root = user(0);
        let file = fixture.create(&root, "/f").await;
        fixture.write(&file, 0, b"abc").await.expect("write");
        fixture.bfs.link_hidden(&file, "open.1", b"/f").await.expect("keep");
        fixture.bfs.link_hidden(&file, "open.1", b"/f").await.expect("again");
        fixture.bfs.unlink(&root, b"/f").await.expect("unlink");
        assert_eq!(fixture.names("/").await, Vec::<String>::new());
        assert_eq!(fixture.read(&file, 0, 3).await, b"abc");
        assert_eq!(fixture.bfs.stat(&file).await.expect("stat").links, 1);
        let other = fixture.create(&root, "/g").await;
        assert_eq!(errno(fixture.bfs.link_hidden(&other, "open.1", b"/f").await), libc::EEXIST);
        fixture.bfs.remove_hidden("open.1").await.expect("remove");
        fixture.bfs.remove_hidden("open.1").await.expect("again");
        assert_eq!(errno(fixture.bfs.stat(&file).await), libc::ESTALE);
        assert_eq!(errno(fixture.bfs.link_hidden(&file, "open.2", b"/f").await), libc::ESTALE);
    });
}

#[test]
fn lock_is_held_until_its_process_exits() {
    on_both(async |fixture| {
        fixture.bfs.hold_lock(ProcessId::new(1, 4)).await.expect("hold");
        fixture.bfs.hold_lock(ProcessId::new(1, 4)).await.expect("renew");
        let status = fixture.other.inspect_lock(ProcessId::new(1, 4)).await.expect("inspect");
        assert_eq!((status.is_held, status.origin), (true, LockOrigin::Local));
        let status = fixture.other.inspect_lock(ProcessId::new(1, 5)).await.expect("inspect");
        assert_eq!((status.is_held, status.origin), (false, LockOrigin::Missing));
        assert_eq!(errno(fixture.other.hold_lock(ProcessId::new(1, 4)).await), libc::EWOULDBLOCK);
        let other = fixture.other.clone();
        drop(fixture);
        // The real file system's threads close their descriptors asynchronously.
        while other.inspect_lock(ProcessId::new(1, 4)).await.expect("inspect").is_held {}
        other.check().await.expect("the cluster's file system");
    });
}
