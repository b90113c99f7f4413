//! An open file.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::rc::Rc;
use std::task::Poll;

use bb_proto::meta::{
    self, Attributes, FileSize, FileStat, FileState, FileTruncate, NamespaceOp, NamespaceReply,
    OpOpen,
};
use bb_proto::{Code, Kind, Rights};

use crate::client::{Client, Inner};
use crate::copy::copy;
use crate::error::{Error, Result};
use crate::inode::{Node, Opened};
use crate::namespace::clean;
use crate::open_reclaim::about;
use crate::read::readahead::ReadAhead;
use crate::rpc::Ask;

/// A vectored read fills small buffers from a single read of up to this many bytes.
const GATHERED_BYTES_MAX: usize = 1 << 20;
/// Maximum number of background closes. Beyond it, a close waits for its reply.
const LEAVING_MAX: u32 = 64;
/// Maximum attempts of a size query whose replies are reordered, or of an append reservation while
/// the end of the file moves.
const SIZE_ATTEMPTS: u32 = 4;

/// An open file. Close it explicitly: a dropped file is closed in the background, and its errors
/// are lost.
pub struct File {
    pub(crate) client: Client,
    pub(crate) node: Rc<Node>,
    pub(crate) opened: Rc<Opened>,
    ahead: Rc<RefCell<ReadAhead>>,
    attributes: Attributes,
    closed: Cell<bool>,
    /// Number of writes in progress through this handle.
    writing: Cell<u32>,
}

/// Marks a write as in progress until it is dropped.
struct Writing<'a>(&'a File);

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let File { writing, closed, node, .. } = self.0;
        writing.set(writing.get() - 1);
        if closed.get() {
            // A close is waiting for this write.
            node.progress.notify_all();
        }
    }
}

impl Client {
    /// Opens a file: `flags` and `mode` are those of open(2).
    ///
    /// # Errors
    /// [`Error`], as open(2) would fail.
    pub async fn open(&self, path: &[u8], flags: i32, mode: u32) -> Result<File> {
        let path = clean(path)?;
        check_flags(flags)?;
        // Data written back while the server truncates the file would be rejected for its epoch,
        // resent, and applied after the truncate. The path is not resolved yet, so note all dirty
        // files.
        let dirty_before =
            if flags & libc::O_TRUNC == 0 { Vec::new() } else { self.inner.dirty_files() };
        let asked = self.inner.rt().now();
        let asking = self.inner.forgotten.asking(asked);
        let reply = self.ask_to_open(&path, flags, mode).await?;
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
        let make = || Node::new(&handle, &path, now);
        let was_forgotten = asking.was_forgotten(fid);
        // Another reply arrived meanwhile, and either one may be the older.
        let overtaken = self.inner.nodes.borrow().get(&fid).is_some_and(|node| {
            asked < node.size_heard.get() && handle.size != node.size_acknowledged.get()
        });
        let is_new = !self.inner.nodes.borrow().contains_key(&fid);
        let node = self.inner.nodes.borrow_mut().entry(fid).or_insert_with(make).clone();
        let was_dirty = node.is_dirty() || dirty_before.contains(&fid);
        let opened = node.opened(&handle, flags, &self.credentials, asked, now);
        // Close-to-open consistency: state cached before this open may be stale.
        node.maps.borrow_mut().forget();
        node.size_asked.set(asked);
        drop(asking);
        // If the client had an inode for the file meanwhile, the reply may miss its own writes.
        if is_new
            && !was_forgotten
            && let Some(start) = &handle.start
        {
            self.inner.keep_start(&node, start, asked);
        }
        let file = File {
            client: self.clone(),
            node,
            opened,
            ahead: Rc::default(),
            attributes,
            closed: Cell::new(false),
            writing: Cell::new(0),
        };
        if was_forgotten || overtaken {
            // The reply's size may be stale. Another open of the file may have sent a new size in
            // its close after the server replied to this open. Or the file may have been shortened
            // on the backing file system since the other reply.
            self.inner.ask_size(&file.node).await?;
        }
        if flags & libc::O_TRUNC != 0 && was_dirty {
            // The server truncated the data that it had. This client's earlier writes must be
            // discarded too.
            file.cut(0).await?;
        }
        Ok(file)
    }

    /// Sends the open. If the file is known to exist, tries without `O_CREAT` first. A stalled
    /// server may still execute a create when it resumes, so a create has to wait until that server
    /// is fenced.
    async fn ask_to_open(&self, path: &[u8], flags: i32, mode: u32) -> Result<NamespaceReply> {
        let ask = |flags| {
            self.names(NamespaceOp::Open(OpOpen { path: path.to_vec(), flags, mode, again: None }))
        };
        let known = &self.inner.known_names;
        let may_make = flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT;
        if may_make && known.has(path) {
            match ask(flags & !libc::O_CREAT).await {
                Err(error) if error.errno() == libc::ENOENT => known.remove(path),
                result => return result,
            }
        }
        let reply = ask(flags).await?;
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
    fn inner(&self) -> &Rc<Inner> {
        &self.client.inner
    }

    /// The readahead state.
    pub(crate) fn ahead(&self) -> &Rc<RefCell<ReadAhead>> {
        &self.ahead
    }

    /// Flags it was opened with.
    pub fn flags(&self) -> i32 {
        self.opened.flags
    }

    /// The file's id.
    pub fn fid(&self) -> bb_proto::Fid {
        self.node.fid
    }

    fn may(&self, right: Rights) -> Result<()> {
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
    pub async fn pread(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        self.may(Rights::READ)?;
        let wanted = checked(offset, out.len())?;
        if wanted.end > self.node.size() {
            // Boxed to keep this future small: few calls need it.
            Box::pin(self.inner().freshen_size(&self.node)).await?;
        }
        let end = wanted.end.min(self.node.size());
        let len = usize::try_from(end.saturating_sub(offset)).unwrap_or(0);
        if len > 0 {
            self.inner().read(self, offset..end, &mut out[..len]).await?;
        }
        Ok(len)
    }

    /// Writes all of `data` at `offset`, or at the end of the file with `O_APPEND`.
    ///
    /// # Errors
    /// [`Error`]. Write-back errors are reported by fsync and close.
    pub async fn pwrite(&self, data: &[u8], offset: u64) -> Result<usize> {
        self.writev_at(&[data], offset).await
    }

    /// Reads into several buffers, one after the other.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn preadv(&self, outs: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        let mut done = 0;
        let mut rest = outs;
        while !rest.is_empty() {
            // Small buffers share a read: a copy costs less than a request for each.
            let (mut count, mut wanted) = (1, rest[0].len());
            while count < rest.len() && wanted + rest[count].len() <= GATHERED_BYTES_MAX {
                wanted += rest[count].len();
                count += 1;
            }
            let (now, later) = rest.split_at_mut(count);
            let read = match now {
                [out] => self.pread(out, offset + done as u64).await?,
                several => {
                    let mut bytes = vec![0; wanted];
                    let read = self.pread(&mut bytes, offset + done as u64).await?;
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
        Ok(done)
    }

    /// Writes several buffers, one after the other.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn pwritev(&self, datas: &[&[u8]], offset: u64) -> Result<usize> {
        self.writev_at(datas, offset).await
    }

    async fn writev_at(&self, datas: &[&[u8]], offset: u64) -> Result<usize> {
        self.may(Rights::WRITE)?;
        let len: usize = datas.iter().map(|d| d.len()).sum();
        checked(offset, len)?;
        if len == 0 {
            return Ok(0);
        }
        self.writing.set(self.writing.get() + 1);
        let _writing = Writing(self);
        let mut at = offset;
        if self.opened.flags & libc::O_APPEND != 0 {
            // Boxed to keep this future small, here and in `fsync`: few calls need it.
            at = Box::pin(self.inner().reserve(&self.node, len as u64)).await?;
            checked(at, len)?;
        }
        for data in datas {
            self.inner().write(&self.node, at, data).await?;
            at += data.len() as u64;
        }
        if self.opened.flags & (libc::O_SYNC | libc::O_DSYNC) != 0 {
            self.fsync().await?;
        }
        Ok(len)
    }

    /// Returns when everything written to the file through this client is durable and visible.
    ///
    /// # Errors
    /// [`Error`], including errors of earlier writes.
    pub async fn fsync(&self) -> Result<()> {
        let inner = self.inner();
        inner.flush(&self.node).await?;
        // Invalidate the caches, so that data and size made durable by other clients become
        // visible.
        self.node.maps.borrow_mut().forget();
        self.node.size_asked.set(bb_runtime::Instant::ZERO);
        let node = &self.node;
        let raise = node.reached.get();
        let may_write = node.write_capability.get().rights.allows(Rights::WRITE);
        if (raise > 0 || !node.named_durably.get()) && may_write {
            Box::pin(inner.tell_size(node, raise, 0, !node.named_durably.get())).await?;
            node.named_durably.set(true);
        }
        Ok(())
    }

    /// Attributes, with the size as this client sees it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn fstat(&self) -> Result<Attributes> {
        let state = self.inner().ask_size(&self.node).await?;
        let mut attributes = self.attributes;
        attributes.size = self.node.size();
        let mtime_ns = self.node.mtime_ns.get().max(state.mtime_ns);
        if mtime_ns != 0 {
            attributes.mtime_ns = mtime_ns;
        }
        Ok(attributes)
    }

    /// The size as this client sees it, without a request to the server.
    pub fn size_hint(&self) -> u64 {
        self.node.size()
    }

    /// Truncates or extends to `size` bytes.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn truncate(&self, size: u64) -> Result<()> {
        self.may(Rights::WRITE)?;
        checked(size, 0)?;
        self.cut(size).await
    }

    async fn cut(&self, size: u64) -> Result<()> {
        let inner = self.inner();
        // This client's earlier writes must be ordered before the truncate.
        inner.flush(&self.node).await?;
        loop {
            let number = inner.session.number();
            let capability = self.node.write_capability.get();
            let body = meta::encode(&FileTruncate {
                capability: (&capability).into(),
                size,
                session: number.id.0,
                sequence: number.sequence,
            });
            let ask = Ask::new(Kind::FileTruncate, body);
            let asked = inner.rt().now();
            match inner.link.ask(inner.record_partition(self.node.fid), &ask).await {
                Ok(answer) => {
                    // This may not be the latest state: the reply to a later truncate may have
                    // arrived first.
                    let state: FileState = meta::decode(&answer.body)?;
                    self.node.saw_state(&state, asked, inner.rt().now());
                    self.node.maps.borrow_mut().forget();
                    return Ok(());
                }
                Err(error) if inner.renewed(&error, &self.node, capability.session).await => {}
                Err(error) => return Err(error),
            }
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
        loop {
            let progress = self.node.progress.notified();
            if self.writing.get() == 0 || self.node.check().is_err() {
                break;
            }
            progress.await;
        }
        close(self.client.inner.clone(), self.node.clone(), self.opened.clone()).await
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if !self.closed.get() {
            let (inner, node, opened) =
                (self.client.inner.clone(), self.node.clone(), self.opened.clone());
            self.inner().rt().spawn(async move {
                if let Err(error) = close(inner, node, opened).await {
                    tracing::warn!(%error, "write-back of a dropped file failed");
                }
            });
        }
    }
}

async fn close(inner: Rc<Inner>, node: Rc<Node>, opened: Rc<Opened>) -> Result<()> {
    opened.closing.set(true);
    if opened.flags & libc::O_ACCMODE == libc::O_RDONLY {
        node.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, &opened));
        inner.forget_unused(&node);
        leave(inner, &node, &opened).await;
        return Ok(());
    }
    let flushed = inner.flush_last(&node, &opened).await;
    if matches!(flushed, Ok(true)) {
        node.named_durably.set(true);
        node.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, &opened));
        inner.forget_unused(&node);
        return Ok(());
    }
    let raise = if flushed.is_ok() { node.reached.get() } else { 0 };
    let mtime_ns = node.mtime_ns.take();
    let durable_name = !node.named_durably.get();
    let epoch = node.epoch.get();
    let mut asked;
    let told = loop {
        let capability = opened.capability.get();
        let body = meta::encode(&FileSize {
            capability: (&capability).into(),
            epoch: epoch.0,
            size: raise,
            append: 0,
            durable_name,
            open_id: opened.open_id.get(),
            mtime_ns,
        });
        let ask = Ask::new(Kind::FileClose, body);
        asked = inner.rt().now();
        match inner.link.ask(inner.record_partition(node.fid), &ask).await {
            Err(error) if inner.renewed(&error, &node, capability.session).await => {}
            told => break told,
        }
    };
    node.opens.borrow_mut().retain(|other| !Rc::ptr_eq(other, &opened));
    inner.forget_unused(&node);
    if told.is_err() {
        // The close failed, but the server should still release the open.
        leave(inner.clone(), &node, &opened).await;
    }
    flushed?;
    match told {
        Ok(answer) => {
            node.named_durably.set(true);
            let state: FileState = meta::decode(&answer.body)?;
            if state.known {
                // Use the server's size, not the one that was sent: the file may have been
                // truncated since.
                node.saw_state(&state, asked, inner.rt().now());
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

/// Closes an open that has no size or mtime to send, without waiting for the reply. If the request
/// is lost, the open ends with the session.
pub(crate) async fn leave(inner: Rc<Inner>, node: &Node, opened: &Opened) {
    let (fid, ask) = (node.fid, about(node, opened, Kind::FileClose));
    let under_way = inner.leaving.replace(inner.leaving.get() + 1);
    let rt = inner.rt().clone();
    let mut told = bb_runtime::boxed(|| async move {
        if let Err(error) = inner.link.ask(inner.record_partition(fid), &ask).await {
            tracing::debug!(%fid, %error, "background close failed");
        }
        inner.leaving.set(inner.leaving.get() - 1);
    });
    if under_way >= LEAVING_MAX {
        return told.await;
    }
    // Send the request now: the caller may not drive the executor again for a while.
    let begun = poll_fn(|context| Poll::Ready(told.as_mut().poll(context)));
    if begun.await.is_pending() {
        rt.spawn_boxed(told);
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

impl Inner {
    /// Files with bytes that the cluster has not acknowledged.
    fn dirty_files(&self) -> Vec<bb_proto::Fid> {
        let nodes = self.nodes.borrow();
        nodes.values().filter(|node| node.is_dirty()).map(|node| node.fid).collect()
    }

    /// Evicts the inode if the file is no longer open. An inode with in-doubt commits stays,
    /// because later commits must wait for them. Its error is cleared, because it has been
    /// reported.
    pub fn forget_unused(&self, node: &Rc<Node>) {
        if !node.opens.borrow().is_empty() {
            return;
        }
        *node.error.borrow_mut() = None;
        let mut nodes = self.nodes.borrow_mut();
        let is_this = nodes.get(&node.fid).is_some_and(|other| Rc::ptr_eq(other, node));
        if is_this && node.groups.borrow().is_empty() {
            nodes.remove(&node.fid);
            self.forgotten.forget(node.fid, self.rt().now());
        }
    }

    /// Queries the size and truncate epoch. Retries if a different reply arrived meanwhile, because
    /// either one may be the older.
    pub async fn ask_size(self: &Rc<Self>, node: &Rc<Node>) -> Result<FileState> {
        let mut attempt = 0;
        loop {
            let body = FileStat { fid: node.fid.into(), counts: false, truncates_after: None };
            let ask = Ask::new(Kind::FileStat, meta::encode(&body));
            let asked = self.rt().now();
            let answer = self.link.ask(self.record_partition(node.fid), &ask).await?;
            let state: FileState = meta::decode(&answer.body)?;
            node.size_asked.set(asked);
            let overtaken =
                asked < node.size_heard.get() && state.size != node.size_acknowledged.get();
            if state.known {
                node.saw_state(&state, asked, self.rt().now());
            }
            attempt += 1;
            if !overtaken || attempt == SIZE_ATTEMPTS {
                return Ok(state);
            }
        }
    }

    /// Queries the size if the cached one is older than `map_age_max`.
    pub async fn freshen_size(self: &Rc<Self>, node: &Rc<Node>) -> Result<()> {
        if self.rt().now().since(node.size_asked.get()) >= self.options.map_age_max {
            self.ask_size(node).await?;
        }
        Ok(())
    }

    /// Reserves `len` bytes at the end of the file and returns their offset.
    ///
    /// The server reserves at the size that it knows. This client's buffered writes may extend
    /// beyond that and must not be overwritten, so the request includes their end.
    async fn reserve(self: &Rc<Self>, node: &Rc<Node>, len: u64) -> Result<u64> {
        let mut attempt = 0;
        loop {
            let epoch = node.epoch.get();
            let state = self.tell_size(node, node.reached.get(), len, false).await?;
            // The file was truncated, so the server ignored the size in the request.
            let is_cut = state.epoch > epoch.0 && node.dirty_end() > state.append_at;
            // A write went past the reserved offset meanwhile.
            let is_passed = node.reached.get() > state.append_at;
            attempt += 1;
            if !(is_cut || is_passed) || attempt == SIZE_ATTEMPTS {
                return Ok(state.append_at);
            }
        }
    }

    /// Raises the size, reserves a range at the end of the file, or makes the name durable.
    pub async fn tell_size(
        self: &Rc<Self>,
        node: &Rc<Node>,
        size: u64,
        append: u64,
        durable_name: bool,
    ) -> Result<FileState> {
        loop {
            let capability = node.write_capability.get();
            let body = meta::encode(&FileSize {
                capability: (&capability).into(),
                epoch: node.epoch.get().0,
                size,
                append,
                durable_name,
                // Tells a restarted server that the file is open here.
                open_id: node.opens.borrow().first().map_or(0, |open| open.open_id.get()),
                mtime_ns: node.mtime_ns.get(),
            });
            let ask = Ask::new(Kind::FileSize, body);
            let asked = self.rt().now();
            match self.link.ask(self.record_partition(node.fid), &ask).await {
                Ok(answer) => {
                    let state: FileState = meta::decode(&answer.body)?;
                    node.saw_state(&state, asked, self.rt().now());
                    return Ok(state);
                }
                Err(error) if self.renewed(&error, node, capability.session).await => {}
                Err(error) => return Err(error),
            }
        }
    }
}
