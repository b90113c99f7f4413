//! Lists directories.

use std::cell::RefCell;
use std::rc::Rc;

use bb_client::{Client, DirectoryCursor};
use bb_proto::meta::DirEntry;
use fuser::{Errno, FileHandle, FileType};

use super::{Call, errno};
use crate::attributes::file_type;
use crate::caller::Caller;
use crate::mount::{Mount, lock};
use crate::nodes::Target;

/// The most entries in one reply. The kernel's buffer usually holds fewer.
const REPLY_ENTRIES_MAX: usize = 256;

/// An entry for the kernel: its node's id, the position after it, its type and its name.
pub type Listed = (u64, u64, FileType, Vec<u8>);

/// A directory that the kernel has open. Positions count its entries, starting with "." and "..".
pub struct OpenDirectory {
    id: u64,
    parent: u64,
    target: Target,
    /// The process that opened the directory. Its permissions apply to the listing.
    caller: Caller,
    client: Client,
    page: RefCell<Page>,
}

/// The latest page of a listing.
#[derive(Default)]
struct Page {
    /// The number of entries before this page, without the dots.
    start: u64,
    entries: Vec<DirEntry>,
    cursor: DirectoryCursor,
}

impl Call {
    pub async fn open_directory(self, id: u64) -> Result<FileHandle, Errno> {
        let (uid, name) = (
            self.caller.credentials.uid,
            lock(&self.mount.nodes).get(id).and_then(|node| node.name.clone()),
        );
        if let Some(name) = name.as_ref().filter(|_| !self.mount.entry_timeout.is_zero()) {
            // The kernel's lookup may have come from its cache.
            let (named, _) = lock(&self.mount.nodes).child(name, uid)?;
            let found = self.client.lookup(named.place()).await.map_err(errno);
            let mut nodes = lock(&self.mount.nodes);
            let is_stale = match found {
                Ok(entry) => {
                    nodes.id_of(entry.attributes.inode) != id || nodes.of_entry(&entry).is_none()
                }
                Err(error) => matches!(error, Errno::ENOENT | Errno::ESTALE),
            };
            if is_stale {
                nodes.set_name(id, None);
                return Err(Errno::ESTALE);
            }
        }
        let Self { worker, caller, client, target, .. } = self;
        let (parent, page) = (name.map_or(id, |(parent, _)| parent), RefCell::default());
        let handle = worker.new_handle();
        worker
            .directories
            .borrow_mut()
            .insert(handle, Rc::new(OpenDirectory { id, parent, target, caller, client, page }));
        Ok(FileHandle(handle))
    }

    pub async fn sync_directory(self) -> Result<(), Errno> {
        self.client.sync_directory(self.target.place()).await.map_err(errno)
    }
}

impl OpenDirectory {
    /// Returns entries from `position` on, for the thread `pid`. None are left at the end.
    pub async fn read(&self, mount: &Mount, position: u64, pid: u32) -> Result<Vec<Listed>, Errno> {
        let index = position.saturating_sub(2);
        // A rewind must show the directory's current contents.
        if position == 0 || index < self.page.borrow().start {
            self.page.take();
        }
        while self.is_after_page(index) {
            self.read_page(mount, pid).await?;
        }
        let dots = [
            (self.id, 1, FileType::Directory, b".".to_vec()),
            (self.parent, 2, FileType::Directory, b"..".to_vec()),
        ];
        let (page, nodes) = (self.page.borrow(), lock(&mount.nodes));
        let skipped = usize::try_from(index - page.start).unwrap_or(usize::MAX);
        let entries = page.entries.iter().skip(skipped).zip(index + 3..).map(|(entry, next)| {
            let kind = file_type(entry.kind << 12).unwrap_or(FileType::RegularFile);
            (nodes.id_of(entry.inode), next, kind, entry.name.clone())
        });
        Ok(dots
            .into_iter()
            .filter(|dot| dot.1 > position)
            .chain(entries)
            .take(REPLY_ENTRIES_MAX)
            .collect())
    }

    fn is_after_page(&self, index: u64) -> bool {
        let page = self.page.borrow();
        index >= page.start + page.entries.len() as u64 && !page.cursor.is_done()
    }

    async fn read_page(&self, mount: &Mount, pid: u32) -> Result<(), Errno> {
        let (start, mut cursor) = {
            let page = self.page.borrow();
            (page.start + page.entries.len() as u64, page.cursor.clone())
        };
        let mut entries =
            match self.client.read_directory(self.target.place(), &mut cursor).await.map_err(errno)
            {
                // The C library takes this for the end of a directory that was removed.
                Err(Errno::ESTALE) => return Err(Errno::ENOENT),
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
        lock(&mount.stat_ahead).listed(
            &Caller { pid, ..self.caller.clone() },
            self.id,
            names,
            start == 0,
        );
        self.page.replace(Page { start, entries, cursor });
        Ok(())
    }
}
