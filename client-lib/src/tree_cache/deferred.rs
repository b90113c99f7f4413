//! *Deferred creates*: under a directory's exclusive lease, a small file is created, written and
//! closed with one request. That carries a tiny file's data, or refers to the blocks of a larger one.
//!
//! The open stays local. A close, an fsync or a write-back sends the file and leaves the open local.
//! A recall, a larger write, any other call or a timer sends it and registers the open.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_erasure::crc32c;
use bb_proto::lease::{Answer, exclusive_key, file_key, name_key};
use bb_proto::meta::{
    Attributes, Credentials, FileHandle, FoundEntry, NamespaceOp, NamespaceReply, OpAt,
};
use bb_proto::write_back::{
    DEFERRED_BYTES_MAX, FIRST_DATA_BYTES_MAX, FirstData, FirstGroup, OpCreate, Spare, synthetic,
};
use bb_proto::{Capability, Fid, PgDescriptor, Writer};

use super::invariant::holds;
use super::local_open::LocalOpen;
use super::own_changes::OwnChange;
use super::query::Resolver;
use super::routes::Step;
use super::store::{Cached, Key, Topic};
use super::{State, TreeClient};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;
use crate::namespace::place::{Entry, Place};
use crate::namespace::{ReplyDetail, Tracking};

/// A file that is still open after this time is created, so that it is not lost with its client.
const DELAY: Duration = Duration::from_millis(100);
/// The same for a client that dies with its program, and so must send a log early.
const LOG_DELAY: Duration = Duration::from_millis(30);
/// A recall may be waiting for the create. After this time, the file is created without its blocks.
const PUT_TIMEOUT: Duration = Duration::from_secs(1);
/// An open with any other flag needs a server. `O_EXCL` does, because an expired lease would let two
/// creators win.
const LOCAL_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_CREAT
    | libc::O_TRUNC
    | libc::O_NOFOLLOW
    | libc::O_CLOEXEC
    | libc::O_NOCTTY
    | libc::O_NONBLOCK
    | libc::O_LARGEFILE;

/// The part of a local open that has made its file.
pub struct Deferred {
    spare: Spare,
    mode: u32,
    /// The most bytes that the create can carry. It is 0 once the request is on its way.
    room: Cell<usize>,
    is_sent: Cell<bool>,
    /// Why the file could not be created.
    failure: OnceCell<Error>,
}

fn keys(step: &Step, file: Fid) -> Vec<u64> {
    let directory = step.directory_fid();
    vec![
        name_key(directory, &step.name),
        file_key(file),
        file_key(directory),
        exclusive_key(directory),
    ]
}

impl State {
    /// Caches the entry of a file that the cache has made, as of the current versions.
    pub(super) fn remember(
        &mut self,
        caller: &Credentials,
        step: &Step,
        entry: FoundEntry,
        data: Vec<u8>,
    ) -> Arc<Cached> {
        let lease = self.leases.of(step.tree);
        let is_leased = lease.leased(step.directory_fid()).is_some();
        let own = lease.own.version();
        let keys = keys(step, entry.handle.fid.into());
        // An answer of no term is never valid.
        let version = if is_leased { lease.version() } else { Default::default() };
        let answer = Answer { version, keys, entry: Some(entry), ..Answer::default() };
        let plain =
            Arc::new(Cached { answer: answer.clone(), data: Vec::new(), own, expires: None });
        self.store.add_answer(Key::new(step, Topic::Entry, caller), &plain);
        self.note_origin(step, &plain);
        Arc::new(Cached { answer, data, own, expires: None })
    }
}

impl TreeClient {
    pub(super) fn note_put_right(&self, result: &Result<NamespaceReply>) {
        let detail = result.as_ref().ok().and_then(|reply| reply.tree.as_ref());
        if let Some(right) = detail.and_then(|detail| detail.put_right.as_ref()) {
            self.put_right.set(Some(right.into()));
        }
    }

    fn put_right(&self) -> Option<Capability> {
        self.put_right.get().filter(|right| right.session == self.session.id())
    }
}

impl Client {
    /// The most bytes that the create of `file` can carry itself.
    fn inline_room(&self, file: Fid) -> usize {
        let inner = &self.inner;
        let is_accepted = inner.groups.accepts_inline(inner.rpc.record_partition(file));
        inner.options.inline_bytes_max.min(FIRST_DATA_BYTES_MAX) * usize::from(is_accepted)
    }

    /// Opens a new file without a request, if its directory is leased and lacks the name.
    pub(super) async fn defer_create(
        &self,
        place: Place<'_>,
        flags: i32,
        mode: u32,
    ) -> Option<(File, Entry)> {
        let (inner, (base, path)) = (&self.inner, place.parts());
        let writes = matches!(flags & libc::O_ACCMODE, libc::O_WRONLY | libc::O_RDWR);
        if flags & !LOCAL_FLAGS != 0 || !writes || mode & 0o7000 != 0 || inner.throttle.has_rules()
        {
            return None;
        }
        let resolver = Resolver::new(&inner.trees, &self.credentials).await;
        let (tree, directory, name) = resolver.parent(base, path).await?.ok()?;
        let (cache, fid) = (resolver.cache.clone(), directory.fid.into());
        // The first write to a scratch file must reach the servers.
        if cache.lock().trees.iter().any(|known| known.id == tree && known.is_scratch) {
            return None;
        }
        inner.trees.take_lease(&cache, tree).await;
        if !inner.trees.opens.has_room()
            || name.contains(&b'/')
            || name.contains(&0)
            || name.starts_with(b".") && is_special(&name)
        {
            return None;
        }
        let step = Step { tree, directory: Some(Arc::new(directory)), name, is_outside: false };
        let caller = inner.session.identity.credentials(&self.credentials);
        let (mut state, mode) = (cache.lock(), mode & 0o777);
        let bytes_max = state.store.bytes_max();
        let lease = state.leases.get_mut(tree).filter(|lease| inner.rt().now() < lease.expires)?;
        let leased = lease
            .lacking(fid, &step.name)
            .filter(|it| it.grants(caller.uid, libc::S_IWUSR | libc::S_IXUSR))?;
        let attributes = leased.new_file(&caller, mode, inner.rt().wall().0);
        let spare = lease.exclusive.take_spare(fid, &step.name)?;
        let attributes = Attributes { inode: synthetic(&spare.handle.bfs_handle)?.1, ..attributes };
        lease.add_name(fid, &step.name, bytes_max);
        lease.own.note_time(fid, attributes.ctime_ns);
        let found = FoundEntry {
            attributes,
            handle: spare.handle.clone(),
            xattr_names: Some(Vec::new()),
            index: 0,
        };
        let pinned = state.remember(&self.credentials, &step, found.clone(), Vec::new());
        let id = state.add_use(inner.rt(), &step, found.handle.fid.into(), true);
        drop(state);
        let room = match inner.trees.put_right() {
            Some(_) => DEFERRED_BYTES_MAX,
            None => self.inline_room(found.handle.fid.into()),
        };
        let handle = FileHandle {
            capability: spare.capability.clone(),
            bfs_handle: Some(found.handle.bfs_handle.clone()),
            region_log2: inner.rpc.map().region_log2,
            ..FileHandle::default()
        };
        let (entry, path) =
            (Entry::new(self.for_caller(found)?), if base.is_none() { path } else { b"" });
        let mut file = File::unregistered(self, &handle, path, flags, entry.attributes);
        let deferred = Deferred {
            spare,
            mode,
            room: room.into(),
            is_sent: false.into(),
            failure: OnceCell::new(),
        };
        let local =
            LocalOpen::new(&file, (cache, step, id), entry.handle.clone(), pinned, Some(deferred));
        let (waiting, rt) = (Rc::downgrade(&local), inner.rt().clone());
        let delay = if inner.writer.outlives_programs() { DELAY } else { LOG_DELAY };
        inner.rt().spawn(async move {
            rt.sleep(delay).await;
            if let Some(local) = waiting.upgrade().filter(|local| local.is_uncreated()) {
                // The next call on the file reports a failure.
                let _ = Box::pin(local.register()).await;
            }
        });
        (file.version, file.local) = (None, Some(local));
        Some((file, entry))
    }
}

/// True for the names with a dot at their start that a server may refuse.
fn is_special(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
        || name.get(..9).is_some_and(|start| start.eq_ignore_ascii_case(b".burstbay"))
}

impl LocalOpen {
    pub(super) fn is_uncreated(&self) -> bool {
        self.deferred.as_ref().is_some_and(|deferred| !deferred.is_sent.get())
    }

    /// Fails if the deferred create has failed.
    pub(super) fn check(&self) -> Result<()> {
        self.deferred.as_ref().and_then(|it| it.failure.get()).cloned().map_or(Ok(()), Err)
    }

    /// Keeps a write for the create. Returns false if the write needs a server.
    pub fn try_write(&self, datas: &[&[u8]], offset: u64) -> bool {
        let (Some(deferred), Some(old)) = (&self.deferred, self.pinned.borrow().clone()) else {
            return false;
        };
        let (start, len) = (
            usize::try_from(offset).unwrap_or(usize::MAX),
            datas.iter().map(|it| it.len()).sum::<usize>(),
        );
        let (mut state, now) = (self.cache.lock(), self.client.inner.rt().now());
        let is_valid = state
            .leases
            .by_tree()
            .get(&self.step.tree)
            .is_some_and(|lease| lease.covers(&old, now));
        let Some(mut entry) = old.answer.entry.clone().filter(|_| is_valid) else { return false };
        if start > old.data.len() || start + len > deferred.room.get() {
            return false;
        }
        self.pinned.take();
        let mut data = Arc::try_unwrap(old).map_or_else(|old| old.data.clone(), |old| old.data);
        let rest = data.split_off(data.len().min(start + len));
        data.truncate(start);
        datas.iter().chain([&&rest[..]]).for_each(|part| data.extend_from_slice(part));
        let (attributes, now_ns) = (&mut entry.attributes, self.client.inner.rt().wall().0);
        (attributes.size, attributes.mtime_ns, attributes.ctime_ns) =
            (data.len() as u64, now_ns, now_ns);
        attributes.blocks = attributes.size.div_ceil(4096) * 8;
        self.pinned.replace(Some(state.remember(
            &self.client.credentials,
            &self.step,
            entry,
            data,
        )));
        true
    }

    /// Makes the file and its data durable.
    pub async fn save(self: &Rc<Self>) -> Result<()> {
        if self.is_uncreated() {
            self.in_turn(async |this| this.create(true).await).await?;
        }
        self.check()
    }

    /// Sends the deferred create, unless that is done. With `stays_local`, the server ends the open
    /// if it can. The caller has the open's turn.
    pub(super) async fn create(&self, stays_local: bool) -> Result<()> {
        let Some(deferred) = self.deferred.as_ref().filter(|_| self.is_uncreated()) else {
            return Ok(());
        };
        deferred.room.set(0);
        if let Err(error) = Box::pin(self.send(deferred, stays_local)).await {
            let _ = deferred.failure.set(error);
            self.end_use();
        }
        deferred.is_sent.set(true);
        self.check()
    }

    /// Writes the blocks of a file that is too large for its create. Without them, the data follows
    /// the create as an ordinary write, which reports any error.
    async fn put(&self, data: &[u8]) -> Option<PgDescriptor> {
        let inner = &self.client.inner;
        let right = inner.trees.put_right()?;
        let home = inner.rpc.record_partition(self.handle.fid());
        inner.rt().timeout(PUT_TIMEOUT, inner.groups.put_whole(&right, home, data)).await.ok()?
    }

    async fn send(&self, deferred: &Deferred, closes: bool) -> Result<()> {
        let (Deferred { spare, mode, .. }, Self { client, step, .. }) = (deferred, self);
        let (inner, pinned) = (&client.inner, self.pinned.borrow().clone());
        let pinned = pinned.ok_or_else(|| Error::errno_of(libc::EBADF, ""))?;
        let size = pinned.answer.entry.as_ref().map(|entry| entry.attributes.size);
        let len = pinned.data.len();
        if !holds(size == Some(len as u64), "a deferred file has the size of its data")
            || !holds(len <= DEFERRED_BYTES_MAX, "a deferred file fits its create")
        {
            return Err(Error::errno_of(libc::EIO, "internal error in a deferred create"));
        }
        let mtime_ns = pinned.answer.entry.as_ref().map_or(0, |entry| entry.attributes.mtime_ns);
        let is_inline = len <= client.inline_room(self.handle.fid());
        let blocks = if is_inline { None } else { Box::pin(self.put(&pinned.data)).await };
        // A new session needs a new id for the group.
        let op = || {
            let data = (is_inline && len > 0).then(|| {
                let pg = inner.session.next_pg_id(inner.rpc.record_partition(self.handle.fid()));
                let bytes = pinned.data.clone();
                let crc = crc32c(&pinned.data);
                FirstData { bytes, crc, mtime_ns, slot: pg.slot.0, sequence: pg.sequence }
            });
            let own_blocks = blocks.as_ref().filter(|group| group.pg.session == inner.session.id());
            let group = own_blocks.zip(u32::try_from(len).ok()).map(|(blocks, len)| {
                let mut descriptor = Writer::default();
                blocks.encode(&mut descriptor);
                FirstGroup { descriptor: descriptor.finish(), len, mtime_ns, closes }
            });
            let create = OpCreate {
                path: step.name.clone(),
                access: self.flags & libc::O_ACCMODE,
                mode: *mode,
                spare: spare.clone(),
                data,
                closes: closes && is_inline,
                group,
            };
            let (base, op) =
                (step.directory.as_deref().cloned(), Some(NamespaceOp::Create(Box::new(create))));
            NamespaceOp::At(Box::new(OpAt { base, to_base: None, op }))
        };
        let change = OwnChange::begin(
            &self.cache,
            self.step.tree,
            keys(step, self.handle.fid())[..2].to_vec(),
        );
        let tracking = Tracking { holder: self.cache.lock().id, ..Tracking::default() };
        let result = inner
            .files
            .send_with(&client.credentials, &op, ReplyDetail::EntryAndXattrNames, tracking)
            .await;
        inner.trees.note_put_right(&result);
        let is_written = |reply: &NamespaceReply| {
            reply
                .tree
                .as_ref()
                .is_some_and(|detail| detail.is_written && (is_inline || detail.has_group))
        };
        let partitions = inner.rpc.map().partition_count();
        let kept = change.end(&result, |state, reply, is_alone| {
            state.note_detail(self.step.tree, step.directory_fid(), reply, partitions);
            let mut entry =
                *reply.entry.clone().filter(|_| closes && is_written(reply) && is_alone)?;
            // The cache keeps the cluster's ids.
            let own = pinned.answer.entry.as_ref()?.attributes;
            (entry.attributes.uid, entry.attributes.gid) = (own.uid, own.gid);
            state.exclusive(self.step.tree).uses.get_mut(&self.id)?.is_uncreated = false;
            Some(state.remember(&client.credentials, step, entry, pinned.data.clone()))
        });
        let reply = result?;
        if closes && is_written(&reply) {
            self.pinned.replace(kept.flatten().or(Some(pinned)));
            deferred.is_sent.set(true);
            // A sweep may have passed the open by while its request was in flight.
            return if self.is_valid() { Ok(()) } else { self.open_on_server().await };
        }
        let (needs_data, path) =
            (!is_written(&reply) && !pinned.data.is_empty(), self.identity.path());
        let file =
            client.open_uncounted(path, self.flags & !libc::O_TRUNC, async || Ok(reply)).await?;
        if needs_data {
            // The write was counted when the application made it.
            inner.writer.write(&file.inode, 0, &pinned.data).await?;
            file.write_back().await?;
        }
        self.set_registered(Some(file));
        Ok(())
    }
}
