//! Refuses the copy of a file onto itself, where its two names have different inode numbers.
//!
//! `cp` takes them for two files. It opens the source, and then truncates the destination.

use libc::c_int;

use crate::boundary::{Errno, Result, Text, inside, is_inside};
use crate::file_system::{FileSystem, Target};
use crate::{process, sys, table};

/// The descriptors that are examined, because each delays the open.
const DESCRIPTORS: std::ops::Range<c_int> = 3..16;

const fn is_reading(flags: c_int) -> bool {
    flags & libc::O_ACCMODE != libc::O_WRONLY && flags & libc::O_PATH == 0
}

const fn has_data(file: &libc::stat) -> bool {
    file.st_mode & libc::S_IFMT == libc::S_IFREG && file.st_size > 0
}

/// Fails with `EBUSY` if an open would truncate `target`, whose backing file the process reads.
pub fn check_target(system: &dyn FileSystem, target: &Target, flags: c_int) -> Result<()> {
    let is_source = |fd: c_int| {
        !table::is_placeholder(fd)
            && sys::fcntl(fd, libc::F_GETFL, 0).is_ok_and(is_reading)
            && sys::fstat(fd)
                .is_ok_and(|it| has_data(&it) && system.is_stored_in(target, &it) == Ok(true))
    };
    if flags & libc::O_TRUNC != 0 && DESCRIPTORS.into_iter().any(is_source) {
        return Err(Errno(libc::EBUSY));
    }
    Ok(())
}

/// True if an open of the kernel's file would truncate the data of a file that the process reads.
pub fn truncates_source(at: c_int, path: Text<'_>, flags: c_int) -> bool {
    if flags & libc::O_TRUNC == 0 || is_inside() || !DESCRIPTORS.into_iter().any(table::has) {
        return false;
    }
    let found = inside(|| {
        let (system, file) = (process::file_system()?, sys::stat_at(at, path.get()?, 0)?);
        let is_source = |fd: c_int| {
            let source = table::verified(fd).filter(|it| it.flags(fd).is_ok_and(is_reading));
            source.is_some_and(|it| {
                it.target().and_then(|it| system.is_stored_in(&it, &file)) == Ok(true)
            })
        };
        Ok(has_data(&file) && DESCRIPTORS.into_iter().any(is_source))
    });
    found == Ok(true)
}
