//! Absolute paths, built without allocation.

use std::io::Write;
use std::mem::MaybeUninit;

use bb_interpose::Text;
use bb_interpose::sys::call;
use bb_spool::PATH_BYTES_MAX;
use libc::c_int;

/// A path without `.` and `..`. Its symbolic links stay. A longer one is cut.
pub struct Path {
    bytes: [MaybeUninit<u8>; PATH_BYTES_MAX],
    len: usize,
}

impl Path {
    pub const fn new() -> Self {
        Self { bytes: [MaybeUninit::uninit(); PATH_BYTES_MAX], len: 0 }
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the first `len` bytes were written.
        unsafe { std::slice::from_raw_parts(self.bytes.as_ptr().cast(), self.len) }
    }

    pub fn push(&mut self, bytes: impl IntoIterator<Item = u8>) {
        for (to, byte) in self.bytes[self.len..].iter_mut().zip(bytes) {
            to.write(byte);
            self.len += 1;
        }
    }

    /// Takes the path of a descriptor. Returns false for a pipe or a socket. The call goes through
    /// the C library, because the preload library has descriptors of its own.
    pub fn read_link(&mut self, fd: c_int) -> bool {
        let mut link = [0_u8; 40];
        let _ = write!(&mut link[..], "/proc/thread-self/fd/{fd}");
        let link = std::ffi::CStr::from_bytes_until_nul(&link).unwrap_or_default();
        let len = crate::calls::read_link(link, &mut self.bytes);
        self.len = usize::try_from(len).unwrap_or(0);
        self.len = self.bytes().strip_suffix(b" (deleted)").map_or(self.len, <[u8]>::len);
        self.bytes().starts_with(b"/") && !self.bytes().starts_with(b"/memfd:")
    }

    pub fn read_working_directory(&mut self) {
        // SAFETY: the buffer has this length, and holds a C string after a success.
        let found =
            unsafe { Text::from_ptr(libc::getcwd(self.bytes.as_mut_ptr().cast(), PATH_BYTES_MAX)) };
        self.len = found.bytes().map_or(0, <[u8]>::len);
    }

    /// Appends a relative path.
    pub fn join(&mut self, relative: &[u8]) {
        self.len = self.bytes().strip_suffix(b"/").map_or(self.len, <[u8]>::len);
        for name in relative.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => {
                    self.len = self.bytes().iter().rposition(|byte| *byte == b'/').unwrap_or(0);
                }
                _ => self.push(b"/".iter().chain(name).copied()),
            }
        }
        if self.len == 0 {
            self.push(*b"/");
        }
    }
}

/// The bytes of a path argument, after a call that has ended with `errno`. The kernel may have
/// refused the call before it looked at the path.
pub fn argument(text: Text<'_>, errno: c_int) -> &[u8] {
    let pointer = text.as_ptr();
    let was_read = matches!(errno, 0 | libc::ENOENT | libc::EEXIST | libc::EACCES | libc::ENOTDIR);
    if was_read
        || call!(SYS_faccessat, libc::AT_FDCWD, pointer, 0)
            .err()
            .is_none_or(|errno| errno.0 != libc::EFAULT)
    {
        return text.bytes().unwrap_or_default();
    }
    b""
}
