//! *Local opens*: opens of which no server knows. They read a small file, or have made a new one.
//!
//! A local open is *registered* before its recall is acknowledged, when the lease ends, and for a
//! call that needs a server. The client then opens the file in the ordinary way, and passes all
//! calls on to that open.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bb_mutants::Mutant;
use bb_proto::Fid;
use bb_proto::accounting::Call;
use bb_proto::lease::{CONTENTS_BYTES_MAX, LOANS, file_key, listing_key, name_key};
use bb_proto::meta::{
    Attributes, FileHandle, FoundEntry, NamespaceOp, NamespaceReply, OpPath, WHOLE_FILE,
};
use bb_runtime::Rt;
use bb_runtime::sync::Semaphore;
use futures_channel::mpsc::{UnboundedReceiver, unbounded};
use futures_channel::oneshot;
use futures_util::future::{OptionFuture, join_all};
use futures_util::{StreamExt, stream};

use super::deferred::Deferred;
use super::exclusive::LocalUse;
use super::invariant::holds;
use super::query::Resolver;
use super::resolve::{Resolved, verdict};
use super::routes::{Step, is_about, kind_of};
use super::store::{Cached, Key, Topic};
use super::{State, TreeCache, TreeClient};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::Inode;
use crate::namespace::by_handle::FileIdentity;
use crate::namespace::place::{Entry, Handle, Place};

/// An open with any of these needs a server.
const SERVER_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_CREAT
    | libc::O_TRUNC
    | libc::O_NOATIME
    | libc::O_PATH
    | libc::O_TMPFILE;
/// A client must be able to register all its local opens within a small part of a lease.
const OPENS_MAX: usize = 256;
const REGISTRATIONS_IN_FLIGHT: usize = 32;

/// Tells a client to register the local opens that have become invalid. It drops this afterwards.
pub struct Sweep {
    pub _done: oneshot::Sender<()>,
}

/// The local opens of one client.
#[derive(Default)]
pub struct LocalOpens {
    all: RefCell<Vec<Weak<LocalOpen>>>,
    /// True if the cache sends its sweeps to this client.
    pub is_subscribed: Cell<bool>,
}

impl LocalOpens {
    pub fn has_room(&self) -> bool {
        let mut all = self.all.borrow_mut();
        let needs_sweeps =
            |open: Rc<LocalOpen>| open.is_unregistered() || open.has_outdated_pages();
        all.retain(|open| open.upgrade().is_some_and(needs_sweeps));
        all.len() < OPENS_MAX
    }
}

pub(crate) struct LocalOpen {
    pub(super) client: Client,
    pub(super) cache: TreeCache,
    /// The name under which the file was found or made.
    pub(super) step: Step,
    /// Its key among the cache's [uses](super::exclusive::Exclusive::uses).
    pub(super) id: u64,
    pub(super) flags: i32,
    pub(super) handle: Handle,
    pub(super) identity: FileIdentity,
    /// The answer that has permitted the open, until that is registered or closed. It has the contents
    /// once a read has needed them.
    pub(super) pinned: RefCell<Option<Arc<Cached>>>,
    pub(super) deferred: Option<Deferred>,
    /// The ordinary open, or `None` if the file was deleted while this client was unreachable.
    registered: OnceCell<Option<File>>,
    turn: Semaphore,
    /// Admits one fetch of the contents.
    pub(super) loading: Semaphore,
    /// It only has the open's page cache.
    inode: Rc<Inode>,
    /// True if that cache may have pages or a size from the contents.
    has_pages: Cell<bool>,
}

impl State {
    /// The size of the largest file whose contents are cached.
    pub fn contents_bytes_max(&self) -> u64 {
        CONTENTS_BYTES_MAX.min(self.store.bytes_max() as u64 / 4)
    }

    /// Lets the cache's own changes in a write-back tree find a local open. Returns its id.
    pub fn add_use(&mut self, rt: &Rt, step: &Step, file: Fid, is_uncreated: bool) -> u64 {
        let id = rt.random_u64();
        let directory = step.directory_fid();
        let keys = [name_key(directory, &step.name), file_key(file), listing_key(directory)];
        if self.is_write_back(step.tree) {
            self.exclusive(step.tree)
                .uses
                .insert(id, LocalUse { keys, is_uncreated, is_stale: false });
        }
        id
    }
}

impl Drop for LocalOpen {
    fn drop(&mut self) {
        self.end_use();
    }
}

impl LocalOpen {
    pub(super) fn new(
        file: &File,
        (cache, step, id): (TreeCache, Step, u64),
        handle: Handle,
        pinned: Arc<Cached>,
        deferred: Option<Deferred>,
    ) -> Rc<Self> {
        let local = Rc::new(Self {
            client: file.client.clone(),
            cache,
            step,
            id,
            flags: file.flags() & libc::O_ACCMODE,
            handle,
            identity: file.identity(),
            pinned: RefCell::new(Some(pinned)),
            deferred,
            registered: OnceCell::new(),
            turn: Semaphore::new(1),
            loading: Semaphore::new(1),
            inode: file.inode.clone(),
            has_pages: Cell::new(false),
        });
        file.client.inner.trees.opens.all.borrow_mut().push(Rc::downgrade(&local));
        local
    }

    pub(super) fn end_use(&self) {
        if let Some(lease) = self.cache.lock().leases.get_mut(self.step.tree) {
            lease.exclusive.uses.remove(&self.id);
        }
    }

    fn is_unregistered(&self) -> bool {
        self.registered.get().is_none() && self.pinned.borrow().is_some() && self.check().is_ok()
    }

    pub(super) fn is_valid(&self) -> bool {
        let (state, pinned) = (self.cache.lock(), self.pinned.borrow());
        let both = state.leases.by_tree().get(&self.step.tree).zip(pinned.as_ref());
        both.is_some_and(|(lease, cached)| lease.covers(cached, self.client.inner.rt().now()))
    }

    /// The attributes of a file that the open has made, until it is registered.
    pub fn own_attributes(&self) -> Option<Attributes> {
        let pinned = self.pinned.borrow().clone().filter(|_| self.deferred.is_some())?;
        Some(self.client.for_caller(pinned.answer.entry.clone()?)?.attributes)
    }

    /// The ordinary open, if there is one already.
    pub fn ordinary(&self) -> Option<&File> {
        self.registered.get()?.as_ref()
    }

    /// The ordinary open, unless the cached contents and attributes still apply.
    pub async fn successor(self: &Rc<Self>) -> Result<Option<&File>> {
        if self.registered.get().is_none() && !self.is_valid() {
            self.register().await?;
        }
        Ok(self.ordinary())
    }

    /// Like [`Self::successor`], for a read into the page cache.
    pub async fn successor_for_pages(self: &Rc<Self>) -> Result<Option<&File>> {
        let successor = self.successor().await?;
        self.note_pages();
        Ok(successor)
    }

    /// Records that the page cache may have pages. Returns true if a recall would drop them.
    pub fn note_pages(&self) -> bool {
        self.has_pages.set(true);
        self.is_valid()
    }

    fn has_outdated_pages(&self) -> bool {
        self.ordinary().is_some_and(File::has_outdated_pages)
    }

    /// Registers the open, and drops its pages.
    async fn end_caching(self: &Rc<Self>) {
        if let Err(error) = self.register().await {
            tracing::debug!(%error, "failed to register an open; its next call will retry");
            // A read of a page may wait for the next attempt, so the sweep does not wait for the drop.
            if let Some(cache) = &*self.inode.page_cache.borrow() {
                self.client.inner.rt().spawn(cache.drop_pages(vec![WHOLE_FILE]));
            }
        }
        if let Some(file) = self.ordinary() {
            file.await_dropped_pages().await;
        }
    }

    /// The ordinary open, for a call that needs a server.
    pub async fn on_server(self: &Rc<Self>) -> Result<&File> {
        self.register().await?;
        self.ordinary().ok_or_else(|| Error::errno_of(libc::ESTALE, "the file was deleted"))
    }

    /// Runs `work` after any other of this open. It uses a task of its own, because an open that is
    /// dropped halfway stays open on the server.
    pub(super) async fn in_turn(
        self: &Rc<Self>,
        work: impl AsyncFnOnce(&Self) -> Result<()> + 'static,
    ) -> Result<()> {
        let this = self.clone();
        let task = self.client.inner.rt().spawn(async move {
            let _turn = this.turn.acquire(1).await;
            work(&this).await
        });
        task.await.unwrap_or_else(|_| Err(Error::errno_of(libc::ESHUTDOWN, "")))
    }

    pub(super) async fn register(self: &Rc<Self>) -> Result<()> {
        if self.registered.get().is_some() {
            return Ok(());
        }
        self.in_turn(async |this| {
            this.create(false).await?;
            this.check()?;
            if this.is_unregistered() { Box::pin(this.open_on_server()).await } else { Ok(()) }
        })
        .await
    }

    pub(super) fn set_registered(&self, file: Option<File>) {
        if !holds(self.registered.get().is_none(), "an open is registered once") {
            return;
        }
        if let Some((file, cache)) = file.as_ref().zip(self.inode.page_cache.take()) {
            file.take_over_pages(cache, self.has_pages.get());
        }
        // If the open was closed meanwhile, this drops the file.
        let _ = self.registered.set(file.filter(|_| self.pinned.take().is_some()));
        self.end_use();
    }

    pub(super) async fn open_on_server(&self) -> Result<()> {
        let client = self.client.for_registration();
        // Unlike a reopen, this also grants the right to pin.
        let by_handle =
            async || client.send_open_at(Place::Handle(&self.handle), libc::O_RDONLY, 0).await;
        let opened = match OptionFuture::from(self.deferred.is_none().then(by_handle)).await {
            Some(Ok((file, _))) if file.attributes.links > 0 => Ok(file),
            Some(Err(error)) if error.errno() == libc::ETIMEDOUT => Err(error),
            // The permissions may have changed after the lease expired.
            _ => client.reopen(&self.identity, self.flags).await,
        };
        let mut file = match opened {
            Err(error) if matches!(error.errno(), libc::ESTALE | libc::ENOENT) => None,
            opened => Some(opened?),
        };
        file.iter_mut().for_each(|file| file.client = self.client.clone());
        self.set_registered(file);
        Ok(())
    }

    pub async fn close(self: &Rc<Self>) -> Result<()> {
        let saved = Box::pin(self.save()).await;
        self.unpin();
        self.end_use();
        match self.ordinary() {
            Some(file) => Box::pin(file.close_in_place()).await.and(saved),
            None => saved,
        }
    }
}

async fn serve_sweeps(client: Weak<TreeClient>, mut sweeps: UnboundedReceiver<Sweep>) {
    while let Some(sweep) = sweeps.next().await {
        let Some(client) = client.upgrade() else { return };
        let mut opens: Vec<_> =
            client.opens.all.borrow().iter().filter_map(Weak::upgrade).collect();
        opens
            .retain(|open| open.is_unregistered() && !open.is_valid() || open.has_outdated_pages());
        if Mutant::KeepLocalOpens.is_active() {
            continue;
        }
        // A registration that hangs must not hold up the next sweep.
        client.rpc.rt().spawn(async move {
            let register = |open: Rc<LocalOpen>| async move { open.end_caching().await };
            stream::iter(opens).for_each_concurrent(REGISTRATIONS_IN_FLIGHT, register).await;
            drop(sweep);
        });
    }
}

impl Client {
    /// Opens a small file of a tree for reading, or defers the creation of one.
    pub(crate) async fn open_cached(
        &self,
        place: Place<'_>,
        flags: i32,
        mode: u32,
    ) -> Option<Result<(File, Entry)>> {
        if !self.inner.trees.may_have_trees() || self.inner.is_strict.get() || place.path().is_err()
        {
            return None;
        }
        if flags & libc::O_CREAT != 0 {
            self.subscribe();
            let created = Box::pin(self.defer_create(place, flags, mode)).await?;
            self.meter.count(Call::Create);
            return Some(Ok(created));
        }
        if flags & SERVER_FLAGS != 0 {
            return None;
        }
        let opened = Box::pin(self.open_locally(place, flags)).await?;
        self.meter.count(Call::Open);
        if self.inner.throttle.has_rules() {
            return Some(Box::pin(self.admit_local_open(place, opened)).await);
        }
        Some(opened)
    }

    /// Makes the cache send its sweeps to this client.
    fn subscribe(&self) {
        if !self.inner.trees.opens.is_subscribed.replace(true) {
            let (sender, sweeps) = unbounded();
            self.inner.trees.cache().lock().clients.push(sender);
            self.inner.rt().spawn(serve_sweeps(Rc::downgrade(&self.inner.trees), sweeps));
        }
    }

    /// A cached entry with the ids and the details that this handle of the client reports.
    pub(super) fn for_caller(&self, found: FoundEntry) -> Option<FoundEntry> {
        let reply = NamespaceReply { entry: Some(Box::new(found)), ..Default::default() };
        let mut found = *self.inner.session.identity.reply(reply).entry?;
        found.xattr_names.take_if(|_| !self.detail.has_xattr_names());
        Some(found)
    }

    fn for_registration(&self) -> Self {
        Self { registers: true, ..self.clone() }
    }

    async fn admit_local_open(
        &self,
        place: Place<'_>,
        opened: Result<(File, Entry)>,
    ) -> Result<(File, Entry)> {
        let path = OpPath { path: place.path()?, no_follow: false };
        let (mut op, stamp) =
            (place.wrap(None, NamespaceOp::Lookup(path)), self.inner.rpc.payers().stamp());
        self.admit_op(&mut op).await?;
        let (file, entry) = opened?;
        if stamp.has_paths() {
            file.inode.path_rule.set((stamp, self.path_rule(&mut op).await?));
        }
        Ok((file, entry))
    }

    async fn open_locally(&self, place: Place<'_>, flags: i32) -> Option<Result<(File, Entry)>> {
        let (inner, opens, (base, path)) = (&self.inner, &self.inner.trees.opens, place.parts());
        let resolver = Resolver::new(&inner.trees, &self.credentials).await;
        let follows = !place.no_follow() && flags & libc::O_NOFOLLOW == 0;
        if !resolver.may_open_locally(base, path).await {
            return None;
        }
        if let Some(burst) = resolver.cache.lock().burst_at(base, path) {
            burst.note_read();
        }
        let resolver = Resolver { will_read: true, ..resolver };
        let Resolved { step, cached } = resolver.resolve(base, path, follows).await?;
        if let Err(error) = verdict(&cached.answer) {
            return Some(Err(error));
        }
        let (found, cache) = (cached.answer.entry.as_ref()?, resolver.cache.clone());
        let size_max = cache.lock().contents_bytes_max();
        let is_small = kind_of(found) == libc::S_IFREG && found.attributes.size <= size_max;
        if !is_small || !cached.is_cacheable() || !opens.has_room() {
            return None;
        }
        self.subscribe();
        if cached.answer.places.is_none() {
            // A lent answer has places if it permits a local open.
            if cached.answer.keys.contains(&LOANS) {
                return None;
            }
            resolver.ask(&step, Topic::CONTENTS).await?;
        }
        // The call does not wait from here on, so the sweep of any later recall finds the open.
        let mut state = cache.lock();
        let mut valid = |topic| {
            state.valid_answer(&Key::new(&step, topic, &self.credentials), inner.rt().now())
        };
        let contents = valid(Topic::CONTENTS)
            .or_else(|| valid(Topic::Entry).filter(|entry| entry.answer.places.is_some()))?;
        if contents.answer.errno != 0 || !is_about(&contents, Some(found.handle.fid.into())) {
            return None;
        }
        let (found, capability) =
            (self.for_caller(contents.answer.entry.clone()?)?, contents.answer.capability.clone()?);
        if kind_of(&found) != libc::S_IFREG {
            return None;
        }
        let id = state.add_use(inner.rt(), &step, found.handle.fid.into(), false);
        drop(state);
        let handle = FileHandle {
            capability,
            size: found.attributes.size,
            bfs_handle: Some(found.handle.bfs_handle.clone()),
            ..FileHandle::default()
        };
        let (entry, path) = (Entry::new(found), if base.is_none() { path } else { b"" });
        let mut file = File::unregistered(self, &handle, path, flags, entry.attributes);
        file.local =
            Some(LocalOpen::new(&file, (cache, step, id), entry.handle.clone(), contents, None));
        Some(Ok((file, entry)))
    }
}

impl File {
    /// The open that has the current state: this one, or the one that has registered it.
    pub(crate) fn current(&self) -> &Self {
        self.local.as_ref().and_then(|local| local.ordinary()).unwrap_or(self)
    }

    /// Like [`Self::current`], but registers a local open.
    pub(crate) async fn on_server(&self) -> Result<&Self> {
        match &self.local {
            Some(local) => local.on_server().await,
            None => Ok(self),
        }
    }

    /// The attributes of a local open's file.
    pub(crate) fn local_attributes(&self) -> Attributes {
        self.local.as_ref().and_then(|local| local.own_attributes()).unwrap_or(self.attributes)
    }

    /// Like [`Self::current`], after a deferred create is durable. `None` if the open is still local.
    pub(crate) async fn saved(&self) -> Result<Option<&Self>> {
        let Some(local) = &self.local else { return Ok(Some(self)) };
        Box::pin(local.save()).await?;
        Ok(local.ordinary())
    }

    /// Like [`Self::on_server`], but returns `None` while the cache can answer.
    pub(crate) async fn unless_cached(&self) -> Result<Option<&Self>> {
        match &self.local {
            Some(local) => local.successor().await,
            None => Ok(Some(self)),
        }
    }
}

impl TreeClient {
    /// Registers the opens that have made a file, for a process that forks, calls exec or ends.
    pub(crate) async fn register_local_writers(&self) -> Vec<(Fid, Error)> {
        let mut opens: Vec<_> = self.opens.all.borrow().iter().filter_map(Weak::upgrade).collect();
        opens.retain(|open| open.deferred.is_some() && open.is_unregistered());
        let register = async |open: Rc<LocalOpen>| {
            open.register().await.err().map(|error| (open.handle.fid(), error))
        };
        join_all(opens.into_iter().map(register)).await.into_iter().flatten().collect()
    }

    /// Ends the sweeps of all local opens, for a session that ends.
    pub(crate) fn forget_local_opens(&self) {
        self.opens.all.take();
    }

    /// The files whose deferred create has no reply, each with a timeout.
    pub(crate) fn uncreated_files(&self) -> Vec<(Fid, Error)> {
        let opens = self.opens.all.borrow();
        let uncreated = opens.iter().filter_map(Weak::upgrade).filter(|open| open.is_uncreated());
        uncreated
            .map(|open| {
                (open.handle.fid(), Error::errno_of(libc::ETIMEDOUT, "the file was not created"))
            })
            .collect()
    }
}
