//! What a library needs to present files as descriptors: reopening by identity, and changing
//! `O_APPEND`.

use std::sync::atomic::AtomicBool;

use super::{Client, File};
use crate::error::Result;
use crate::namespace::by_handle::FileIdentity;

impl Client {
    /// [`Self::open`] and [`File::identity`] in one call.
    ///
    /// # Errors
    /// [`crate::Error`].
    pub fn open_with_identity(
        &self,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> Result<(File, FileIdentity)> {
        self.open_and(path, flags, mode, crate::File::identity)
    }

    /// See the async [`crate::Client::reopen`].
    ///
    /// # Errors
    /// [`crate::Error`].
    pub fn reopen(&self, identity: &FileIdentity, flags: i32) -> Result<File> {
        let credentials = self.credentials.clone();
        let (id, size_at_open) = self.shared.shared.call(move |state| async move {
            let client = match credentials {
                Some(credentials) => state.client.acting_as((*credentials).clone()),
                None => state.client.clone(),
            };
            let file = client.reopen(identity, flags).await?;
            let size = file.size_hint();
            Ok((state.insert_file(file), size))
        })?;
        Ok(File { shared: self.shared.clone(), id, size_at_open, closed: AtomicBool::new(false) })
    }
}

impl File {
    /// See the async [`crate::File::identity`].
    ///
    /// # Errors
    /// `EBADF` if the file is closed.
    pub fn identity(&self) -> Result<FileIdentity> {
        let id = self.id;
        self.shared.shared.call(move |state| async move { Ok(state.file(id)?.identity()) })
    }

    /// See the async [`crate::File::set_append`].
    ///
    /// # Errors
    /// `EBADF` if the file is closed.
    pub fn set_append(&self, append: bool) -> Result<()> {
        let id = self.id;
        self.shared
            .shared
            .call(move |state| async move { state.file(id).map(|file| file.set_append(append)) })
    }
}
