//! The bytes that identify an open file, also in another process.
//!
//! A token is the handle's length (4 bytes, little-endian, with the highest bit set), the handle,
//! and for a file with data its identity, which proves the access that the open granted. It ends
//! with the instance of the file, which is empty for the site's cluster, and its length (4 bytes).

use bb_client::{FileIdentity, Handle};
use bb_intercept::{Errno, Result};

/// A library of release 0.5 that inherits the token finds the instance only with this bit.
const HAS_INSTANCE: u32 = 1 << 31;

pub fn encode(instance: &str, handle: &Handle, identity: Option<&FileIdentity>) -> Vec<u8> {
    let handle = handle.to_bytes();
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let identity = identity.map(FileIdentity::to_bytes).unwrap_or_default();
    let instance = instance.as_bytes();
    [
        &(length(&handle) | HAS_INSTANCE).to_le_bytes()[..],
        &handle,
        &identity,
        instance,
        &length(instance).to_le_bytes(),
    ]
    .concat()
}

/// The token without its instance, and that instance.
fn split_instance(token: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, len) = token.split_last_chunk()?;
    rest.split_at_checked(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?)
}

pub fn instance(token: &[u8]) -> Option<&str> {
    str::from_utf8(split_instance(token)?.1).ok()
}

fn split(token: &[u8]) -> Option<(Handle, &[u8])> {
    let (token, _) = split_instance(token)?;
    let (len, rest) = token.split_first_chunk()?;
    let (handle, identity) =
        rest.split_at_checked((u32::from_le_bytes(*len) & !HAS_INSTANCE) as usize)?;
    Some((Handle::from_bytes(handle)?, identity))
}

pub fn handle(token: &[u8]) -> Result<Handle> {
    split(token).map(|(handle, _)| handle).ok_or(Errno(libc::EBADF))
}

pub fn identity(token: &[u8]) -> Result<FileIdentity> {
    let identity =
        split(token).and_then(|(handle, rest)| FileIdentity::from_bytes(handle.fid(), rest));
    identity.ok_or(Errno(libc::EBADF))
}
