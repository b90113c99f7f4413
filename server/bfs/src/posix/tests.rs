//! Tests that need a real file system and kernel. They run as root, as in CI.

use std::cell::Cell;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;

use bb_runtime::uring::{UringOptions, executor};
use bb_runtime::{BufPool, Executor};

use super::*;

pub(super) const UUID: [u8; 16] = [5; 16];
pub(super) const O_NEW: i32 = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;

thread_local! {
    /// The method that [`Scratch::bfs`] uses instead of the one that the probe chooses.
    static FORCED_METHOD: Cell<Option<Method>> = const { Cell::new(None) };
}

/// A temporary directory, removed on drop.
pub(super) struct Scratch(tempfile::TempDir);

impl Scratch {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path();
        std::fs::create_dir_all(path.join("bfs")).expect("scratch");
        std::fs::set_permissions(path.join("bfs"), PermissionsExt::from_mode(0o777))
            .expect("chmod");
        Self(directory)
    }

    pub(super) fn bfs_path(&self) -> PathBuf {
        self.0.path().join("bfs")
    }

    pub(super) fn bfs(&self) -> PosixBfs {
        self.format_and_open(FORCED_METHOD.get())
    }

    pub(super) fn bfs_with(&self, method: Method) -> PosixBfs {
        self.format_and_open(Some(method))
    }

    fn format_and_open(&self, method: Option<Method>) -> PosixBfs {
        format(&self.bfs_path(), UUID).expect("format");
        if let Some(method) = method {
            identity::adopt::force_method(&self.bfs_path(), method);
        }
        PosixBfs::open(&self.bfs_path(), Limits::default()).expect("open")
    }
}

pub(super) fn real() -> Executor {
    executor(&UringOptions::for_reactor()).expect("ring").0
}

pub(super) fn user(uid: u32) -> Credentials {
    Credentials { uid, gid: uid, groups: vec![], umask: 0o022 }
}

pub(super) fn errno<T: std::fmt::Debug>(result: Result<T, BfsError>) -> i32 {
    match result {
        Err(BfsError::Errno(errno)) => errno,
        other => panic!("an errno was expected, not {other:?}"),
    }
}

#[test]
fn calls_by_handle_behave_the_same_with_inode_numbers() {
    FORCED_METHOD.set(Some(Method::InodeAndTag));
    recreated_file_gets_a_new_handle_and_the_old_is_stale();
    special_files_cannot_be_opened_and_do_not_block_a_thread();
    scattered_write_leaves_the_gaps_unchanged();
    release_deleted_closes_only_deleted_files();
    private_directory_is_hidden_from_callers();
    FORCED_METHOD.set(Some(Method::InodeAndBirth));
    scattered_write_leaves_the_gaps_unchanged();
    FORCED_METHOD.set(Some(Method::UniqueInode));
    scattered_write_leaves_the_gaps_unchanged();
    FORCED_METHOD.set(None);
}

#[test]
fn permissions_are_checked_with_the_callers_credentials() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        let (alice, bob) = (user(4001), user(4002));
        let found = bfs.open(&alice, b"/private", O_NEW, 0o600).await.expect("create");
        assert!(found.created);
        assert_eq!((found.attributes.uid, found.attributes.gid), (4001, 4001));
        assert_eq!(errno(bfs.open(&bob, b"/private", libc::O_RDONLY, 0).await), libc::EACCES);
        assert_eq!(errno(bfs.chmod(&bob, b"/private", 0o777).await), libc::EPERM);
        assert_eq!(errno(bfs.chown(&alice, b"/private", Some(4002), None).await), libc::EPERM);
        let times = Times { mtime_ns: Some(1), atime_ns: None };
        assert_eq!(errno(bfs.utimens(&bob, b"/private", times).await), libc::EPERM);
        assert_eq!(errno(bfs.access(&bob, b"/private", 4).await), libc::EACCES);
        bfs.access(&alice, b"/private", 6).await.expect("alice's");
        bfs.mkdir(&alice, b"/dir", 0o777).await.expect("mkdir");
        assert_eq!(errno(bfs.unlink(&bob, b"/dir/x").await), libc::ENOENT);
        assert_eq!(errno(bfs.open(&bob, b"/dir/x", O_NEW, 0o666).await), libc::EACCES);
        // Supplementary groups grant group permissions.
        let file = scratch.bfs_path().join("shared");
        std::fs::write(&file, b"x").expect("write");
        std::os::unix::fs::chown(&file, Some(0), Some(5000)).expect("chown");
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).expect("chmod");
        assert_eq!(errno(bfs.open(&bob, b"/shared", libc::O_RDONLY, 0).await), libc::EACCES);
        let member = Credentials { groups: vec![5000], ..user(4002) };
        bfs.open(&member, b"/shared", libc::O_RDONLY, 0).await.expect("by group");
        // Truncating needs write permission, though this call does not truncate.
        let truncate = libc::O_RDONLY | libc::O_TRUNC;
        assert_eq!(errno(bfs.open(&member, b"/shared", truncate, 0).await), libc::EACCES);
        bfs.open(&user(0), b"/shared", libc::O_RDWR, 0).await.expect("root");
    });
}

#[test]
fn a_thread_never_keeps_a_callers_credentials_or_umask() {
    let scratch = Scratch::new();
    format(&scratch.bfs_path(), UUID).expect("format");
    let limits = Limits { name_threads: 1, ..Limits::default() };
    let bfs = PosixBfs::open(&scratch.bfs_path(), limits).expect("open");
    let before = std::fs::File::create(scratch.0.path().join("before")).expect("create");
    real().block_on(async {
        let strict = Credentials { umask: 0o077, ..user(4001) };
        let file = bfs.open(&strict, b"/strict", O_NEW, 0o666).await.expect("create");
        assert_eq!(file.attributes.mode & 0o777, 0o600);
        let loose = Credentials { umask: 0, ..user(4002) };
        let file = bfs.open(&loose, b"/loose", O_NEW, 0o666).await.expect("create");
        assert_eq!(file.attributes.mode & 0o777, 0o666);
        assert_eq!(file.attributes.uid, 4002);
        assert_eq!(errno(bfs.mkdir(&strict, b"/.burstbay", 0o700).await), libc::EACCES);
        // A uid of -1 would mean "unchanged", which is root.
        let nobody = user(u32::MAX);
        assert_eq!(errno(bfs.open(&nobody, b"/n", O_NEW, 0o666).await), libc::EINVAL);
        let identity = bfs
            .run(&bfs.names, |_| {
                let own = ServerCredentials::of_this_thread()?;
                let status = std::fs::read_to_string("/proc/thread-self/status").expect("proc");
                Ok((format!("{own:?}"), status))
            })
            .await
            .expect("runs");
        assert_eq!(identity.0, format!("{:?}", bfs.inner.credentials));
        let line = |text: &str| {
            let line = text.lines().find(|line| line.starts_with("CapEff")).expect("line");
            line.to_owned()
        };
        let ours = std::fs::read_to_string("/proc/thread-self/status").expect("proc");
        assert_eq!(line(&identity.1), line(&ours));
    });
    // The process as a whole kept its umask.
    let after = std::fs::File::create(scratch.0.path().join("after")).expect("create");
    let mode = |file: std::fs::File| file.metadata().expect("stat").mode();
    assert_eq!(mode(before), mode(after));
}

#[test]
fn private_directory_is_hidden_from_callers() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    symlink(".burstbay", scratch.bfs_path().join("link")).expect("symlink");
    symlink(".burstbay/marker", scratch.bfs_path().join("marker")).expect("symlink");
    real().block_on(async {
        let root = user(0);
        for path in ["/.burstbay", "/.burstbay/marker", "/link", "/link/marker", "/marker"] {
            let path = path.as_bytes();
            assert_eq!(errno(bfs.lookup(&root, path, false).await), libc::ENOENT);
            assert_eq!(errno(bfs.open(&root, path, libc::O_RDONLY, 0).await), libc::ENOENT);
            assert_eq!(errno(bfs.chmod(&root, path, 0o777).await), libc::ENOENT);
        }
        assert_eq!(errno(bfs.unlink(&root, b"/link/marker").await), libc::ENOENT);
        assert_eq!(errno(bfs.rename(&root, b"/link/marker", b"/m", 0).await), libc::ENOENT);
        assert_eq!(errno(bfs.open(&root, b"/link/new", O_NEW, 0o600).await), libc::ENOENT);
        let create = libc::O_CREAT | libc::O_RDWR;
        assert_eq!(errno(bfs.open(&root, b"/link/new", create, 0o600).await), libc::ENOENT);
        assert_eq!(errno(bfs.open(&root, b"/.burstbay/new", create, 0o600).await), libc::ENOENT);
        assert!(!scratch.bfs_path().join(".burstbay/new").exists());
        assert_eq!(errno(bfs.rename(&root, b"/.burstbay", b"/m", 0).await), libc::EACCES);
        let names = bfs.readdir(&root, b"/", b"", 100).await.expect("list").entries;
        let names: Vec<_> = names.iter().map(|entry| entry.name.as_slice()).collect();
        assert_eq!(names, [b"link".as_slice(), b"marker"]);
        bfs.check().await.expect("still ours");
    });
}

#[test]
fn recreated_file_gets_a_new_handle_and_the_old_is_stale() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    let pool = BufPool::new(4 << 20, false).expect("pool");
    real().block_on(async {
        let root = user(0);
        let old = bfs.open(&root, b"/f", O_NEW, 0o600).await.expect("create");
        let mut buf = pool.alloc(4096).await;
        buf.fill(7);
        bfs.write(&old.bfs_handle, vec![(0, buf.freeze())]).await.expect("write");
        // Recreate the file out of band while its descriptor is cached. The inode number may be
        // reused immediately.
        std::fs::remove_file(scratch.bfs_path().join("f")).expect("remove");
        std::fs::write(scratch.bfs_path().join("f"), b"").expect("write");
        let new = bfs.open(&root, b"/f", libc::O_RDWR, 0).await.expect("open");
        assert!(!new.created);
        assert_ne!(new.bfs_handle, old.bfs_handle);
        assert_eq!(errno(bfs.stat(&old.bfs_handle).await), libc::ESTALE);
        assert_eq!(errno(bfs.fsync(&old.bfs_handle).await), libc::ESTALE);
        let buf = pool.alloc(4096).await;
        assert_eq!(errno(bfs.read(&old.bfs_handle, 0, buf).await), libc::ESTALE);
        assert_eq!(bfs.stat(&new.bfs_handle).await.expect("stat").size, 0);
        // Now let the file system actually reuse inode numbers, if it does so.
        bfs.unlink(&root, b"/f").await.expect("unlink");
        let mut seen = std::collections::BTreeMap::new();
        for _ in 0..20 {
            let found = bfs.open(&root, b"/g", O_NEW, 0o600).await.expect("create");
            let inode = found.attributes.inode;
            let before = seen.insert((found.bfs_handle.handle, found.bfs_handle.birth_ns), inode);
            assert_eq!(before, None, "inode {inode} has had this handle before");
            bfs.unlink(&root, b"/g").await.expect("unlink");
        }
        let foreign = BfsHandle { bfs: vec![9; 16], ..new.bfs_handle };
        assert_eq!(errno(bfs.stat(&foreign).await), libc::ESTALE);
    });
}

#[test]
fn missing_or_replaced_root_is_detected() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    let (path, aside) = (scratch.bfs_path(), scratch.0.path().join("aside"));
    real().block_on(async {
        bfs.check().await.expect("the BFS is available");
        std::fs::rename(&path, &aside).expect("rename");
        assert!(matches!(bfs.check().await, Err(BfsError::Unavailable(_))), "gone");
        std::fs::create_dir(&path).expect("mkdir");
        assert!(matches!(bfs.check().await, Err(BfsError::Unavailable(_))), "empty");
        let gone = bfs.inspect_lock(ProcessId::new(1, 1)).await;
        assert!(
            matches!(gone, Err(BfsError::Unavailable(_))),
            "a missing lock file proves nothing here"
        );
        format(&path, [6; 16]).expect("format");
        assert!(
            matches!(bfs.check().await, Err(BfsError::Unavailable(_))),
            "another cluster's marker"
        );
        std::fs::remove_dir_all(&path).expect("remove");
        std::fs::rename(&aside, &path).expect("rename");
        bfs.check().await.expect("the original BFS is back");
    });
}

#[test]
fn invariant_11_name_is_missing_only_on_the_right_file_system() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    let (path, aside) = (scratch.bfs_path(), scratch.0.path().join("aside"));
    real().block_on(async {
        let lookup = async || bfs.lookup(&user(0), b"/missing", true).await;
        for is_formatted in [false, true] {
            assert_eq!([errno(lookup().await), errno(lookup().await)], [libc::ENOENT; 2]);
            std::fs::rename(&path, &aside).expect("rename");
            std::fs::create_dir(&path).expect("mkdir");
            if is_formatted {
                format(&path, [6; 16]).expect("format");
            }
            assert!(matches!(lookup().await, Err(BfsError::Unavailable(_))));
            std::fs::remove_dir_all(&path).expect("remove");
            std::fs::rename(&aside, &path).expect("rename");
        }
        assert_eq!(errno(lookup().await), libc::ENOENT);
        std::fs::write(path.join(".burstbay/marker"), marker::encode([6; 16])).expect("write");
        bfs.check().await.expect_err("another marker");
        assert!(matches!(lookup().await, Err(BfsError::Unavailable(_))));
    });
}

#[test]
fn invariant_11_first_lookup_notices_a_restored_identity_file() {
    for path in [&b"/f"[..], b"/missing"] {
        let scratch = Scratch::new();
        let bfs = scratch.bfs();
        let [identity, copy] =
            ["identity", "copy"].map(|name| scratch.bfs_path().join(".burstbay").join(name));
        real().block_on(async {
            bfs.open(&user(0), b"/f", O_NEW, 0o600).await.expect("create");
            bfs.check().await.expect("valid");
            std::fs::copy(&identity, &copy).expect("copy");
            std::fs::rename(&copy, &identity).expect("rename");
            let found = bfs.lookup(&user(0), path, true).await;
            assert!(matches!(found, Err(BfsError::Replaced(_))), "{found:?}");
        });
    }
}

#[test]
fn anchored_lookup_sees_direct_changes_of_its_directory() {
    for method in Method::ALL {
        let scratch = Scratch::new();
        let bfs = scratch.bfs_with(method);
        let [old, new] = ["old", "new"].map(|name| scratch.bfs_path().join(name));
        real().block_on(async {
            let base = bfs.mkdir(&user(0), b"/old", 0o755).await.expect("mkdir").bfs_handle;
            let path = crate::anchor::anchored(&base, b"f");
            let lookup = async || bfs.lookup_with_xattrs(&user(4001), &path, true).await;
            assert_eq!(errno(lookup().await), libc::ENOENT);
            std::fs::rename(&old, &new).expect("rename");
            std::fs::create_dir(&old).expect("mkdir");
            std::fs::write(new.join("f"), b"12").expect("write");
            for name in ["user.a", "trusted.b"] {
                let flags = rustix::fs::XattrFlags::empty();
                rustix::fs::setxattr(new.join("f"), name, b"1", flags).expect("setxattr");
            }
            let (found, names) = lookup().await.expect("found");
            assert_eq!((found.attributes.size, names), (2, Some(b"user.a\0".to_vec())));
            std::fs::set_permissions(&new, PermissionsExt::from_mode(0o700)).expect("chmod");
            assert_eq!(errno(lookup().await), libc::EACCES);
            std::fs::remove_dir_all(&new).expect("remove");
            assert_eq!(errno(lookup().await), libc::ESTALE, "{method:?}");
        });
    }
}

#[test]
fn process_is_fenced_only_after_it_releases_its_lock() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        let successor = PosixBfs::open(&scratch.bfs_path(), Limits::default()).expect("open");
        bfs.hold_lock(ProcessId::new(1, 1)).await.expect("hold");
        assert_eq!(errno(successor.hold_lock(ProcessId::new(1, 1)).await), libc::EWOULDBLOCK);
        let is_held =
            async || successor.inspect_lock(ProcessId::new(1, 1)).await.map(|s| s.is_held);
        assert_eq!(is_held().await, Ok(true));
        assert_eq!(is_held().await, Ok(true), "the check has no side effect");
        bfs.inner.locks.release();
        assert_eq!(is_held().await, Ok(false));
    });
}

#[test]
fn open_rejects_an_unusable_directory_with_a_reason() {
    let scratch = Scratch::new();
    let path = scratch.bfs_path();
    let open = || PosixBfs::open(&path, Limits::default()).err().expect("refused");
    assert!(matches!(open(), SetupError::NoMarker { .. }));
    format(&path, UUID).expect("format");
    assert!(matches!(format(&path, UUID), Err(SetupError::AlreadyFormatted { .. })));
    std::fs::write(path.join(".burstbay/marker"), b"BBMARKER").expect("write");
    assert!(matches!(open(), SetupError::Marker { .. }));
    let missing = PosixBfs::open(&path.join("none"), Limits::default()).err().expect("refused");
    assert!(matches!(missing, SetupError::Open { .. }));
    // /proc supports neither handles nor creating a marker.
    assert!(format(std::path::Path::new("/proc"), UUID).is_err());
}

#[test]
fn open_fails_without_the_required_privileges() {
    let scratch = Scratch::new();
    format(&scratch.bfs_path(), UUID).expect("format");
    // Credentials are per thread, so run one thread as another user.
    let path = scratch.bfs_path();
    let own = ServerCredentials::of_this_thread().expect("own");
    let caller = Credentials { umask: 0, ..user(4001) };
    let rejected = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            credentials::as_caller(&own, &caller, || {
                Ok(PosixBfs::open(&path, Limits::default()).err())
            })
        });
        thread.join().expect("runs").expect("switches")
    });
    assert!(matches!(rejected, Some(SetupError::Privileges { .. })), "{rejected:?}");
}

#[test]
fn special_files_cannot_be_opened_and_do_not_block_a_thread() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    let fifo = scratch.bfs_path().join("fifo");
    let made = std::process::Command::new("mkfifo").arg(&fifo).status().expect("mkfifo");
    assert!(made.success());
    real().block_on(async {
        let root = user(0);
        assert_eq!(errno(bfs.open(&root, b"/fifo", libc::O_RDONLY, 0).await), libc::ENXIO);
        assert_eq!(errno(bfs.open(&root, b"/fifo", libc::O_WRONLY, 0).await), libc::ENXIO);
        symlink("nowhere", scratch.bfs_path().join("link")).expect("symlink");
        for path in [&b"/fifo"[..], b"/link"] {
            let found = bfs.lookup(&root, path, true).await.expect("found");
            assert_eq!(bfs.stat(&found.bfs_handle).await, Ok(found.attributes));
        }
    });
}

#[test]
fn program_can_run_after_its_descriptor_is_released() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        let found = bfs.open(&user(0), b"/true", O_NEW, 0o755).await.expect("create");
        let program = std::fs::read("/bin/true").expect("a program");
        let pool = BufPool::new(4 << 20, false).expect("pool");
        let mut bytes = pool.alloc(program.len()).await;
        bytes.set_len(program.len());
        bytes.copy_from_slice(&program);
        bfs.write(&found.bfs_handle, vec![(0, bytes.freeze())]).await.expect("write");
        bfs.fsync(&found.bfs_handle).await.expect("fsync");
        let run = || std::process::Command::new(scratch.bfs_path().join("true")).status();
        assert_eq!(run().expect_err("busy").raw_os_error(), Some(libc::ETXTBSY));
        bfs.release(&found.bfs_handle).await.expect("closed");
        assert!(run().expect("runs").success());
    });
}

#[test]
fn scattered_write_leaves_the_gaps_unchanged() {
    let scratch = Scratch::new();
    let (bfs, path) = (scratch.bfs(), scratch.bfs_path().join("f"));
    let pool = BufPool::new(8 << 20, false).expect("pool");
    let mut expected = vec![0xEE; 3 << 20];
    std::fs::write(&path, &expected).expect("write");
    real().block_on(async {
        let found = bfs.lookup(&user(0), b"/f", false).await.expect("found");
        let mut writes = Vec::new();
        for (byte, (at, len)) in (1..).zip([(3, 4), (7, 9), (17, 3), (20, 1 << 20), (2 << 20, 1)]) {
            let mut bytes = pool.alloc(len).await;
            bytes.set_len(len);
            bytes.fill(byte);
            expected[at..at + len].fill(byte);
            writes.push((at as u64, bytes.freeze()));
        }
        bfs.write(&found.bfs_handle, writes).await.expect("write");
    });
    assert!(std::fs::read(&path).expect("read") == expected);
}

#[test]
fn release_deleted_closes_only_deleted_files() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        for name in [b"/a", b"/b", b"/c"] {
            let found = bfs.open(&user(0), name, O_NEW, 0o644).await.expect("create");
            bfs.truncate(&found.bfs_handle, 1).await.expect("truncate");
        }
        let cached = bfs.inner.root().files().all();
        std::fs::remove_file(scratch.bfs_path().join("b")).expect("remove");
        bfs.release_deleted().await.expect("released");
        assert_eq!(
            (cached.len(), cached.iter().filter(|fd| fd.strong_count() > 0).count()),
            (3, 2)
        );
    });
}

#[test]
fn fsync_removals_reports_a_missing_directory() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        bfs.mkdir(&user(0), b"/dir", 0o755).await.expect("mkdir");
        bfs.open(&user(0), b"/dir/file", O_NEW, 0o644).await.expect("create");
        bfs.unlink(&user(0), b"/dir/file").await.expect("unlink");
        assert_eq!(bfs.fsync_removals(Some(b"/dir")).await, Ok(true));
        bfs.rmdir(&user(0), b"/dir").await.expect("rmdir");
        assert_eq!(bfs.fsync_removals(Some(b"/dir")).await, Ok(false));
        assert_eq!(bfs.fsync_removals(Some(b"")).await, Ok(true), "the root");
        assert_eq!(bfs.fsync_removals(None).await, Ok(true), "everything");
    });
}

#[test]
fn quiesce_waits_for_a_change_refuses_others_and_flushes_closed_files() {
    let (scratch, executor) = (Scratch::new(), real());
    let (bfs, rt) = (scratch.bfs(), executor.rt());
    let pool = BufPool::new(4 << 20, false).expect("pool");
    let (release, hang) = std::sync::mpsc::channel::<()>();
    executor.block_on(async {
        let file = bfs.open(&user(0), b"/f", O_NEW, 0o600).await.expect("create").bfs_handle;
        let write = async || bfs.write(&file, vec![(0, pool.alloc(4096).await.freeze())]).await;
        write().await.expect("write");
        bfs.fsync(&file).await.expect("fsync");
        assert_eq!(bfs.inner.changes.unflushed_files(), 0);
        write().await.expect("write");
        bfs.release(&file).await.expect("close");
        let (begin, begun) = futures_channel::oneshot::channel();
        let hung = bfs.change(&bfs.data, move |_| Ok((begin.send(()), hang.recv())));
        begun.await.expect("it runs");

        let mut done = std::pin::pin!(crate::fencing::quiesce(&rt, &bfs));
        assert!(rt.timeout(std::time::Duration::from_millis(50), done.as_mut()).await.is_err());
        assert!(
            bfs.unlink(&user(0), b"/f").await.is_err() && scratch.bfs_path().join("f").exists()
        );
        assert_eq!(bfs.inner.changes.unflushed_files(), 1);
        drop(release);
        done.await;
        assert!(matches!(hung.await, Err(BfsError::Unavailable(_))));
        assert_eq!(bfs.inner.changes.unflushed_files(), 0);
    });
}

#[test]
fn down_notice_survives_a_renewal_but_not_a_new_cluster() {
    let (scratch, process) = (Scratch::new(), ProcessId::new(1, 1));
    let bfs = scratch.bfs();
    real().block_on(async {
        for is_renewal in [false, true] {
            bfs.post_down_notice(process).await.expect("post");
            bfs.hold_lock(process).await.expect("hold");
            assert_eq!(bfs.has_down_notice(process).await, Ok(is_renewal));
        }
        bfs.remove_lock(process).await.expect("remove");
        let origin = bfs.inspect_lock(process).await.map(|lock| lock.origin);
        assert_eq!(origin, Ok(crate::LockOrigin::Missing));
    });
}

#[test]
fn note_that_no_server_has_written_is_refused_by_name() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    let private = scratch.bfs_path().join(crate::PRIVATE_DIRECTORY);
    std::fs::create_dir(private.join("directory")).expect("mkdir");
    rustix::fs::mkfifoat(rustix::fs::CWD, private.join("fifo"), 0o600.into()).expect("mkfifo");
    symlink("directory", private.join("link")).expect("a link");
    let huge = std::fs::File::create(private.join("huge")).expect("a file");
    huge.set_len(1 << 40).expect("a sparse file");
    for name in ["directory", "fifo", "link", "huge"] {
        let error = real().block_on(bfs.read_note(name)).expect_err(name);
        assert!(error.to_string().contains(&format!(".burstbay/{name} is not")), "{error}");
    }
}

#[test]
fn handle_is_stale_while_its_inode_number_is_reused() {
    use std::os::fd::AsFd;
    let scratch = Scratch::new();
    let directory = std::fs::File::open(scratch.bfs_path()).expect("opens");
    let path = scratch.bfs_path().join("file");
    let create_and_remove = || {
        let file = std::fs::File::create(&path).expect("creates");
        std::fs::remove_file(&path).expect("removes");
        sys::handle_of(file.as_fd(), c"").expect("has a handle")
    };
    let (kind, handle) = create_and_remove();
    std::thread::scope(|scope| {
        let creator = scope.spawn(|| (0..10_000).for_each(|_| drop(create_and_remove())));
        while !creator.is_finished() {
            let opened = sys::open_handle(directory.as_fd(), kind, &handle, libc::O_RDONLY);
            assert_eq!(opened.err(), Some(BfsError::Errno(libc::ESTALE)));
        }
    });
}
