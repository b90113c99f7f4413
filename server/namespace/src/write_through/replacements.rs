//! Acts on the removal or replacement of a regular file, after the BFS has done it.
//!
//! A tool that copies a file onto itself reads the backing file, and replaces the buffered file with
//! that. The new file is then no larger than the old backing file. In that case the old file's
//! partition is asked to retain its unsynced data. See decision 75.
//!
//! The state is in memory. After a failover during the operation, the data is dropped as usual.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_bfs::FoundFile;
use bb_context::expiry_queue::{ExpiryQueue, Retention};
use bb_files::{REPLACEMENT_WAIT, fid_of};
use bb_partition::session::NamespaceIntent;
use bb_proto::meta::{
    Done, FileOwner, FileRenamed, FileRetain, FileStat, FileState, Namespace as Request,
    NamespaceOp,
};
use bb_proto::{Fid, Kind};
use bb_runtime::Instant;

use super::WriteThrough;
use super::links::created_by;
use super::pending_removals::removal_of;
use crate::access::is_regular;
use crate::duplicates::OperationId;

/// A rename does not wait longer for the partitions of its files, which may be failing over.
pub(super) const REPORT_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(500);
/// An operation that a failover interrupts leaves its victim behind, so their number has a limit.
const VICTIMS_MAX: usize = 4_096;
const VACATED: Retention = Retention { time: REPLACEMENT_WAIT, min: 0, max: 4_096 };

/// A regular file that loses its only name.
#[derive(Clone, Copy)]
pub(super) struct Victim {
    fid: Fid,
    owner: FileOwner,
    /// Its size on the BFS.
    backing_size: u64,
    /// The size on the BFS of the file that a rename puts in its place.
    successor_size: u64,
    /// Whether the buffer has a record of it with data.
    is_buffered: bool,
    /// See [`FileState::is_young_successor`].
    is_young_successor: bool,
}

#[derive(Default)]
pub(super) struct Replacements {
    /// The victims of the operations in flight.
    victims: RefCell<BTreeMap<OperationId, Victim>>,
    /// The buffered files that were just unlinked, by the hash of their path.
    vacated: RefCell<BTreeMap<u64, (Victim, Instant)>>,
    expiry: RefCell<ExpiryQueue<(u64, Instant)>>,
}

fn hash(path: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(path)
}

impl Replacements {
    /// Notes the files that an operation is about to remove and to put in its place.
    pub fn begin(
        &self,
        op_id: OperationId,
        removed: Option<&FoundFile>,
        successor: Option<&FoundFile>,
    ) {
        let mut victims = self.victims.borrow_mut();
        let is_last_name =
            |file: &&FoundFile| is_regular(&file.attributes) && file.attributes.links == 1;
        let Some(removed) = removed.filter(is_last_name) else {
            victims.remove(&op_id);
            return;
        };
        if victims.len() >= VICTIMS_MAX {
            victims.pop_first();
        }
        let victim = Victim {
            fid: fid_of(&removed.bfs_handle),
            owner: FileOwner::from(&removed.attributes),
            backing_size: removed.attributes.size,
            successor_size: successor.map_or(0, |file| file.attributes.size),
            is_buffered: false,
            is_young_successor: false,
        };
        victims.insert(op_id, victim);
    }

    /// Notes the state of an operation's victim in its partition.
    pub fn note_state(&self, op_id: OperationId, state: &FileState) {
        if let Some(victim) = self.victims.borrow_mut().get_mut(&op_id) {
            victim.is_buffered = state.known && (state.size > 0 || state.open);
            victim.is_young_successor = state.is_young_successor;
        }
    }

    /// Ends an operation, and returns its victim.
    pub fn end(&self, op_id: OperationId) -> Option<Victim> {
        self.victims.borrow_mut().remove(&op_id)
    }

    fn vacate(&self, path: &[u8], victim: Victim, now: Instant) {
        let mut vacated = self.vacated.borrow_mut();
        let key = hash(path);
        self.expiry.borrow_mut().push(now, (key, now), VACATED, |(old, at)| {
            if vacated.get(&old).is_some_and(|(_, since)| *since == at) {
                vacated.remove(&old);
            }
        });
        vacated.insert(key, (victim, now));
    }

    fn take_vacated(&self, path: &[u8], now: Instant) -> Option<Victim> {
        let mut vacated = self.vacated.borrow_mut();
        if vacated.is_empty() {
            return None;
        }
        let (victim, since) = vacated.remove(&hash(path))?;
        (now < since + REPLACEMENT_WAIT).then_some(victim)
    }
}

impl WriteThrough {
    /// Reports the effects of a successful operation on names. A failure is ignored, because the
    /// operation has taken effect.
    pub(super) async fn report_effects(
        self: &Rc<Self>,
        intent: &NamespaceIntent,
        victim: Option<Victim>,
    ) {
        let removal = victim.zip(removal_of(intent).map(|(_, path)| path));
        if let Some((victim, path)) = removal {
            if victim.backing_size > 0 {
                self.note_rotation(victim.owner.uid, path, victim.is_young_successor).await;
            }
            if victim.is_buffered && matches!(intent.request.op, Some(NamespaceOp::Unlink(_))) {
                self.replacements.vacate(path, victim, self.ctx.rt.now());
            }
        }
        self.report_new_name(intent, removal.map(|(victim, _)| victim)).await;
    }

    /// After a rename, sends the new name to the file's partition. The name labels recovered data.
    /// The report can also advance the file's kept ctime, which a stat after the rename must see.
    async fn report_new_name(self: &Rc<Self>, intent: &NamespaceIntent, victim: Option<Victim>) {
        let to = match &intent.request.op {
            Some(NamespaceOp::Rename(op)) => op.to.clone(),
            Some(NamespaceOp::Link(op)) if op.is_temporary => op.to.clone(),
            _ => return,
        };
        let Some(source) = intent.source.clone() else { return };
        let this = self.clone();
        let reported = self.ctx.rt.spawn(async move {
            let fid = fid_of(&source);
            let path = this.absolute_path(&to, &source).await;
            let has_replaced = victim.is_some_and(|victim| victim.backing_size > 0);
            let message = FileRenamed { fid: fid.into(), path, has_replaced, before: None };
            let reply = this.ctx.call_file::<_, FileState>(Kind::FileRenamed, fid, &message);
            let state = this.ctx.rt.timeout(REPORT_WAIT_MAX, reply).await.ok().and_then(Result::ok);
            let Some(victim) = victim.filter(|victim| victim.is_buffered) else { return };
            let buffered_size = state.filter(|state| state.known).map(|state| state.size);
            if buffered_size.unwrap_or(victim.successor_size) > victim.backing_size {
                return;
            }
            // A file that a racing rename has replaced in turn has lost its record, and its size.
            let is_gone = buffered_size.is_none()
                && this
                    .lookup_as_server(&to)
                    .await
                    .is_ok_and(|found| found.is_some_and(|found| found.bfs_handle != source));
            if !is_gone {
                this.set_retained(victim, true, message.path).await;
            }
        });
        let _ = self.ctx.rt.timeout(REPORT_WAIT_MAX, reported).await;
    }

    /// Retains the data of a file that was just unlinked, if the request gives its name to another.
    /// The new file's size is not known yet, so it is checked later.
    pub(super) fn check_vacated_name(self: &Rc<Self>, request: &Request) {
        let path = match &request.op {
            Some(NamespaceOp::Open(op)) if op.flags & libc::O_CREAT != 0 => &op.path[..],
            Some(NamespaceOp::Rename(op)) => &op.to[..],
            op => created_by(op.as_ref()).map_or(&[][..], |(path, _)| path),
        };
        let Some(victim) = self.replacements.take_vacated(path, self.ctx.rt.now()) else { return };
        let this = self.clone();
        let path = path.to_vec();
        self.ctx.rt.spawn(async move {
            let label = this.absolute_name(&path).await.unwrap_or_default();
            this.set_retained(victim, true, label).await;
            this.ctx.rt.sleep(REPLACEMENT_WAIT).await;
            if this.size_at(&path).await.is_some_and(|size| size > victim.backing_size) {
                this.set_retained(victim, false, Vec::new()).await;
            }
        });
    }

    /// The size of the file at `path`, with its buffered data.
    async fn size_at(&self, path: &[u8]) -> Option<u64> {
        let found = self.lookup_as_server(path).await.ok()??;
        let fid = fid_of(&found.bfs_handle);
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let state: FileState = self.ctx.call_file(Kind::FileStat, fid, &query).await.ok()?;
        Some(if state.known { state.size } else { found.attributes.size })
    }

    async fn set_retained(&self, victim: Victim, is_retained: bool, path: Vec<u8>) {
        let fid = victim.fid;
        let message =
            FileRetain { fid: fid.into(), owner: is_retained.then_some(victim.owner), path };
        if let Err(failure) = self.ctx.call_file::<_, Done>(Kind::FileRetain, fid, &message).await {
            tracing::warn!(%fid, %failure, is_retained, "cannot report the replacement of a file");
        }
    }
}
