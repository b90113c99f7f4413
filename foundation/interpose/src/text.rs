//! String arguments.

use std::ffi::CStr;

use libc::c_char;

use crate::{Errno, Result};

/// A string argument: null, or a C string that is valid during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Text<'a>(Option<&'a c_char>);

impl<'a> Text<'a> {
    /// Wraps a pointer.
    ///
    /// # Safety
    /// `text` is null, or a C string that is valid for `'a`.
    pub const unsafe fn from_ptr(text: *const c_char) -> Self {
        // SAFETY: the caller's guarantee.
        Self(unsafe { text.as_ref() })
    }

    /// The address, which is not read.
    pub fn as_ptr(self) -> *const c_char {
        self.0.map_or(std::ptr::null(), std::ptr::from_ref)
    }

    /// Fails with `EFAULT` for a null pointer.
    pub fn get(self) -> Result<&'a CStr> {
        // SAFETY: the type's invariant.
        self.0.map(|start| unsafe { CStr::from_ptr(start) }).ok_or(Errno(libc::EFAULT))
    }

    /// Like [`Self::get`], without the final NUL.
    pub fn bytes(self) -> Result<&'a [u8]> {
        self.get().map(CStr::to_bytes)
    }
}

impl<'a> From<&'a CStr> for Text<'a> {
    fn from(text: &'a CStr) -> Self {
        // SAFETY: a `CStr` is a C string.
        unsafe { Self::from_ptr(text.as_ptr()) }
    }
}
