//! Formats errors, sizes, modes, times and paths as coreutils does.

use std::ffi::CStr;

pub use bb_health::text::{bytes, counted, line, path, uuid};
pub use bb_staging::text::{
    client_error, connect_hint, errno_text, json_path, local_error, user_name,
};

/// Type and permissions as `ls -l` prints them.
pub fn mode(mode: u32) -> String {
    let kind = match mode & libc::S_IFMT {
        libc::S_IFDIR => 'd',
        libc::S_IFLNK => 'l',
        libc::S_IFBLK => 'b',
        libc::S_IFCHR => 'c',
        libc::S_IFIFO => 'p',
        libc::S_IFSOCK => 's',
        _ => '-',
    };
    let mut text = String::from(kind);
    for (shift, special, set, unset) in
        [(6, libc::S_ISUID, 's', 'S'), (3, libc::S_ISGID, 's', 'S'), (0, libc::S_ISVTX, 't', 'T')]
    {
        let bits = mode >> shift;
        text.push(if bits & 4 == 0 { '-' } else { 'r' });
        text.push(if bits & 2 == 0 { '-' } else { 'w' });
        text.push(match (mode & special != 0, bits & 1 != 0) {
            (true, true) => set,
            (true, false) => unset,
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Formats nanoseconds since the Unix epoch in the local time zone.
pub fn time(ns: i64) -> String {
    format_time(ns, c"%Y-%m-%d %H:%M:%S")
}

/// Like [`time`], for a Unix time in milliseconds.
pub fn time_ms(ms: u64) -> String {
    time(i64::try_from(ms).unwrap_or(0).saturating_mul(1_000_000))
}

/// Like [`time`], with a format of strftime(3).
pub fn format_time(ns: i64, format: &CStr) -> String {
    let seconds: libc::time_t = ns.div_euclid(1_000_000_000);
    // SAFETY: all-zero is a valid `tm`.
    let mut tm: libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are to locals that outlive the call.
    if unsafe { libc::localtime_r(&raw const seconds, &raw mut tm) }.is_null() {
        return seconds.to_string();
    }
    let mut text = [0_u8; 64];
    // SAFETY: the length is that of `text`, `format` ends with a NUL, and `tm` has been filled in.
    let len = unsafe {
        libc::strftime(text.as_mut_ptr().cast(), text.len(), format.as_ptr(), &raw const tm)
    };
    String::from_utf8_lossy(&text[..len]).into_owned()
}

/// The line of `bbctl df` and of the status for the age of the oldest unsynced data.
pub fn unsynced_age(seconds: u64) -> String {
    let age = indicatif::HumanDuration(std::time::Duration::from_secs(seconds));
    format!("oldest unsynced data: {age}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_match_coreutils() {
        assert_eq!(errno_text(libc::ENOENT), "No such file or directory");
        let error = bb_client::Error::Errno { errno: libc::EACCES, detail: "x".into() };
        assert_eq!(client_error(&error), "Permission denied");
    }

    #[test]
    fn modes_match_ls() {
        assert_eq!(mode(0o100_644), "-rw-r--r--");
        assert_eq!(mode(0o041_777), "drwxrwxrwt");
        assert_eq!(mode(0o104_655), "-rwSr-xr-x");
    }
}
