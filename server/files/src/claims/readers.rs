//! The watches of idle readers, and the writers that are in a reader's way. See invariant 28 (readers
//! and pages).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{
    CLAIM_SILENCE, CLAIM_TERM, ReadersWatch, ReadersWatchReply, SessionClient, SessionRenew,
    WATCHED_READERS_MAX, WatchedReader,
};
use bb_proto::{Code, Failure, Fid, Kind, SessionId, partition_of_session};
use bb_runtime::Instant;
use bb_transport::Peer;
use futures_util::future::select_all;

use super::file::{FileClaims, GRACE};
use super::holder::Holder;
use super::table::ClaimTable;
use super::{Claims, HolderId};

/// Readers pause for this many times the delay that they have caused a writer. It also loses time
/// that the primary does not see, and should keep four fifths of its rate.
const PAUSE_FACTOR: u32 = 16;
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The interval at which a session's primary is asked about its client.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Limits the share of its time for which a writer waits for readers that follow it.
#[derive(Default)]
pub(super) struct Pacing {
    /// True if a reader has asked since the last pause began.
    has_reader: bool,
    paused_until: Instant,
}

impl Pacing {
    pub const fn note_reader(&mut self) {
        self.has_reader = true;
    }

    pub fn note_writer_delay(&mut self, delay: Duration, now: Instant) {
        if std::mem::take(&mut self.has_reader) {
            self.paused_until = now + (delay * PAUSE_FACTOR).min(PAUSE_MAX);
        }
    }

    /// The time for which a new read-only want must wait.
    pub fn pause(&self, now: Instant) -> Duration {
        self.paused_until.since(now)
    }
}

/// The state of a writer that is in a reader's way, and does not count as dead.
pub(super) enum Obstacle {
    Running,
    /// It has missed its term. The reader fails if the writer is still connected.
    Silent,
    /// No server has its connection: it is dead, or has been stopped since before a failover. The reader goes
    /// ahead, because the file would otherwise stay unreadable until its next write.
    Untraceable,
}

impl Obstacle {
    pub fn of(id: HolderId, writer: &Holder, now: Instant) -> Self {
        let silence = now.since(writer.seen_at);
        let is_disconnected =
            writer.peer.is_none() && writer.client == Some(SessionClient::default());
        if id == HolderId::UNKNOWN {
            if silence >= GRACE { Self::Untraceable } else { Self::Running }
        } else if is_disconnected && silence >= CLAIM_SILENCE {
            Self::Untraceable
        } else if writer.has_expired(now) {
            Self::Silent
        } else {
            Self::Running
        }
    }
}

/// Describes a silent writer that may only be stopped, once its session's primary has replied.
fn describe_if_connected(writer: &Holder, now: Instant) -> Option<String> {
    let description = writer.client.as_ref()?.description.clone();
    match &writer.peer {
        Some(peer) if peer.presence.absence(now).is_some() => None,
        Some(peer) => description.or_else(|| Some(peer.describe())),
        None => description,
    }
}

/// Calls `visit` for the holder of a watch, unless it is unknown or has a recall.
fn if_unchanged<T>(
    table: &mut ClaimTable,
    watched: &WatchedReader,
    visit: impl FnOnce(&mut Holder) -> T,
) -> Option<T> {
    let id = Some(HolderId(watched.holder)).filter(|id| id.is_valid())?;
    let holder = table.holder(watched.fid.into(), id)?;
    let is_known = !holder.may_write && holder.stamp == watched.stamp;
    (is_known && holder.recalled.is_empty()).then(|| visit(holder))
}

impl Claims {
    pub(crate) async fn serve_readers_watch(
        &self,
        peer: &Peer,
        request: &ReadersWatch,
    ) -> Result<ReadersWatchReply, Failure> {
        if !(1..=WATCHED_READERS_MAX).contains(&request.holders.len()) {
            return Err(Failure::new(Code::Invalid, "a watch has no readers, or too many"));
        }
        let now = self.ctx.rt.now();
        let renew = |watched| {
            if_unchanged(&mut self.table.borrow_mut(), watched, |holder| {
                holder.note_request(peer, now);
                holder.news.notified()
            })
        };
        let news: Vec<_> = request.holders.iter().filter_map(renew).collect();
        if news.len() == request.holders.len() {
            let wait = Duration::from_millis(request.wait_ms.into()).min(CLAIM_TERM);
            // The reply renews the claims, with or without news.
            let _ = self.ctx.rt.timeout(wait, select_all(news)).await;
        }
        let mut table = self.table.borrow_mut();
        // A holder may have released its recalled bytes meanwhile, by a request that renewed it.
        let is_renewed = |watched| if_unchanged(&mut table, watched, |_| ()).is_some();
        Ok(ReadersWatchReply { is_renewed: request.holders.iter().map(is_renewed).collect() })
    }

    /// Makes the readers of a file drop their caches, after a change that no claim has covered.
    pub(crate) fn recall_readers(&self, fid: Fid) {
        self.table.borrow_mut().change_existing(fid, FileClaims::recall_shared);
    }

    /// The same for all holders, after the file has changed on the backing file system.
    pub(crate) fn recall_holders(&self, fid: Fid) {
        self.table.borrow_mut().change_existing(fid, FileClaims::recall_holders);
    }

    /// Describes one of these silent writers that is still connected, and logs it once.
    pub(super) fn find_stopped(
        self: &Rc<Self>,
        fid: Fid,
        silent: &BTreeSet<HolderId>,
    ) -> Option<String> {
        let now = self.ctx.rt.now();
        let mut stopped = None;
        for id in silent {
            let mut table = self.table.borrow_mut();
            let Some(holder) = table.holder(fid, *id) else { continue };
            if holder.inquired_at.is_none_or(|at| now.since(at) >= INQUIRY_INTERVAL) {
                holder.inquired_at = Some(now);
                self.ctx.rt.spawn(self.clone().inquire(fid, *id, holder.session));
            }
            let Some(writer) = describe_if_connected(holder, now) else { continue };
            if !std::mem::replace(&mut holder.was_reported, true) {
                tracing::warn!(%fid, %writer, "a writer does not respond; reads of its data fail");
            }
            stopped = Some(writer);
        }
        stopped
    }

    /// Asks the primary of a session about its client. Without a reply, the client is unknown, because
    /// readers must not wait for ever.
    pub(super) async fn client_of(&self, session: SessionId) -> SessionClient {
        let partition = partition_of_session(session, self.ctx.shared.map().partition_count());
        let request = SessionRenew { session: session.0, ..SessionRenew::default() };
        self.ctx.call(Kind::SessionClient, partition, &request).await.unwrap_or_default()
    }

    /// Records the client of a holder.
    async fn inquire(self: Rc<Self>, fid: Fid, id: HolderId, session: SessionId) {
        let reply = self.client_of(session).await;
        if let Some(holder) = self.table.borrow_mut().holder(fid, id) {
            holder.client = Some(reply);
        }
    }
}
