//! The blocking forms of the calls by handle, of links and extended attributes, and of locks.

use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bb_proto::meta::{Attributes, DirEntry};

use super::{Client, File};
use crate::error::Result;
use crate::{AttributeChanges, DirectoryCursor, Entry, Lock, LockConflict, LockOwner, Place};

/// Defines methods that run the async method of the same name through the macro `$runner`.
macro_rules! forward {
    ($runner:ident, $async_type:literal; $(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See the async [`crate::", $async_type, "::", stringify!($name), "`].")]
        ///
        /// # Errors
        /// [`crate::Error`].
        pub fn $name(&self, $($argument: $type),*) -> Result<$result> {
            $runner!(self, target, target.$name($($argument),*))
        }
    )*};
}

impl Client {
    forward! {
        as_client, "Client";
        fn lookup(place: Place<'_>) -> Entry;
        fn statvfs_at(place: Place<'_>) -> bb_proto::meta::Space;
        fn root_inode() -> u64;
        fn is_in_tree(place: Place<'_>) -> bool;
        fn backing_in_tree(place: Place<'_>) -> Option<Attributes>;
        fn directory_fate(directory: &crate::Handle, path: Option<&[u8]>) -> crate::DirectoryFate;
        fn path_of_directory(directory: &crate::Handle) -> Option<Vec<u8>>;
        fn lookup_names(directory: Place<'_>, names: &[Vec<u8>]) -> Vec<Option<Entry>>;
        fn read_directory(directory: Place<'_>, cursor: &mut DirectoryCursor) -> Vec<DirEntry>;
        fn read_directory_plus(directory: Place<'_>, cursor: &mut DirectoryCursor)
            -> Vec<(DirEntry, Option<Entry>)>;
        fn mkdir_at(place: Place<'_>, mode: u32) -> Entry;
        fn mknod(place: Place<'_>, mode: u32, rdev: u64) -> Entry;
        fn symlink(target: &[u8], place: Place<'_>) -> Entry;
        fn readlink(place: Place<'_>) -> Vec<u8>;
        fn write_back_at(place: Place<'_>) -> ();
        fn link(from: Place<'_>, to: Place<'_>) -> Entry;
        fn unlink_at(place: Place<'_>) -> ();
        fn rmdir_at(place: Place<'_>) -> ();
        fn rename_at(from: Place<'_>, to: Place<'_>, flags: u32) -> ();
        fn sync_directory(directory: Place<'_>) -> ();
        fn set_attributes(place: Place<'_>, changes: AttributeChanges) -> Entry;
        fn truncate_at(place: Place<'_>, size: u64) -> ();
        fn access_at(place: Place<'_>, mode: u32) -> ();
        fn get_xattr(place: Place<'_>, name: &[u8]) -> Vec<u8>;
        fn set_xattr(place: Place<'_>, name: &[u8], value: &[u8], flags: u32) -> ();
        fn list_xattr(place: Place<'_>) -> Vec<u8>;
        fn remove_xattr(place: Place<'_>, name: &[u8]) -> ();
    }

    /// Like [`Self::lookup_names`], and also returns the names of extended attributes.
    ///
    /// # Errors
    /// [`crate::Error`].
    pub fn lookup_names_with_xattr_names(
        &self,
        directory: Place<'_>,
        names: &[Vec<u8>],
    ) -> Result<Vec<Option<Entry>>> {
        as_client!(self, client, client.with_xattr_names().lookup_names(directory, names))
    }

    /// See the async [`crate::Client::open_at`].
    ///
    /// # Errors
    /// [`crate::Error`].
    pub fn open_at(&self, place: Place<'_>, flags: i32, mode: u32) -> Result<(File, Entry)> {
        let credentials = self.credentials.clone();
        let (id, entry) = self.shared.shared.call(move |state| async move {
            let client = match credentials {
                Some(credentials) => state.client.acting_as((*credentials).clone()),
                None => state.client.clone(),
            };
            let (file, entry) = client.open_at(place, flags, mode).await?;
            Ok((state.insert_file(file), entry))
        })?;
        let (size_at_open, closed) = (entry.attributes.size, AtomicBool::new(false));
        Ok((File { shared: self.shared.clone(), id, size_at_open, closed }, entry))
    }
}

impl File {
    forward! {
        as_file, "File";
        fn write_back() -> ();
        fn make_strict() -> ();
        fn await_size() -> ();
        fn allocate(mode: i32, offset: u64, len: u64) -> ();
        fn seek_data(offset: u64) -> u64;
        fn seek_hole(offset: u64) -> u64;
        fn lock(lock: &Lock, patience: Option<Duration>) -> ();
        fn unlock(owner: LockOwner, range: Range<u64>) -> ();
        fn test_lock(lock: &Lock) -> Option<LockConflict>;
    }

    /// See the async [`crate::File::discard_cached_state`].
    ///
    /// # Errors
    /// `EBADF` if the file is closed.
    pub fn discard_cached_state(&self) -> Result<()> {
        let id = self.id;
        self.shared.shared.call(move |state| async move {
            state.file(id).map(|file| file.discard_cached_state())
        })
    }
}
