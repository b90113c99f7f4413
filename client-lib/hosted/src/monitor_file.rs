//! Writes counters to the file of `IM_MONITOR_FILE`.

use std::ffi::CString;

use crate::{log, syscalls};

/// Writes `text` to `path`, in which `%p` stands for the process id. `how` is `O_TRUNC` or
/// `O_APPEND`. A failure is logged.
pub fn write(path: &str, text: &str, how: libc::c_int) {
    let path = path.replace("%p", &std::process::id().to_string());
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_CLOEXEC | how;
    let opened = CString::new(path.as_str()).map(|name| syscalls::open(&name, flags, 0o644));
    match opened {
        Ok(Ok(fd)) => {
            syscalls::write_all(fd, text.as_bytes());
            let _ = syscalls::close(fd);
        }
        _ => log::error(&format!("cannot write monitor file {path}")),
    }
}
