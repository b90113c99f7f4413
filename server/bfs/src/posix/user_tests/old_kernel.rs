//! The replacements for system calls that Linux 4.18 lacks, compared with those calls.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::sync::atomic::{AtomicBool, Ordering};

use bb_testkit::Kernel;
use fastrand::Rng;
use libc::{O_CREAT, O_DIRECTORY, O_NOFOLLOW, O_PATH, O_RDONLY, O_RDWR};

use super::*;
use crate::Times;
use crate::posix::credentials::{ServerCredentials, as_caller};
use crate::posix::sys;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const USERS: [u32; 3] = [0, 4001, 4002];

/// Runs `test` in a thread that sees `kernel` and has its own mounts.
fn on<T: Send>(kernel: Kernel, test: impl FnOnce() -> T + Send) -> T {
    let restricted = || {
        // SAFETY: only unsharing the descriptor table is unsafe, and `NEWNS` does not do that.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
        mount(Path::new("/"), c"", libc::MS_REC | libc::MS_PRIVATE);
        kernel.filter().install().unwrap();
        assert_eq!(sys::has_openat2(), kernel == Kernel::Host);
        test()
    };
    std::thread::scope(|scope| scope.spawn(restricted).join().unwrap())
}

/// Calls mount(2) with `path` as both source and target.
fn mount(path: &Path, kind: &CStr, flags: libc::c_ulong) {
    let path = CString::new(path.to_str().unwrap()).unwrap();
    // SAFETY: the names are C strings, and the options may be null.
    let result = unsafe {
        libc::mount(path.as_ptr(), path.as_ptr(), kind.as_ptr(), flags, std::ptr::null())
    };
    assert_eq!(result, 0, "{path:?}: {}", std::io::Error::last_os_error());
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn random_path(rng: &mut Rng) -> String {
    let name = |rng: &mut Rng| match rng.u8(..4) {
        0 => pick(rng, &["..", "..", "..", ".", "", "new", "root"]),
        _ => pick(rng, &NAMES),
    };
    let count = rng.usize(1..5);
    (0..count).map(|_| name(rng)).collect::<Vec<_>>().join("/")
}

/// Fills `directory` with directories, files and links, and lists all but the links.
fn populate(rng: &mut Rng, directory: &Path, depth: u32, entries: &mut Vec<PathBuf>) {
    for path in NAMES.map(|name| directory.join(name)) {
        match rng.u8(..6) {
            0..3 if depth > 0 => {
                fs::create_dir(&path).unwrap();
                populate(rng, &path, depth - 1, entries);
            }
            0..4 => fs::write(&path, b"").unwrap(),
            _ => {
                let target = random_path(rng);
                symlink(if target.is_empty() { "." } else { target.as_str() }, &path).unwrap();
            }
        }
        lchown(&path, Some(pick(rng, &USERS)), None).unwrap();
        if !path.is_symlink() {
            chmod(&path, pick(rng, &[0o777, 0o1777, 0o755, 0o711, 0o744]));
            entries.push(path);
        }
    }
}

/// Builds the tree of `seed` on `top`. Returns random opens, each with the file that it reached.
fn random_opens(seed: u64, top: &Path) -> Vec<(String, Result<String, BfsError>)> {
    let rng = &mut Rng::with_seed(seed);
    // ramfs has no file handles, so its mount ids come from /proc.
    let kind = pick(rng, &[c"tmpfs", c"ramfs"]);
    mount(top, kind, if seed % 8 == 7 { libc::MS_NOSYMFOLLOW } else { 0 });
    let (root, mut entries) = (top.join("root"), Vec::new());
    fs::create_dir(&root).unwrap();
    populate(rng, top, 0, &mut Vec::new());
    populate(rng, &root, 2, &mut entries);
    rng.shuffle(&mut entries);
    for entry in entries.iter().take(2) {
        // A bind mount has the device number of its surroundings.
        mount(entry, c"", libc::MS_BIND);
    }
    let (held, own) =
        (fs::File::open(&root).unwrap(), ServerCredentials::of_this_thread().unwrap());
    let mut opens = Vec::new();
    for _ in 0..1000 {
        let (path, uid, follows) =
            (CString::new(random_path(rng)).unwrap(), pick(rng, &USERS), rng.bool());
        let flags = pick(
            rng,
            &[O_PATH, O_PATH | O_DIRECTORY, O_RDONLY, O_DIRECTORY, O_RDWR, O_CREAT, O_NEW],
        );
        let flags = flags | pick(rng, &[0, 0, O_NOFOLLOW]);
        let opened = as_caller(&own, &user(uid), || match follows {
            true => sys::open_beneath(held.as_fd(), &path, flags, 0o644),
            false => sys::open_without_links(held.as_fd(), &path, flags, 0o644),
        });
        let reached =
            opened.map(|fd| String::from_utf8(sys::path_of(fd.as_fd()).unwrap()).unwrap());
        opens.push((format!("{path:?}, flags {flags:#o}, uid {uid}, follows {follows}"), reached));
    }
    opens
}

/// `BB_TEST_SEED` is the first seed.
#[test]
fn stepwise_open_agrees_with_openat2() {
    let first: u64 = std::env::var("BB_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let scratch = tempfile::tempdir().unwrap();
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in first..first + 16 {
        let [expected, found] = [Kernel::Host, Kernel::Rhel8]
            .map(|kernel| on(kernel, || random_opens(seed, scratch.path())));
        for (expected, found) in expected.into_iter().zip(found) {
            assert_eq!(found, expected, "seed {seed}");
            outcomes.insert(if found.1.is_ok() { 0 } else { errno(found.1) });
        }
    }
    let errors =
        [libc::EXDEV, libc::ELOOP, libc::EACCES, libc::ENOTDIR, libc::EISDIR, libc::EEXIST];
    assert!(outcomes.contains(&0) && errors.iter().all(|errno| outcomes.contains(errno)));
}

#[test]
fn directory_that_is_renamed_during_a_walk_does_not_lead_outside() {
    for kernel in [Kernel::Host, Kernel::Rhel8] {
        let scratch = tempfile::tempdir().unwrap();
        let at = |path: &str| scratch.path().join(path);
        fs::create_dir_all(at("root/a/b")).unwrap();
        fs::write(at("outside"), b"").unwrap();
        let (root, done) = (fs::File::open(at("root")).unwrap(), AtomicBool::new(false));
        // The file is never beneath the root. The detours leave time for the renames.
        let renames =
            [("root/a", "a"), ("outside", "a/outside"), ("a/outside", "outside"), ("a", "root/a")];
        let paths = ["outside", "../outside"]
            .map(|end| CString::new(format!("a/{}{end}", "b/../".repeat(8))).unwrap());
        let open = |path: &CString| -> Option<OwnedFd> {
            sys::open_without_links(root.as_fd(), path, O_RDONLY, 0).ok()
        };
        let escapes = on(kernel, || {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for (from, to) in renames.into_iter().cycle().take(8000) {
                        fs::rename(at(from), at(to)).unwrap();
                    }
                    done.store(true, Ordering::Relaxed);
                });
                paths
                    .iter()
                    .cycle()
                    .take_while(|_| !done.load(Ordering::Relaxed))
                    .filter_map(open)
                    .count()
            })
        });
        assert_eq!(escapes, 0, "{kernel:?}");
    }
}

#[test]
fn longest_path_opens_without_openat2() {
    on(Kernel::Rhel8, || {
        in_directory(|fixture| {
            let mut path = String::new();
            for _ in 0..16 {
                path += &format!("/{}", "d".repeat(254));
                fixture.inner().mkdir(&user(4001), path.as_bytes(), 0o755).unwrap();
            }
            let file = fixture.create(4001, &format!("{path}/f"));
            assert_eq!(fixture.lookup(4001, &format!("{path}/f")), Ok(file));
            assert_eq!(errno(fixture.lookup(4001, &path.repeat(2))), libc::ENAMETOOLONG);
        });
    });
}

#[test]
fn links_behave_the_same_without_openat2() {
    on(Kernel::Rhel8, || {
        links::links_within_the_bfs_resolve_as_in_the_kernel();
        links::every_operation_follows_an_absolute_link();
        links::link_that_leaves_the_bfs_reaches_no_file();
        links::links_do_not_reach_the_private_directory();
        links::swapping_a_directory_for_a_link_does_not_redirect_a_create();
        links::protected_symlinks_setting_is_obeyed();
    });
}

#[test]
fn access_and_times_obey_the_callers_permissions_on_both_kernels() {
    let test = |fixture: &Fixture| {
        let bfs = fixture.inner();
        fixture.create(4001, "/f");
        chmod(&fixture.path("f"), 0o640);
        let member = Credentials { groups: vec![4001], ..user(4002) };
        let primary = Credentials { gid: 4001, ..user(4002) };
        for (caller, granted) in
            [(user(0), 6), (user(4001), 6), (member, 4), (primary, 4), (user(4002), 0)]
        {
            for mode in 0..8_u32 {
                let expected = if mode | granted == granted {
                    Ok(())
                } else {
                    Err(BfsError::Errno(libc::EACCES))
                };
                assert_eq!(bfs.access(&caller, b"/f", mode), expected, "{caller:?}, mode {mode}");
            }
        }
        let mtime = || fs::metadata(fixture.path("f")).unwrap().mtime();
        let times = Times { atime_ns: None, mtime_ns: Some(7_000_000_000) };
        assert_eq!(errno(bfs.utimens(&user(4002), b"/f", times)), libc::EPERM);
        bfs.utimens(&user(4001), b"/f", times).unwrap();
        assert_eq!(errno(bfs.touch(&user(4002), b"/f")), libc::EACCES);
        assert_eq!(mtime(), 7);
        bfs.touch(&user(4001), b"/f").unwrap();
        assert!(mtime() > 7);
    };
    on(Kernel::Host, || in_directory(test));
    on(Kernel::Rhel8, || in_directory(test));
}
