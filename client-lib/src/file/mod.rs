//! An open file.

pub(crate) mod allocate;
pub(crate) mod close_to_open;
pub(crate) mod consistency;
pub(crate) mod copy;
mod evicted_inodes;
pub(crate) mod filled;
pub(crate) mod holes;
pub(crate) mod inode;
pub(crate) mod ranges;
pub(crate) mod table;
mod truncate;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use bb_proto::accounting::Call;
use bb_proto::activity::Timed;
use bb_proto::meta::{
    self, Attributes, ContentsState, FileHandle, FileSize, FileState, NamespaceOp, NamespaceReply,
    OpOpen,
};
use bb_proto::{Code, Kind, Rights};
use bb_runtime::Instant;

use self::close_to_open::ContentsVersion;
use self::consistency::O_CLOSE_TO_OPEN;
use self::copy::copy;
use self::inode::{Inode, InodeOpen};
use crate::accounting::usage::{Charge, Delivered, Meter};
use crate::claims::{Closing, Fill, Hold, Series};
use crate::client::{Client, Inner};
use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::namespace::validate_path;
use crate::read::Delivery;
use crate::read::loans::Loans;
use crate::read::readahead::ReadAhead;
use crate::tree_cache::LocalOpen;

/// A vectored read fills small buffers from a single read of up to this many bytes.
const COALESCED_BYTES_MAX: usize = 1 << 20;

/// An open file. Close it explicitly: a dropped file is closed in the background, and its errors
/// are lost.
pub struct File {
    pub(crate) client: Client,
    pub(crate) inode: Rc<Inode>,
    pub(crate) opened: Rc<InodeOpen>,
    readahead: Rc<RefCell<ReadAhead>>,
    /// The attributes at the time of the open.
    pub(crate) attributes: Attributes,
    pub(crate) version: Option<ContentsVersion>,
    has_counterpart: bool,
    /// For a local open in a tree. `inode` and `opened` then only identify the file.
    pub(crate) local: Option<Rc<LocalOpen>>,
    pub(crate) is_strict: Cell<bool>,
    /// True until the first write to a scratch file, which is committed before it returns. A shell
    /// ignores the result of a close, and would otherwise not learn that the directory is full.
    pub(crate) commits_next_write: Cell<bool>,
    /// The pattern of its writes, once the file has had another writer.
    pub(crate) series: RefCell<Option<Box<Series>>>,
    append: Cell<bool>,
    closed: Cell<bool>,
    /// Number of writes in progress through this handle.
    writing: Cell<u32>,
}

/// Marks a write as in progress until it is dropped.
struct WriteGuard<'a>(&'a File);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let File { writing, closed, inode, .. } = self.0;
        writing.set(writing.get() - 1);
        if closed.get() {
            // A close is waiting for this write.
            inode.progress.notify_all();
        }
    }
}

impl Client {
    /// Opens a file: `flags` and `mode` are those of open(2).
    ///
    /// # Errors
    /// [`Error`], as open(2) would fail.
    pub async fn open(&self, path: &[u8], flags: i32, mode: u32) -> Result<File> {
        let path = validate_path(path)?;
        if let Some(opened) = self.open_cached(crate::Place::Path(&path), flags, mode).await {
            return opened.map(|(file, _)| file);
        }
        self.open_with(&path, flags, || self.send_open(&path, flags, mode)).await
    }

    /// Runs `request`, which sends an open, and builds the file from its reply.
    pub(crate) async fn open_with<F: Future<Output = Result<NamespaceReply>>>(
        &self,
        path: &[u8],
        flags: i32,
        request: impl FnOnce() -> F,
    ) -> Result<File> {
        check_flags(flags)?;
        self.meter.count(if flags & libc::O_CREAT == 0 { Call::Open } else { Call::Create });
        self.open_uncounted(path, flags, request).await
    }

    pub(crate) async fn open_uncounted<F: Future<Output = Result<NamespaceReply>>>(
        &self,
        path: &[u8],
        flags: i32,
        request: impl FnOnce() -> F,
    ) -> Result<File> {
        // Data written back while the server truncates the file would be rejected for its epoch,
        // resent, and applied after the truncate. The path is not resolved yet, so note all dirty
        // files.
        let dirty_before =
            if flags & libc::O_TRUNC == 0 { Vec::new() } else { self.inner.inodes.dirty_files() };
        let sent_at = self.inner.rt().now();
        let in_flight = self.inner.inodes.begin_request();
        let _truncate = (flags & libc::O_TRUNC != 0).then(|| self.inner.files.begin_truncate());
        let reply = request().await?;
        let attributes = reply
            .attributes
            .ok_or_else(|| Error::Protocol("open reply has no attributes".into()))?;
        let is = |kind: u32| attributes.mode & libc::S_IFMT == kind;
        if flags & libc::O_DIRECTORY != 0 && !is(libc::S_IFDIR) {
            return Err(Error::errno_of(libc::ENOTDIR, "not a directory"));
        }
        if is(libc::S_IFDIR) {
            return Err(Error::errno_of(libc::EISDIR, "cannot open a directory as a file"));
        }
        let handle = reply
            .file
            .ok_or_else(|| Error::errno_of(libc::EOPNOTSUPP, "only regular files can be opened"))?;
        let fid = bb_proto::Capability::from(&handle.capability).fid;
        let now = self.inner.rt().now();
        let make = || Inode::new(&handle, path, now);
        let was_evicted_meanwhile = in_flight.was_evicted(fid);
        // Another reply arrived meanwhile, and either one may be the older.
        let reordered = self.inner.inodes.borrow().get(&fid).is_some_and(|inode| {
            sent_at < inode.size_updated_at.get() && handle.size != inode.size_acknowledged.get()
        });
        let is_new = !self.inner.inodes.borrow().contains_key(&fid);
        let inode = self.inner.inodes.get_or_insert(fid, make);
        inode.path_rule.set((bb_proto::qos::Stamp(reply.rules), reply.path_rule));
        let was_dirty = inode.is_dirty() || dirty_before.contains(&fid);
        let wants_claims = self.inner.namespace.asks_for_claims() && flags & O_CLOSE_TO_OPEN == 0;
        let is_coherent = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => wants_claims,
            _ => bb_proto::Capability::from(&handle.capability).rights.allows(Rights::CLAIM),
        };
        let lacks_claims = wants_claims && !is_coherent;
        let opened = inode.add_open(&handle, flags, is_coherent, &self.credentials, sent_at, now);
        self.inner.holders.accept_claim(&inode, &opened, &handle, sent_at);
        // Close-to-open consistency: state cached before this open may be stale.
        inode.maps.borrow_mut().invalidate();
        // A read at the end of a quarantined file must ask the server, which refuses it.
        let is_quarantined = handle.contents.is_some_and(|contents| contents.is_quarantined);
        inode.size_requested_at.set(if is_quarantined { Instant::ZERO } else { sent_at });
        drop(in_flight);
        // If the client had an inode for the file meanwhile, the reply may miss its own writes.
        if is_new
            && !was_evicted_meanwhile
            && let Some(start) = &handle.start
        {
            self.inner.reader.cache_file_start(&inode, start, sent_at);
        }
        let file = File {
            client: self.clone(),
            commits_next_write: Cell::new(inode.fid.scratch_tree().is_some()),
            inode,
            opened,
            readahead: Rc::default(),
            attributes,
            version: ContentsVersion::of(&attributes, handle.contents)
                .filter(|_| flags & libc::O_TRUNC == 0),
            has_counterpart: handle.contents.is_some_and(|state| state.has_counterpart),
            local: None,
            is_strict: Cell::new(self.inner.is_strict.get() || lacks_claims),
            series: RefCell::default(),
            append: Cell::new(flags & libc::O_APPEND != 0),
            closed: Cell::new(false),
            writing: Cell::new(0),
        };
        if file.opened.capability.get().session != self.inner.session.id() {
            Box::pin(self.inner.files.reopen_outdated(&file.inode)).await?;
        }
        if was_evicted_meanwhile || reordered {
            // The reply's size may be stale. Another open of the file may have sent a new size in
            // its close after the server replied to this open. Or the file may have been shortened
            // on the backing file system since the other reply.
            self.inner.files.query_size(&file.inode).await?;
        }
        if flags & libc::O_TRUNC != 0 && was_dirty {
            // The server truncated the data that it had. This client's earlier writes must be
            // discarded too.
            Box::pin(file.truncate_unchecked(0, std::future::ready(()))).await?;
        }
        Ok(file)
    }

    /// Sends the open. If the file is known to exist, tries without `O_CREAT` first. A stalled
    /// server may still execute a create when it resumes, so a create has to wait until that server
    /// is fenced.
    async fn send_open(&self, path: &[u8], flags: i32, mode: u32) -> Result<NamespaceReply> {
        let request = |flags| {
            self.namespace_op(NamespaceOp::Open(OpOpen {
                path: path.to_vec(),
                flags,
                mode,
                reopen: None,
            }))
        };
        let known = &self.inner.name_hints;
        let may_create = flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT;
        if may_create && known.has(path) {
            match request(flags & !libc::O_CREAT).await {
                Err(error) if error.errno() == libc::ENOENT => known.remove(path),
                result => return result,
            }
        }
        let reply = request(flags).await?;
        known.add(path);
        Ok(reply)
    }
}

fn check_flags(flags: i32) -> Result<()> {
    if flags & libc::O_PATH != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE {
        return Err(Error::errno_of(libc::EOPNOTSUPP, "O_PATH and O_TMPFILE are not supported"));
    }
    if flags & libc::O_ACCMODE == libc::O_ACCMODE {
        return Err(Error::errno_of(libc::EINVAL, "invalid access mode"));
    }
    if flags & libc::O_DIRECTORY != 0 && flags & libc::O_CREAT != 0 {
        return Err(Error::errno_of(libc::EINVAL, "O_DIRECTORY cannot be combined with O_CREAT"));
    }
    Ok(())
}

impl File {
    /// The file of a local open.
    pub(crate) fn unregistered(
        client: &Client,
        handle: &FileHandle,
        path: &[u8],
        flags: i32,
        attributes: Attributes,
    ) -> Self {
        let now = client.inner.rt().now();
        let inode = Inode::new(handle, path, now);
        let settled = ContentsState { is_settled: true, ..ContentsState::default() };
        Self {
            client: client.clone(),
            opened: inode.add_open(handle, flags, false, &client.credentials, now, now),
            inode,
            readahead: Rc::default(),
            attributes,
            version: ContentsVersion::of(&attributes, Some(settled)),
            has_counterpart: false,
            local: None,
            is_strict: Cell::new(false),
            commits_next_write: Cell::new(false),
            series: RefCell::default(),
            append: Cell::new(false),
            closed: Cell::new(false),
            writing: Cell::new(0),
        }
    }

    /// Whether another client was writing the file when this reader opened it, or was only reading it
    /// when this writer did.
    #[doc(hidden)]
    pub const fn has_counterpart(&self) -> bool {
        self.has_counterpart
    }

    fn inner(&self) -> &Rc<Inner> {
        &self.client.inner
    }

    /// The readahead state.
    pub(crate) fn readahead(&self) -> &Rc<RefCell<ReadAhead>> {
        &self.readahead
    }

    /// Flags it was opened with.
    pub fn flags(&self) -> i32 {
        self.opened.flags
    }

    /// Turns `O_APPEND` on or off for the writes that start from now on.
    pub fn set_append(&self, append: bool) {
        self.append.set(append);
    }

    /// The inode number that the open has found.
    pub const fn inode_number(&self) -> u64 {
        self.attributes.inode
    }

    /// The file's id.
    pub fn fid(&self) -> bb_proto::Fid {
        self.inode.fid
    }

    pub(crate) fn check_access(&self, right: Rights) -> Result<()> {
        let mode = self.opened.flags & libc::O_ACCMODE;
        let refused = if right == Rights::READ { libc::O_WRONLY } else { libc::O_RDONLY };
        if mode == refused {
            return Err(Error::errno_of(
                libc::EBADF,
                "the file's access mode does not permit this operation",
            ));
        }
        Ok(())
    }

    /// Reads into `out` at `offset` and returns the number of bytes read. A short read means end of
    /// file.
    ///
    /// # Errors
    /// [`Error`].
    pub fn pread(&self, out: &mut [u8], offset: u64) -> impl Future<Output = Result<usize>> {
        self.pread_for(&self.client.meter, out, offset)
    }

    /// Like [`Self::pread`], but counts on `meter` instead of the meter of the open.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn pread_for(&self, meter: &Meter, out: &mut [u8], offset: u64) -> Result<usize> {
        meter
            .time_transfer(Timed::Read, pin!(self.read_at(out, offset, Charge::Call(meter), None)))
            .await
    }

    /// Like [`Self::pread`], but may leave parts of the data in the client's buffers, which saves a
    /// copy. [`Loans::gather`] lists the whole data. A `meter` replaces the meter of the open.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn pread_borrowing(
        &self,
        meter: Option<&Meter>,
        out: &mut [u8],
        offset: u64,
    ) -> Result<(usize, Loans)> {
        self.borrow_range(meter, out, offset, None).await
    }

    /// Like [`Self::pread_borrowing`], for a `fill` that has claimed its bytes.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn read_pages(
        &self,
        fill: Fill,
        out: &mut [u8],
        offset: u64,
    ) -> Result<(usize, Loans)> {
        self.borrow_range(None, out, offset, Some(&fill)).await
    }

    async fn borrow_range(
        &self,
        meter: Option<&Meter>,
        out: &mut [u8],
        offset: u64,
        fill: Option<&Fill>,
    ) -> Result<(usize, Loans)> {
        let meter = meter.unwrap_or(&self.client.meter);
        let mut delivery = Delivery::Borrowed(Loans::default());
        let len = meter
            .time_transfer(
                Timed::Read,
                pin!(self.read_for(fill, out, offset, Charge::Call(meter), Some(&mut delivery))),
            )
            .await?;
        Ok((len, delivery.loans().map(std::mem::take).unwrap_or_default()))
    }

    pub(crate) fn read_at(
        &self,
        out: &mut [u8],
        offset: u64,
        charge: Charge<'_>,
        delivery: Option<&mut Delivery>,
    ) -> impl Future<Output = Result<usize>> {
        self.read_for(None, out, offset, charge, delivery)
    }

    /// A `fill` must not wait for other clients, because their recalls wait for its pages.
    async fn read_for(
        &self,
        fill: Option<&Fill>,
        out: &mut [u8],
        offset: u64,
        charge: Charge<'_>,
        mut delivery: Option<&mut Delivery>,
    ) -> Result<usize> {
        self.check_access(Rights::READ)?;
        let wanted = checked(offset, out.len())?;
        if self.inner().rpc.payers().is_active()
            && let Some(len) = Box::pin(self.admit_read(out, offset, charge)).await?
        {
            return Ok(len);
        }
        if let Some(local) = &self.local
            && local.ordinary().is_none()
            && let Some(read) = Box::pin(local.read(out, offset)).await?
        {
            charge.count(read);
            return Ok(read.len);
        }
        let file = self.current();
        if fill.is_none() && file.may_miss_writes(&wanted) {
            Box::pin(file.await_writers(&wanted)).await?;
        }
        if wanted.end > file.inode.size() {
            // Boxed to keep this future small: few calls need it.
            if file.needs_fresh_size() {
                Box::pin(file.inner().files.query_size(&file.inode)).await?;
            } else {
                Box::pin(file.inner().files.revalidate_size(&file.inode)).await?;
            }
        }
        let read = loop {
            let epoch = file.inode.epoch.get();
            let end = wanted.end.min(file.inode.size());
            let len = usize::try_from(end.saturating_sub(offset)).unwrap_or(0);
            if len == 0 {
                break Delivered::default();
            }
            let backing_bytes = file
                .inner()
                .reader
                .read(file, offset..end, &mut out[..len], delivery.as_deref_mut())
                .await?;
            // Zeros at the end may be a truncated part, also if the file has grown again since.
            let is_within_file = end <= file.inode.size();
            let is_valid = if out[len - 1] == 0 {
                is_within_file && epoch == file.inode.epoch.get()
            } else {
                is_within_file || !file.is_strict.get()
            };
            if is_valid {
                break Delivered { len, backing_bytes };
            }
            if let Some(Delivery::Borrowed(loans)) = &mut delivery {
                loans.clear();
            }
        };
        file.opened.reads.add(read);
        charge.count(read);
        Ok(read.len)
    }

    /// Writes `data` at `offset`, or at the end of the file with `O_APPEND`, and returns the number
    /// of bytes written. A write is short only if it reaches the maximum file size.
    ///
    /// An append of up to 1 MiB is atomic. A larger one is a series of such appends.
    ///
    /// # Errors
    /// [`Error`], with `EFBIG` if no byte is below the maximum file size. After a write-back
    /// error, each write, fsync and close of the opens that existed fails with it.
    pub async fn pwrite(&self, data: &[u8], offset: u64) -> Result<usize> {
        let (datas, meter) = ([data], &self.client.meter);
        meter.time_transfer(Timed::Write, pin!(self.writev_at(&datas, offset, meter))).await
    }

    /// Like [`Self::pwrite`], but counts on `meter` instead of the meter of the open.
    ///
    /// # Errors
    /// As for [`Self::pwrite`].
    pub async fn pwrite_for(&self, meter: &Meter, data: &[u8], offset: u64) -> Result<usize> {
        let datas = [data];
        meter.time_transfer(Timed::Write, pin!(self.writev_at(&datas, offset, meter))).await
    }

    /// Reads into several buffers, one after the other.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn preadv(&self, outs: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        self.client.meter.time_transfer(Timed::Read, pin!(self.readv_at(outs, offset, None))).await
    }

    pub(crate) async fn readv_at(
        &self,
        outs: &mut [&mut [u8]],
        offset: u64,
        mut delivery: Option<&mut Delivery>,
    ) -> Result<usize> {
        if self.inner().throttle.has_rules() {
            Box::pin(self.admit(&self.client.meter, 0)).await?;
        }
        let part = Charge::Part(&self.client.meter);
        let mut done = 0;
        let mut rest = outs;
        while !rest.is_empty() {
            // Small buffers share a read: a copy costs less than a request for each.
            let (mut count, mut wanted) = (1, rest[0].len());
            while count < rest.len() && wanted + rest[count].len() <= COALESCED_BYTES_MAX {
                wanted += rest[count].len();
                count += 1;
            }
            let (now, later) = rest.split_at_mut(count);
            let read = match now {
                [out] => {
                    self.read_at(out, offset + done as u64, part, delivery.as_deref_mut()).await?
                }
                several => {
                    let mut bytes = Vec::new();
                    bytes.try_reserve_exact(wanted).map_err(|_| {
                        Error::errno_of(libc::ENOMEM, "no memory for a vectored read")
                    })?;
                    bytes.resize(wanted, 0);
                    let read = self.read_at(&mut bytes, offset + done as u64, part, None).await?;
                    self.inner().rpc.helpers().count_copy(read);
                    scatter(&bytes[..read], several);
                    read
                }
            };
            done += read;
            if read < wanted {
                break;
            }
            rest = later;
        }
        self.client.meter.count(Call::Read);
        Ok(done)
    }

    /// Writes several buffers, one after the other.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn pwritev(&self, datas: &[&[u8]], offset: u64) -> Result<usize> {
        let meter = &self.client.meter;
        meter.time_transfer(Timed::Write, pin!(self.writev_at(datas, offset, meter))).await
    }

    fn writev_at(
        &self,
        datas: &[&[u8]],
        offset: u64,
        meter: &Meter,
    ) -> impl Future<Output = Result<usize>> {
        self.write_placed(datas, offset, self.append.get(), meter)
    }

    async fn write_placed(
        &self,
        datas: &[&[u8]],
        offset: u64,
        append: bool,
        meter: &Meter,
    ) -> Result<usize> {
        self.check_access(Rights::WRITE)?;
        let len: usize = datas.iter().map(|d| d.len()).sum();
        if len == 0 {
            return Ok(0);
        }
        if let Some(local) = &self.local {
            return Box::pin(self.write_locally(local, datas, offset, meter)).await;
        }
        self.opened.check()?;
        self.writing.set(self.writing.get() + 1);
        let _writing = WriteGuard(self);
        if self.opened.is_deferred() {
            // A write that is refused must leave the setuid bit alone.
            if !append {
                self.inode.writable_len(offset, len)?;
            }
            Box::pin(self.begin_write()).await?;
        }
        let is_gated = self.inner().rpc.payers().is_active();
        let hold;
        let len = if append {
            if is_gated {
                Box::pin(self.admit(meter, len)).await?;
            }
            // Boxed to keep this future small, here and in `fsync`: few calls need it.
            hold = Box::pin(self.claim_append()).await?;
            Box::pin(self.inner().writer.append(&self.inode, datas, len)).await?
        } else if is_gated {
            let len = self.inode.writable_len(offset, len)?;
            hold = self.claim_write(offset..offset + len as u64).await?;
            Box::pin(self.write_admitted(datas, offset, len, meter)).await?;
            len
        } else {
            let len = self.inode.writable_len(offset, len)?;
            hold = self.claim_write(offset..offset + len as u64).await?;
            let (mut at, mut left) = (offset, len);
            for data in datas {
                let data = &data[..data.len().min(left)];
                self.inner().writer.write(&self.inode, at, data).await?;
                at += data.len() as u64;
                left -= data.len();
            }
            len
        };
        meter.count_write(len);
        let is_strict = hold.as_ref().is_some_and(Hold::is_strict) || self.is_strict.get();
        let is_first_in_scratch = self.commits_next_write.replace(false);
        drop(hold);
        if self.opened.flags & (libc::O_SYNC | libc::O_DSYNC) != 0 {
            self.fsync().await?;
        } else if is_strict || is_first_in_scratch {
            let end = if append { self.inode.size() } else { offset + len as u64 };
            Box::pin(self.commit_write(end)).await?;
        }
        Ok(len)
    }

    async fn write_locally(
        &self,
        local: &Rc<LocalOpen>,
        datas: &[&[u8]],
        offset: u64,
        meter: &Meter,
    ) -> Result<usize> {
        if !self.append.get() && local.try_write(datas, offset) {
            let len = datas.iter().map(|data| data.len()).sum();
            meter.count_write(len);
            return Ok(len);
        }
        let file = local.on_server().await?;
        file.set_append(self.append.get());
        file.write_placed(datas, offset, self.append.get(), meter).await
    }

    /// Returns when everything written to the file through this client is durable and visible.
    ///
    /// # Errors
    /// [`Error`], including errors of earlier writes.
    pub async fn fsync(&self) -> Result<()> {
        self.client.meter.count(Call::Fsync);
        let Some(file) = self.saved().await? else { return Ok(()) };
        self.client.meter.time(Timed::Flush, pin!(file.make_durable())).await
    }

    /// Commits the file's buffered writes. Fails if a write was lost during the life of this open.
    async fn flush(&self) -> Result<()> {
        let flushed = self.inner().writer.flush(&self.inode).await;
        self.opened.check().and(flushed)
    }

    async fn make_durable(&self) -> Result<()> {
        let inner = self.inner();
        self.flush().await?;
        self.discard_cached_state();
        let inode = &self.inode;
        let raise = inode.unacked_end.get();
        let mtime_ns = inode.committed_mtime();
        let may_write = inode.write_capability.get().rights.after_exchange().allows(Rights::WRITE);
        if (raise > 0 || !inode.name_is_durable.get()) && may_write {
            Box::pin(inner.files.update_size(inode, raise, !inode.name_is_durable.get())).await?;
            inode.name_is_durable.set(true);
            inode.mtime_acknowledged(mtime_ns);
        }
        Ok(())
    }

    /// Attributes, with the size as this client sees it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn fstat(&self) -> Result<Attributes> {
        self.client.meter.count(Call::Stat);
        let Some(file) = self.unless_cached().await? else { return Ok(self.local_attributes()) };
        file.await_size().await?;
        let mut attributes = file.query_attributes().await?.unwrap_or(file.attributes);
        let state = file.inner().files.query_size(&file.inode).await?;
        attributes.size = file.inode.size();
        let mtime_ns = file.inode.mtime_ns.get().max(state.mtime_ns);
        if mtime_ns != 0 {
            attributes.mtime_ns = mtime_ns;
        }
        Ok(attributes)
    }

    /// Sets the name for messages about a file that was opened by its handle.
    pub fn set_label(&self, label: std::sync::Arc<[u8]>) {
        self.inode.label.set(Some(label));
    }

    /// The size as this client sees it, without a request to the server.
    pub fn size_hint(&self) -> u64 {
        match self.local.as_ref().and_then(|local| local.own_attributes()) {
            Some(attributes) => attributes.size,
            None => self.current().inode.size(),
        }
    }

    /// Writes back buffered data, sends the size and mtime, and closes the file.
    ///
    /// # Errors
    /// [`Error`] of asynchronous writes. The file is closed regardless.
    pub async fn close(self) -> Result<()> {
        self.close_in_place().await
    }

    /// Like [`Self::close`], for a file that other tasks still reference. Only the first call has
    /// an effect.
    ///
    /// Waits for writes in progress. Otherwise the rest of such a write would never be sealed and
    /// its size never sent, although both calls report success. Does not wait if the file already
    /// has an error: the close reports it anyway, and the write may take very long.
    pub(crate) async fn close_in_place(&self) -> Result<()> {
        if self.closed.replace(true) {
            return Ok(());
        }
        self.client.meter.count(Call::Close);
        if let Some(local) = &self.local {
            return local.close().await;
        }
        loop {
            let progress = self.inode.progress.notified();
            if self.writing.get() == 0 || self.opened.check().is_err() {
                break;
            }
            progress.await;
        }
        let closed =
            pin!(close(self.client.inner.clone(), self.inode.clone(), self.opened.clone()));
        if self.opened.flags & libc::O_ACCMODE == libc::O_RDONLY || !self.inode.has_unsent_writes()
        {
            return closed.await;
        }
        self.client.meter.time(Timed::Flush, closed).await
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if !self.closed.get() {
            self.client.meter.count(Call::Close);
            if let Some(local) = self.local.take() {
                self.inner().rt().spawn(async move {
                    if let Err(error) = local.close().await {
                        tracing::warn!(%error, "write-back of a dropped file failed");
                    }
                });
                return;
            }
            let (inner, inode, opened) =
                (self.client.inner.clone(), self.inode.clone(), self.opened.clone());
            self.inner().rt().spawn(async move {
                if let Err(error) = close(inner, inode, opened).await {
                    tracing::warn!(%error, "write-back of a dropped file failed");
                }
            });
        }
    }
}

async fn close(inner: Rc<Inner>, inode: Rc<Inode>, opened: Rc<InodeOpen>) -> Result<()> {
    let closed = end_open(&inner, &inode, opened).await;
    inner.locks.release_locks_after_close(&inode).await;
    closed
}

async fn end_open(inner: &Inner, inode: &Rc<Inode>, opened: Rc<InodeOpen>) -> Result<()> {
    opened.closing.set(true);
    if opened.flags & libc::O_ACCMODE == libc::O_RDONLY || opened.leaves_writes_to_another(inode) {
        inode.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, &opened));
        inner.inodes.evict_if_unused(inode);
        let holder = inner.holders.end_unused_reader(inode);
        inner.files.clone().close_in_background(inode, &opened, holder).await;
        return Ok(());
    }
    let closing = Closing::begin(inode, &opened);
    closing.await_pages(&inner.holders, inode).await;
    let closed = close_writer(inner, inode, &opened, &closing).await;
    closing.finish(&inner.holders, inode, closed.is_ok());
    opened.check().and(closed)
}

/// Writes the file back, and closes an open that may have written.
async fn close_writer(
    inner: &Inner,
    inode: &Rc<Inode>,
    opened: &Rc<InodeOpen>,
    closing: &Closing,
) -> Result<()> {
    let flushed = match closing.may_close_by_commit {
        true => inner.writer.flush_for_close(inode, opened).await,
        false => inner.writer.flush(inode).await.map(|()| false),
    };
    if matches!(flushed, Ok(true)) {
        inode.name_is_durable.set(true);
        inode.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, opened));
        inner.inodes.evict_if_unused(inode);
        return Ok(());
    }
    let raise = match (&flushed, inode.committed_end.get()) {
        (Ok(_), _) => inode.unacked_end.get(),
        // Committed data beyond the size could never be synced or purged.
        (Err(_), (epoch, end)) if epoch == inode.epoch.get() => inode.unacked_end.get().min(end),
        (Err(_), _) => 0,
    };
    let mtime_ns = inode.mtime_ns.take();
    let durable_name = !inode.name_is_durable.get();
    let epoch = inode.epoch.get();
    let reads = opened.reads.take();
    let mut sent_at;
    let sent = loop {
        let capability = opened.capability.get();
        let body = meta::encode(&FileSize {
            capability: (&capability).into(),
            epoch: epoch.0,
            size: raise,
            append: 0,
            durable_name,
            open_id: opened.open_id.get(),
            mtime_ns,
            ends_holder: if flushed.is_ok() { closing.holder_id() } else { 0 },
            reads,
        });
        let request = Request::new(Kind::FileClose, body);
        sent_at = inner.rt().now();
        match inner.rpc.call(inner.rpc.record_partition(inode.fid), &request).await {
            Err(error) if inner.files.renew_capability(&error, inode, capability.session).await => {
            }
            sent => break sent,
        }
    };
    inode.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, opened));
    inner.inodes.evict_if_unused(inode);
    if sent.is_err() {
        // The close failed, but the server should still release the open.
        inner.files.clone().close_in_background(inode, opened, 0).await;
    }
    flushed?;
    match sent {
        Ok(reply) => {
            inode.name_is_durable.set(true);
            let state: FileState = meta::decode(&reply.body)?;
            if state.known {
                // Use the server's size, not the one that was sent: the file may have been
                // truncated since.
                inode.apply_state(&state, sent_at, inner.rt().now());
            }
            Ok(())
        }
        // The session's opens are gone, so the file is effectively closed.
        Err(error) if error.is(Code::NoSession) && raise == 0 && !durable_name => Ok(()),
        // The file was removed, and only its name remained to be made durable.
        Err(error) if error.is(Code::StaleFile) && raise == 0 => Ok(()),
        Err(error) => Err(error),
    }
}

/// Fills buffers one after the other.
fn scatter(mut bytes: &[u8], outs: &mut [&mut [u8]]) {
    for out in outs {
        let (now, later) = bytes.split_at(out.len().min(bytes.len()));
        copy(&mut out[..now.len()], now);
        bytes = later;
    }
}

/// The byte range of a transfer. Fails with `EFBIG` beyond the maximum file offset.
fn checked(offset: u64, len: usize) -> Result<Range<u64>> {
    match offset.checked_add(len as u64) {
        Some(end) if i64::try_from(end).is_ok() => Ok(offset..end),
        _ => Err(Error::errno_of(libc::EFBIG, "range exceeds the maximum file offset")),
    }
}
