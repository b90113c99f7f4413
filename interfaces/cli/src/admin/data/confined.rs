//! Opens and creates files under a directory, at paths that users chose.
//!
//! The command runs as root. It therefore resolves each component itself, follows no symbolic link,
//! accepts no "..", and creates files exclusively.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, fsync, mkdirat, openat, unlinkat};
use rustix::io::Errno;

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory that no path can leave.
pub struct ConfinedDirectory(OwnedFd);

/// A file that was just created, with mode 0600.
pub struct NewFile {
    /// The file, open for writing.
    pub file: File,
    /// Its path, relative to the confined directory.
    pub path: Vec<u8>,
    parent: OwnedFd,
    name: Vec<u8>,
}

impl ConfinedDirectory {
    /// Opens a directory that the administrator named.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty())?))
    }

    /// Like [`Self::open`], but first creates the directory and its parents durably.
    pub fn open_or_create(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        for parent in path.ancestors().skip(1).take(missing) {
            File::open(parent)?.sync_all()?;
        }
        Self::open(&path)
    }

    /// Creates a file and any missing parent directories.
    pub fn create(&self, path: &[u8]) -> io::Result<NewFile> {
        let (directories, name) = split(path)?;
        let mut parent = self.0.try_clone()?;
        for directory in &directories {
            match mkdirat(&parent, *directory, Mode::RWXU) {
                Ok(()) => fsync(&parent)?,
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
            parent = descend(&parent, directory)?;
        }
        // `O_EXCL` also refuses a symbolic link.
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?.into();
        let path = [directories, vec![name]].concat().join(&b'/');
        Ok(NewFile { file, path, parent, name: name.to_vec() })
    }

    /// Creates the first of `STEM` + `SUFFIX`, `STEM.2` + `SUFFIX` and so on that does not exist.
    pub fn create_numbered(&self, stem: &str, suffix: &str) -> io::Result<NewFile> {
        let (mut name, mut number) = (format!("{stem}{suffix}"), 1_u64);
        loop {
            match self.create(name.as_bytes()) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                result => return result,
            }
            name = format!("{stem}.{number}{suffix}");
        }
    }

    /// Opens a regular file for reading.
    pub fn open_file(&self, path: &[u8]) -> io::Result<File> {
        let (directories, name) = split(path)?;
        let mut parent = self.0.try_clone()?;
        for directory in directories {
            parent = descend(&parent, directory)?;
        }
        // Without `O_NONBLOCK`, opening a FIFO would wait for a writer.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(openat(&parent, name, flags | OFlags::RDONLY, Mode::empty())?);
        if file.metadata()?.is_file() {
            Ok(file)
        } else {
            Err(io::Error::other("not a regular file"))
        }
    }
}

impl NewFile {
    /// Makes the file and its name durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        Ok(fsync(&self.parent)?)
    }

    /// Removes the file.
    pub fn remove(&self) -> io::Result<()> {
        Ok(unlinkat(&self.parent, self.name.as_slice(), AtFlags::empty())?)
    }
}

fn descend(parent: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    Ok(openat(parent, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty())?)
}

/// Splits a path into its directories and its last name.
fn split(path: &[u8]) -> io::Result<(Vec<&[u8]>, &[u8])> {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    let mut names: Vec<&[u8]> = names.collect();
    let is_confined = names.iter().all(|name| *name != b"..");
    let last = names.pop().filter(|_| is_confined).ok_or(Errno::INVAL)?;
    Ok((names, last))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_cannot_escape_follow_links_or_overwrite() {
        let top = tempfile::tempdir().unwrap();
        let (inside, outside) = (top.path().join("new/inside"), top.path().join("outside"));
        let directory = ConfinedDirectory::open_or_create(&inside).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "secret").unwrap();
        fs::write(inside.join("taken"), "taken").unwrap();
        symlink(&outside, inside.join("link")).unwrap();
        symlink(outside.join("absent"), inside.join("dangling")).unwrap();
        symlink(outside.join("secret"), inside.join("alias")).unwrap();
        let long = "x".repeat(300);
        for path in [
            "",
            "/",
            "/..",
            "/../x",
            "/a/../../x",
            "/link/x",
            "/dangling",
            "/alias",
            "/taken",
            "/taken/x",
            "/a\0b",
            &long,
        ] {
            assert!(directory.create(path.as_bytes()).is_err(), "{path:?}");
        }
        for path in ["/link/secret", "/alias", "/../../outside/secret", "/"] {
            assert!(directory.open_file(path.as_bytes()).is_err(), "{path:?}");
        }
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
        assert_eq!(fs::read(inside.join("taken")).unwrap(), b"taken");
        assert_eq!(directory.create(b"//a/./b/c").unwrap().path, b"a/b/c");
        assert!(directory.open_file(b"/a/b/c").is_ok() && directory.open_file(b"/a/b").is_err());
        assert_eq!(directory.create_numbered("taken", "").unwrap().path, b"taken.2");
    }
}
