//! Tests of file identity on a real file system. Two instances stand for two nodes.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use bb_proto::meta::BfsHandle;
use bb_runtime::BufPool;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::method::Method;
use super::{hints, locator, record};
use crate::anchor::anchored;
use crate::posix::tests::{O_NEW, Scratch, UUID, errno, real, user};
use crate::posix::{Limits, PosixBfs, SetupError, adopt, check_before_format, probe, sys};
use crate::process_id::ProcessId;
use crate::{Bfs, BfsError};

const METHODS: [Method; 3] = [Method::Legacy, Method::KernelHandle, Method::InodeAndTag];

/// Starts a node, which has nothing cached.
fn node(scratch: &Scratch) -> PosixBfs {
    PosixBfs::open(&scratch.bfs_path(), Limits::default()).expect("open")
}

fn shell(scratch: &Scratch, script: &str) {
    let status = Command::new("sh").args(["-ec", script]).current_dir(scratch.bfs_path()).status();
    assert!(status.expect("sh starts").success(), "{script}");
}

/// Creates a file that contains its own path.
async fn create(scratch: &Scratch, bfs: &PosixBfs, path: &str) -> BfsHandle {
    let direct = scratch.bfs_path().join(&path[1..]);
    fs::create_dir_all(direct.parent().expect("a parent")).expect("mkdir");
    let found = bfs.open(&user(0), path.as_bytes(), O_NEW, 0o644).await.expect("create");
    fs::write(direct, path).expect("write");
    found.bfs_handle
}

async fn read(bfs: &PosixBfs, bfs_handle: &BfsHandle) -> Result<String, BfsError> {
    let pool = BufPool::new(4 << 20, false).expect("pool");
    let (buf, len) = bfs.read(bfs_handle, 0, pool.alloc(4096).await).await?;
    Ok(String::from_utf8_lossy(&buf[..len]).into_owned())
}

/// Reads a file on a new node that cannot search, and so depends on the hints.
async fn read_by_hints(scratch: &Scratch, bfs_handle: &BfsHandle) -> Result<String, BfsError> {
    let bfs = node(scratch);
    bfs.inner.root().identity.locator.forbid_search(bfs_handle);
    read(&bfs, bfs_handle).await
}

#[test]
fn dropping_the_birth_time_keeps_the_identities_of_existing_files() {
    const DELAY_NS: i64 = 20_000_000;
    let scratch = Scratch::new();
    let running = scratch.bfs_with(Method::KernelHandleAndBirth);
    let change = || super::adopt::drop_birth_time_after(&scratch.bfs_path(), DELAY_NS).unwrap();
    real().block_on(async {
        let old = create(&scratch, &running, "/old").await;
        assert_ne!(old.birth_ns, 0);
        assert_eq!((change().changed, change().changed), (true, false));
        assert_eq!(change().method, Method::KernelHandle);
        let record = fs::read(scratch.bfs_path().join(".burstbay/identity")).unwrap();
        assert_eq!((record[8], record[16]), (2, 3), "the version and the method");
        let end_ns = i64::from_le_bytes(record[80..88].try_into().unwrap());
        let top = fs::File::open(scratch.bfs_path()).unwrap();
        while crate::posix::probe::birth_clock_ns(std::os::fd::AsFd::as_fd(&top)).unwrap() < end_ns
        {
        }
        running.check().await.unwrap();
        let new = create(&scratch, &running, "/new").await;
        assert_eq!(new.birth_ns, 0);
        for bfs in [running, node(&scratch)] {
            for (path, handle) in [("/old", &old), ("/new", &new)] {
                assert_eq!(
                    bfs.lookup(&user(0), path.as_bytes(), true).await.unwrap().bfs_handle,
                    *handle
                );
                assert_eq!(read(&bfs, handle).await.as_deref(), Ok(path));
            }
        }
    });
}

fn is_replaced<T>(result: &Result<T, BfsError>) -> bool {
    matches!(result, Err(BfsError::Replaced(why)) if why.contains("bbd adopt"))
}

fn names(directory: &Path) -> Vec<String> {
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut names: Vec<_> = fs::read_dir(directory).expect("list").flatten().map(name).collect();
    names.sort();
    names
}

fn count_hints(scratch: &Scratch) -> usize {
    let top = scratch.bfs_path().join(".burstbay/hints");
    names(&top).iter().map(|bucket| names(&top.join(bucket)).len()).sum()
}

#[test]
fn renames_through_burstbay_need_no_search_on_other_nodes() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::InodeAndTag);
    real().block_on(async {
        let (f, g) = (create(&scratch, &bfs, "/a/b/f").await, create(&scratch, &bfs, "/c/g").await);
        assert_eq!(read_by_hints(&scratch, &f).await.as_deref(), Ok("/a/b/f"));
        let renames =
            [("/a/b/f", "/a/f", 0), ("/a", "/c/d", 0), ("/c/d/f", "/c/g", libc::RENAME_EXCHANGE)];
        for (from, to, flags) in renames {
            let (other, caller) = (node(&scratch), user(0));
            other.rename(&caller, from.as_bytes(), to.as_bytes(), flags).await.expect("rename");
            assert_eq!(read_by_hints(&scratch, &f).await.as_deref(), Ok("/a/b/f"), "{to}");
            assert_eq!(read_by_hints(&scratch, &g).await.as_deref(), Ok("/c/g"), "{to}");
        }
        assert_eq!(bfs.stat(&f).await.expect("stat").links, 1, "no link is added");
    });
}

#[test]
fn directly_moved_file_is_found_and_its_successor_is_not_mistaken_for_it() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::InodeAndTag);
    real().block_on(async {
        let file = create(&scratch, &bfs, "/a/b/f").await;
        for script in [
            "mv a/b/f a/b/g; echo other >a/b/f",
            "mv a z; mkdir -p a/b; echo other >a/b/g",
            "mkdir -p x/y; mv z/b/g x/y/h; ln -s ../../a/b/g z/b/g",
            "mv x/y/h h; mkfifo x/y/h",
            "mv h x/h; rm -r .burstbay/hints",
        ] {
            shell(&scratch, script);
            assert_eq!(errno(read_by_hints(&scratch, &file).await), libc::ESTALE, "{script}");
            assert_eq!(read(&node(&scratch), &file).await.as_deref(), Ok("/a/b/f"), "{script}");
            let repaired = read_by_hints(&scratch, &file).await;
            assert_eq!(repaired.as_deref(), Ok("/a/b/f"), "{script}");
        }
        shell(&scratch, "rm x/h; echo other >x/h");
        assert_eq!(errno(read(&node(&scratch), &file).await), libc::ESTALE);
    });
}

#[test]
fn hidden_link_keeps_a_file_reachable_from_every_node() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::InodeAndTag);
    real().block_on(async {
        let file = create(&scratch, &bfs, "/d/f").await;
        bfs.link_hidden(&file, "open.1", b"/d/f").await.expect("link");
        bfs.unlink(&user(0), b"/d/f").await.expect("unlink");
        assert_eq!(read(&node(&scratch), &file).await.as_deref(), Ok("/d/f"));
        bfs.remove_hidden("open.1").await.expect("remove");
        assert_eq!(errno(read(&node(&scratch), &file).await), libc::ESTALE);
    });
}

#[test]
fn hints_are_removed_after_every_way_a_file_can_leave() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::InodeAndTag);
    let sweep = || {
        // One round retires a dangling hint, and the next removes it. A directory's hint can take
        // one more, because testing its file revives it.
        for bucket in 0..3 * hints::BUCKETS {
            locator::sweep(&bfs.inner.root(), bucket, Duration::ZERO).expect("sweep");
        }
    };
    real().block_on(async {
        let mut files = Vec::new();
        for path in ["/kept", "/reopened", "/forgotten", "/unlinked", "/deleted/f"] {
            files.push(create(&scratch, &bfs, path).await);
        }
        bfs.forget(&files[1]).await.expect("forget");
        assert_eq!(read_by_hints(&scratch, &files[1]).await.as_deref(), Ok("/reopened"));
        bfs.forget(&files[2]).await.expect("forget");
        bfs.unlink(&user(0), b"/unlinked").await.expect("unlink");
        shell(&scratch, "rm -r deleted");
        sweep();
        assert_eq!(count_hints(&scratch), 2);
        assert_eq!(read_by_hints(&scratch, &files[0]).await.as_deref(), Ok("/kept"));
        assert_eq!(read(&node(&scratch), &files[2]).await.as_deref(), Ok("/forgotten"));
    });
}

#[test]
fn file_that_cannot_be_tagged_can_be_read() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::InodeAndTag);
    shell(&scratch, "printf text >f");
    let file = fs::File::open(scratch.bfs_path().join("f")).expect("open");
    let flags = ioctl_getflags(&file).expect("flags");
    ioctl_setflags(&file, flags | IFlags::IMMUTABLE).expect("immutable");
    let text = real().block_on(async {
        let found = bfs.open(&user(0), b"/f", libc::O_RDONLY, 0).await?;
        read(&node(&scratch), &found.bfs_handle).await
    });
    ioctl_setflags(&file, flags).expect("mutable");
    assert_eq!(text.as_deref(), Ok("text"));
}

#[test]
fn cached_descriptor_is_not_returned_for_an_earlier_file_with_the_same_handle() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs_with(Method::KernelHandleAndBirth);
    real().block_on(async {
        let file = create(&scratch, &bfs, "/f").await;
        assert_eq!(read(&bfs, &file).await.as_deref(), Ok("/f"));
        let earlier = BfsHandle { birth_ns: file.birth_ns - 1, ..file };
        assert_eq!(errno(read(&bfs, &earlier).await), libc::ESTALE);
    });
}

#[test]
fn idle_read_only_descriptors_are_closed() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        let file = create(&scratch, &bfs, "/f").await;
        read(&bfs, &file).await.expect("read");
        for open in [1, 0] {
            bfs.release_deleted().await.expect("scan");
            assert_eq!(bfs.inner.root().files().all().len(), open);
        }
    });
}

#[test]
fn restored_files_are_refused_until_they_are_adopted() {
    let restores = [
        "tar -xf ../archive",
        "rm -r .burstbay f; tar -xf ../archive",
        "mkdir ../new; tar -C ../new -xf ../archive; mv ../bfs ../old; rm -r ../old/f; mv ../new ../bfs",
        "rm .burstbay/identity f; echo >f",
    ];
    for (method, restore) in METHODS.into_iter().flat_map(|m| restores.map(|r| (m, r))) {
        let (scratch, case) = (Scratch::new(), format!("{method:?}: {restore}"));
        let (running, caller, path) = (scratch.bfs_with(method), user(0), scratch.bfs_path());
        real().block_on(async {
            let old = create(&scratch, &running, "/f").await;
            assert!(!adopt(&path).expect("adopt").changed, "{case}");
            shell(&scratch, &format!("tar -cf ../archive .; {restore}"));
            let restarted = node(&scratch);
            for bfs in [&running, &restarted] {
                // No failed call or check has alerted the running node.
                assert!(is_replaced(&bfs.lookup(&caller, b"/f", false).await), "{case}");
                assert!(is_replaced(&bfs.open(&caller, b"/new", O_NEW, 0o600).await), "{case}");
                assert!(is_replaced(&bfs.unlink(&caller, b"/f").await), "{case}");
                assert!(is_replaced(&bfs.stat(&old).await), "{case}");
                assert!(is_replaced(&bfs.check().await), "{case}");
            }
            restarted.hold_lock(ProcessId::new(1, 2)).await.expect("a server can start");
            let joined = check_before_format(&path, true);
            assert!(matches!(joined, Err(SetupError::Replaced { .. })), "{case}");

            assert!(adopt(&path).expect("adopt").changed, "{case}");
            for bfs in [&running, &restarted] {
                let new = bfs.lookup(&caller, b"/f", false).await.expect("served again");
                assert_ne!(new.bfs_handle, old, "{case}");
                bfs.stat(&new.bfs_handle).await.expect("stat");
                assert_eq!(errno(bfs.stat(&old).await), libc::ESTALE, "{case}");
            }
        });
    }
}

#[test]
fn restored_file_that_a_lookup_has_described_does_not_open() {
    for method in METHODS {
        let scratch = Scratch::new();
        let (bfs, caller) = (scratch.bfs_with(method), user(0));
        real().block_on(async {
            create(&scratch, &bfs, "/f").await;
            shell(&scratch, "tar -cf ../archive .; tar -xf ../archive");
            let (restored, _) = bfs.lookup_with_xattrs(&caller, b"/f", true).await.expect("found");
            let itself = anchored(&restored.bfs_handle, b"");
            assert!(
                is_replaced(&bfs.open(&caller, &itself, libc::O_RDONLY, 0).await),
                "{method:?}"
            );
            assert!(is_replaced(&bfs.lookup_with_xattrs(&caller, b"/f", true).await), "{method:?}");
        });
    }
}

#[test]
fn original_files_are_served_again_without_adoption() {
    let scratch = Scratch::new();
    let bfs = scratch.bfs();
    real().block_on(async {
        let file = create(&scratch, &bfs, "/f").await;
        shell(&scratch, "cd ..; mv bfs original; cp -a original bfs");
        assert!(is_replaced(&bfs.check().await));
        shell(&scratch, "cd ..; rm -r bfs; mv original bfs");
        assert_eq!(read(&bfs, &file).await.as_deref(), Ok("/f"));
    });
}

#[test]
fn adoption_keeps_kernel_handles_of_untouched_files_but_no_inode_numbers() {
    for method in METHODS {
        let scratch = Scratch::new();
        let bfs = scratch.bfs_with(method);
        real().block_on(async {
            shell(&scratch, "tar -cf ../archive .");
            let newer = create(&scratch, &bfs, "/newer").await;
            shell(&scratch, "tar -xf ../archive");
            assert!(adopt(&scratch.bfs_path()).expect("adopt").changed);
            let found = node(&scratch).stat(&newer).await;
            assert_eq!(found.is_ok(), method.uses_kernel_handles(), "{method:?}");
        });
    }
}

/// Leaves the directory like that of a cluster that was formatted without identity files.
fn remove_identity_files(scratch: &Scratch) {
    for name in [record::NAME, record::REQUIRED_NAME] {
        fs::remove_file(scratch.bfs_path().join(".burstbay").join(name)).expect("remove");
    }
}

#[test]
fn cluster_of_an_earlier_release_keeps_its_handles() {
    let scratch = Scratch::new();
    drop(scratch.bfs());
    remove_identity_files(&scratch);
    // Several nodes start at once.
    let bfs = std::thread::scope(|scope| {
        let start = || drop(node(&scratch));
        (0..4).for_each(|_| drop(scope.spawn(start)));
        node(&scratch)
    });
    real().block_on(async {
        let file = create(&scratch, &bfs, "/f").await;
        let direct = fs::File::open(scratch.bfs_path().join("f")).expect("open");
        let (handle_type, handle) = sys::handle_of(direct.as_fd(), c"").expect("a handle");
        assert_eq!(file, BfsHandle { bfs: UUID.to_vec(), handle_type, handle, birth_ns: 0 });
    });
    assert_eq!(probe(&scratch.bfs_path()).expect("probe").method, Method::Legacy);
    let private = names(&scratch.bfs_path().join(".burstbay"));
    assert_eq!(private, ["identity", "identity.required", "marker"]);
}

#[test]
fn restore_from_before_the_upgrade_is_detected_by_the_markers_times() {
    let scratch = Scratch::new();
    drop(scratch.bfs());
    remove_identity_files(&scratch);
    let marker = fs::File::open(scratch.bfs_path().join(".burstbay/marker")).expect("open");
    let born = marker.metadata().expect("stat").mtime().unsigned_abs();
    marker.set_modified(UNIX_EPOCH + Duration::from_secs(born - 60)).expect("an old mtime");
    real().block_on(async {
        assert!(is_replaced(&node(&scratch).check().await));
        shell(&scratch, "touch .burstbay/marker");
        assert!(is_replaced(&node(&scratch).check().await), "the verdict is stored");
        assert_eq!(adopt(&scratch.bfs_path()).expect("adopt").method, Method::Legacy);
        node(&scratch).check().await.expect("adopted");
    });
}

#[test]
fn probe_measures_the_file_system_and_leaves_nothing() {
    let scratch = Scratch::new();
    let path = scratch.bfs_path();
    let findings = probe(&path).expect("probe");
    assert_eq!(names(&path), [""; 0]);
    assert_eq!((findings.method, findings.replaced), (Method::KernelHandle, None));
    let properties = findings.properties;
    assert!(properties.fsyncs_directories && properties.locks_are_shared);
    assert!((10_000_000..=1_000_000_000).contains(&properties.timestamp_granularity_ns));
    assert_eq!(scratch.bfs().properties().file_size_max, properties.file_size_max);
    let file = fs::File::create(path.join("f")).expect("create");
    file.set_len(properties.file_size_max).expect("the limit is accepted");
    file.set_len(properties.file_size_max + 1).expect_err("one more byte is not");
}
