//! Lists directories.

use std::cell::RefCell;
use std::rc::Rc;

use bb_client::{Client, DirectoryCursor, DirectoryReader, Place};
use bb_proto::meta::DirEntry;
use fuser::{Errno, FileHandle, FileType};

use super::{Call, errno};
use crate::attributes::file_type;
use crate::caller::Caller;
use crate::mount::{Mount, lock};
use crate::nodes::Target;

/// An entry for the kernel: its inode number, the position after it, its type and its name.
pub type Listed = (u64, u64, FileType, Vec<u8>);

/// A directory that the kernel has open.
pub struct OpenDirectory {
    id: u64,
    parent: u64,
    target: Target,
    /// The process that opened the directory. Its permissions apply to the listing.
    caller: Caller,
    client: Client,
    reader: RefCell<DirectoryReader>,
}

impl Call {
    pub async fn open_directory(self, id: u64) -> Result<FileHandle, Errno> {
        let name = lock(&self.mount.nodes).get(id).and_then(|node| node.name.clone());
        if let Some(name) = name.as_ref().filter(|_| !self.mount.entry_timeout.is_zero()) {
            // The kernel's lookup may have come from its cache.
            let (named, _) = lock(&self.mount.nodes).child(name)?;
            let found = self.client.lookup(named.place()).await.map_err(errno);
            let mut nodes = lock(&self.mount.nodes);
            let is_stale = match found {
                Ok(entry) => nodes.id_of(&entry) != Some(id),
                Err(error) => matches!(error, Errno::ENOENT | Errno::ESTALE),
            };
            if is_stale {
                nodes.set_name(id, None);
                return Err(Errno::ESTALE);
            }
        }
        let Self { worker, caller, client, target, .. } = self;
        let (parent, reader) = (name.map_or(id, |(parent, _)| parent), RefCell::default());
        let handle = worker.new_handle();
        worker
            .directories
            .borrow_mut()
            .insert(handle, Rc::new(OpenDirectory { id, parent, target, caller, client, reader }));
        Ok(FileHandle(handle))
    }

    pub async fn sync_directory(self) -> Result<(), Errno> {
        self.client.sync_directory(self.target.place()).await.map_err(errno)
    }
}

impl OpenDirectory {
    /// Returns entries from `position` on, for the thread `pid`. None are left at the end.
    pub async fn read(&self, mount: &Mount, position: u64, pid: u32) -> Result<Vec<Listed>, Errno> {
        let mut is_first = self.reader.borrow_mut().seek(position);
        let wanted_page = || self.reader.borrow().wanted_page();
        while let Some(cursor) = wanted_page() {
            self.read_page(mount, pid, cursor, std::mem::take(&mut is_first)).await?;
        }
        let nodes = lock(&mount.nodes);
        let listed = |(entry, next): (&DirEntry, u64)| {
            let id = match &entry.name[..] {
                b"." => nodes.shown_number(self.id),
                b".." => nodes.shown_number(self.parent),
                _ => nodes.number_of(entry.inode),
            };
            let kind = file_type(entry.kind << 12).unwrap_or(FileType::RegularFile);
            (id, next, kind, entry.name.clone())
        };
        Ok(self.reader.borrow().entries().map(listed).collect())
    }

    async fn has_tree_ended(&self) -> bool {
        let Place::Handle(handle) = self.target.place() else { return false };
        self.client.has_tree_ended(handle).await
    }

    async fn read_page(
        &self,
        mount: &Mount,
        pid: u32,
        mut cursor: DirectoryCursor,
        is_first: bool,
    ) -> Result<(), Errno> {
        let mut entries =
            match self.client.read_directory(self.target.place(), &mut cursor).await.map_err(errno)
            {
                // The C library takes this for the end of a directory that was removed.
                Err(Errno::ESTALE) if !self.has_tree_ended().await => return Err(Errno::ENOENT),
                entries => entries?,
            };
        let names: Vec<Vec<u8>> = entries.iter().map(|entry| entry.name.clone()).collect();
        // fuser cannot pass on an unknown type, and programs would trust a wrong one.
        for entry in entries.iter_mut().filter(|entry| file_type(entry.kind << 12).is_none()) {
            match self
                .client
                .lookup(self.target.clone().child(&entry.name).place())
                .await
                .map_err(errno)
            {
                Ok(found) => entry.kind = found.attributes.mode >> 12,
                Err(Errno::ENOENT | Errno::EACCES) => {}
                Err(error) => return Err(error),
            }
        }
        // The threads of an invisible pid namespace cannot be told apart.
        if pid != 0 && !mount.caches.trees.covers(self.target.place()) {
            let reader = Caller { pid, ..self.caller.clone() }.reader();
            lock(&mount.caches.listed).listed(reader, self.id, names, is_first);
        }
        self.reader.borrow_mut().add_page(entries, cursor).map_err(errno)
    }
}
