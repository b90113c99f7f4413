//! Calls on the contents of an open file.

use bb_interpose::Text;
use bb_spool::Event;
use bb_spool::Operation::{self, Allocate, Read, Sync, Truncate, Write};
use libc::{c_char, c_int, c_uint, c_void, iovec, off_t};

use crate::descriptors::Descriptor;
use crate::observe::{Outcome, describe_transfer, on_descriptor, on_range, seek, timed, transfer};
use crate::settings;
use crate::spool::{Spool, now_ns};

/// Stands for the descriptor's own offset.
const CURRENT: off_t = -1;

type Buffer = *mut c_void;

wrap! {
    fn read | __read(fd: c_int, out: Buffer, len: usize) -> isize =
        |next| transfer(Read, fd, CURRENT, len, next);
    fn __read_chk(fd: c_int, out: Buffer, len: usize, capacity: usize) -> isize =
        |next| transfer(Read, fd, CURRENT, len, next);
    fn pread | pread64 | __pread64(fd: c_int, out: Buffer, len: usize, at: off_t) -> isize =
        |next| transfer(Read, fd, at, len, next);
    fn __pread_chk | __pread64_chk(
        fd: c_int, out: Buffer, len: usize, at: off_t, capacity: usize
    ) -> isize = |next| transfer(Read, fd, at, len, next);
    fn readv(fd: c_int, vector: *const iovec, count: c_int) -> isize =
        |next| vectored(Read, fd, CURRENT, (vector, count), next);
    fn preadv | preadv64(fd: c_int, vector: *const iovec, count: c_int, at: off_t) -> isize =
        |next| vectored(Read, fd, at, (vector, count), next);
    fn preadv2 | preadv64v2(
        fd: c_int, vector: *const iovec, count: c_int, at: off_t, flags: c_int
    ) -> isize = |next| vectored(Read, fd, at, (vector, count), next);

    fn write | __write(fd: c_int, data: Buffer, len: usize) -> isize =
        |next| transfer(Write, fd, CURRENT, len, next);
    fn pwrite | pwrite64 | __pwrite64(fd: c_int, data: Buffer, len: usize, at: off_t) -> isize =
        |next| transfer(Write, fd, at, len, next);
    fn writev(fd: c_int, vector: *const iovec, count: c_int) -> isize =
        |next| vectored(Write, fd, CURRENT, (vector, count), next);
    fn pwritev | pwritev64(fd: c_int, vector: *const iovec, count: c_int, at: off_t) -> isize =
        |next| vectored(Write, fd, at, (vector, count), next);
    fn pwritev2 | pwritev64v2(
        fd: c_int, vector: *const iovec, count: c_int, at: off_t, flags: c_int
    ) -> isize = |next| vectored(Write, fd, at, (vector, count), next);

    fn copy_file_range | splice(
        from: c_int, from_at: *mut off_t, to: c_int, to_at: *mut off_t, len: usize, flags: c_uint
    ) -> isize = |next| copy([(from, from_at), (to, to_at)], next);
    fn sendfile | sendfile64(to: c_int, from: c_int, at: *mut off_t, len: usize) -> isize =
        |next| copy([(from, at), (to, std::ptr::null_mut())], next);

    fn lseek | lseek64 | __lseek(fd: c_int, distance: off_t, whence: c_int) -> off_t =
        |next| seek(fd, next);
    fn ftruncate | ftruncate64(fd: c_int, size: off_t) -> c_int =
        |next| on_range(Truncate, fd, (size, 0), next);
    fn fallocate | fallocate64(fd: c_int, mode: c_int, at: off_t, len: off_t) -> c_int =
        |next| on_range(Allocate, fd, (at, len), next);
    fn posix_fallocate | posix_fallocate64(fd: c_int, at: off_t, len: off_t) -> c_int =
        |next| on_descriptor(Allocate, fd, next, |event, _, errno| {
            (event.offset, event.requested) = (at.cast_unsigned(), len.cast_unsigned());
            event.errno = u16::try_from(errno).unwrap_or(u16::MAX);
        });
    fn fsync | fdatasync(fd: c_int) -> c_int = |next| on_range(Sync, fd, (0, 0), next);
    fn sync_file_range(fd: c_int, at: off_t, len: off_t, flags: c_uint) -> c_int =
        |next| on_range(Sync, fd, (at, len), next);
}

bb_interpose::export! {
    // The cache of the preload library reports its work here.
    fn bb_trace_cache(
        operation: u32, path: *const c_char, start_ns: u64, offset: u64, bytes: u64
    ) -> () {
        let path = Text::from_ptr(path).bytes().unwrap_or_default();
        if let Some(operation) = Operation::from_number(operation)
            && operation.is_of_cache()
            && settings::is_tracing()
            && settings::selects(path)
            && let Some(spool) = Spool::of(true)
        {
            let (duration_ns, requested) = (now_ns().saturating_sub(start_ns), bytes);
            let event = Event { operation, start_ns, duration_ns, offset, requested, bytes, ..Event::default() };
            spool.push(event, path);
        }
    }
}

/// The offset of a descriptor, or -1.
pub fn position(fd: c_int) -> off_t {
    type Seek = extern "C" fn(c_int, off_t, c_int) -> off_t;
    // SAFETY: this is the function's type, and glibc has it.
    unsafe { std::mem::transmute::<usize, Seek>(lseek64::NEXT.address())(fd, 0, libc::SEEK_CUR) }
}

/// # Safety
/// The vector is valid if the call succeeds.
unsafe fn vectored(
    operation: Operation,
    fd: c_int,
    offset: off_t,
    (vector, count): (*const iovec, c_int),
    call: impl FnOnce() -> isize,
) -> isize {
    on_descriptor(operation, fd, call, |event, descriptor, result| {
        let count = if result < 0 { 0 } else { count.cast_unsigned() as usize };
        // SAFETY: the caller's guarantee.
        let lengths = (0..count).map(|at| unsafe { vector.add(at).read() }.iov_len);
        describe_transfer(
            event,
            descriptor,
            offset,
            lengths.fold(0, usize::saturating_add),
            result.value(),
        );
    })
}

/// Records a copy as a read and a write, which share its time.
///
/// # Safety
/// Each offset is null, or valid if the call succeeds.
unsafe fn copy(ends: [(c_int, *mut off_t); 2], call: impl FnOnce() -> isize) -> isize {
    let traced = ends.map(|(fd, _)| Descriptor::traced(fd));
    let count = traced.iter().flatten().count() as u64;
    if count == 0 {
        return call();
    }
    timed(Read, call, |spool, mut event, result| {
        event.duration_ns /= count;
        for ((descriptor, (_, end)), operation) in traced.into_iter().zip(ends).zip([Read, Write]) {
            let Some(descriptor) = descriptor else { continue };
            // SAFETY: the caller's guarantee.
            let end = if result < 0 { None } else { unsafe { end.as_ref() } };
            let (offset, len) =
                (end.map_or(CURRENT, |end| end - result.value()), result.max(0).cast_unsigned());
            describe_transfer(&mut event, descriptor, offset, len, result.value());
            descriptor.record(spool, Event { operation, ..event });
            event.start_ns += event.duration_ns;
        }
    })
}
