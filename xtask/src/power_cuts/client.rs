//! The calls of the C client library that the workload needs. It is loaded at run time, because
//! xtask must build when the other crates do not.

use std::ffi::{CString, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::Outcome;

/// Functions of `ime_native.h`. The library stays loaded until the process ends.
pub struct Client {
    open: unsafe extern "C" fn(*const c_char, c_int, libc::mode_t) -> c_int,
    pwrite: unsafe extern "C" fn(c_int, *const c_char, usize, libc::off_t) -> isize,
    fsync: unsafe extern "C" fn(c_int) -> c_int,
}

impl Client {
    /// Loads the library from the directory of the programs.
    pub fn load(programs: &Path) -> Result<Self, String> {
        let path = programs.join("libbb_capi.so");
        let name = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
        // SAFETY: the name ends with a NUL.
        let library = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW) };
        if library.is_null() {
            return Err(format!("cannot load {}", path.display()));
        }
        let symbol = |name: &std::ffi::CStr| {
            // SAFETY: the library is open, and the name ends with a NUL.
            let address = unsafe { libc::dlsym(library, name.as_ptr()) };
            std::ptr::NonNull::new(address).ok_or_else(|| format!("the library lacks {name:?}"))
        };
        // SAFETY: the fields have the types that ime_native.h declares for these functions.
        unsafe {
            Ok(Self {
                open: std::mem::transmute_copy(&symbol(c"ime_native_open")?),
                pwrite: std::mem::transmute_copy(&symbol(c"ime_native_pwrite")?),
                fsync: std::mem::transmute_copy(&symbol(c"ime_native_fsync")?),
            })
        }
    }

    /// Creates a file in the buffer's top directory and returns its descriptor.
    pub fn create(&self, name: &str) -> Result<c_int, String> {
        let path = CString::new(format!("ime://{name}")).map_err(|error| error.to_string())?;
        // SAFETY: the path ends with a NUL.
        let file = unsafe { (self.open)(path.as_ptr(), libc::O_CREAT | libc::O_RDWR, 0o644) };
        require(file >= 0, "open").map(|()| file)
    }

    /// Writes all of `data`.
    pub fn write(&self, file: c_int, offset: usize, data: &[u8]) -> Outcome {
        let offset = offset.try_into().map_err(|_| "the offset is too large")?;
        // SAFETY: pointer and length describe a live slice.
        let written = unsafe { (self.pwrite)(file, data.as_ptr().cast(), data.len(), offset) };
        require(written.try_into() == Ok(data.len()), "pwrite")
    }

    /// Waits until the file's data is durable in the buffer.
    pub fn fsync(&self, file: c_int) -> Outcome {
        // SAFETY: the call takes no pointer.
        require(unsafe { (self.fsync)(file) } == 0, "fsync")
    }
}

fn require(succeeded: bool, call: &str) -> Outcome {
    if succeeded { Ok(()) } else { Err(format!("{call}: {}", std::io::Error::last_os_error())) }
}
