//! Runs the keeps of this node. A runner stores nothing, so another node can take over at any time.
//!
//! A *round* walks the directory, and adjusts the keep's room to the files that it has found. If it
//! had to leave files out, it walks again. A new keep has no room, so its first walk only measures.

use std::pin::pin;
use std::time::Duration;

use bb_bfs::{BfsError, confirmed};
use bb_cluster::{
    Annex, ClusterMap, Command, Footprint, Keep, KeepChange, KeepEnd, Measurement, Shares,
};
use bb_context::event_queue::unix_ms;
use bb_files::context::to_failure;
use bb_health::text::counted;
use bb_proto::keep::{KeepFigures, KeepSurvey, KeepWalk};
use bb_proto::meta::Credentials;
use bb_proto::{Failure, Kind};
use bb_residency::{Room, room_of};
use futures_util::future::select;

use super::walk::{Tally, Walk};
use super::{KeepRegistry, reason};

/// How often a node looks at the annex. A command waits for this.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause between two rounds.
const PAUSE_MIN: Duration = Duration::from_secs(30);
/// The pause for each call on the BFS, which limits a keep to 200 calls per second on average.
const PAUSE_PER_CALL: Duration = Duration::from_millis(5);
/// How long a waiting command can fetch the reason for the end of a keep.
const REASON_RETENTION: Duration = Duration::from_secs(60);

/// The node that runs a keep. It is the primary of a partition, so a failover moves the keep too.
pub(super) fn node_of(map: &ClusterMap, id: u64) -> Option<u32> {
    let index = id.checked_rem(map.partitions.len() as u64)?;
    Some(map.partitions.get(usize::try_from(index).ok()?)?.primary)
}

/// Why a round has no result.
enum Stop {
    /// The keep must end.
    End(Ending),
    /// A later round tries again.
    Failure(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

/// Why a runner ends its keep.
struct Ending {
    /// For the event log.
    cause: &'static str,
    /// For a waiting command.
    failure: Failure,
    /// See [`KeepEnd::expired_ms`].
    expired_ms: Option<u64>,
}

/// The state that lasts from one round to the next.
#[derive(Default)]
struct History {
    /// The files that the last walk has kept.
    kept: Footprint,
    /// The calls on the BFS since the last pause.
    calls: u32,
}

impl KeepRegistry {
    /// Starts the runners of this node's keeps, in an endless loop.
    pub(crate) async fn supervise(self) {
        self.membership.joined().await;
        loop {
            for keep in &self.ctx.shared.annex().keeps {
                if self.is_own(keep.id) && !self.runners.borrow().contains_key(&keep.id) {
                    let uid = Some(keep.user.uid);
                    let figures = KeepFigures { id: keep.id, uid, ..KeepFigures::default() };
                    self.runners.borrow_mut().insert(keep.id, figures);
                    self.ctx.rt.spawn(Box::pin(self.clone().run(keep.id)));
                }
            }
            self.ctx.rt.sleep(POLL_INTERVAL).await;
        }
    }

    fn is_own(&self, id: u64) -> bool {
        node_of(&self.ctx.shared.map(), id) == Some(self.ctx.shared.node.0)
    }

    pub(super) fn publish(&self, id: u64, change: impl FnOnce(&mut KeepFigures)) {
        if let Some(figures) = self.runners.borrow_mut().get_mut(&id) {
            change(figures);
        }
    }

    async fn run(self, id: u64) {
        let ending = select(pin!(self.watch(id)), pin!(self.repeat(id))).await.factor_first().0;
        if let Some(Ending { cause, failure, expired_ms }) = ending {
            // A failed attempt may have taken effect, and a waiting command then needs the reason.
            while self.is_own(id)
                && let Err(failure) = self.end(KeepEnd { id, expired_ms }, cause).await
            {
                tracing::debug!(id, %failure, "cannot end a keep; will retry");
                self.ctx.rt.sleep(POLL_INTERVAL).await;
            }
            if self.ctx.shared.annex().has_keep_ended(id) {
                let failure = Some(failure);
                let result = KeepWalk { revision: u64::MAX, failure, ..KeepWalk::default() };
                self.publish(id, |figures| figures.loaded = Some(result));
                self.ctx.rt.sleep(REASON_RETENTION).await;
            }
        }
        self.runners.borrow_mut().remove(&id);
    }

    /// Returns when the keep has expired, has ended, or belongs to another node.
    async fn watch(&self, id: u64) -> Option<Ending> {
        loop {
            let expires_ms =
                self.ctx.shared.annex().keep(id).filter(|_| self.is_own(id))?.expires_ms;
            if expires_ms <= unix_ms(&self.ctx.rt) {
                let failure = Failure::errno(libc::ETIME, "its time ended during the load");
                return Some(Ending { cause: "expired", failure, expired_ms: Some(expires_ms) });
            }
            self.ctx.rt.sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a round after each pause, and at once after a renewal.
    async fn repeat(&self, id: u64) -> Option<Ending> {
        let mut history = History::default();
        loop {
            let keep = self.ctx.shared.annex().keep(id)?.clone();
            let revision = keep.revision;
            let result = match self.round(keep, &mut history).await {
                Ok(walk) => walk,
                Err(Stop::End(ending)) => return Some(ending),
                Err(Stop::Failure(failure)) => {
                    tracing::debug!(id, %failure, "cannot load a kept directory; will retry");
                    let why = format!("{}; the servers will try again", reason(&failure));
                    let last = self.runners.borrow().get(&id)?.loaded.clone().unwrap_or_default();
                    KeepWalk { failure: Some(Failure::errno(libc::EAGAIN, why)), ..last }
                }
            };
            self.publish(id, |figures| figures.loaded = Some(KeepWalk { revision, ..result }));
            let pause = PAUSE_MIN.max(PAUSE_PER_CALL * std::mem::take(&mut history.calls));
            let due = self.ctx.rt.now() + pause;
            while self.ctx.rt.now() < due && self.ctx.shared.annex().keep(id)?.revision == revision
            {
                self.ctx.rt.sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn round(&self, mut keep: Keep, history: &mut History) -> Result<KeepWalk, Stop> {
        keep.path = self.locate(&keep).await?;
        // The walk starts at the handle, so it does not check the directories above.
        match self.check_listing(&keep.user, &keep.path).await {
            Err(BfsError::Errno(libc::EACCES)) => {
                let cause = "its user may no longer read the directory";
                let failure = Failure::errno(libc::EACCES, cause);
                return Err(Stop::End(Ending { cause, failure, expired_ms: None }));
            }
            // The directory may have moved to a path that the file system does not report.
            Ok(()) | Err(BfsError::Errno(_)) => {}
            Err(error) => return Err(to_failure(&error).into()),
        }
        let mut tally = self.walk(&keep, history).await?;
        let needed = tally.found;
        let before = keep.reserved.unwrap_or_default();
        let room = self.room_for(&keep).await?;
        keep.reserved = self.reserve(&keep, needed, room.with_other_keeps()).await?;
        let shortage = || room.describe_shortage(needed);
        let Some(reserved) = keep.reserved else {
            let failure = Failure::errno(libc::ENOSPC, format!("it does not fit: {}", shortage()));
            return Err(Stop::End(Ending { cause: "it does not fit", failure, expired_ms: None }));
        };
        if tally.kept != needed {
            // Without more room, the files that are gone must make way for the new ones.
            if reserved.fits(before) {
                self.release_others(&keep, &tally).await?;
            }
            tally = self.walk(&keep, history).await?;
        }
        self.release_others(&keep, &tally).await?;
        if reserved != needed {
            let why = format!("only a part of it is kept: {}", shortage());
            tally.counts.failure = Some(Failure::errno(libc::ENOSPC, why));
        }
        Ok(tally.counts)
    }

    async fn walk(&self, keep: &Keep, history: &mut History) -> Result<Tally, Failure> {
        let walk = Walk::new(self, keep, history.kept);
        let result = Box::pin(walk.run()).await;
        let tally = walk.into_tally();
        history.calls = history.calls.saturating_add(tally.calls);
        result?;
        history.kept = tally.kept;
        Ok(tally)
    }

    async fn room_for(&self, keep: &Keep) -> Result<KeepRoom, Failure> {
        let uid = keep.user.uid;
        let space = room_of(&self.ctx, uid).await?;
        let annex = self.ctx.shared.annex();
        let reserved = |keep: &Keep| keep.reserved.unwrap_or_default();
        let others = annex.keeps.iter().filter(|other| other.id != keep.id);
        let files_max = self.ctx.shared.map().kept_files_max(self.metadata_bytes_max);
        Ok(KeepRoom {
            space: space.without(annex.keep(keep.id).map_or(0, |own| reserved(own).bytes)),
            files_max: Shares::of_table(
                files_max,
                if self.ctx.bfs.is_single_user() { 0 } else { uid },
            ),
            files: Shares::sum(
                uid,
                others.clone().map(|other| (other.user.uid, reserved(other).files)),
            ),
            others: others.map(reserved).fold(Footprint::default(), Footprint::plus),
        })
    }

    /// Returns the keep's room afterwards.
    async fn reserve(
        &self,
        keep: &Keep,
        needed: Footprint,
        limit: Footprint,
    ) -> Result<Option<Footprint>, Failure> {
        let measurement = Measurement { id: keep.id, path: keep.path.clone(), needed, limit };
        let annex = self.ctx.shared.annex();
        let mut next = Annex::clone(&annex);
        next.measure_keep(&measurement);
        // Most rounds change nothing. A refusal must not rest on an old annex.
        if next.keeps != annex.keeps || keep.reserved.is_none() {
            self.membership.change_annex(&Command::keep(KeepChange::Measure(measurement))).await?;
        }
        Ok(self.ctx.shared.annex().keep(keep.id).and_then(|keep| keep.reserved))
    }

    /// Makes the primaries release the files that a complete walk has left out.
    async fn release_others(&self, keep: &Keep, tally: &Tally) -> Result<(), Failure> {
        self.ctx.broadcast(Kind::KeepSurvey, &KeepSurvey { keep: keep.id, walk: tally.began }).await
    }

    /// The directory's present path. Some file systems find none for a handle, and the last known one
    /// then stays.
    async fn locate(&self, keep: &Keep) -> Result<Vec<u8>, Stop> {
        let bfs = &*self.ctx.bfs;
        if let Some((path, _)) = self.ctx.locate(&keep.root).await {
            return Ok(path);
        }
        match self.ctx.retry_if_stale(|| bfs.stat(&keep.root)).await {
            Ok(attributes) if attributes.links > 0 => return Ok(keep.path.clone()),
            Ok(_) | Err(BfsError::Errno(libc::ESTALE)) => {}
            Err(error) => return Err(to_failure(&error).into()),
        }
        // `ESTALE` alone does not prove a removal.
        match confirmed(bfs, bfs.lookup(&Credentials::default(), &keep.path, true).await).await {
            Ok(found) if found.bfs_handle == keep.root => Ok(keep.path.clone()),
            Ok(_) | Err(BfsError::Errno(libc::ENOENT | libc::ENOTDIR)) => {
                let cause = "the directory was removed";
                let failure = Failure::errno(libc::ENOENT, cause);
                Err(Stop::End(Ending { cause, failure, expired_ms: None }))
            }
            Err(error) => Err(to_failure(&error).into()),
        }
    }
}

/// The room that the other reservations leave for a keep.
struct KeepRoom {
    space: Room,
    files_max: Shares,
    /// The files of the other keeps.
    files: Shares,
    others: Footprint,
}

impl KeepRoom {
    /// See [`Measurement::limit`].
    fn with_other_keeps(&self) -> Footprint {
        let files = self.files_max.minus(self.files).least();
        Footprint { bytes: self.space.left().least(), files }.plus(self.others)
    }

    fn describe_shortage(&self, needed: Footprint) -> String {
        let files_left = self.files_max.minus(self.files).least();
        if needed.files <= files_left {
            return self.space.describe_shortage(needed.bytes);
        }
        let files = counted(needed.files, "file");
        format!("it has {files}, and the servers' metadata has room for {files_left} more of yours")
    }
}
