//! Files in the private directory that a server replaces from time to time. See `Bfs::write_note`.

use std::fs::File;
use std::io::{Read, Write};

use rustix::fs::{AtFlags, renameat, unlinkat};
use rustix::io::Errno;

use super::Inner;
use super::root::io_error;
use crate::{BfsError, PRIVATE_DIRECTORY};

/// The largest note, an inventory, takes under 100 bytes for each unsynced file of a shard.
const NOTE_BYTES_MAX: u64 = 1 << 30;

fn foreign_note(name: &str) -> BfsError {
    BfsError::Unavailable(format!(
        "{PRIVATE_DIRECTORY}/{name} is not a regular file of at most 1 GiB, so no server has written \
         it; remove it"
    ))
}

impl Inner {
    pub(super) fn write_note(&self, name: &str, bytes: &[u8]) -> Result<(), BfsError> {
        self.check()?;
        let root = self.root();
        let draft = format!("{name}.new");
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC;
        let mut file = File::from(root.open_private(&draft, flags)?);
        // Without the flush, a crash could leave an empty file in place of both versions.
        let written = file.write_all(bytes).and_then(|()| file.sync_data());
        let renamed = written
            .map_err(|error| io_error(&error))
            .and_then(|()| Ok(renameat(&root.private, &draft, &root.private, name)?));
        if renamed.is_err() {
            // The draft would only take space on a full file system.
            let _ = unlinkat(&root.private, &draft, AtFlags::empty());
        }
        renamed
    }

    pub(super) fn read_note(&self, name: &str) -> Result<Option<Vec<u8>>, BfsError> {
        // The open of a FIFO would wait for a writer.
        let mut file = match self.root().open_private(name, libc::O_RDONLY | libc::O_NONBLOCK) {
            Err(BfsError::Errno(libc::ENOENT)) => return Ok(None),
            Err(BfsError::Errno(libc::ELOOP | libc::ENXIO)) => return Err(foreign_note(name)),
            opened => File::from(opened?),
        };
        let metadata = file.metadata().map_err(|error| io_error(&error))?;
        if !metadata.is_file() || metadata.len() > NOTE_BYTES_MAX {
            return Err(foreign_note(name));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(|error| io_error(&error))?;
        Ok(Some(bytes))
    }

    pub(super) fn remove_note(&self, name: &str) -> Result<bool, BfsError> {
        self.check()?;
        match unlinkat(&self.root().private, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }
}
