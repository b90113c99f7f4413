//! Creates the backing file of a file-backed device or log.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bb_runtime::{BufPool, SLAB_BYTES_MAX};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};

/// Creates a file of `bytes` bytes and allocates its blocks.
///
/// With `zero`, also writes every block once. Otherwise each flush of a first write must commit the
/// file system's journal too, which costs 2.6 times as much. `progress` receives the number of
/// bytes done, because large files take minutes. An existing file is not touched, and an incomplete
/// one is removed.
///
/// This function blocks, so call it only from tools or from a thread pool.
///
/// # Errors
/// The system's error, for example if the file exists or the file system is full.
pub fn create_file(
    path: &Path,
    bytes: u64,
    zero: bool,
    mut progress: impl FnMut(u64),
) -> io::Result<()> {
    let direct = if zero { libc::O_DIRECT } else { 0 };
    let open = |flags| {
        OpenOptions::new().write(true).create_new(true).mode(0o600).custom_flags(flags).open(path)
    };
    let file = match open(direct) {
        // Some kernels create the file before they reject O_DIRECT.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            let _ = std::fs::remove_file(path);
            open(0)
        }
        other => other,
    }?;
    let result = fill(&file, bytes, zero, &mut progress).and_then(|()| make_durable(&file, path));
    if result.is_err() {
        let _ = std::fs::remove_file(path);
    }
    result
}

fn fill(file: &File, bytes: u64, zero: bool, progress: &mut dyn FnMut(u64)) -> io::Result<()> {
    allocate(file, bytes)?;
    if !zero {
        progress(bytes);
        return Ok(());
    }
    // Write from a huge page. The host of a virtual disk may allocate extents as small as the
    // segments of the first writes, which makes all later flushes slower.
    let pool = BufPool::for_devices(SLAB_BYTES_MAX)?;
    let zeros = pool.try_alloc_zeroed(SLAB_BYTES_MAX).ok_or(io::ErrorKind::OutOfMemory)?;
    let mut done = 0;
    while done < bytes {
        // Round up to a block for O_DIRECT. `set_len` below removes the excess.
        let left = usize::try_from(bytes - done).unwrap_or(usize::MAX);
        let len = left.min(zeros.len()).next_multiple_of(4096);
        match file.write_at(&zeros[..len], done) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => done += written as u64,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        progress(done.min(bytes));
    }
    file.set_len(bytes)
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    // The kernel reads the length as a signed number.
    i64::try_from(bytes).map_err(io::Error::other)?;
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        // Without fallocate, only set the size. Writing the zeros, if requested, allocates the
        // blocks.
        Err(Errno::OPNOTSUPP) => file.set_len(bytes),
        result => Ok(result?),
    }
}

fn make_durable(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
