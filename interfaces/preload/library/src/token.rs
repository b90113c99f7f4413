//! The bytes that identify an open file, also in another process.
//!
//! A token is the handle's length (4 bytes, little-endian), the handle, and for a file with data
//! its identity, which proves the access that the open granted. If the highest bit of the length is set,
//! the token ends with the instance of the file and its length (4 bytes). That is empty for the
//! site's cluster. Release 0.3 wrote no instance.

use bb_client::{FileIdentity, Handle};
use bb_intercept::{Errno, Result};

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
    if u32::from_le_bytes(*token.first_chunk()?) & HAS_INSTANCE == 0 {
        return None;
    }
    let (rest, len) = token.split_last_chunk()?;
    rest.split_at_checked(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?)
}

pub fn instance(token: &[u8]) -> Option<&str> {
    str::from_utf8(split_instance(token)?.1).ok()
}

fn split(token: &[u8]) -> Option<(Handle, &[u8])> {
    let token = split_instance(token).map_or(token, |(start, _)| start);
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
