//! aio(7). A request on a placeholder completes before its call returns, because glibc's threads
//! would bypass this library.

use libc::{c_int, c_void, off_t};

use super::transfer::{fsync, pread, pwrite};
use crate::boundary::{errno, fail, set_errno};
use crate::table;

export! {
    fn aio_read | aio_read64(request: *mut Request) -> c_int {
        let run = |r: &Request| pread(r.fd, r.buffer, r.len, r.offset);
        complete_now(request, || next!(aio_read(request)), run)
    }
    fn aio_write | aio_write64(request: *mut Request) -> c_int {
        // ROMIO's `MPI_File_sync` skips the fsync after asynchronous writes, so they must be
        // visible once they have completed.
        let run = |r: &Request| match pwrite(r.fd, r.buffer, r.len, r.offset) {
            len if len < 0 || fsync(r.fd) == 0 => len,
            _ => -1,
        };
        complete_now(request, || next!(aio_write(request)), run)
    }
    fn aio_fsync | aio_fsync64(kind: c_int, request: *mut Request) -> c_int {
        complete_now(request, || next!(aio_fsync(kind, request)), |r| fsync(r.fd) as isize)
    }
    fn lio_listio | lio_listio64(mode: c_int, list: usize, count: c_int, event: usize) -> c_int {
        crate::process::note_unseen_io();
        next!(lio_listio(mode, list, count, event))
    }
}

/// glibc's `struct aiocb`, up to the offset. The `libc` crate hides the fields of the result.
#[repr(C)]
pub struct Request {
    fd: c_int,
    operation_and_priority: [c_int; 2],
    buffer: *mut c_void,
    len: usize,
    event: libc::sigevent,
    queue: [usize; 2],
    error: c_int,
    result: isize,
    offset: off_t,
}

const _: () =
    assert!(std::mem::offset_of!(Request, offset) == std::mem::offset_of!(libc::aiocb, aio_offset));

/// # Safety
/// `request` is a valid control block.
unsafe fn complete_now(
    request: *mut Request,
    next: impl FnOnce() -> c_int,
    run: impl FnOnce(&Request) -> isize,
) -> c_int {
    // SAFETY: the caller's guarantee.
    let request = unsafe { request.as_mut() };
    let Some(request) = request.filter(|request| table::is_placeholder_else_bypass(request.fd))
    else {
        return next();
    };
    let libc::sigevent { sigev_notify, sigev_signo, sigev_value, .. } = request.event;
    if !matches!(sigev_notify, libc::SIGEV_NONE | libc::SIGEV_SIGNAL) {
        return fail(libc::ENOSYS);
    }
    let before = errno();
    request.result = run(request);
    request.error = if request.result < 0 { errno() } else { 0 };
    set_errno(before);
    if sigev_notify == libc::SIGEV_SIGNAL && sigev_signo != 0 {
        // SAFETY: no preconditions.
        unsafe { libc::sigqueue(libc::getpid(), sigev_signo, sigev_value) };
    }
    0
}
