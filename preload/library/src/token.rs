//! The bytes that identify an open file, also in another process.
//!
//! A token is the handle's length (4 bytes, little-endian), the handle, and for a file with data
//! its identity, which proves the access that the open granted.

use bb_client::{FileIdentity, Handle};
use bb_intercept::{Errno, Result};

pub fn encode(handle: &Handle, identity: Option<&FileIdentity>) -> Vec<u8> {
    let handle = handle.to_bytes();
    let len = u32::try_from(handle.len()).unwrap_or(u32::MAX).to_le_bytes();
    [&len[..], &handle, &identity.map(FileIdentity::to_bytes).unwrap_or_default()].concat()
}

fn split(token: &[u8]) -> Option<(Handle, &[u8])> {
    let (len, rest) = token.split_first_chunk()?;
    let (handle, identity) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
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
