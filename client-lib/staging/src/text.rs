//! Words for errors, paths and users in messages.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub use bb_health::text::{bytes, counted, line, path};
use bb_proto::meta::IDENTITY_DETAIL;
use bb_proto::pins::LIMIT_DETAIL;
use bb_proto::write_back::SCRATCH_DETAIL;

/// The strerror(3) text for `errno`.
pub fn errno_text(errno: i32) -> String {
    let text = std::io::Error::from_raw_os_error(errno).to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// A short message for a client error: the strerror(3) text if the error is an errno. `EIO` does not
/// name its cause, so the server's explanation follows it.
pub fn client_error(error: &bb_client::Error) -> String {
    if let Some(cause) = error.connection_failure() {
        return cause.to_owned();
    }
    match error {
        bb_client::Error::Errno { errno: libc::EIO, detail } if !detail.is_empty() => {
            format!("{}: {detail}", errno_text(libc::EIO))
        }
        // The detail names the tree that keeps a directory in place.
        bb_client::Error::Errno { errno: libc::EBUSY, detail } if !detail.is_empty() => {
            format!("{}: {}", errno_text(libc::EBUSY), line(detail))
        }
        bb_client::Error::Errno { detail, .. } if detail.starts_with(LIMIT_DETAIL) => line(detail),
        // Either the buffer or the backing file system can lack space.
        bb_client::Error::Errno { errno: libc::ENOSPC, detail } if !detail.is_empty() => {
            format!("{}: {detail}", errno_text(libc::ENOSPC))
        }
        // "Invalid cross-device link" does not explain a path that leaves the backing file system.
        bb_client::Error::Errno { errno: libc::EXDEV, detail } if !detail.is_empty() => {
            detail.clone()
        }
        // The detail has the new name of a file that was in the way of a write-back tree.
        bb_client::Error::Errno { errno: libc::EEXIST, detail }
            if detail.starts_with("conflict: ") =>
        {
            line(detail)
        }
        bb_client::Error::Errno { errno, detail } if detail.starts_with(IDENTITY_DETAIL) => {
            format!("{} ({})", errno_text(*errno), line(detail))
        }
        bb_client::Error::Errno { detail, .. }
            if detail == SCRATCH_DETAIL || detail.contains("scratch directory") =>
        {
            line(detail)
        }
        bb_client::Error::Errno { errno, .. } => errno_text(*errno),
        other => other.to_string(),
    }
}

/// The remedy to append to a connection error. Empty if a server was reached and refused the
/// client.
pub fn connect_hint(error: &bb_client::Error) -> &'static str {
    let start = error.connection_failure().and_then(bb_cluster::StartProgress::from_refusal);
    match error.errno() {
        _ if start.is_some() => "",
        // This error's own message ends with advice.
        _ if matches!(error, bb_client::Error::TimedOut { .. }) => {
            ", and that --server, BB_SERVERS or the configuration file has their addresses"
        }
        libc::ETIMEDOUT | libc::ENOTCONN | libc::ECONNREFUSED | libc::EHOSTUNREACH => {
            "; check that bbd is running and that --server, BB_SERVERS or the configuration file \
             has its address"
        }
        _ => "",
    }
}

/// A short message for a local I/O error.
pub fn local_error(error: &std::io::Error) -> String {
    error.raw_os_error().map_or_else(|| error.to_string(), errno_text)
}

/// Converts a path for JSON output, without escaping. Invalid UTF-8 becomes U+FFFD.
pub fn json_path(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The name of a user, if this machine knows it. Each lookup can be a request to a directory
/// server, so the result is kept.
pub fn user_name(uid: u32) -> Option<String> {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    thread_local!(static NAMES: RefCell<BTreeMap<u32, Option<String>>> = RefCell::default());
    let look_up = || Some(nix::unistd::User::from_uid(uid.into()).ok()??.name);
    NAMES.with_borrow_mut(|names| names.entry(uid).or_insert_with(look_up).clone())
}

/// A path for a message.
pub fn shown(path: &Path) -> String {
    self::path(path.as_os_str().as_bytes())
}
