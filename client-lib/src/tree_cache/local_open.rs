//! *Local opens*: read-only opens of cached files, of which no server knows.
//!
//! A local open is *registered* before its recall is acknowledged, when the lease ends, and for a
//! call that needs a server. The client then opens the file in the ordinary way, and passes all
//! calls on to that open.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bb_proto::accounting::Call;
use bb_proto::lease::CONTENTS_BYTES_MAX;
use bb_proto::meta::{FileHandle, NamespaceOp, NamespaceReply, OpPath};
use bb_runtime::sync::Semaphore;
use futures_channel::mpsc::{UnboundedReceiver, unbounded};
use futures_channel::oneshot;
use futures_util::{StreamExt, stream};

use super::TreeCache;
use super::query::Resolver;
use super::resolve::{Resolved, verdict};
use super::routes::{is_about, kind_of};
use super::store::{Cached, Key, Topic};
use crate::by_handle::FileIdentity;
use crate::client::{Client, Inner};
use crate::error::{Error, Result};
use crate::file::File;
use crate::namespace::ReplyDetail;
use crate::place::{Entry, Handle, Place};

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
    pub fn clear(&self) {
        self.all.take();
    }

    fn has_room(&self) -> bool {
        let mut all = self.all.borrow_mut();
        all.retain(|open| open.upgrade().is_some_and(|open| open.is_unregistered()));
        all.len() < OPENS_MAX
    }
}

pub(crate) struct LocalOpen {
    client: Client,
    cache: TreeCache,
    tree: u64,
    handle: Handle,
    identity: FileIdentity,
    /// The contents, until the open is registered or closed.
    pinned: RefCell<Option<Arc<Cached>>>,
    /// The ordinary open, or `None` if the file was deleted while this client was unreachable.
    registered: OnceCell<Option<File>>,
    registering: Semaphore,
}

impl LocalOpen {
    fn is_unregistered(&self) -> bool {
        self.registered.get().is_none() && self.pinned.borrow().is_some()
    }

    fn is_valid(&self) -> bool {
        let (state, pinned) = (self.cache.lock(), self.pinned.borrow());
        let both = state.leases.get(&self.tree).zip(pinned.as_ref());
        both.is_some_and(|(lease, cached)| {
            lease.covers(&cached.answer, self.client.inner.rt().now())
        })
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

    /// The ordinary open, for a call that needs a server.
    pub async fn on_server(self: &Rc<Self>) -> Result<&File> {
        self.register().await?;
        self.ordinary().ok_or_else(|| Error::errno_of(libc::ESTALE, "the file was deleted"))
    }

    /// Uses a task of its own, because an open that is dropped halfway stays open on the server.
    async fn register(self: &Rc<Self>) -> Result<()> {
        if self.registered.get().is_some() {
            return Ok(());
        }
        let this = self.clone();
        let task = self.client.inner.rt().spawn(async move {
            let _alone = this.registering.acquire(1).await;
            if this.is_unregistered() {
                let file = match Box::pin(this.open_on_server()).await {
                    Err(error) if matches!(error.errno(), libc::ESTALE | libc::ENOENT) => None,
                    opened => Some(opened?),
                };
                // If the open was closed meanwhile, this drops the file.
                let _ = this.registered.set(file.filter(|_| this.pinned.take().is_some()));
            }
            Ok(())
        });
        task.await.unwrap_or_else(|_| Err(Error::errno_of(libc::ESHUTDOWN, "")))
    }

    async fn open_on_server(&self) -> Result<File> {
        // Unlike a reopen, this also grants the right to pin.
        match self.client.send_open_at(Place::Handle(&self.handle), libc::O_RDONLY, 0).await {
            Ok((file, _)) if file.attributes.links > 0 => Ok(file),
            Err(error) if error.errno() == libc::ETIMEDOUT => Err(error),
            // The permissions may have changed after the lease expired.
            _ => self.client.reopen(&self.identity, libc::O_RDONLY).await,
        }
    }

    /// Reads the cached contents, after [`Self::successor`] has returned none.
    pub fn read(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        let pinned = self.pinned.borrow();
        let cached = pinned.as_ref().ok_or_else(|| Error::errno_of(libc::EBADF, ""))?;
        let rest = usize::try_from(offset).ok().and_then(|offset| cached.data.get(offset..));
        let rest = rest.unwrap_or_default();
        let len = rest.len().min(out.len());
        crate::copy::copy(&mut out[..len], &rest[..len]);
        Ok(len)
    }

    pub async fn close(&self) -> Result<()> {
        self.pinned.take();
        match self.ordinary() {
            Some(file) => Box::pin(file.close_in_place()).await,
            None => Ok(()),
        }
    }
}

async fn serve_sweeps(client: Weak<Inner>, mut sweeps: UnboundedReceiver<Sweep>) {
    while let Some(sweep) = sweeps.next().await {
        let Some(inner) = client.upgrade() else { return };
        let mut opens: Vec<_> =
            inner.trees.opens.all.borrow().iter().filter_map(Weak::upgrade).collect();
        opens.retain(|open| open.is_unregistered() && !open.is_valid());
        // A registration that hangs must not hold up the next sweep.
        inner.rt().spawn(async move {
            let register = |open: Rc<LocalOpen>| async move {
                if let Err(error) = open.register().await {
                    tracing::debug!(%error, "failed to register an open; its next call will retry");
                }
            };
            stream::iter(opens).for_each_concurrent(REGISTRATIONS_IN_FLIGHT, register).await;
            drop(sweep);
        });
    }
}

impl Client {
    /// Opens a small file of a cached tree for reading.
    pub(crate) async fn open_cached(
        &self,
        place: Place<'_>,
        flags: i32,
    ) -> Option<Result<(File, Entry)>> {
        if flags & SERVER_FLAGS != 0 || !self.inner.may_have_trees() || place.path().is_err() {
            return None;
        }
        let opened = Box::pin(self.open_locally(place, flags)).await?;
        self.meter.count(Call::Open);
        if self.inner.has_rules() {
            return Some(Box::pin(self.admit_local_open(place, opened)).await);
        }
        Some(opened)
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
        let resolver = Resolver::new(inner, &self.credentials).await;
        let follows = !place.no_follow() && flags & libc::O_NOFOLLOW == 0;
        let Resolved { step, cached } = resolver.resolve(base, path, follows).await?;
        if let Err(error) = verdict(&cached.answer) {
            return Some(Err(error));
        }
        let (found, cache) = (cached.answer.entry.as_ref()?, resolver.cache.clone());
        let size_max = CONTENTS_BYTES_MAX.min(cache.lock().store.bytes_max() as u64 / 4);
        let is_small = kind_of(found) == libc::S_IFREG && found.attributes.size <= size_max;
        if !is_small || !cached.is_cacheable() || !opens.has_room() {
            return None;
        }
        if !opens.is_subscribed.replace(true) {
            let (sender, sweeps) = unbounded();
            cache.lock().clients.push(sender);
            inner.rt().spawn(serve_sweeps(Rc::downgrade(inner), sweeps));
        }
        resolver.ask(&step, Topic::CONTENTS).await?;
        // The call does not wait from here on, so the sweep of any later recall finds the open.
        let key = Key::new(&step, Topic::CONTENTS, &self.credentials);
        let contents = cache.lock().valid_answer(&key, inner.rt().now())?;
        if contents.answer.errno != 0 || !is_about(&contents, Some(found.handle.fid.into())) {
            return None;
        }
        let reply = NamespaceReply {
            entry: contents.answer.entry.clone().map(Box::new),
            ..Default::default()
        };
        let mut found = *inner.session.identity.reply(reply).entry?;
        found.xattr_names.take_if(|_| self.detail != ReplyDetail::EntryAndXattrNames);
        let handle = FileHandle {
            capability: contents.answer.capability.clone()?,
            size: found.attributes.size,
            bfs_handle: Some(found.handle.bfs_handle.clone()),
            ..FileHandle::default()
        };
        let (entry, path) = (Entry::new(found), if base.is_none() { path } else { b"" });
        let mut file = File::unregistered(self, &handle, path, flags, entry.attributes);
        let local = Rc::new(LocalOpen {
            client: self.clone(),
            cache,
            tree: step.tree,
            handle: entry.handle.clone(),
            identity: file.identity(),
            pinned: RefCell::new(Some(contents)),
            registered: OnceCell::new(),
            registering: Semaphore::new(1),
        });
        opens.all.borrow_mut().push(Rc::downgrade(&local));
        file.local = Some(local);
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

    /// Like [`Self::on_server`], but returns `None` while the cache can answer.
    pub(crate) async fn unless_cached(&self) -> Result<Option<&Self>> {
        match &self.local {
            Some(local) => local.successor().await,
            None => Ok(Some(self)),
        }
    }
}
