//! Locks between mounts.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::thread::scope;

use super::errno;
use crate::support::mount::{TestMount, output_of};

pub fn open(mount: &TestMount, name: &str) -> File {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(mount.join(name))
        .expect("opens")
}

/// Calls fcntl(2) with a lock. Returns the type, start and length that the kernel leaves in it.
pub fn fcntl(
    file: &File,
    command: i32,
    kind: i32,
    start: i64,
    len: i64,
) -> io::Result<(i32, i64, i64)> {
    let l_type = i16::try_from(kind).expect("a type");
    let mut lock = libc::flock { l_type, l_whence: 0, l_start: start, l_len: len, l_pid: 0 };
    // SAFETY: the lock commands take a pointer to a `flock`.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((lock.l_type.into(), lock.l_start, lock.l_len))
}

pub fn exclude_each_other(a: &TestMount, b: &TestMount) {
    use libc::{F_GETLK, F_OFD_SETLK, F_OFD_SETLKW, F_RDLCK, F_SETLK, F_SETLKW, F_UNLCK, F_WRLCK};
    let (one, two) = (open(a, "locked"), open(b, "locked"));
    fcntl(&one, F_SETLK, F_WRLCK, 10, 20).expect("locks");
    fcntl(&one, F_SETLK, F_UNLCK, 15, 5).expect("splits the lock");
    assert_eq!(errno(fcntl(&two, F_SETLK, F_RDLCK, 0, 11)), libc::EAGAIN);
    assert_eq!(fcntl(&two, F_GETLK, F_WRLCK, 15, 0).expect("tests"), (F_WRLCK, 20, 10));
    fcntl(&two, F_SETLK, F_WRLCK, 15, 5).expect("the gap is free");
    // Any close by the process releases its locks.
    drop(open(a, "locked"));
    fcntl(&two, F_SETLK, F_WRLCK, 0, 0).expect("locks everything");
    one.try_lock().expect("flock is independent of fcntl");
    assert!(two.try_lock_shared().is_err());
    // A signal ends the wait for a lock. A lock ends with its open.
    let waited = b.shell("flock -w 0.3 locked true").status().expect("starts");
    assert_eq!(waited.code(), Some(1));
    drop((one, two));
    output_of(&mut b.shell("flock -n locked true"));
    let description = open(a, "locked");
    fcntl(&description, F_OFD_SETLK, F_WRLCK, 0, 0).expect("locks");
    drop(description);
    fcntl(&open(b, "locked"), F_OFD_SETLKW, F_WRLCK, 0, 0).expect("the close released it");

    // A lock also orders the data, without a close or an fsync.
    scope(|threads| {
        for mount in [a, b] {
            threads.spawn(|| {
                let (file, mut count) = (open(mount, "counter"), [0]);
                for _ in 0..50 {
                    fcntl(&file, F_SETLKW, F_WRLCK, 0, 1).expect("locks");
                    let len = file.read_at(&mut count, 0).expect("reads");
                    file.write_all_at(&[if len == 0 { 1 } else { count[0] + 1 }], 0)
                        .expect("writes");
                    fcntl(&file, F_SETLK, F_UNLCK, 0, 1).expect("unlocks");
                }
            });
        }
    });
    assert_eq!(std::fs::read(a.join("counter")).expect("reads"), [100]);
}
