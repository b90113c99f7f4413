//! Anchored paths, which start at a file's handle instead of the root.
//!
//! An anchored path is a NUL byte, the encoded handle in hexadecimal digits, and optionally a slash
//! and one name. No real path has a NUL, and the part before the last slash is the path of the
//! parent directory in both kinds. Intents and pending removals therefore store either kind in the
//! same field, which makes this layout part of the stored format. See decision 33.

use bb_proto::meta::{BfsHandle, decode, encode};

use super::BfsError;

/// The path of `name` in the directory `base`, or of `base` itself if `name` is empty.
pub fn anchored(base: &BfsHandle, name: &[u8]) -> Vec<u8> {
    let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
    let mut path = vec![0];
    path.extend(encode(base).iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]));
    if !name.is_empty() {
        path.push(b'/');
        path.extend_from_slice(name);
    }
    path
}

/// True if `path` starts at a handle.
pub fn is_anchored(path: &[u8]) -> bool {
    path.first() == Some(&0)
}

/// True if `path` consists of a handle alone.
pub fn is_handle(path: &[u8]) -> bool {
    is_anchored(path) && !path.contains(&b'/')
}

/// True if `name` can be an entry of a directory.
pub fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

/// Returns the handle and the name of an anchored path, or `None` for an absolute path.
///
/// # Errors
/// `EINVAL` if the path is malformed.
pub fn split(path: &[u8]) -> Result<Option<(BfsHandle, &[u8])>, BfsError> {
    let Some(rest) = path.strip_prefix(&[0]) else { return Ok(None) };
    let mut parts = rest.splitn(2, |byte| *byte == b'/');
    let (digits, name) = (parts.next().unwrap_or_default(), parts.next());
    let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    let bytes: Option<Vec<u8>> = digits.chunks(2).map(byte).collect();
    match bytes.and_then(|bytes| decode(&bytes).ok()) {
        Some(base) if name.is_none_or(is_name) => Ok(Some((base, name.unwrap_or_default()))),
        _ => Err(BfsError::Errno(libc::EINVAL)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle() -> BfsHandle {
        BfsHandle { bfs: vec![b'/'], handle_type: 1, handle: vec![0, 255], birth_ns: 0 }
    }

    #[test]
    fn stored_layout_does_not_change() {
        let path = anchored(&handle(), b"name");
        assert_eq!(path, b"\x000a012f10011a0200ff/name");
        assert_eq!(split(&path), Ok(Some((handle(), &b"name"[..]))));
        assert_eq!(split(&anchored(&handle(), b"")), Ok(Some((handle(), &b""[..]))));
        assert_eq!(split(b"/name"), Ok(None));
    }

    #[test]
    fn names_that_leave_the_directory_are_rejected() {
        for name in [&b".."[..], b".", b"a/b", b"/", b"a\0"] {
            assert_eq!(split(&anchored(&handle(), name)), Err(BfsError::Errno(libc::EINVAL)));
        }
        assert!(split(b"\0zz/name").is_err());
    }
}
