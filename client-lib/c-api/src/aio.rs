//! Asynchronous reads and writes with callbacks.
//!
//! A callback runs exactly once, and only if the submission returned 0. It runs on a library thread
//! that holds no lock, so it may make any call. The library no longer uses the control block at
//! that point.

use std::cell::Cell;

use bb_client::blocking::RawBuffer;
use libc::{c_int, iovec, off_t, ssize_t};

use crate::fd_table::{self, find};
use crate::ffi_boundary::{Errno, Result};
use crate::transfer::vectors;
use crate::{monitor, syscalls};

thread_local! {
    static IN_CALLBACK: Cell<bool> = const { Cell::new(false) };
}

/// True while this thread runs a callback of the program.
pub fn is_in_callback() -> bool {
    IN_CALLBACK.get()
}

/// The completion callback.
pub type Complete = unsafe extern "C" fn(block: *mut ControlBlock, error: c_int, bytes: ssize_t);

/// `struct ime_aiocb`.
#[repr(C)]
pub struct ControlBlock {
    fd: c_int,
    iovcnt: c_int,
    /// Never read: programs leave it uninitialised.
    flags: u32,
    iov: *const iovec,
    file_offset: off_t,
    complete_cb: Option<Complete>,
    /// Reserved for the caller.
    user_context: isize,
}

// The layout must match the published header on 64-bit machines.
const _: () = {
    assert!(size_of::<ControlBlock>() == 48);
    assert!(std::mem::offset_of!(ControlBlock, iovcnt) == 4);
    assert!(std::mem::offset_of!(ControlBlock, flags) == 8);
    assert!(std::mem::offset_of!(ControlBlock, iov) == 16);
    assert!(std::mem::offset_of!(ControlBlock, file_offset) == 24);
    assert!(std::mem::offset_of!(ControlBlock, complete_cb) == 32);
    assert!(std::mem::offset_of!(ControlBlock, user_context) == 40);
};

/// A control block and its callback, held until the request completes.
struct PendingCallback {
    block: *mut ControlBlock,
    complete: Complete,
}

// SAFETY: the caller hands the block over until the callback, which the API may run on any thread.
unsafe impl Send for PendingCallback {}

impl PendingCallback {
    fn run(self, result: Result<usize>) {
        let (error, bytes) = match result {
            Ok(bytes) => (0, ssize_t::try_from(bytes).unwrap_or(ssize_t::MAX)),
            Err(Errno(errno)) => (errno, -1),
        };
        let was_in_callback = IN_CALLBACK.replace(true);
        // SAFETY: this calls the caller's function with the caller's block. The block is not
        // accessed afterwards.
        unsafe { (self.complete)(self.block, error, bytes) };
        IN_CALLBACK.set(was_in_callback);
    }
}

/// # Safety
/// `block` is null or a control block whose vector and buffers stay valid until the callback.
pub unsafe fn submit(block: *mut ControlBlock, write: bool) -> Result<c_int> {
    if block.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller, and not null. `flags` and `user_context` are not read.
    let (fd, iovcnt, iov, offset, complete) = unsafe {
        let at = &raw const *block;
        ((*at).fd, (*at).iovcnt, (*at).iov, (*at).file_offset, (*at).complete_cb)
    };
    let complete = complete.ok_or(Errno(libc::EINVAL))?;
    let callback = PendingCallback { block, complete };
    let Some(descriptor) = find(fd)? else {
        let move_now = if write { syscalls::pwritev } else { syscalls::preadv };
        let moved = move_now(fd, iov, iovcnt, offset)?;
        callback.run(Ok(usize::try_from(moved).unwrap_or(0)));
        return Ok(0);
    };
    // SAFETY: guaranteed by the caller.
    let all = unsafe { vectors(iov, iovcnt) }?;
    let from = u64::try_from(offset).map_err(|_| Errno(libc::EINVAL))?;
    if write {
        descriptor.prepare_write()?;
    } else {
        descriptor.file.check_access(false)?;
    }
    let file = descriptor.file.file()?;
    let len: u64 = all.iter().map(|one| one.iov_len as u64).sum();
    let buffers =
        all.iter().map(|one| RawBuffer { address: one.iov_base.cast(), len: one.iov_len });
    let buffers: Vec<RawBuffer> = buffers.collect();
    let open = descriptor.file;
    if write {
        let range = from..from.saturating_add(len);
        let done = move |result: bb_client::Result<usize>| {
            let result = open.wrote(range, result.map_err(Errno::from));
            if let Ok(written @ 1..) = result
                && let Ok(end) = open.end_of_write(from, written)
            {
                fd_table::resize(fd, &open, end, true);
            }
            callback.run(result);
        };
        // SAFETY: the caller guarantees that the buffers stay valid until the callback.
        unsafe { file.start_pwritev(buffers, from, done) };
    } else {
        let done = move |result: bb_client::Result<usize>| {
            let result = result.map_err(Errno::from);
            monitor::transferred(false, result.map_err(|errno| errno.0));
            callback.run(result);
        };
        // SAFETY: as above.
        unsafe { file.start_preadv(buffers, from, done) };
    }
    Ok(0)
}
