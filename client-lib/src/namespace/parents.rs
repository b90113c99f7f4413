//! Resolves "..", which the paths of the protocol must not contain.

use super::place::Place;
use super::validate_path;
use crate::client::Client;
use crate::error::{Error, Result};

/// The kernel's limit for the symbolic links in one path.
const LINKS_MAX: u32 = 40;

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = Vec<u8>> {
    let names = path.split(|byte| *byte == b'/');
    names.filter(|name| !matches!(*name, b"" | b".")).map(<[u8]>::to_vec)
}

fn joined(names: &[Vec<u8>]) -> Vec<u8> {
    [b"/", names.join(&b'/').as_slice()].concat()
}

fn leaves_the_root() -> Error {
    Error::errno_of(libc::EXDEV, "the path leaves the backing file system")
}

impl Client {
    /// Returns a path of the directory that `path/..` names. As in the kernel, that is the parent of
    /// the target if `path` is a symbolic link.
    ///
    /// # Errors
    /// [`Error`], with `ENOTDIR` if `path` is no directory, and `EXDEV` if the result would be outside
    /// the backing file system.
    pub async fn parent_of(&self, path: &[u8]) -> Result<Vec<u8>> {
        let mut at: Vec<Vec<u8>> = components(&validate_path(path)?).collect();
        let mut ahead = vec![b"..".to_vec()];
        let mut links = 0;
        while let Some(name) = ahead.pop() {
            if name != b".." {
                at.push(name);
                continue;
            }
            let child = joined(&at);
            at.pop().ok_or_else(leaves_the_root)?;
            match self.lstat(&child).await?.mode & libc::S_IFMT {
                libc::S_IFDIR => continue,
                libc::S_IFLNK if links < LINKS_MAX => links += 1,
                libc::S_IFLNK => return Err(Error::errno_of(libc::ELOOP, "")),
                _ => return Err(Error::errno_of(libc::ENOTDIR, "")),
            }
            let text = self.readlink(Place::NoFollow(&child)).await?;
            let mut target: Vec<Vec<u8>> = components(&text).collect();
            if text.starts_with(b"/") {
                let mount_point = self.mount_point().ok_or_else(leaves_the_root)?;
                let root: Vec<Vec<u8>> = components(mount_point.as_bytes()).collect();
                target = target.strip_prefix(root.as_slice()).ok_or_else(leaves_the_root)?.to_vec();
                at.clear();
            }
            ahead.push(name);
            ahead.extend(target.into_iter().rev());
        }
        Ok(joined(&at))
    }
}
