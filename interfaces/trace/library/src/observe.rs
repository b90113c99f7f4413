//! Times a call and records it. The call's result and `errno` stay as they are.
//!
//! The functions with a [`Path`] are not inlined, so that a read or a write needs little stack.

use bb_interpose::{Text, errno, set_errno};
use bb_spool::{Event, Operation};
use libc::c_int;

use crate::descriptors::Descriptor;
use crate::path::{self, Path};
use crate::settings;
use crate::spool::{self, Spool, now_ns};

/// The result of a C function.
pub trait Outcome: Copy {
    /// Negative after a failure, and otherwise a count or a descriptor.
    fn value(self) -> i64;
}

impl Outcome for c_int {
    fn value(self) -> i64 {
        self.into()
    }
}

impl Outcome for i64 {
    fn value(self) -> i64 {
        self
    }
}

impl Outcome for isize {
    fn value(self) -> i64 {
        self as i64
    }
}

impl<T> Outcome for *mut T {
    fn value(self) -> i64 {
        if self.is_null() || self.cast() == libc::MAP_FAILED { -1 } else { 0 }
    }
}

/// Makes the call, and lets `record` describe it.
#[inline]
pub fn timed<T: Outcome>(
    operation: Operation,
    call: impl FnOnce() -> T,
    record: impl FnOnce(Spool, Event, T),
) -> T {
    let start_ns = now_ns();
    let result = call();
    let (duration_ns, after) = (now_ns() - start_ns, errno());
    if let Some(spool) = Spool::of(true) {
        let errno = if result.value() < 0 { u16::try_from(after).unwrap_or(u16::MAX) } else { 0 };
        record(
            spool,
            Event { operation, errno, start_ns, duration_ns, ..Event::default() },
            result,
        );
    }
    set_errno(after);
    result
}

/// A call on a descriptor. `describe` may add to the event.
#[inline]
pub fn on_descriptor<T: Outcome>(
    operation: Operation,
    fd: c_int,
    call: impl FnOnce() -> T,
    describe: impl FnOnce(&mut Event, Descriptor, T),
) -> T {
    let Some(descriptor) = Descriptor::traced(fd) else { return call() };
    timed(operation, call, |spool, mut event, result| {
        describe(&mut event, descriptor, result);
        descriptor.record(spool, event);
    })
}

/// A call that concerns `len` bytes at `offset`, and transfers none.
pub fn on_range<T: Outcome>(
    operation: Operation,
    fd: c_int,
    (offset, len): (i64, i64),
    call: impl FnOnce() -> T,
) -> T {
    on_descriptor(operation, fd, call, |event, _, _| {
        (event.offset, event.requested) =
            (offset.max(0).cast_unsigned(), len.max(0).cast_unsigned());
    })
}

/// Completes the event of a read or a write. A negative `offset` means that of the descriptor.
#[inline]
pub fn describe_transfer(
    event: &mut Event,
    descriptor: Descriptor,
    offset: i64,
    requested: usize,
    result: i64,
) {
    (event.requested, event.bytes) = (requested as u64, result.max(0).cast_unsigned());
    let (start_ns, end_ns) = (event.start_ns, event.start_ns + event.duration_ns);
    event.offset =
        u64::try_from(offset).unwrap_or_else(|_| descriptor.advance(event.bytes, start_ns, end_ns));
}

#[inline]
pub fn transfer(
    operation: Operation,
    fd: c_int,
    offset: i64,
    len: usize,
    call: impl FnOnce() -> isize,
) -> isize {
    on_descriptor(operation, fd, call, |event, descriptor, result| {
        describe_transfer(event, descriptor, offset, len, result.value());
    })
}

pub fn seek(fd: c_int, call: impl FnOnce() -> i64) -> i64 {
    on_descriptor(Operation::Seek, fd, call, |event, descriptor, result| {
        if let Ok(offset) = u64::try_from(result) {
            event.offset = offset;
            descriptor.note_seek(offset);
        }
    })
}

#[inline(never)]
fn with_path(at: c_int, name: &[u8], record: impl FnOnce(&[u8])) {
    let mut path = Path::new();
    // The preload library resolves such a name.
    if name.starts_with(b"ime:") {
        return record(name);
    } else if at == libc::AT_FDCWD && !name.starts_with(b"/") {
        path.read_working_directory();
    } else if !name.starts_with(b"/")
        && !Descriptor::existing(at).is_some_and(|directory| directory.copy_path(&mut path))
        && !path.read_link(at)
    {
        return;
    }
    path.join(name);
    record(path.bytes());
}

/// A call on a path that is relative to the directory `at`. Without a path, it is about `at` itself.
pub fn on_path<T: Outcome>(
    operation: Operation,
    at: c_int,
    path: Text<'_>,
    call: impl FnOnce() -> T,
) -> T {
    on_sized_path(operation, (at, path), 0, call)
}

/// Like [`on_path`], for a call with an offset.
pub fn on_sized_path<T: Outcome>(
    operation: Operation,
    (at, path): (c_int, Text<'_>),
    offset: i64,
    call: impl FnOnce() -> T,
) -> T {
    if !settings::is_tracing() {
        return call();
    }
    timed(operation, call, |spool, event, _| {
        let name = path::argument(path, event.errno.into());
        if !name.is_empty() || at != libc::AT_FDCWD {
            let event = Event { offset: offset.max(0).cast_unsigned(), ..event };
            with_path(at, name, |path| _ = settings::selects(path) && spool.push(event, path));
        }
    })
}

/// A call that opens a path. `descriptor_of` finds the descriptor in its result. A template has its
/// final name only after the call.
pub fn open<T: Outcome>(
    at: c_int,
    path: Text<'_>,
    call: impl FnOnce() -> T,
    descriptor_of: impl FnOnce(T) -> c_int,
) -> T {
    settings::look_for_mpi();
    if !settings::is_tracing() {
        return call();
    }
    timed(Operation::Open, call, |spool, event, result| {
        let is_entered = event.errno == 0 && spool::owns_memory();
        let descriptor = is_entered.then(|| Descriptor::create(descriptor_of(result))).flatten();
        descriptor.inspect(|descriptor| descriptor.forget());
        let name = path::argument(path, event.errno.into());
        if !name.is_empty() {
            with_path(at, name, |path| match descriptor {
                Some(descriptor) => descriptor.name(path),
                None => _ = settings::selects(path) && spool.push(event, path),
            });
        }
        if let Some(descriptor) = descriptor
            .inspect(|descriptor| descriptor.resolve())
            .filter(|descriptor| descriptor.is_traced())
        {
            descriptor.record(spool, event);
        }
    })
}

/// A call that closes `fd`. The entry goes first, because another thread may get the number at once.
#[inline(never)]
pub fn close(fd: c_int, call: impl FnOnce() -> c_int) -> c_int {
    let known = Descriptor::traced(fd).or_else(|| Descriptor::existing(fd));
    let Some(descriptor) = known.filter(|_| spool::owns_memory()) else { return call() };
    let (errno, mut path) = (errno(), Path::new());
    let is_traced =
        descriptor.is_traced() && Spool::of(true).is_some() && descriptor.copy_path(&mut path);
    let file = descriptor.remove();
    set_errno(errno);
    if !is_traced {
        return call();
    }
    timed(Operation::Close, call, |spool, event, _| {
        spool.push(Event { file, ..event }, if file == 0 { path.bytes() } else { b"" });
    })
}

/// Follows a call that has made `new` a duplicate of `old`, and returns `new`.
#[inline(never)]
pub fn duplicated(old: c_int, new: c_int) -> c_int {
    if new >= 0 && new != old && settings::is_tracing() && spool::owns_memory() {
        let (errno, mut path) = (errno(), Path::new());
        match Descriptor::create(new) {
            Some(duplicate)
                if Descriptor::existing(old)
                    .is_some_and(|original| original.copy_path(&mut path)) =>
            {
                duplicate.name(path.bytes());
            }
            other => other.into_iter().for_each(Descriptor::forget),
        }
        set_errno(errno);
    }
    new
}

/// Records an event for the collector, also in a program that is not traced.
pub fn tell_collector(event: Event, text: &[u8]) {
    let errno = errno();
    Spool::of(event.operation != Operation::Exec).map(|spool| spool.push(event, text));
    set_errno(errno);
}
