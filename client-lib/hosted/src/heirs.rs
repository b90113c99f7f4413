//! Keeps a file open for the *heirs* of the process that has opened it: the processes and programs
//! that have inherited its descriptor. An heir opens the file only on first use, and the servers
//! would delete an unlinked file before that. See decision 35.

use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bb_client::FileIdentity;
use bb_client::config::Config;
use bb_client::private_fd::GuardedFd;

use crate::ffi_boundary::{Errno, Result};
use crate::{keeper, syscalls};

/// Each file takes one of the program's descriptors, so this many go to a keeper.
const FILES_MAX: usize = 64;

/// A file that has heirs.
pub(crate) struct KeptFile {
    pub identity: FileIdentity,
    /// The access mode of open(2).
    pub access: i32,
    /// flock(2) succeeds on it once the last heir has closed the file.
    pub probe: GuardedFd,
    /// Dropping it closes the file.
    pub open: Box<dyn Send>,
}

impl KeptFile {
    pub fn has_heirs(&self) -> bool {
        let lock = |fd| syscalls::flock(fd, libc::LOCK_EX | libc::LOCK_NB);
        self.probe.checked().is_ok_and(|fd| lock(fd).is_err())
    }
}

/// The files that one connection keeps open.
#[derive(Default)]
pub struct KeptFiles(Mutex<Vec<KeptFile>>);

impl KeptFiles {
    fn lock(&self) -> MutexGuard<'_, Vec<KeptFile>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Holds `open` until flock(2) succeeds on `probe`. `flags` are those of the open.
    ///
    /// # Errors
    /// `EMFILE`.
    pub fn add(
        &self,
        config: &Config,
        (identity, flags): (FileIdentity, i32),
        probe: OwnedFd,
        open: impl Send + 'static,
    ) -> Result<()> {
        let probe = GuardedFd::private(probe).map_err(|_| Errno(libc::EMFILE))?;
        self.close_unused();
        let mut files = self.lock();
        let access = flags & libc::O_ACCMODE;
        files.push(KeptFile { identity, access, probe, open: Box::new(open) });
        if files.len().is_multiple_of(FILES_MAX) {
            drop(files);
            self.hand_over(config);
        }
        Ok(())
    }

    /// Closes the files whose heirs are gone. Call this periodically.
    pub fn close_unused(&self) {
        let unused: Vec<_> = self.lock().extract_if(.., |file| !file.has_heirs()).collect();
        drop(unused);
    }

    /// Passes the files to a keeper process. Returns false if they still depend on the session.
    pub fn hand_over(&self, config: &Config) -> bool {
        self.close_unused();
        let files = std::mem::take(&mut *self.lock());
        if !files.is_empty()
            && let Err(error) = keeper::start(config, &files)
        {
            tracing::info!(%error, "cannot start a keeper for inherited files");
            self.lock().extend(files);
            return false;
        }
        true
    }
}
