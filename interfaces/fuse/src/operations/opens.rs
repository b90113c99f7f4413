//! Opens, creates and closes files.
//!
//! The kernel first looks up a name and then opens the node. Another host may replace the file in
//! between, or the lookup may come from the kernel's cache. The open then fails with `ESTALE`, and
//! the kernel repeats the call once. So that the second attempt cannot lose the same race, its
//! lookup opens the file at once and parks it for the open that follows.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bb_client::{Consistency, Entry, File, LockOwner, O_CLOSE_TO_OPEN, Place};
use bb_proto::meta::{Attributes, WHOLE_FILE};
use bb_proto::write_back::may_be_in_tree;
use fuser::{Errno, FileHandle, FopenFlags};

use super::names::Found;
use super::parked::Parked;
use super::split_appends::SplitAppends;
use super::{Call, FileCall, errno};
use crate::caches::{Learned, Validity};
use crate::mount::{SAME_CALL_TTL, lock, now};
use crate::nodes::Name;

/// How long a file stays parked for the kernel's second attempt.
const RETRY_TIME: Duration = Duration::from_secs(2);
/// The longest wait of a stat for the writers of a file that this host only reads. They may be waiting
/// for the space that the caller is about to free.
const READER_STAT_WAIT_MAX: Duration = Duration::from_secs(1);
/// The kernel's flag in an open for execve(2).
const FMODE_EXEC: i32 = 0x20;

/// A file that the kernel has open.
pub struct OpenFile {
    pub file: Rc<File>,
    pub node: u64,
    pub handle: u64,
    /// True if reads and writes go through the page cache.
    pub is_cached: bool,
    pub appends: SplitAppends,
    /// The owners that have locked through this open. The kernel does not release the locks of an
    /// open file description.
    pub lock_owners: RefCell<BTreeSet<u64>>,
}

impl OpenFile {
    pub fn is_writable(&self) -> bool {
        self.file.flags() & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Precedes a change by the user `uid`, to whom root may have passed the descriptor. The kernel
    /// names no user when it writes pages back.
    pub async fn begin_change(&self, uid: Option<u32>) -> bb_client::Result<()> {
        match uid {
            None | Some(0) => Ok(()),
            Some(_) => self.file.begin_unprivileged_write().await,
        }
    }

    fn is_close_to_open(&self) -> bool {
        self.file.flags() & O_CLOSE_TO_OPEN != 0
    }

    /// True if the access mode allows a mapping that writes to the file.
    fn is_mappable(&self) -> bool {
        self.file.flags() & libc::O_ACCMODE == libc::O_RDWR
    }
}

/// The flags for the server. The others apply to each write, or only to the kernel.
const fn server_flags(flags: i32) -> i32 {
    match flags & (libc::O_ACCMODE | libc::O_NOATIME) {
        // This mode needs both permissions, and the kernel then allows neither call.
        kept if kept & libc::O_ACCMODE == libc::O_ACCMODE => kept & !libc::O_WRONLY,
        kept => kept,
    }
}

/// The client's flag for a consistency.
fn flag_of(consistency: Consistency) -> i32 {
    if consistency == Consistency::CloseToOpen { O_CLOSE_TO_OPEN } else { 0 }
}

impl Call {
    /// Opens a file in a task of its own. An open that was dropped halfway would stay open on the
    /// server for as long as the mount lives.
    pub(super) async fn open_target(
        &self,
        target: crate::nodes::Target,
        flags: i32,
        mode: u32,
    ) -> Result<(File, Entry), Errno> {
        let client = self.client.clone();
        self.worker
            .to_completion(async move {
                client.open_at(target.place(), flags, mode).await.map_err(errno)
            })
            .await
    }

    /// Any open of a node.
    pub(super) fn open_file_of(&self, id: u64) -> Option<Rc<File>> {
        let files = self.worker.files.borrow();
        let open = files.values().find(|open| open.node == id);
        let parked = || {
            let fid = lock(&self.mount.nodes).get(id)?.handle.as_ref()?.fid();
            self.worker.parked.file_of(fid)
        };
        open.map(|open| open.file.clone()).or_else(parked)
    }

    /// Waits until a node's size counts the writes of other hosts, if this one has it open.
    pub(super) async fn await_size(&self, id: u64) -> Result<(), Errno> {
        let Place::Handle(handle) = self.target.place() else { return Ok(()) };
        let has_writer = match lock(&self.mount.nodes).get(id) {
            Some(node) if node.opens > 0 => node.writers > 0,
            _ => return Ok(()),
        };
        let confirmed = self.client.await_size(handle.fid());
        if has_writer {
            return confirmed.await.map_err(errno);
        }
        // A read reports the error.
        let _ = self.worker.rt.timeout(READER_STAT_WAIT_MAX, confirmed).await;
        Ok(())
    }

    /// If this lookup belongs to the second attempt of an open: opens and parks the file.
    pub(super) async fn open_for_retry(&self, name: &Name) -> Option<Entry> {
        let flags = lock(&self.caller.thread.walk).repeated_open_of(name, now())?;
        let (file, entry) = self.open_target(self.target.clone(), flags, 0).await.ok()?;
        let number = self.worker.new_handle();
        self.park(Parked { number, file: Rc::new(file), held_until: None }, RETRY_TIME);
        Some(entry)
    }

    pub async fn open(self, id: u64, kernel_flags: i32) -> Result<(FileHandle, FopenFlags), Errno> {
        let (pid, flags) = (self.caller.pid, server_flags(kernel_flags));
        let walk = &self.caller.thread.walk;
        let is_retry = lock(walk).begin_open(now());
        let Place::Handle(handle) = self.target.place() else { return Err(Errno::EISDIR) };
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            let name = lock(&self.mount.nodes).get(id).and_then(|node| node.name.clone());
            if let Some(name) = name {
                self.refuse_copier(&name).await?;
            }
        }
        let began = now();
        let was_guessed = lock(walk).habit.note_open(id, flags == libc::O_RDONLY);
        // Threads in another pid namespace all have the id 0, and may belong to different users.
        // The kernel has checked this one's permissions.
        let parked = self.worker.parked.take(pid).filter(|Parked { file, held_until, .. }| {
            file.fid() == handle.fid()
                && file.flags() & libc::O_ACCMODE == flags & libc::O_ACCMODE
                && held_until.is_none_or(|until| was_guessed && began < until)
                && !(file.has_counterpart() && held_until.is_some())
        });
        let consistency = self.consistency(kernel_flags).await?;
        let flags = flags | flag_of(consistency);
        if let Some(Parked { file, number, held_until, .. }) = parked {
            self.apply_consistency(&file, consistency).await?;
            let learned =
                held_until.map_or(Learned::Nothing, |until| Learned::Held { until, open: number });
            return Ok(self.register(id, file, kernel_flags, learned));
        }
        let inode = lock(&self.mount.nodes).shown_number(id);
        let (name, size, named) = {
            let mut nodes = lock(&self.mount.nodes);
            let node = nodes.get(id).ok_or(Errno::ESTALE)?;
            let (name, size) =
                (node.name.clone(), (node.writers == 0).then_some(node.attributes.size));
            let named = name.as_ref().and_then(|name| nodes.child(name).ok());
            (name, size, named.map(|(target, _)| target))
        };
        // By name first: that revalidates a cached lookup, and tells the server the directory.
        let must_match = !is_retry && !self.mount.entry_timeout.is_zero() && named.is_some();
        let by_name = match named {
            Some(named) => self.open_target(named, flags, 0).await,
            None => Err(Errno::ENOENT),
        };
        let attributes = match &by_name {
            Ok((file, entry)) if file.version_at_open().is_some() => Some(entry.attributes),
            _ => None,
        };
        let opened = match by_name {
            // The kernel uses its cached size for mmap and exec.
            Ok((file, _)) if must_match && size.is_some_and(|size| size != file.size_hint()) => {
                Err(Errno::ESTALE)
            }
            Ok((file, _)) if file.fid() == handle.fid() => Ok(file),
            Err(Errno::ETIMEDOUT) => Err(Errno::ETIMEDOUT),
            // A refusal can also come from another file that has taken the name.
            _ if must_match => Err(Errno::ESTALE),
            // The root of the tree may have been moved, and the handle would lead to the old file.
            Err(Errno::ESTALE) if !is_retry && may_be_in_tree(inode) => Err(Errno::ESTALE),
            _ => self.open_by_handle(flags, kernel_flags & FMODE_EXEC != 0).await,
        };
        if let (Err(Errno::ESTALE), Some(name)) = (&opened, name) {
            lock(walk).note_stale_open(name, flags, now());
        }
        let file = opened?;
        self.apply_consistency(&file, consistency).await?;
        let known = lock(&self.mount.nodes).get(id).map(|node| node.attributes);
        let learned = match known.zip(attributes) {
            // An open does not count the blocks.
            Some((known, new)) if known == (Attributes { blocks: known.blocks, ..new }) => {
                Learned::SameAttributes(began)
            }
            _ => Learned::Nothing,
        };
        // The open has made the file's writers commit, so the size of the lookup may be too small.
        let may_have_grown = file.has_counterpart() && flags & libc::O_ACCMODE == libc::O_RDONLY;
        let (handle, flags) = self.register(id, Rc::new(file), kernel_flags, learned);
        if may_have_grown {
            let open = self.worker.file(handle)?;
            let call = FileCall { mount: self.mount.clone(), worker: self.worker.clone(), open };
            Box::pin(call.raise_size(&(0..0))).await;
        }
        Ok((handle, flags))
    }

    async fn consistency(&self, kernel_flags: i32) -> Result<Consistency, Errno> {
        // During execve(2), the caller holds locks that a look into /proc needs.
        if kernel_flags & FMODE_EXEC != 0 {
            return Ok(Consistency::CloseToOpen);
        }
        self.mount.consistency.choose(&self.caller.thread).await
    }

    async fn apply_consistency(&self, file: &File, chosen: Consistency) -> Result<(), Errno> {
        if chosen == Consistency::Strict {
            Box::pin(file.make_strict()).await.map_err(errno)?;
            self.mount.consistency.strict_opens.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn open_by_handle(&self, flags: i32, executes: bool) -> Result<File, Errno> {
        let opened = match self.open_target(self.target.clone(), flags, 0).await {
            // A program may be run without the permission to read it.
            Err(Errno::EACCES) if executes => {
                self.client
                    .access_at(self.target.place(), libc::X_OK.cast_unsigned())
                    .await
                    .map_err(errno)?;
                let as_mount =
                    Self { client: self.worker.own_client_for(&self.caller), ..self.clone() };
                as_mount.open_target(self.target.clone(), flags, 0).await
            }
            opened => opened,
        };
        opened.map(|(file, _)| file)
    }

    pub async fn create(
        self,
        name: Name,
        kernel_flags: i32,
        mode: u32,
    ) -> Result<(Found, FileHandle, FopenFlags), Errno> {
        self.refuse_copier(&name).await?;
        let flags = server_flags(kernel_flags)
            | libc::O_CREAT
            | kernel_flags & (libc::O_EXCL | libc::O_TRUNC);
        let consistency = self.consistency(kernel_flags).await?;
        let opened =
            self.open_target(self.target.clone(), flags | flag_of(consistency), mode).await;
        lock(&self.mount.nodes).note_change(name.0);
        // The name may have appeared since the kernel looked for it. The kernel must find it itself
        // if it is not a regular file, or if it is a node of another worker.
        let (file, entry) = opened.map_err(|error| {
            if matches!(error, Errno::ELOOP | Errno::ENXIO) { Errno::ESTALE } else { error }
        })?;
        self.apply_consistency(&file, consistency).await?;
        if lock(&self.mount.nodes)
            .of_entry(&entry)
            .is_some_and(|node| node.worker != self.worker.index)
        {
            return Err(Errno::ESTALE);
        }
        Ok(self.register_new(name, &entry, file, kernel_flags))
    }

    /// Creates a file without a name in the directory `parent`, which is the target.
    pub async fn create_temporary(
        self,
        parent: u64,
        kernel_flags: i32,
        mode: u32,
    ) -> Result<(Found, FileHandle, FopenFlags), Errno> {
        let flags = server_flags(kernel_flags) | libc::O_TMPFILE | kernel_flags & libc::O_EXCL;
        let consistency = self.consistency(kernel_flags).await?;
        let flags = flags | flag_of(consistency);
        let (file, entry) = self.open_target(self.target.clone(), flags, mode).await?;
        self.apply_consistency(&file, consistency).await?;
        let created = self.register_new((parent, [].into()), &entry, file, kernel_flags);
        lock(&self.mount.nodes).set_name(created.0.attributes.ino.0, None);
        Ok(created)
    }

    fn register_new(
        &self,
        name: Name,
        entry: &Entry,
        file: File,
        kernel_flags: i32,
    ) -> (Found, FileHandle, FopenFlags) {
        let found = self.found(name, entry, self.worker.index);
        let id = found.attributes.ino.0;
        let (handle, flags) = self.register(id, Rc::new(file), kernel_flags, Learned::Nothing);
        // The threads of an invisible pid namespace cannot be told apart.
        if let Some(node) = lock(&self.mount.nodes).get(id).filter(|_| self.caller.pid != 0) {
            node.validity =
                Validity::Created { until: now() + SAME_CALL_TTL, thread: self.caller.pid };
        }
        (Found { attributes_ttl: Duration::ZERO, ..found }, handle, flags)
    }

    /// Records an open, and decides how the kernel caches it. See decision 34.
    fn register(
        &self,
        id: u64,
        file: Rc<File>,
        kernel_flags: i32,
        learned: Learned,
    ) -> (FileHandle, FopenFlags) {
        let is_cached = match file.flags() & libc::O_ACCMODE {
            _ if file.is_strict() => false,
            libc::O_RDONLY => {
                !self.mount.is_too_large_to_cache(file.size_hint())
                    || kernel_flags & FMODE_EXEC != 0
            }
            libc::O_WRONLY => false,
            // The kernel splits a cached append at a page boundary.
            _ if kernel_flags & libc::O_APPEND != 0 => false,
            _ => !self.mount.can_map_direct_files.load(Ordering::Relaxed),
        };
        let handle = self.worker.new_handle();
        self.attach_pages(id, &file);
        let open = OpenFile {
            handle,
            file,
            node: id,
            is_cached,
            appends: SplitAppends::default(),
            lock_owners: RefCell::default(),
        };
        let (mut flags, mut are_attributes_current) = (FopenFlags::empty(), false);
        if !is_cached {
            flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
        }
        let mut nodes = lock(&self.mount.nodes);
        open.file.set_directory(nodes.handles_upwards(id).nth(1).cloned());
        if let Some(node) = nodes.get(id) {
            let version =
                open.file.version_at_open().filter(|_| !open.is_writable() && node.writers == 0);
            let is_cached_reader = is_cached && !open.is_writable();
            // Pages from an earlier open are valid if the file is unchanged, and stay so under a claim.
            let is_unchanged = version.is_some()
                && version == node.version
                && (is_cached_reader && open.file.adopt_pages()
                    || open.is_close_to_open() && node.unclaimed_opens == node.opens);
            // A file has no version while another host has it open for writing.
            let are_pages_claimed = open.file.has_counterpart()
                && open.file.has_pages(&WHOLE_FILE)
                && open.file.are_pages_claimed();
            flags.set(
                FopenFlags::FOPEN_KEEP_CACHE,
                (is_unchanged || are_pages_claimed) && !open.is_writable(),
            );
            node.version = version;
            are_attributes_current = node.validity == Validity::TreeLease
                && version.is_some()
                && node.attributes.size == open.file.size_hint();
            if let Some((_, name)) = &node.name {
                open.file.set_label(name.clone());
            }
            // A needless notification could discard the size that another process awaits. An old
            // kernel keeps the attributes of an open file, but only for cached readers.
            let may_keep = self.mount.can_map_direct_files.load(Ordering::Relaxed)
                || node.writers > 0
                || is_cached_reader && node.unclaimed_opens == 0;
            are_attributes_current |= may_keep && node.opens > 0;
            if is_cached || node.cached_opens == 0 {
                node.kernel.size_at_open = open.file.size_hint();
            }
            node.opens += 1;
            node.writers += u32::from(open.is_writable());
            node.unclaimed_opens += u32::from(open.is_close_to_open());
            let may_be_stale =
                !self.mount.entry_timeout.is_zero() && node.writers == 0 && !open.file.is_strict();
            are_attributes_current |=
                node.validity.note_open(learned, open.file.size_hint(), may_be_stale);
            node.cached_opens += u32::from(is_cached);
            node.mappable_opens += u32::from(open.is_mappable());
        }
        drop(nodes);
        if !are_attributes_current {
            self.mount.invalidator.attributes(id);
        }
        self.worker.files.borrow_mut().insert(handle, Rc::new(open));
        (FileHandle(handle), flags)
    }
}

impl FileCall {
    /// Serves each close(2): sends the buffered writes, and releases the process's locks.
    pub async fn flush(self, owner: u64) -> Result<(), Errno> {
        let (open, worker) = (self.open.clone(), self.worker.clone());
        self.worker
            .to_completion(async move {
                worker.turns.wait(open.node).await;
                let written = open.file.write_back().await;
                open.lock_owners.borrow_mut().remove(&owner);
                let unlocked = open.file.unlock(LockOwner::Fcntl(owner), 0..u64::MAX).await;
                written.and(unlocked).map_err(errno).and(open.appends.check())
            })
            .await
    }

    /// Serves the end of an open. The program does not wait for it, and gets no error from it.
    pub async fn release(self, handle: FileHandle, flock_owner: Option<u64>) -> Result<(), Errno> {
        let Self { mount, worker, open } = self;
        let (id, is_writable, is_cached) = (open.node, open.is_writable(), open.is_cached);
        let is_mappable = open.is_mappable();
        let is_unclaimed = open.is_close_to_open();
        let (file, owners) = (open.file.clone(), open.lock_owners.take());
        let mut result = Ok(());
        for owner in flock_owner
            .map(LockOwner::Flock)
            .into_iter()
            .chain(owners.into_iter().map(LockOwner::Fcntl))
        {
            result = result.and(file.unlock(owner, 0..u64::MAX).await);
        }
        // Pages of a mapping may have been written since the last close.
        result = result.and(file.write_back().await);
        worker.files.borrow_mut().remove(&handle.0);
        lock(&mount.early_writes).set_limit(handle.0, 0, None);
        drop(open);
        let fid = file.fid();
        if let Some(node) = lock(&mount.nodes).get(id) {
            node.validity.note_close();
        }
        // An interrupted request may still use the file. Dropping it then closes it.
        if let Ok(file) = Rc::try_unwrap(file) {
            result = result.and(file.close().await);
        }
        let mut nodes = lock(&mount.nodes);
        if let Some(node) = nodes
            .get(id)
            .filter(|node| node.handle.as_ref().is_some_and(|handle| handle.fid() == fid))
        {
            node.opens = node.opens.saturating_sub(1);
            node.writers = node.writers.saturating_sub(is_writable.into());
            node.unclaimed_opens = node.unclaimed_opens.saturating_sub(is_unclaimed.into());
            node.has_read_pages &= node.opens > 0;
            node.cached_opens = node.cached_opens.saturating_sub(is_cached.into());
            node.mappable_opens = node.mappable_opens.saturating_sub(is_mappable.into());
        }
        if is_writable {
            nodes.note_change(id);
        }
        result.map_err(errno)
    }
}
