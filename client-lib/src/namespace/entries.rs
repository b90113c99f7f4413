//! Looks up, lists, creates and removes the entries of directories, at any [`Place`].

use std::future::Future;

use bb_proto::activity::Timed;
use bb_proto::meta::{
    DirEntry, FoundEntry, LOOKUP_NAMES_MAX, NamespaceOp, NamespaceReply, OpLink, OpLookupNames,
    OpMknod, OpMode, OpOpen, OpPath, OpReaddir, OpRename, OpSymlink,
};

use super::ReplyDetail;
use super::place::{Entry, Place};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;

/// The longest text of a symbolic link on Linux, in bytes.
const TARGET_BYTES_MAX: usize = 4095;

/// The position in a listing of a directory. The default is its start.
#[derive(Clone, Debug, Default)]
pub struct DirectoryCursor {
    listing: u64,
    after: Vec<u8>,
    is_done: bool,
}

impl DirectoryCursor {
    /// True once the last page has been read.
    pub const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Continues with the names above `after`. The listing keeps its id, so that the server
    /// replaces its cached pages.
    pub(crate) fn restart(&mut self, after: Vec<u8>) {
        (self.after, self.is_done) = (after, false);
    }
}

pub(crate) fn path_op(place: Place<'_>) -> Result<OpPath> {
    Ok(OpPath { path: place.path()?, no_follow: place.no_follow() })
}

impl Client {
    /// Returns a handle to the same client whose lookups also return the names of extended
    /// attributes. That costs the server one more call on the backing file system per file.
    #[must_use]
    pub fn with_xattr_names(&self) -> Self {
        Self { detail: ReplyDetail::EntryAndXattrNames, ..self.clone() }
    }

    /// Sends an operation whose path starts at `place`.
    pub(crate) async fn op_at(&self, place: Place<'_>, op: NamespaceOp) -> Result<NamespaceReply> {
        self.detailed_op(place.wrap(None, op)).await
    }

    async fn detailed_op(&self, op: NamespaceOp) -> Result<NamespaceReply> {
        self.meter.count_namespace(&op);
        let request = std::pin::pin!(self.admitted_op(op, self.detail));
        self.meter.time(Timed::Metadata, request).await
    }

    /// Adds this client's buffered writes to the files in a reply. Leaves out a file that this
    /// client has closed meanwhile, because the reply may miss its last writes.
    pub(super) async fn with_local_writes<T>(
        &self,
        request: impl Future<Output = Result<(T, Vec<FoundEntry>)>>,
    ) -> Result<(T, Vec<FoundEntry>)> {
        let sent_at = self.inner.rt().now();
        let in_flight = self.inner.inodes.begin_request();
        let (rest, mut found) = request.await?;
        found.retain(|entry| !in_flight.was_evicted(entry.handle.fid.into()));
        for FoundEntry { attributes, handle, .. } in &mut found {
            if let Some(inode) = self.inner.inodes.borrow().get(&handle.fid.into()) {
                inode.add_local_writes(attributes, sent_at);
                if inode.is_dirty() || inode.size_updated_at.get() >= sent_at {
                    attributes.blocks = attributes.blocks.max(attributes.size.div_ceil(512));
                }
            }
        }
        Ok((rest, found))
    }

    /// Sends an operation whose reply describes one existing file. Also returns false if the entry
    /// may miss this client's last writes.
    async fn try_entry_of(&self, op: NamespaceOp) -> Result<(Entry, bool)> {
        let request = async {
            let found = self.detailed_op(op).await?.entry;
            Ok((Entry::required(found.clone())?, found.into_iter().map(|found| *found).collect()))
        };
        let (entry, mut found) = self.with_local_writes(request).await?;
        Ok(found.pop().map_or((entry, false), |found| (Entry::new(found), true)))
    }

    /// Sends a change whose reply describes one existing file.
    pub(crate) async fn entry_of(&self, op: NamespaceOp) -> Result<Entry> {
        let (entry, is_current) = self.try_entry_of(op).await?;
        if is_current {
            return Ok(entry);
        }
        match Box::pin(self.lookup(Place::Handle(&entry.handle))).await {
            // The file was deleted after the change took effect.
            Err(error) if error.errno() == libc::ESTALE => Ok(entry),
            current => current,
        }
    }

    /// Returns a file's attributes and handle.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn lookup(&self, place: Place<'_>) -> Result<Entry> {
        loop {
            let op = place.wrap(None, NamespaceOp::Lookup(path_op(place)?));
            if let (entry, true) = self.try_entry_of(op).await? {
                return Ok(entry);
            }
        }
    }

    /// A lookup that the application has not asked for, and that does not count as its usage.
    pub(crate) async fn uncounted_lookup(&self, place: Place<'_>) -> Result<Entry> {
        let op = place.wrap(None, NamespaceOp::Lookup(path_op(place)?));
        let reply = self.admitted_op(op, ReplyDetail::Entry).await?;
        Entry::required(reply.entry)
    }

    /// The inode number of the root directory. The request does not count as usage.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn root_inode(&self) -> Result<u64> {
        Ok(self.uncounted_lookup(Place::Path(b"/")).await?.attributes.inode)
    }

    /// Looks up at most 1,000 names in a directory with one request, without following links. The
    /// result has an element for each name. `None` does not mean that the name is absent: only
    /// [`Self::lookup`] can tell.
    ///
    /// # Errors
    /// [`Error`], if the directory cannot be reached.
    pub async fn lookup_names(
        &self,
        directory: Place<'_>,
        names: &[Vec<u8>],
    ) -> Result<Vec<Option<Entry>>> {
        if names.len() > LOOKUP_NAMES_MAX {
            return Err(Error::errno_of(libc::EINVAL, "too many names for one lookup"));
        }
        let op = OpLookupNames { path: directory.path()?, names: names.to_vec() };
        let request =
            async { Ok(((), self.op_at(directory, NamespaceOp::LookupNames(op)).await?.found)) };
        Ok(by_index(names.len(), self.with_local_writes(request).await?.1))
    }

    /// Reads the next page of a directory, in byte order of the names and without "." and "..".
    ///
    /// # Errors
    /// [`Error`].
    pub async fn read_directory(
        &self,
        directory: Place<'_>,
        cursor: &mut DirectoryCursor,
    ) -> Result<Vec<DirEntry>> {
        Ok(self.next_page(directory, cursor, NamespaceOp::Readdir).await?.entries)
    }

    /// Like [`Self::read_directory`], and also looks up the names as [`Self::lookup_names`] does.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn read_directory_plus(
        &self,
        directory: Place<'_>,
        cursor: &mut DirectoryCursor,
    ) -> Result<Vec<(DirEntry, Option<Entry>)>> {
        let request = async {
            let reply = self.next_page(directory, cursor, NamespaceOp::ReaddirPlus).await?;
            Ok((reply.entries, reply.found))
        };
        let (entries, found) = self.with_local_writes(request).await?;
        let found = by_index(entries.len(), found);
        Ok(entries.into_iter().zip(found).collect())
    }

    async fn next_page(
        &self,
        directory: Place<'_>,
        cursor: &mut DirectoryCursor,
        op: fn(OpReaddir) -> NamespaceOp,
    ) -> Result<NamespaceReply> {
        if cursor.is_done {
            return Ok(NamespaceReply::default());
        }
        if cursor.listing == 0 {
            cursor.listing = self.inner.rt().random_u64();
        }
        let (path, after, listing) = (directory.path()?, cursor.after.clone(), cursor.listing);
        let reply = self.op_at(directory, op(OpReaddir { path, after, listing })).await?;
        match reply.entries.last() {
            Some(last) if !reply.last && last.name > cursor.after => {
                cursor.after.clone_from(&last.name);
            }
            _ => cursor.is_done = true,
        }
        Ok(reply)
    }

    /// Like [`Self::open`], and also returns the file's entry. With `O_TMPFILE`, `place` is a
    /// directory, and [`Self::link`] can give the entry's handle a name.
    ///
    /// # Errors
    /// [`Error`], as open(2) would fail.
    pub async fn open_at(&self, place: Place<'_>, flags: i32, mode: u32) -> Result<(File, Entry)> {
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            return Box::pin(self.open_temporary(place, flags, mode)).await;
        }
        if let Some(opened) = self.open_cached(place, flags, mode).await {
            return opened;
        }
        self.send_open_at(place, flags, mode).await
    }

    pub(crate) async fn send_open_at(
        &self,
        place: Place<'_>,
        flags: i32,
        mode: u32,
    ) -> Result<(File, Entry)> {
        let flags = if place.no_follow() { flags | libc::O_NOFOLLOW } else { flags };
        let op = NamespaceOp::Open(OpOpen { path: place.path()?, flags, mode, reopen: None });
        let path = match place {
            Place::Path(path) | Place::NoFollow(path) => path,
            Place::Name(..) | Place::Handle(_) => b"",
        };
        let mut found = None;
        let request = async {
            let mut reply = self.op_at(place, op).await?;
            found = reply.entry.take();
            Ok(reply)
        };
        let file = self.open_with(path, flags, || request).await?;
        if let Place::Name(directory, name) = place {
            file.set_label(name.into());
            file.set_directory(Some(directory.clone()));
        }
        let mut entry = Entry::required(found)?;
        entry.attributes.size = file.size_hint();
        entry.attributes.blocks = entry.attributes.blocks.max(entry.attributes.size.div_ceil(512));
        Ok((file, entry))
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn mkdir_at(&self, place: Place<'_>, mode: u32) -> Result<Entry> {
        let op = NamespaceOp::Mkdir(OpMode { path: place.path()?, mode });
        Entry::required(self.op_at(place, op).await?.entry)
    }

    /// Creates a FIFO, socket, device or empty regular file. `mode` includes the type.
    ///
    /// # Errors
    /// [`Error`], as mknod(2) would fail.
    pub async fn mknod(&self, place: Place<'_>, mode: u32, rdev: u64) -> Result<Entry> {
        match mode & libc::S_IFMT {
            0 | libc::S_IFREG | libc::S_IFIFO | libc::S_IFSOCK | libc::S_IFCHR | libc::S_IFBLK => {}
            libc::S_IFDIR => return Err(Error::errno_of(libc::EPERM, "use mkdir for a directory")),
            _ => return Err(Error::errno_of(libc::EINVAL, "invalid file type")),
        }
        let op = NamespaceOp::Mknod(OpMknod { path: place.path()?, mode, rdev });
        Entry::required(self.op_at(place, op).await?.entry)
    }

    /// Creates a symbolic link with the text `target`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn symlink(&self, target: &[u8], place: Place<'_>) -> Result<Entry> {
        if target.len() > TARGET_BYTES_MAX {
            return Err(Error::errno_of(libc::ENAMETOOLONG, "link text longer than 4095 bytes"));
        }
        let op = NamespaceOp::Symlink(OpSymlink { path: place.path()?, target: target.to_vec() });
        Entry::required(self.op_at(place, op).await?.entry)
    }

    /// Returns the text of a symbolic link.
    ///
    /// # Errors
    /// [`Error`], with `EINVAL` for another type of file.
    pub async fn readlink(&self, place: Place<'_>) -> Result<Vec<u8>> {
        Ok(self.op_at(place, NamespaceOp::Readlink(path_op(place)?)).await?.bytes)
    }

    /// Gives the file `from` the further name `to`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn link(&self, from: Place<'_>, to: Place<'_>) -> Result<Entry> {
        let is_temporary = from.parts().0.is_some_and(|handle| handle.is_linkable);
        let op = OpLink {
            from: from.path()?,
            to: to.path()?,
            no_follow: from.no_follow(),
            is_temporary,
        };
        self.entry_of(from.wrap(Some(to), NamespaceOp::Link(op))).await
    }

    /// Removes a name.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn unlink_at(&self, place: Place<'_>) -> Result<()> {
        self.op_at(place, NamespaceOp::Unlink(path_op(place)?)).await.map(drop)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn rmdir_at(&self, place: Place<'_>) -> Result<()> {
        self.op_at(place, NamespaceOp::Rmdir(path_op(place)?)).await.map(drop)
    }

    /// Renames a file or directory, replacing the target. `flags` are those of renameat2(2).
    ///
    /// # Errors
    /// [`Error`].
    pub async fn rename_at(&self, from: Place<'_>, to: Place<'_>, flags: u32) -> Result<()> {
        let op = NamespaceOp::Rename(OpRename { from: from.path()?, to: to.path()?, flags });
        self.detailed_op(from.wrap(Some(to), op)).await.map(drop)
    }

    /// Makes the entries of a directory durable, as an fsync of the directory does.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn sync_directory(&self, directory: Place<'_>) -> Result<()> {
        self.op_at(directory, NamespaceOp::SyncDirectory(path_op(directory)?)).await.map(drop)
    }
}

fn by_index(len: usize, found: Vec<FoundEntry>) -> Vec<Option<Entry>> {
    let mut entries = vec![None; len];
    for entry in found {
        if let Some(slot) = entries.get_mut(entry.index as usize) {
            *slot = Some(Entry::new(entry));
        }
    }
    entries
}
