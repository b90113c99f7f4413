//! The opens that the servers know, and the requests that depend on them or on the session. Such
//! a request is repeated after its session or its open has been replaced.

mod reclaim;
mod recovery;
mod reopen;

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::Poll;

use bb_proto::meta::{self, FileSize, FileStat, FileState, NamespaceOp, NamespaceReply};
use bb_proto::{Kind, RegionIndex};
use bb_runtime::Instant;
use bb_runtime::sync::Semaphore;

use self::reclaim::open_request;
use crate::claims::Holders;
use crate::connection::rpc::{Request, Rpc};
use crate::connection::session::Session;
use crate::error::Result;
use crate::file::inode::{Inode, InodeOpen, RUN_REGIONS};
use crate::file::table::InodeTable;
use crate::namespace::sender::NamespaceSender;
use crate::namespace::{ReplyDetail, Tracking};
use crate::options::ClientOptions;

pub(crate) use self::reclaim::reclaim_opens;

/// Maximum number of background closes. Beyond it, a close waits for its reply.
const BACKGROUND_CLOSES_MAX: u32 = 64;
/// Maximum attempts of a size query whose replies are reordered.
const SIZE_ATTEMPTS: u32 = 4;

/// Keeps the session and the opens of one client valid.
pub(crate) struct OpenFiles {
    rpc: Rpc,
    session: Rc<Session>,
    options: Rc<ClientOptions>,
    inodes: Rc<InodeTable>,
    namespace: Rc<NamespaceSender>,
    /// They take the claim that a reopen brings.
    holders: Weak<Holders>,
    /// Held while the session is replaced or files are reopened.
    recovering: Semaphore,
    /// Number of background closes in flight.
    background_closes: Cell<u32>,
    /// Each truncate in flight has a clone.
    truncates: Rc<()>,
}

impl OpenFiles {
    pub fn new(
        rpc: &Rpc,
        session: &Rc<Session>,
        options: &Rc<ClientOptions>,
        inodes: &Rc<InodeTable>,
        namespace: &Rc<NamespaceSender>,
        holders: Weak<Holders>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            options: options.clone(),
            inodes: inodes.clone(),
            namespace: namespace.clone(),
            holders,
            recovering: Semaphore::new(1),
            background_closes: Cell::new(0),
            truncates: Rc::default(),
        }
    }

    /// Counts a truncate as in flight until the result is dropped. The primary recalls no claim of
    /// the truncating session, so only this tells the session's reads that the size may be stale.
    pub fn begin_truncate(&self) -> Rc<()> {
        self.truncates.clone()
    }

    /// True if a truncate is in flight. That of an open has no known file until its reply arrives.
    pub fn is_truncating(&self) -> bool {
        Rc::strong_count(&self.truncates) > 1
    }

    /// Sends a namespace operation, even if a cached tree has the answer.
    pub async fn send_namespace_op(
        self: &Rc<Self>,
        credentials: &meta::Credentials,
        op: NamespaceOp,
        detail: ReplyDetail,
    ) -> Result<NamespaceReply> {
        self.send_with(credentials, &|| op.clone(), detail, Tracking::default()).await
    }

    /// Sends the operation that `op` builds, once for each session that it takes.
    pub async fn send_with(
        self: &Rc<Self>,
        credentials: &meta::Credentials,
        op: &impl Fn() -> NamespaceOp,
        detail: ReplyDetail,
        tracking: Tracking,
    ) -> Result<NamespaceReply> {
        loop {
            let session = self.session.id();
            match self.namespace.send_once(credentials, op(), detail, tracking).await {
                Err(error) if self.recover_session(&error, session).await => {}
                result => return result,
            }
        }
    }

    /// Queries the size and truncate epoch. Retries if a different reply arrived meanwhile, because
    /// either one may be the older.
    pub async fn query_size(&self, inode: &Rc<Inode>) -> Result<FileState> {
        let mut attempt = 0;
        loop {
            let body = FileStat { fid: inode.fid.into(), ..FileStat::default() };
            let request = Request::new(Kind::FileStat, meta::encode(&body));
            let sent_at = self.rpc.rt().now();
            let reply = self.rpc.call(self.rpc.record_partition(inode.fid), &request).await?;
            let state: FileState = meta::decode(&reply.body)?;
            inode.size_requested_at.set(sent_at);
            let reordered = sent_at < inode.size_updated_at.get()
                && state.size != inode.size_acknowledged.get();
            if state.known {
                inode.apply_state(&state, sent_at, self.rpc.rt().now());
            }
            attempt += 1;
            if !reordered || attempt == SIZE_ATTEMPTS {
                return Ok(state);
            }
        }
    }

    /// Queries the size if the cached one is older than `map_age_max`.
    pub async fn revalidate_size(&self, inode: &Rc<Inode>) -> Result<()> {
        let requested_at = inode.size_requested_at.get();
        if requested_at == Instant::ZERO
            || self.rpc.rt().now().since(requested_at) >= self.options.map_age_max
        {
            self.query_size(inode).await?;
        }
        Ok(())
    }

    /// Raises the size, or makes the name durable.
    pub async fn update_size(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        size: u64,
        durable_name: bool,
    ) -> Result<FileState> {
        loop {
            let capability = inode.write_capability.get();
            let body = meta::encode(&FileSize {
                capability: (&capability).into(),
                epoch: inode.epoch.get().0,
                size,
                append: 0,
                durable_name,
                // Tells a restarted server that the file is open here.
                open_id: inode.opens.borrow().first().map_or(0, |open| open.open_id.get()),
                mtime_ns: inode.mtime_ns.get(),
                ends_holder: 0,
                reads: None,
            });
            let request = Request::new(Kind::FileSize, body);
            let sent_at = self.rpc.rt().now();
            match self.rpc.call(self.rpc.record_partition(inode.fid), &request).await {
                Ok(reply) => {
                    let state: FileState = meta::decode(&reply.body)?;
                    inode.apply_state(&state, sent_at, self.rpc.rt().now());
                    return Ok(state);
                }
                Err(error) if self.renew_capability(&error, inode, capability.session).await => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Registers a region, and those before it in its run, before the first commit there.
    pub async fn register(self: &Rc<Self>, inode: &Rc<Inode>, region: RegionIndex) -> Result<()> {
        let run = region.0 / RUN_REGIONS;
        let index = region.0 % RUN_REGIONS;
        if inode.runs.borrow().get(&run).is_some_and(|regions| index < *regions) {
            return Ok(());
        }
        // Doubling: a file that grows registers ten times in a run, a small one only itself.
        let regions = (index + 1).next_power_of_two();
        loop {
            let capability = inode.write_capability.get();
            let session = capability.session;
            let body =
                meta::encode(&meta::FileRegions { capability: (&capability).into(), run, regions });
            match self
                .rpc
                .call(self.rpc.record_partition(inode.fid), &Request::new(Kind::FileRegions, body))
                .await
            {
                Ok(_) => break,
                Err(error) if self.renew_capability(&error, inode, session).await => {}
                Err(error) => return Err(error),
            }
        }
        let mut runs = inode.runs.borrow_mut();
        let known = runs.entry(run).or_default();
        *known = regions.max(*known);
        Ok(())
    }

    /// Closes an open that has no size or mtime to send, without waiting for the reply. If the request
    /// is lost, the open ends with the session. The holder `ends_holder` ends too, unless that is 0.
    pub async fn close_in_background(
        self: Rc<Self>,
        inode: &Inode,
        opened: &InodeOpen,
        ends_holder: u64,
    ) {
        let fid = inode.fid;
        let request = open_request(inode, opened, Kind::FileClose, ends_holder);
        let in_flight = self.background_closes.replace(self.background_closes.get() + 1);
        let rt = self.rpc.rt().clone();
        let mut sent = bb_runtime::boxed(|| async move {
            if let Err(error) = self.rpc.call(self.rpc.record_partition(fid), &request).await {
                tracing::debug!(%fid, %error, "background close failed");
            }
            self.background_closes.set(self.background_closes.get() - 1);
        });
        if in_flight >= BACKGROUND_CLOSES_MAX {
            return sent.await;
        }
        // Send the request now: the caller may not drive the executor again for a while.
        let begun = poll_fn(|context| Poll::Ready(sent.as_mut().poll(context)));
        if begun.await.is_pending() {
            rt.spawn_boxed(sent);
        }
    }
}
