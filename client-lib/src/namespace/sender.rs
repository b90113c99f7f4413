//! Builds and sends the request of a namespace operation.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use bb_proto::Kind;
use bb_proto::meta::{self, Namespace, NamespaceOp, NamespaceReply};
use bb_proto::qos::Stamp;

use super::{ReplyDetail, Tracking};
use crate::connection::rpc::{Request, Rpc};
use crate::connection::session::Session;
use crate::error::Result;
use crate::file::consistency::O_CLOSE_TO_OPEN;
use crate::tree_cache::TreeCache;

/// Sends namespace operations in the current session.
pub(crate) struct NamespaceSender {
    rpc: Rpc,
    session: Rc<Session>,
    asks_for_claims: Cell<bool>,
    directories: OnceCell<TreeCache>,
    requests: Cell<u64>,
}

impl NamespaceSender {
    pub fn new(rpc: &Rpc, session: &Rc<Session>) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            asks_for_claims: Cell::new(false),
            directories: OnceCell::new(),
            requests: Cell::new(0),
        }
    }

    /// True if new opens are coherent.
    pub fn asks_for_claims(&self) -> bool {
        self.asks_for_claims.get()
    }

    pub fn set_asks_for_claims(&self, asks: bool) {
        self.asks_for_claims.set(asks);
    }

    /// Makes operations keep the leased directories of a mount's cache current. Only the first call
    /// has an effect.
    pub fn report_changes_to(&self, cache: TreeCache) {
        self.directories.get_or_init(|| cache);
    }

    /// Number of namespace operations and tree queries that have been sent.
    pub fn requests(&self) -> u64 {
        self.requests.get()
    }

    pub fn count_request(&self) {
        self.requests.update(|requests| requests + 1);
    }

    /// Sends a namespace operation in the current session, without session recovery.
    pub async fn send_once(
        &self,
        credentials: &meta::Credentials,
        op: NamespaceOp,
        detail: ReplyDetail,
        Tracking { holder, follows, lease }: Tracking,
    ) -> Result<NamespaceReply> {
        self.count_request();
        let number = self.session.next_sequence();
        let claims = self.asks_for_claims.get() && !is_close_to_open(&op);
        debug_assert!(
            self.session.acknowledged() < number.sequence,
            "the server must keep the result of an operation in flight"
        );
        let mut request = Namespace {
            session: number.id.0,
            sequence: number.sequence,
            acknowledged: self.session.acknowledged(),
            credentials: self.session.identity.credentials(credentials),
            owner: None,
            sent_tick: self.rpc.tick().0,
            is_retry: false,
            defers_write: true,
            with_entry: detail != ReplyDetail::Attributes,
            with_xattr_names: detail.has_xattr_names(),
            opens_ahead: detail == ReplyDetail::EntryAndOpen,
            with_directory: false,
            keeps_ctime: true,
            knows_write_back: true,
            claims,
            claims_reads: claims,
            holder,
            follows,
            directory_holder: lease.map_or(0, |(holder, _)| holder),
            leases: lease.map(|(_, directory)| Box::new(directory.into())),
            op: Some(self.session.identity.request(op)),
        };
        let change = self.directories.get().and_then(|cache| cache.begin_change(&mut request));
        let build = |is_retry| {
            request.is_retry = is_retry;
            Request::new(Kind::Namespace, meta::encode(&request))
        };
        let reply = self.rpc.call_with(self.session.partition(), build).await;
        let reply: Result<NamespaceReply> = reply.and_then(|reply| Ok(meta::decode(&reply.body)?));
        if let Some(change) = change {
            change.finish(&reply);
        }
        let reply = reply?;
        if reply.scratch_tree != 0 {
            self.session.scratch_tree.set(reply.scratch_tree);
        }
        self.rpc.payers().note_stamp(Stamp(reply.rules), self.rpc.rt().cached_now());
        Ok(self.session.identity.reply(reply))
    }
}

/// True for an open with [`O_CLOSE_TO_OPEN`].
fn is_close_to_open(op: &NamespaceOp) -> bool {
    match op {
        NamespaceOp::Open(open) => open.flags & O_CLOSE_TO_OPEN != 0,
        NamespaceOp::At(at) => at.op.as_ref().is_some_and(is_close_to_open),
        _ => false,
    }
}
