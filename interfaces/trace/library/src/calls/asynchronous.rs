//! POSIX AIO. A request has the bytes, and `aio_suspend` has the time.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bb_spool::Operation::{self, Read, ReadWait, Write, WriteWait};
use libc::{aiocb, c_int};

use super::control::note_unseen;
use crate::descriptors::Descriptor;
use crate::observe::{Outcome, describe_transfer, on_descriptor};

/// glibc stores the kind of a request in these bits of `aio_lio_opcode`.
const OPCODE_BITS: c_int = 127;

static HAS_SUSPENDED: AtomicBool = AtomicBool::new(false);

wrap! {
    fn aio_read | aio_read64(request: *mut aiocb) -> c_int =
        |next| submit(Read, request.as_ref().copied(), next);
    fn aio_write | aio_write64(request: *mut aiocb) -> c_int =
        |next| submit(Write, request.as_ref().copied(), next);
    fn aio_suspend | aio_suspend64(list: *const *const aiocb, count: c_int, timeout: usize) -> c_int =
        |next| suspend(list, count, next);
    fn aio_return | aio_return64(request: *mut aiocb) -> isize = |next| {
        // A program that polls or takes a signal may have waited, or may have computed.
        if !HAS_SUSPENDED.load(Relaxed) {
            note_unseen(b"POSIX AIO without aio_suspend");
        }
        next()
    };
}

/// glibc's threads do the transfer out of sight, so the event is that of the request.
fn submit(operation: Operation, request: Option<aiocb>, call: impl FnOnce() -> c_int) -> c_int {
    let Some(request) = request else { return call() };
    on_descriptor(operation, request.aio_fildes, call, |event, descriptor, status| {
        let bytes = if status == 0 { request.aio_nbytes.cast_signed().value() } else { 0 };
        describe_transfer(event, descriptor, request.aio_offset.max(0), request.aio_nbytes, bytes);
    })
}

/// Charges the wait to the first request for a traced file.
///
/// # Safety
/// The list has `count` entries, each of which is null or valid.
unsafe fn suspend(list: *const *const aiocb, count: c_int, call: impl FnOnce() -> c_int) -> c_int {
    HAS_SUSPENDED.store(true, Relaxed);
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the caller's guarantee.
        let request = unsafe { list.add(index).read() };
        if request.is_null() {
            continue;
        }
        // SAFETY: the caller's guarantee. glibc's threads change only other fields.
        let fd = unsafe { (*request).aio_fildes };
        // SAFETY: as above.
        let opcode = unsafe { (*request).aio_lio_opcode } & OPCODE_BITS;
        if Descriptor::traced(fd).is_some() {
            let operation = if opcode == libc::LIO_READ { ReadWait } else { WriteWait };
            return on_descriptor(operation, fd, call, |_, _, _| ());
        }
    }
    call()
}
