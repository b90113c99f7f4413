//! Resolves the symbolic links of a path in the buffer. The servers do that for each request, but
//! only paths without links show whether one name lies under another.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;

use bb_client::Place;
use bb_hosted::paths::links::LINKS_MAX;

use super::Resolver;
use super::syntax::Side;
use crate::error::Error;
use crate::session::Session;
use crate::store::location::{ancestors, join};
use crate::store::tree::{Kind, kind_of_mode};

/// The end of a path.
pub struct Target {
    /// Its path without links. For a missing file, that of the first missing component.
    pub path: Vec<u8>,
    /// The type, or `None` if the file is missing.
    pub kind: Option<Kind>,
    /// The links and directories on the way that are not ancestors of `path`.
    pub waypoints: Vec<Vec<u8>>,
}

/// Resolves many paths, and looks up each directory once.
pub struct Canonicalizer<'a> {
    session: &'a Session,
    resolver: &'a Resolver<'a>,
    directories: RefCell<BTreeSet<Vec<u8>>>,
}

/// The components, last first.
fn components(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let names = path.rsplit(|byte| *byte == b'/');
    names.filter(|name| !matches!(*name, b"" | b".")).map(<[u8]>::to_vec)
}

impl<'a> Canonicalizer<'a> {
    /// `resolver` translates the targets of absolute links.
    pub fn new(session: &'a Session, resolver: &'a Resolver<'a>) -> Self {
        Self { session, resolver, directories: RefCell::default() }
    }

    /// Resolves an absolute path in the buffer.
    ///
    /// # Errors
    /// `EXDEV` if a link leaves the backing file system, `ELOOP`, and the errors of the lookups.
    pub async fn resolve(&self, path: &[u8], follows_last: bool) -> Result<Target, Error> {
        let client = &self.session.client;
        let mut at =
            Target { path: b"/".to_vec(), kind: Some(Kind::Directory), waypoints: Vec::new() };
        let (mut todo, mut links): (Vec<_>, _) = (components(path).collect(), 0);
        while let Some(name) = todo.pop() {
            if at.kind != Some(Kind::Directory) {
                return Ok(Target { kind: None, ..at });
            }
            let parent = ancestors(&at.path).nth(1).map(<[u8]>::to_vec);
            let local = if name != b".." {
                let next = join(&at.path, &name);
                let kind = self.kind(&next).await?;
                if kind != Some(Kind::Link) || (todo.is_empty() && !follows_last) {
                    (at.path, at.kind) = (next, kind);
                    continue;
                }
                links += 1;
                if links > LINKS_MAX {
                    return Err(Error::from_errno(libc::ELOOP));
                }
                let text = client.readlink(Place::Path(&next)).await?;
                at.waypoints.push(next);
                if !text.starts_with(b"/") {
                    todo.extend(components(&text));
                    continue;
                }
                text
            } else if let Some(parent) = parent {
                at.waypoints.push(std::mem::replace(&mut at.path, parent));
                continue;
            } else {
                // The rest can lead back, as `../scratch/a` does in the root of /scratch.
                let root = self.session.mounts.bfs.iter().map(|at| at.as_os_str().as_bytes());
                let rest = todo.drain(..).rev().collect::<Vec<_>>().join(&b'/');
                root.chain([&b".."[..], &rest]).collect::<Vec<_>>().join(&b'/')
            };
            todo.extend(components(&self.enter(&local, path).await?));
            at.path = b"/".to_vec();
        }
        Ok(at)
    }

    /// Translates a local path at which the resolution of `whole` continues.
    async fn enter(&self, local: &[u8], whole: &[u8]) -> Result<Vec<u8>, Error> {
        let entered =
            self.resolver.syntax.local(local, true).filter(|found| found.side != Side::Foreign);
        if let Some(found) = entered {
            self.resolver.check_cancelled(local, &found.reading).await?;
            return Ok(found.reading.path());
        }
        // The servers can have another mount point than this host, and follow the link.
        Err(match self.session.client.stat(whole).await {
            Ok(_) => "only the servers can follow its symbolic link; name the target".into(),
            Err(_) => Error::new(libc::EXDEV, "it leads out of the backing file system"),
        })
    }

    async fn kind(&self, path: &[u8]) -> Result<Option<Kind>, Error> {
        if self.directories.borrow().contains(path) {
            return Ok(Some(Kind::Directory));
        }
        let kind = match self.session.client.lstat(path).await {
            Ok(attributes) => kind_of_mode(attributes.mode),
            Err(error) if error.errno() == libc::ENOENT => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if kind == Kind::Directory {
            self.directories.borrow_mut().insert(path.to_vec());
        }
        Ok(Some(kind))
    }
}
