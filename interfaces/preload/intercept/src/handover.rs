//! Passes open files to a program that will not load this library, by way of the kernel's mount.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::Arc;

use libc::c_int;

use crate::boundary::{Errno, Result};
use crate::description::Description;
use crate::sys::{self, Fd, call};
use crate::{process, table};

/// Before an exec, replaces the placeholders that `program` would inherit and could not use. All
/// files have been written back.
pub fn prepare(program: &CStr, environment: &[&CStr]) -> Result<()> {
    let system = process::file_system()?;
    let inherited: Vec<_> = table::descriptors()
        .filter(|fd| sys::survives_exec(*fd))
        .filter_map(|fd| Some((fd, table::verified(fd)?)))
        .collect();
    if inherited.is_empty() || system.is_inherited_by(program, environment) || !system.is_mounted()
    {
        return Ok(());
    }
    let mut replacements = BTreeMap::new();
    for (fd, open) in &inherited {
        if let Ok(mounted) =
            replacements.entry(Arc::as_ptr(open)).or_insert_with(|| reopen(open, *fd))
        {
            table::close(*fd)?;
            call!(SYS_dup3, mounted.0, *fd, 0)?;
        }
    }
    Ok(())
}

/// Opens the same file on the mount, at the same offset.
fn reopen(open: &Description, fd: c_int) -> Result<Fd> {
    let (flags, unusable) = (open.flags(fd)?, Errno(libc::ENODEV));
    let inode = open.placeholder().ok_or(unusable)?.header().inode;
    // Other processes would keep the old offset, which only an append ignores.
    if open.is_shared()
        && flags & (libc::O_ACCMODE | libc::O_APPEND) != libc::O_WRONLY | libc::O_APPEND
    {
        return Err(unusable);
    }
    let mounted = sys::open(&sys::c_string(open.path())?, flags | libc::O_CLOEXEC, 0)?;
    if sys::fstat(mounted.0)?.st_ino != inode {
        return Err(unusable);
    }
    call!(SYS_lseek, mounted.0, open.origin(fd, libc::SEEK_CUR)?, libc::SEEK_SET).map(|_| mounted)
}
