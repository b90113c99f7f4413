//! Files in the private directory that appear complete, and are never replaced.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;

use rustix::fs::{AtFlags, linkat, unlinkat};

use super::root::{Root, io_error};
use super::{Inner, sys};
use crate::BfsError;
use crate::process_id::ProcessId;

impl Inner {
    /// See `Bfs::create_private`.
    pub(super) fn create_private(
        &self,
        name: &str,
        writer: ProcessId,
        bytes: &[u8],
    ) -> Result<(), BfsError> {
        self.check()?;
        let root = self.root();
        let draft = format!("{name}.new.{}.{}", writer.node, writer.incarnation);
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
        let mut file = File::from(root.open_private(&draft, flags)?);
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        // Unlike a rename, a link does not replace an existing file.
        let linked = written.map_err(|error| io_error(&error)).and_then(|()| {
            Ok(linkat(&root.private, &draft, &root.private, name, AtFlags::empty())?)
        });
        let _ = unlinkat(&root.private, &draft, AtFlags::empty());
        linked.and_then(|()| make_durable(&root, &file))
    }

    /// See `Bfs::read_private`.
    pub(super) fn read_private(&self, name: &str) -> Result<Option<Vec<u8>>, BfsError> {
        // Another file system would lack the file too, which would prove nothing.
        self.check()?;
        let root = self.root();
        let mut file = match root.open_private(name, libc::O_RDONLY) {
            Err(BfsError::Errno(libc::ENOENT)) => return Ok(None),
            opened => File::from(opened?),
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(|error| io_error(&error))?;
        // The writer may have crashed before it made the name durable.
        make_durable(&root, &file)?;
        Ok(Some(bytes))
    }
}

/// On Lustre, only an fsync of the file makes its name durable.
fn make_durable(root: &Root, file: &File) -> Result<(), BfsError> {
    let directory = File::from(sys::open_beneath(root.private.as_fd(), c".", libc::O_RDONLY, 0)?);
    file.sync_all().and_then(|()| directory.sync_all()).map_err(|error| io_error(&error))
}
