//! The claims on all files of a shard, and the limits of their memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::{CLAIM_RANGES_MAX, CLAIM_SILENCE, ClaimHandover, FormerHolder, WHOLE_FILE};
use bb_proto::{ConfigNumber, Fid, PartitionId, SessionId};
use bb_runtime::Instant;

use super::HolderId;
use super::file::{FileClaims, GRACE};
use super::holder::Holder;

/// A new cluster's first primary has this tenure. No other has granted claims before it.
const FIRST_TENURE: u64 = 2;
/// The limits of [`FileClaims::weight`]. One unit takes about 100 bytes.
const FILE_WEIGHT_MAX: usize = 1 << 19;
const SHARD_WEIGHT_MAX: usize = 1 << 20;
/// The claims of a killed program stay until they are in the way, or for this long. A suspended
/// job looks the same.
const ABANDONED_AFTER: Duration = Duration::from_secs(7 * 86_400);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The number of broken holders that are remembered.
const BROKEN_MAX: usize = 4_096;

/// The times of a partition that this shard serves.
struct Tenure {
    /// The end of the wait for holders that are in no list, as after a crash. It concerns all files.
    grace_until: Instant,
    /// The files that were created during the grace period.
    new_files: BTreeSet<Fid>,
    /// The files that may have a stopped holder that is in no list. A file leaves this set when it
    /// gets [`HolderId::UNKNOWN`] as a holder.
    inherited: BTreeSet<Fid>,
    next_sweep: Instant,
}

/// The claims on the files whose records a shard has.
#[derive(Default)]
pub(crate) struct ClaimTable {
    files: BTreeMap<Fid, Box<FileClaims>>,
    weight: usize,
    tenures: BTreeMap<PartitionId, Tenure>,
    /// The lists of the primaries that are about to hand over to this shard.
    handovers: BTreeMap<PartitionId, ClaimHandover>,
    /// The number of truncates that keep a file from new claims.
    exclusions: BTreeMap<Fid, u32>,
    /// The files for which a fence is running.
    pub(super) fencing: BTreeSet<Fid>,
    /// The latest broken holders. A file's record, which shows its fences, may be evicted.
    broken: VecDeque<(Fid, HolderId)>,
}

impl ClaimTable {
    /// Starts the grace period of a newly served partition, whose files `is_here` selects. Its
    /// tenure began with the configuration `since`, and the files in `recorded` have a record.
    pub(super) fn begin_grace(
        &mut self,
        id: PartitionId,
        since: Option<u64>,
        is_here: impl Fn(Fid) -> bool,
        recorded: impl Iterator<Item = Fid>,
        now: Instant,
    ) {
        self.remove_files(is_here);
        // In any configuration between the two, a primary may have granted more.
        let is_adjacent = |list: &ClaimHandover| list.config.checked_add(1) == since;
        let handover = self.handovers.remove(&id).filter(is_adjacent);
        let grace = match &handover {
            Some(list) => Duration::from_millis(list.incomplete_ms.into()).min(GRACE),
            None if since == Some(FIRST_TENURE) => Duration::ZERO,
            None => GRACE,
        };
        let is_complete = handover.as_ref().is_some_and(|list| list.is_complete);
        for former in handover.iter().flat_map(|list| &list.holders) {
            self.change(former.fid.into(), |file| {
                let id = HolderId(former.holder);
                if former.is_reader {
                    // Its watch finds another stamp, so it drops its pages and ends.
                    file.add_reader(id, SessionId(former.session), 1, now);
                    return file.holder(id).recall(&WHOLE_FILE);
                }
                let holder = file.add_absent(id, SessionId(former.session), now);
                holder.sequence = former.sequence;
                holder.is_unbroken = former.is_unbroken;
            });
        }
        let tenure = Tenure {
            grace_until: now + grace,
            new_files: BTreeSet::new(),
            inherited: if is_complete { BTreeSet::new() } else { recorded.collect() },
            next_sweep: now + SWEEP_INTERVAL,
        };
        self.tenures.insert(id, tenure);
    }

    /// True if the file may have a holder of a former primary, for which it has no entry yet.
    pub(super) fn is_inherited(&self, partition: PartitionId, fid: Fid) -> bool {
        self.tenures.get(&partition).is_some_and(|tenure| tenure.inherited.contains(&fid))
    }

    /// Gives an inherited file its entry for unknown holders, which only a fence removes.
    pub(super) fn enter_unknown_holders(&mut self, partition: PartitionId, fid: Fid) {
        let Some(tenure) = self.tenures.get_mut(&partition) else { return };
        let is_forgotten =
            Mutant::ForgetUnknownHolders.is_active() || Mutant::ClaimDuringGrace.is_active();
        if !tenure.inherited.remove(&fid) || is_forgotten {
            return;
        }
        let grace_began = tenure.grace_until.since(Instant::ZERO).saturating_sub(GRACE);
        self.change(fid, |file| {
            _ = file.add_absent(HolderId::UNKNOWN, SessionId(0), Instant::ZERO + grace_began);
        });
    }

    pub(super) fn note_handover(&mut self, partition: PartitionId, mut handover: ClaimHandover) {
        if Mutant::ForgetFormerHolders.is_active() {
            handover.holders.clear();
            handover.incomplete_ms = 0;
        }
        self.handovers.insert(partition, handover);
    }

    /// Takes the overwritten files from the list for a partition that is about to be served.
    pub(super) fn take_overwritten(&mut self, partition: PartitionId) -> Vec<Fid> {
        let list =
            self.handovers.get_mut(&partition).map(|list| std::mem::take(&mut list.overwritten));
        list.into_iter().flatten().map(Fid::from).collect()
    }

    pub(super) fn forget_handover(&mut self, partition: PartitionId) {
        self.handovers.remove(&partition);
    }

    /// The list for the next primary of a partition, which is in the configuration `config`.
    pub(super) fn handover_of(
        &self,
        partition: PartitionId,
        config: ConfigNumber,
        is_here: impl Fn(Fid) -> bool,
        now: Instant,
    ) -> Option<ClaimHandover> {
        let tenure = self.tenures.get(&partition)?;
        let mut holders = Vec::new();
        let mut readers = Vec::new();
        for (fid, file) in self.files.iter().filter(|(fid, _)| is_here(**fid)) {
            for (id, holder) in &file.holders {
                let former = FormerHolder {
                    fid: (*fid).into(),
                    holder: id.0,
                    sequence: holder.sequence,
                    is_unbroken: holder.may_write
                        && holder.is_unbroken
                        && !self.was_broken(*fid, *id),
                    session: holder.session.0,
                    is_reader: !holder.may_write,
                };
                if holder.may_write {
                    holders.push(former);
                } else if !holder.has_expired(now) && !Mutant::ForgetFormerReaders.is_active() {
                    readers.push(former);
                }
            }
        }
        if holders.len() + readers.len() > CLAIM_RANGES_MAX {
            readers.dedup_by_key(|reader| reader.fid);
            readers.iter_mut().for_each(|reader| reader.holder = HolderId::FORMER_READERS.0);
        }
        holders.extend(readers);
        let incomplete_ms = tenure.grace_until.since(now).as_micros().div_ceil(1_000);
        Some(ClaimHandover {
            config: config.0,
            holders,
            incomplete_ms: u32::try_from(incomplete_ms).unwrap_or(u32::MAX),
            is_complete: tenure.inherited.is_empty(),
            overwritten: Vec::new(),
        })
    }

    /// Exempts a file that has just been created from the grace period.
    pub(super) fn note_created(&mut self, partition: PartitionId, fid: Fid, now: Instant) {
        match self.tenures.get_mut(&partition) {
            Some(tenure) if now < tenure.grace_until => _ = tenure.new_files.insert(fid),
            Some(tenure) => tenure.new_files.clear(),
            None => {}
        }
    }

    /// True if the file may have a running holder that is in no list, and has yet to reclaim.
    pub(super) fn is_in_grace(&self, partition: PartitionId, fid: Fid, now: Instant) -> bool {
        let Some(tenure) = self.tenures.get(&partition) else { return false };
        now < tenure.grace_until
            && !tenure.new_files.contains(&fid)
            && !Mutant::ClaimDuringGrace.is_active()
    }

    pub(super) fn get(&self, fid: Fid) -> Option<&FileClaims> {
        self.files.get(&fid).map(Box::as_ref)
    }

    pub(super) fn holder(&mut self, fid: Fid, id: HolderId) -> Option<&mut Holder> {
        self.files.get_mut(&fid)?.holders.get_mut(&id)
    }

    /// Changes the claims on a file. Its entry exists for as long as it has a holder.
    pub(super) fn change<T>(&mut self, fid: Fid, change: impl FnOnce(&mut FileClaims) -> T) -> T {
        let file = self.files.entry(fid).or_default();
        self.weight -= file.weight();
        let result = change(file);
        self.weight += file.weight();
        if file.holders.is_empty() {
            assert_eq!(file.weight(), 0, "every claim has a holder");
            self.files.remove(&fid);
        }
        result
    }

    /// Like [`Self::change`], if the file has a holder.
    pub(super) fn change_existing(&mut self, fid: Fid, change: impl FnOnce(&mut FileClaims)) {
        if self.files.contains_key(&fid) {
            self.change(fid, change);
        }
    }

    /// Frees the memory of the readers that have ended without a word.
    pub(super) fn remove_expired_readers(&mut self, now: Instant) {
        for fid in Vec::from_iter(self.files.keys().copied()) {
            self.change(fid, |file| file.remove_expired_readers(now));
        }
    }

    /// Forgets the claims on a deleted file.
    pub fn remove_file(&mut self, fid: Fid) {
        self.weight -= self.files.remove(&fid).map_or(0, |file| file.weight());
    }

    fn remove_files(&mut self, is_removed: impl Fn(Fid) -> bool) {
        for (_, file) in self.files.extract_if(.., |fid, _| is_removed(*fid)) {
            self.weight -= file.weight();
        }
    }

    pub(super) fn has_room(&self, fid: Fid) -> bool {
        self.weight < SHARD_WEIGHT_MAX
            && self.get(fid).map_or(0, FileClaims::weight) < FILE_WEIGHT_MAX
    }

    pub(super) fn is_excluded(&self, fid: Fid) -> bool {
        self.exclusions.contains_key(&fid)
    }

    pub(super) fn begin_exclusion(&mut self, fid: Fid) {
        *self.exclusions.entry(fid).or_default() += 1;
    }

    pub(super) fn end_exclusion(&mut self, fid: Fid) {
        let count = self.exclusions.get_mut(&fid).expect("the exclusion has begun");
        *count -= 1;
        if *count == 0 {
            self.exclusions.remove(&fid);
            if let Some(file) = self.files.get_mut(&fid) {
                file.wake_waiting();
            }
        }
    }

    pub(super) fn note_broken(&mut self, fid: Fid, holders: &[HolderId]) {
        self.broken.extend(holders.iter().map(|holder| (fid, *holder)));
        self.broken.drain(..self.broken.len().saturating_sub(BROKEN_MAX));
    }

    pub(super) fn was_broken(&self, fid: Fid, holder: HolderId) -> bool {
        self.broken.contains(&(fid, holder))
    }

    /// Returns true once per interval for each partition.
    pub(super) fn begin_sweep(&mut self, partition: PartitionId, now: Instant) -> bool {
        let due = self.tenures.get_mut(&partition).filter(|tenure| tenure.next_sweep <= now);
        due.map(|tenure| tenure.next_sweep = now + SWEEP_INTERVAL).is_some()
    }

    /// The files whose holders have all been silent for so long that their memory is worth more.
    pub(super) fn abandoned(&self, now: Instant) -> Vec<Fid> {
        let silence = if self.weight < SHARD_WEIGHT_MAX { ABANDONED_AFTER } else { CLAIM_SILENCE };
        let is_abandoned = |file: &FileClaims| {
            file.holders.values().all(|holder| now.since(holder.seen_at) >= silence)
        };
        self.files.iter().filter(|(_, file)| is_abandoned(file)).map(|(fid, _)| *fid).collect()
    }
}
