//! Burstbay's own C functions. `bb_client.h` is generated from this file (`./x headers`).

use std::ffi::CStr;
use std::mem::MaybeUninit;

use bb_client::blocking::RawBuffer;
use libc::{c_char, c_int, c_uint, c_void, iovec, off_t, size_t, ssize_t};

use crate::ffi_boundary::{self, Errno, Result, fail, guard};
use crate::library;
use crate::ring::CRing;
use crate::{config, transfer};

/// A submission and completion ring. Any thread may use it.
#[expect(non_camel_case_types, reason = "a C type name")]
pub struct bb_ring {
    _private: [u8; 0],
}

/// The result of a ring request.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct bb_ring_completion {
    /// The value that was passed with the request.
    pub user_data: u64,
    /// The number of bytes transferred, or a negated errno.
    pub result: i64,
}

/// Returns the library's version as a static string.
#[unsafe(no_mangle)]
pub extern "C" fn bb_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}

/// Returns a description of the calling thread's last error. It is valid until the thread's next
/// call.
#[unsafe(no_mangle)]
pub extern "C" fn bb_error_text() -> *const c_char {
    ffi_boundary::text()
}

/// Overrides a setting, given its name or that of its environment variable. The value takes
/// precedence over the environment and the configuration file, as a command line option should. A
/// null value removes the override. Call this before `ime_native_init` or after
/// `ime_native_finalize`. Returns 0, or -1 with `errno`.
///
/// # Safety
/// `name` is a string, and `value` is a string or null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_set(name: *const c_char, value: *const c_char) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let (name, value) = unsafe { (text(name)?, text(value)?) };
        let Some(name) = name else { return Err(Errno(libc::EFAULT)) };
        match config::set(name, value) {
            Ok(()) => {
                library::settings_changed();
                Ok(0)
            }
            Err(why) => fail(libc::EINVAL, &why),
        }
    })
}

/// # Safety
/// `text` is null or a C string.
unsafe fn text<'a>(text: *const c_char) -> Result<Option<&'a str>> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: guaranteed by the caller, and not null.
    let text = unsafe { CStr::from_ptr(text) }.to_str();
    text.map(Some).map_err(|_| Errno(libc::EINVAL))
}

/// Writes all settings into a buffer of `len` bytes, as NUL-terminated text. Each line has a
/// setting's value and source, and any errors follow. Returns the length of the full text without
/// the NUL, which may exceed the buffer, or -1 with `errno`.
///
/// # Safety
/// `buffer` has `len` writable bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_settings(buffer: *mut c_char, len: size_t) -> ssize_t {
    guard(-1, || {
        let loaded = library::loaded_settings();
        let mut all = loaded.config.show();
        let ratios = library::state().ratios;
        for (name, ratio) in ["sync", "purge"].iter().zip(ratios) {
            if let Some(ratio) = ratio {
                all += &format!("ratio_{name} = {ratio} (config_ctl)\n");
            }
        }
        if let Err(error) = &loaded.settings {
            all += &format!("error: {error}\n");
        }
        if buffer.is_null() && len > 0 {
            return Err(Errno(libc::EFAULT));
        }
        if len > 0 {
            let count = all.len().min(len - 1);
            // SAFETY: `count` bytes plus the NUL fit in the `len` bytes that the caller guarantees.
            unsafe {
                std::ptr::copy_nonoverlapping(all.as_ptr(), buffer.cast(), count);
                buffer.add(count).write(0);
            }
        }
        ssize_t::try_from(all.len()).map_err(|_| Errno(libc::EOVERFLOW))
    })
}

/// # Safety
/// `ring` is null, or comes from `bb_ring_create` and has not been destroyed.
unsafe fn ring<'a>(ring: *mut bb_ring) -> Result<&'a CRing> {
    // SAFETY: guaranteed by the caller; null is checked.
    unsafe { ring.cast::<CRing>().as_ref() }.ok_or(Errno(libc::EINVAL))
}

/// Creates a ring for up to `depth` outstanding requests. A request is outstanding until its
/// completion is reaped. Connects to the cluster if necessary. Returns null with `errno` on
/// failure.
#[unsafe(no_mangle)]
pub extern "C" fn bb_ring_create(depth: c_uint) -> *mut bb_ring {
    guard(std::ptr::null_mut(), || Ok(Box::into_raw(Box::new(CRing::new(depth as usize)?)).cast()))
}

/// Waits for all requests in flight and frees the ring. A null ring is ignored.
///
/// # Safety
/// The ring comes from `bb_ring_create` and has not been destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_destroy(ring: *mut bb_ring) {
    guard((), || {
        if !ring.is_null() {
            // SAFETY: guaranteed by the caller.
            CRing::destroy(unsafe { Box::from_raw(ring.cast::<CRing>()) });
        }
        Ok(())
    });
}

/// Registers buffers, which must stay valid for the lifetime of the ring. Returns the index of the
/// first buffer, or -1 with `errno`. The others have consecutive indexes.
///
/// # Safety
/// `buffers` has `count` elements, each describing valid memory.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_register(
    ring: *mut bb_ring,
    buffers: *const iovec,
    count: c_uint,
) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let ring = unsafe { self::ring(ring) }?;
        let mut all = Vec::new();
        for first in (0..count as usize).step_by(transfer::VECTORS_MAX) {
            let many = (count as usize - first).min(transfer::VECTORS_MAX);
            let many = c_int::try_from(many).unwrap_or(0);
            // SAFETY: guaranteed by the caller.
            all.extend(unsafe { transfer::vectors(buffers.wrapping_add(first), many) }?);
        }
        let raw = |one: iovec| RawBuffer { address: one.iov_base.cast(), len: one.iov_len };
        let first = ring.register(all.into_iter().map(raw))?;
        c_int::try_from(first).map_err(|_| Errno(libc::EOVERFLOW))
    })
}

/// Queues a read of `len` bytes at `offset`. It starts with the next submit or wait. Returns 0, or
/// -1 with `errno`: `EAGAIN` if the ring is full, or `EBADF` if the descriptor is not a buffer
/// file. A descriptor is resolved once between two calls of submit or wait.
///
/// # Safety
/// Until the request completes, the memory must stay writable and nothing else may access it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_read(
    ring: *mut bb_ring,
    fd: c_int,
    buffer: *mut c_void,
    len: size_t,
    offset: off_t,
    user_data: u64,
) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        unsafe { self::ring(ring)?.queue(fd, Some(false), (buffer, len), offset, user_data)? };
        Ok(0)
    })
}

/// Queues a write. Otherwise like `bb_ring_read`.
///
/// # Safety
/// Until the request completes, the memory must not be modified.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_write(
    ring: *mut bb_ring,
    fd: c_int,
    buffer: *const c_void,
    len: size_t,
    offset: off_t,
    user_data: u64,
) -> c_int {
    guard(-1, || {
        let memory = (buffer.cast_mut(), len);
        // SAFETY: guaranteed by the caller.
        unsafe { self::ring(ring)?.queue(fd, Some(true), memory, offset, user_data)? };
        Ok(0)
    })
}

/// Queues a read into a part of a registered buffer. Fails with `EINVAL` if the range exceeds the
/// buffer. Otherwise like `bb_ring_read`.
///
/// # Safety
/// Until the request completes, nothing else may access that part.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_read_registered(
    ring: *mut bb_ring,
    fd: c_int,
    buffer: c_uint,
    buffer_offset: size_t,
    len: size_t,
    offset: off_t,
    user_data: u64,
) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let ring = unsafe { self::ring(ring) }?;
        let address = ring.part(buffer as usize, buffer_offset, len)?;
        // SAFETY: guaranteed by the caller.
        unsafe { ring.queue(fd, Some(false), (address, len), offset, user_data)? };
        Ok(0)
    })
}

/// Queues a write from a part of a registered buffer. Otherwise like `bb_ring_read_registered`.
///
/// # Safety
/// Until the request completes, that part must not be modified.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_write_registered(
    ring: *mut bb_ring,
    fd: c_int,
    buffer: c_uint,
    buffer_offset: size_t,
    len: size_t,
    offset: off_t,
    user_data: u64,
) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let ring = unsafe { self::ring(ring) }?;
        let address = ring.part(buffer as usize, buffer_offset, len)?;
        // SAFETY: guaranteed by the caller.
        unsafe { ring.queue(fd, Some(true), (address, len), offset, user_data)? };
        Ok(0)
    })
}

/// Queues an fsync, which covers the writes that have already completed. Otherwise like
/// `bb_ring_read`.
///
/// # Safety
/// The ring comes from `bb_ring_create` and has not been destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_fsync(ring: *mut bb_ring, fd: c_int, user_data: u64) -> c_int {
    guard(-1, || {
        let none = (std::ptr::null_mut(), 0);
        // SAFETY: guaranteed by the caller; no memory is lent.
        unsafe { self::ring(ring)?.queue(fd, None, none, 0, user_data)? };
        Ok(0)
    })
}

/// Submits the queued requests without waiting. Returns their number.
///
/// # Safety
/// The ring comes from `bb_ring_create` and has not been destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_submit(ring: *mut bb_ring) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let count = unsafe { self::ring(ring) }?.submit()?;
        Ok(c_int::try_from(count).unwrap_or(c_int::MAX))
    })
}

/// Submits the queued requests, waits until `min` requests or all outstanding ones have completed,
/// and stores up to `max` completions. With a `min` of 0 it does not wait. Returns the number of
/// completions, or -1 with `errno`.
///
/// # Safety
/// `completions` has space for `max` elements.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bb_ring_wait(
    ring: *mut bb_ring,
    completions: *mut bb_ring_completion,
    max: c_uint,
    min: c_uint,
) -> c_int {
    guard(-1, || {
        // SAFETY: guaranteed by the caller.
        let ring = unsafe { self::ring(ring) }?;
        if completions.is_null() || max == 0 {
            return Err(Errno(libc::EINVAL));
        }
        let out = completions.cast::<MaybeUninit<bb_ring_completion>>();
        // SAFETY: guaranteed by the caller; nothing is read from it.
        let out = unsafe { std::slice::from_raw_parts_mut(out, max as usize) };
        let reaped = ring.wait(out, min as usize)?;
        Ok(c_int::try_from(reaped).unwrap_or(c_int::MAX))
    })
}
