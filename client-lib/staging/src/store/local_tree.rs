//! A local file system as the source of a walk.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bb_client::walk::{Node, PAGE_ENTRIES, Page, Source};
use bb_runtime::ThreadPool;

use super::location::{display_local, join};
use super::shortcut::Shortcut;
use crate::error::Error;
use crate::paths::mounts::is_buffered;

/// Reads directories on a thread pool.
pub struct LocalTree<'a> {
    /// Runs the system calls.
    pub threads: &'a ThreadPool,
    /// Whether every symbolic link stands for its target, as in `cp -L`.
    pub dereference: bool,
    /// Whether names are listed in byte order. That takes memory for all names of a directory.
    pub is_sorted: bool,
    /// Whether the listing of a backing directory below the root fails with `EXDEV`. Its files lack
    /// their unsynced data, and the newest names of a write-back tree are missing.
    pub refuses_backing: bool,
}

/// A directory that is being listed.
pub struct Directory {
    path: Vec<u8>,
    shortcut: Shortcut,
    /// With `dereference`, the device and inode numbers from the root down to this directory.
    lineage: Vec<(u64, u64)>,
    is_sorted: bool,
    refuses_backing: bool,
    /// The remaining names, from the first read on.
    names: Option<Names>,
    is_done: bool,
}

type Names = Box<dyn Iterator<Item = io::Result<OsString>> + Send>;

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn examine(path: Vec<u8>, short: &Path, follow: bool) -> Result<Node<Metadata>, Error> {
    let found = if path.len() >= libc::PATH_MAX as usize {
        // The caller could not use the full path.
        Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG))
    } else if follow {
        short.metadata()
    } else {
        short.symlink_metadata()
    };
    let of = found.map_err(|error| Error::from(error).cannot("stat", &path))?;
    Ok(Node::new(path, of.mode(), of.ino(), Some(of)))
}

impl Directory {
    fn list(&self) -> Result<Names, Error> {
        if self.lineage.split_last().is_some_and(|(own, above)| above.contains(own)) {
            let why = format!("'{}' leads back to itself", display_local(as_path(&self.path)));
            return Err(Error::new(libc::ELOOP, why).at(&self.path));
        }
        if self.refuses_backing && is_buffered(self.shortcut.path()) {
            let why = "it is the backing directory of a buffer, which may have unsynced data of it; \
                       copy it as a source of its own";
            return Err(Error::new(libc::EXDEV, why).cannot("read", &self.path));
        }
        let failed = |error| Error::from(error).cannot("open directory", &self.path);
        let entries = fs::read_dir(self.shortcut.path()).map_err(failed)?;
        let names = entries.map(|entry| Ok(entry?.file_name()));
        if !self.is_sorted {
            return Ok(Box::new(names));
        }
        let mut names = names.collect::<io::Result<Vec<OsString>>>().map_err(failed)?;
        names.sort_unstable();
        Ok(Box::new(names.into_iter().map(Ok)))
    }

    fn read(mut self, follow: bool) -> Result<(Self, Page<Metadata, Error>), Error> {
        if self.names.is_none() {
            self.shortcut = self.shortcut.shortened();
            self.names = Some(self.list()?);
        }
        let page = self.names.iter_mut().flatten().take(PAGE_ENTRIES).map(|name| {
            let name = name.map_err(|why| Error::from(why).cannot("list", &self.path))?;
            examine(join(&self.path, name.as_bytes()), &self.shortcut.path().join(&name), follow)
        });
        let page: Page<_, _> = page.collect();
        self.is_done = page.len() < PAGE_ENTRIES;
        Ok((self, page))
    }
}

impl Source for LocalTree<'_> {
    type Attributes = Metadata;
    type Error = Error;
    /// Empty while a thread reads the directory, and after an error.
    type Cursor = Option<Directory>;

    /// A directory that is read ahead would hold all its names.
    const DIRECTORIES_IN_FLIGHT: usize = 1;

    async fn root(&self, path: &[u8]) -> Result<Node<Metadata>, Error> {
        let path = path.to_vec();
        let found = self.threads.run(move || examine(path.clone(), as_path(&path), true)).await;
        found.map_err(io::Error::other)?
    }

    fn open(&self, directory: &Node<Metadata>, parent: Option<&Self::Cursor>) -> Self::Cursor {
        let path = as_path(&directory.path);
        let (shortcut, mut lineage) = match parent.and_then(Option::as_ref).zip(path.file_name()) {
            Some((parent, name)) => (parent.shortcut.join(name), parent.lineage.clone()),
            None => (Shortcut::new(path), Vec::new()),
        };
        let attributes = directory.attributes.as_ref().filter(|_| self.dereference);
        lineage.extend(attributes.map(|of| (of.dev(), of.ino())));
        Some(Directory {
            path: directory.path.clone(),
            shortcut,
            lineage,
            is_sorted: self.is_sorted,
            refuses_backing: self.refuses_backing && parent.is_some(),
            names: None,
            is_done: false,
        })
    }

    async fn read(
        &self,
        cursor: &mut Self::Cursor,
    ) -> Option<Result<Page<Metadata, Error>, Error>> {
        let directory = cursor.take_if(|at| !at.is_done)?;
        let follow = self.dereference;
        let read = self.threads.run(move || directory.read(follow)).await;
        let read = read.unwrap_or_else(|error| Err(io::Error::other(error).into()));
        Some(read.map(|(directory, page)| {
            *cursor = Some(directory);
            page
        }))
    }
}
