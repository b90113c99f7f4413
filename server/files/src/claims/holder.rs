//! The primary's record of one holder.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bb_proto::meta::{CLAIM_RANGES_MAX, CLAIM_SILENCE, ClaimRange, SessionClient, WHOLE_FILE};
use bb_proto::{RangeSet, SessionId};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;
use bb_transport::Peer;

use super::HolderId;
use super::file::TERM_END;

/// One client's use of one file. It outlives the client's session, because a job that is suspended
/// as a whole must find its claims again.
pub(super) struct Holder {
    /// The session of its latest request.
    pub session: SessionId,
    /// 0 while it [is absent](Self::is_absent).
    pub stamp: u64,
    /// False if it may still have data from broken claims.
    pub is_unbroken: bool,
    /// The sequence number of its latest request.
    pub sequence: u64,
    /// When its claims were last renewed.
    pub seen_at: Instant,
    /// The peer of its latest request. `None` if an open or a handover has made the holder.
    pub peer: Option<Peer>,
    /// When its session's primary was last asked about its client, and the reply.
    pub inquired_at: Option<Instant>,
    pub client: Option<SessionClient>,
    /// False if it has only read. It then buffers no data, and simply ends with its term.
    pub may_write: bool,
    /// Since when a writer has been waiting for its shared claims.
    pub awaited_since: Option<Instant>,
    /// True once the log has named it as stopped.
    pub was_reported: bool,
    /// The bytes that it has been asked for, and has not released.
    pub recalled: RangeSet,
    /// The holders that wait for this one.
    pub waiters: BTreeSet<HolderId>,
    /// True if its latest request was refused in part.
    pub is_waiting: bool,
    /// True if its next watch should return at once.
    pub has_news: bool,
    /// Ends the wait of its watch.
    pub news: Notify,
}

impl Holder {
    pub fn new(session: SessionId, stamp: u64, now: Instant) -> Self {
        Self {
            session,
            stamp,
            is_unbroken: true,
            sequence: 0,
            seen_at: now,
            peer: None,
            inquired_at: None,
            client: None,
            may_write: false,
            awaited_since: None,
            was_reported: false,
            recalled: RangeSet::default(),
            waiters: BTreeSet::new(),
            is_waiting: false,
            has_news: false,
            news: Notify::new(),
        }
    }

    /// True for a holder of a former primary that has yet to reclaim. It may have any bytes.
    pub const fn is_absent(&self) -> bool {
        self.stamp == 0
    }

    pub fn note_request(&mut self, peer: &Peer, now: Instant) {
        self.seen_at = now;
        self.peer = Some(peer.clone());
        self.client = None;
        self.was_reported = false;
    }

    /// True once it can no longer use its claims.
    pub fn has_expired(&self, now: Instant) -> bool {
        now.since(self.seen_at) >= TERM_END
    }

    /// True if its claims may be broken. A holder that has lost its connection is not suspended, so
    /// that needs no [witness](bb_proto::meta::Witness), from which `break_after` comes.
    pub fn counts_as_dead(&self, break_after: Option<Duration>, now: Instant) -> bool {
        let silence = now.since(self.seen_at);
        let absence = self.peer.as_ref().and_then(|peer| peer.presence.absence(now));
        silence >= CLAIM_SILENCE
            && (break_after.is_some_and(|after| silence >= after)
                || absence.is_some_and(|absence| absence >= CLAIM_SILENCE))
    }

    pub fn wake(&mut self) {
        self.has_news = true;
        self.news.notify_all();
    }

    /// Asks the holder to release `range`.
    pub fn recall(&mut self, range: &Range<u64>) {
        if !self.recalled.contains(range) {
            self.recalled.insert(range.clone());
            self.wake();
        }
    }

    /// The recalls for a reply. The list is complete, because the holder learns from it that its
    /// shared claims have expired.
    pub fn recalls(&self) -> Vec<ClaimRange> {
        let recalls: Vec<_> =
            self.recalled.iter().take(CLAIM_RANGES_MAX + 1).map(ClaimRange::from).collect();
        if recalls.len() > CLAIM_RANGES_MAX { vec![WHOLE_FILE.into()] } else { recalls }
    }
}
