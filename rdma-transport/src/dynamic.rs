//! Shared libraries that are loaded when they are needed, and never unloaded.

use std::ffi::{CStr, c_void};

pub(crate) struct SharedObject(*mut c_void);

impl SharedObject {
    /// An error is the dynamic linker's message.
    pub(crate) fn open(name: &CStr) -> Result<Self, String> {
        // SAFETY: the name ends with a zero; the libraries' constructors do nothing unusual.
        let handle = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
        if handle.is_null() { Err(last_error()) } else { Ok(Self(handle)) }
    }

    pub(crate) fn symbol(&self, name: &CStr) -> Result<*mut c_void, String> {
        // SAFETY: the library is open, and the name ends with a zero.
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
    // SAFETY: not null, and ends with a zero.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
