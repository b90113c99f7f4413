//! Serves the requests of holders.

use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::check_capability;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::record::FileRecord;
use bb_partition::replication::role::Phase;
use bb_proto::meta::{
    CLAIM_RANGES_MAX, CLAIM_TERM, CLAIM_WANTS_MAX, ClaimMode, ClaimRange, ClaimReply, ClaimRequest,
    ClaimWant, ClaimWatch, ClaimedSize, FileOpen, PCapability,
};
use bb_proto::{Capability, Code, Failure, Fid, Rights, SessionId};
use bb_transport::Peer;

use super::file::{Conditions, FileClaims};
use super::{Claims, HolderId};
use crate::opens::Open;
use crate::records::stale;

/// True for a writer that has chosen close-to-open consistency, or otherwise opens without claims.
pub(crate) const fn writes_unclaimed(rights: Rights) -> bool {
    rights.after_exchange().allows(Rights::WRITE) && !rights.allows(Rights::CLAIM)
}

/// True if an open with these rights may have exclusive claims.
const fn claims_writes(rights: Rights) -> bool {
    rights.after_exchange().allows(Rights::CLAIM.with(Rights::WRITE))
}

/// True unless a reader may send the request.
fn is_of_writer(request: &ClaimRequest) -> bool {
    let is_of_reader = |want: &ClaimWant| {
        want.is_read_only && matches!(want.mode(), ClaimMode::Check | ClaimMode::Read)
    };
    request.reclaim.is_some()
        || !request.ahead.is_empty()
        || !request.wants.iter().all(is_of_reader)
}

impl Claims {
    /// Checks the capability of a request for the holder `id`, which `may_write` or has written.
    fn check_holder(
        &self,
        capability: &PCapability,
        id: HolderId,
        may_write: bool,
        peer: &Peer,
    ) -> Result<Capability, Failure> {
        let capability = Capability::from(capability);
        check_capability(&self.ctx.shared, &capability, Rights(0), peer)?;
        if !id.is_valid() {
            return Err(Failure::new(Code::Invalid, "a claim request has an invalid holder"));
        }
        let mut table = self.table.borrow_mut();
        let has_written = table.holder(capability.fid, id).is_some_and(|holder| holder.may_write);
        let is_reader = !may_write && !has_written && capability.rights.allows(Rights::READ);
        if !is_reader && !claims_writes(capability.rights) {
            return Err(Failure::new(Code::Denied, "the open does not permit this claim"));
        }
        Ok(capability)
    }

    fn may_grant(&self, partition: &Partition, fid: Fid, record: &FileRecord) -> bool {
        let table = self.table.borrow();
        // After a drain, the next primary has the list of holders.
        matches!(partition.phase(), Some(Phase::Serving | Phase::Draining))
            && record.rare().truncating.is_none()
            && !table.is_excluded(fid)
            && !table.is_in_grace(partition.id(), fid, self.ctx.rt.now())
    }

    fn is_only_writer(&self, fid: Fid, session: SessionId) -> bool {
        let is_other = |open: &Open| open.session != session && open.rights.allows(Rights::WRITE);
        !self.opens.any(fid, is_other)
    }

    fn new_stamp(&self) -> u64 {
        self.ctx.rt.random_u64() | 1
    }

    /// Gives an open a claim on the whole file, and returns its stamp. Returns 0 if the open has to
    /// ask: a reader if the file may have a writer, and a writer if it may have any holder.
    pub(crate) fn claim_at_open(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        open: &FileOpen,
        record: &FileRecord,
    ) -> u64 {
        let fid = Fid::from(open.fid);
        let session = SessionId(open.session);
        let rights = Rights(open.rights);
        let earlier_stamp = self.stamp_of_open(fid, open.open_id);
        if earlier_stamp != 0 || !rights.allows(Rights::CLAIM) {
            return earlier_stamp;
        }
        let id = HolderId(open.open_id);
        let is_free = {
            let table = self.table.borrow();
            if claims_writes(rights) {
                rights.allows(Rights::WRITE)
                    && table.get(fid).is_none()
                    && !table.is_inherited(partition.id(), fid)
                    && self.is_only_writer(fid, session)
            } else {
                let is_taken =
                    |file: &FileClaims| file.has_writer() || file.holders.contains_key(&id);
                !table.get(fid).is_some_and(is_taken) && table.has_room(fid)
            }
        };
        if !is_free
            || !self.may_grant(partition, fid, record)
            || self.opens.has_unclaimed_writer(fid)
            || self.records.is_quarantined(partition, fid)
        {
            return 0;
        }
        self.sweep_claims(partition);
        let stamp = self.new_stamp();
        let now = self.ctx.rt.now();
        self.table.borrow_mut().change(fid, |file| {
            if claims_writes(rights) {
                file.add_holder(id, session, stamp, now);
                file.grant_whole(id);
            } else {
                // The writer that has made the file strict has closed it.
                file.is_strict = false;
                file.add_reader(id, session, stamp, now);
            }
        });
        stamp
    }

    /// The stamp that an earlier copy of an open has got, while the holder has not used it.
    fn stamp_of_open(&self, fid: Fid, open_id: u64) -> u64 {
        let table = self.table.borrow();
        let holder = table.get(fid).and_then(|file| file.holders.get(&HolderId(open_id)));
        holder.filter(|holder| holder.sequence == 0).map_or(0, |holder| holder.stamp)
    }

    /// Ends the holder that a close names, if any.
    pub(crate) fn end_holder_at_close(&self, capability: &Capability, holder: u64) {
        let id = HolderId(holder);
        if id.is_valid() {
            let end = |file: &mut FileClaims| file.end_holder(id, claims_writes(capability.rights));
            self.table.borrow_mut().change_existing(capability.fid, end);
        }
    }

    pub(crate) fn serve_claim(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &ClaimRequest,
    ) -> Result<ClaimReply, Failure> {
        let id = HolderId(request.holder);
        let may_write = is_of_writer(request);
        let capability = self.check_holder(&request.capability, id, may_write, peer)?;
        let Capability { fid, session, .. } = capability;
        check_request(request)?;
        // This precedes the admission, after which an absent holder no longer protects its bytes.
        let is_broken = self.is_reclaim_broken(partition, fid, request)?;
        if !self.admit_claim(&capability, peer, request)? {
            return Ok(ClaimReply::default());
        }
        if may_write {
            self.table.borrow_mut().change(fid, |file| file.admit_writer(id));
            self.table.borrow_mut().enter_unknown_holders(partition.id(), fid);
        }
        self.table.borrow_mut().change(fid, |file| file.release(id, &request.releases));
        let record = self.records.record(partition, fid).filter(|record| !record.rare().dropping);
        let record = record.ok_or_else(stale)?;
        let conditions = Conditions {
            now: self.ctx.rt.now(),
            size: record.size,
            may_grant: self.may_grant(partition, fid, &record),
            is_only_writer: self.is_only_writer(fid, session),
            has_room: self.table.borrow().has_room(fid),
        };
        let size = ClaimedSize { epoch: record.epoch.0, size: record.size };
        // The holder would take the size of a quarantined file for the end of its data.
        let has_size =
            record.rare().truncating.is_none() && !self.records.is_quarantined(partition, fid);
        let mut reply = ClaimReply {
            epoch: record.epoch.0,
            size: has_size.then_some(size),
            is_broken,
            keeps_all_reads: true,
            ..ClaimReply::default()
        };
        let mut table = self.table.borrow_mut();
        let is_late = !table.is_in_grace(partition.id(), fid, conditions.now);
        let effects = table.change(fid, |file| {
            file.is_strict = file.is_strict && self.opens.has_unclaimed_writer(fid);
            file.holder(id).is_unbroken = !is_broken;
            if let Some(reclaim) = request.reclaim.as_ref().filter(|_| !is_broken) {
                reply.granted = file.reclaim(id, &reclaim.ranges);
                if reclaim.is_whole {
                    file.remove_holder(HolderId::UNKNOWN);
                } else if is_late && let Some(unknown) = file.holders.get_mut(&HolderId::UNKNOWN) {
                    // The other ranks of a suspended job are about to continue too.
                    unknown.seen_at = conditions.now;
                }
            }
            let effects = file.decide(request, conditions, &mut reply);
            reply.is_strict = file.is_strict && !Mutant::BufferBesideUnclaimed.is_active();
            reply.stamp = file.holders[&id].stamp;
            reply.recalled = file.holders[&id].recalls();
            effects
        });
        table.note_broken(fid, &effects.broken);
        drop(table);
        reply.stopped_writer = self.find_stopped(fid, &effects.silent);
        self.after_recall(partition, fid, &effects);
        self.sweep_claims(partition);
        Ok(reply)
    }

    /// Starts, renews or ends the request's holder. Returns false if it has no claims afterwards.
    fn admit_claim(
        &self,
        capability: &Capability,
        peer: &Peer,
        request: &ClaimRequest,
    ) -> Result<bool, Failure> {
        let Capability { fid, session, rights, .. } = *capability;
        let id = HolderId(request.holder);
        let now = self.ctx.rt.now();
        self.table.borrow_mut().change(fid, |file: &mut FileClaims| {
            if file.holders.get(&id).is_some_and(|holder| request.sequence <= holder.sequence) {
                let overtaken = Failure::new(Code::Busy, "a later request has overtaken this one");
                return if request.is_last { Ok(false) } else { Err(overtaken) };
            }
            if request.is_last {
                file.end_holder(id, claims_writes(rights));
                return Ok(false);
            }
            if request.stamp == 0 {
                if self.opens.has_unclaimed_writer(fid) {
                    file.make_strict();
                }
                if request.reclaim.is_some() {
                    file.note_returning_writer(id);
                }
                file.add_holder(id, session, self.new_stamp(), now);
            }
            let is_known = |stamp: u64| request.stamp == 0 || request.stamp == stamp;
            let Some(holder) = file.holders.get_mut(&id).filter(|holder| is_known(holder.stamp))
            else {
                return Ok(false);
            };
            holder.session = session;
            holder.sequence = request.sequence;
            holder.note_request(peer, now);
            // This request is the answer to any news.
            holder.has_news = false;
            Ok(true)
        })
    }

    pub(crate) async fn serve_claim_watch(
        &self,
        partition: &Partition,
        peer: &Peer,
        request: &ClaimWatch,
    ) -> Result<ClaimReply, Failure> {
        let id = HolderId(request.holder);
        let Capability { fid, .. } = self.check_holder(&request.capability, id, false, peer)?;
        let news = self.table.borrow_mut().change(fid, |file| {
            let holder = file.holders.get_mut(&id).filter(|known| known.stamp == request.stamp)?;
            holder.note_request(peer, self.ctx.rt.now());
            (!holder.has_news).then(|| holder.news.notified())
        });
        if let Some(news) = news {
            let wait = Duration::from_millis(request.wait_ms.into()).min(CLAIM_TERM);
            // The reply renews the claims, with or without news.
            let _ = self.ctx.rt.timeout(wait, news).await;
        }
        let epoch = self.records.record(partition, fid).map_or(0, |record| record.epoch.0);
        let reply = self.table.borrow_mut().change(fid, |file| {
            let holder = file.holders.get_mut(&id).filter(|known| known.stamp == request.stamp)?;
            holder.has_news = false;
            let recalled = holder.recalls();
            Some(ClaimReply { stamp: holder.stamp, epoch, recalled, ..ClaimReply::default() })
        });
        Ok(reply.unwrap_or_default())
    }
}

fn check_request(request: &ClaimRequest) -> Result<(), Failure> {
    let reclaimed = request.reclaim.as_ref().map_or(&[][..], |reclaim| &reclaim.ranges);
    let has_bytes = |range: &ClaimRange| range.start < range.end;
    let is_valid_list =
        |list: &&[ClaimRange]| list.len() <= CLAIM_RANGES_MAX && list.iter().all(has_bytes);
    let is_valid = [&request.releases[..], &request.ahead, reclaimed].iter().all(is_valid_list)
        && request.wants.len() <= CLAIM_WANTS_MAX
        && request
            .wants
            .iter()
            .all(|want| has_bytes(&want.range) && ClaimMode::is_valid(want.mode))
        && request.sequence != 0;
    if is_valid {
        return Ok(());
    }
    Err(Failure::new(Code::Invalid, "a claim request has an invalid entry, or too many"))
}
