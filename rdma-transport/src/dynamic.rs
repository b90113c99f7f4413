//! Shared libraries that are loaded on demand and never unloaded.

use std::ffi::{CStr, c_void};

pub(crate) struct SharedObject(*mut c_void);

impl SharedObject {
    /// Loads a library. The error is the dynamic linker's message.
    pub(crate) fn open(name: &CStr) -> Result<Self, String> {
        // SAFETY: the name is NUL-terminated, and these libraries have no unusual constructors.
        let handle = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
        if handle.is_null() { Err(last_error()) } else { Ok(Self(handle)) }
    }

    pub(crate) fn symbol(&self, name: &CStr) -> Result<*mut c_void, String> {
        // SAFETY: the library is open, and the name is NUL-terminated.
        let found = unsafe { libc::dlsym(self.0, name.as_ptr()) };
        if found.is_null() { Err(last_error()) } else { Ok(found) }
    }
}

fn last_error() -> String {
    // SAFETY: takes no arguments. The text is valid until this thread's next call.
    let text = unsafe { libc::dlerror() };
    if text.is_null() {
        return "unknown reason".to_owned();
    }
    // SAFETY: the pointer is a non-null, NUL-terminated string.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
