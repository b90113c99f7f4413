//! The paths that users give for trees and QoS rules.

use bb_bfs::{FoundFile, confirmed};
use bb_files::FileContext;
use bb_files::context::to_failure;
use bb_proto::Failure;
use bb_proto::meta::Credentials;

/// Removes dots and spare slashes. Rejects NUL bytes, with which a client could forge a handle.
pub(crate) fn normalized(path: &[u8]) -> Result<Vec<u8>, Failure> {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    let names: Vec<&[u8]> = names.collect();
    if !path.starts_with(b"/") || path.contains(&0) || names.contains(&&b".."[..]) {
        let why = "the path must be absolute, without \"..\" or a NUL byte";
        return Err(Failure::errno(libc::EINVAL, why));
    }
    Ok([b"/", &names.join(&b'/')[..]].concat())
}

pub(crate) const fn is_directory(found: &FoundFile) -> bool {
    found.attributes.mode & libc::S_IFMT == libc::S_IFDIR
}

/// Looks up a directory as the caller. Returns it with its path without symbolic links.
pub(crate) async fn real_directory(
    ctx: &FileContext,
    caller: &Credentials,
    path: &[u8],
) -> Result<(Vec<u8>, FoundFile), Failure> {
    let bfs = &*ctx.bfs;
    let found = confirmed(bfs, bfs.lookup(caller, path, false).await).await;
    let found = found.map_err(|error| to_failure(&error))?;
    if !is_directory(&found) {
        return Err(Failure::errno(libc::ENOTDIR, ""));
    }
    let real = ctx.retry_if_stale(|| bfs.path_of(&found.bfs_handle)).await;
    let real = real.map_err(|error| to_failure(&error))?.filter(|real| !real.is_empty());
    Ok((real.unwrap_or_else(|| path.to_vec()), found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_and_cannot_be_anchored() {
        assert_eq!(normalized(b"//a/./b/").unwrap(), b"/a/b");
        assert_eq!(normalized(b"/.").unwrap(), b"/");
        for path in [&b""[..], b"a", b"/a/../b", b"\x000a01/a", b"/a\0"] {
            assert_eq!(normalized(path).unwrap_err().errno, libc::EINVAL);
        }
    }
}
