//! Keys and metadata that reach the server unchanged.

use std::collections::BTreeMap;

use crate::Error;
use crate::error::printable;

pub(crate) const METADATA_PREFIX: &str = "x-amz-meta-";
/// The limits of Amazon S3.
const KEY_BYTES_MAX: usize = 1024;
const METADATA_BYTES_MAX: usize = 2048;

/// Fails with `EINVAL` or `ENAMETOOLONG` for a key that every operation would refuse. URL parsers,
/// proxies and servers normalise paths, so such a key could address another object or bucket.
pub fn check_key(key: &str) -> Result<(), Error> {
    let refuse = |errno, cause: &str| {
        Err(Error::new(errno, format!("the object key \"{}\" {cause}", printable(key))))
    };
    if key.is_empty() {
        return refuse(libc::EINVAL, "is empty");
    }
    if key.len() > KEY_BYTES_MAX {
        return refuse(libc::ENAMETOOLONG, "is longer than 1,024 bytes");
    }
    if key.contains('\0') {
        return refuse(libc::EINVAL, "contains a NUL character");
    }
    if key.contains('\\') {
        return refuse(libc::EINVAL, "contains a backslash, which some servers take for a slash");
    }
    // A final slash marks a directory.
    let mut components = key.strip_suffix('/').unwrap_or(key).split('/');
    if components.any(|component| matches!(component, "" | "." | "..")) {
        let cause = "has an empty, \".\" or \"..\" component, and could address another object";
        return refuse(libc::EINVAL, cause);
    }
    Ok(())
}

/// The headers that store `metadata`.
pub(crate) fn metadata_headers(
    metadata: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, Error> {
    let bytes: usize = metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        return Err(Error::invalid(format!(
            "the object's metadata has {bytes} bytes, over the limit of {METADATA_BYTES_MAX}"
        )));
    }
    let header = |(name, value): (&String, &String)| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        if name.is_empty() || !name.bytes().all(is_allowed) {
            return Err(Error::invalid(format!(
                "the metadata name {name:?} must consist of a-z, 0-9, \"-\", \"_\" and \".\""
            )));
        }
        if value.trim() != value || !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(Error::invalid(format!(
                "the metadata value of {name} must be printable ASCII without a space at either end"
            )));
        }
        Ok((format!("{METADATA_PREFIX}{name}"), value.clone()))
    };
    metadata.iter().map(header).collect()
}
