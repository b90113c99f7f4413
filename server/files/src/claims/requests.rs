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
    ClaimWatch, ClaimedSize, FileOpen, PCapability,
};
use bb_proto::{Capability, Code, Failure, Fid, Rights, SessionId};
use bb_transport::Peer;

use super::HolderId;
use super::file::{Conditions, FileClaims};
use crate::opens::Open;
use crate::service::{FileService, stale};

/// True for a writer of a released client, and for one that is strict or close-to-open.
pub(crate) const fn writes_unclaimed(rights: Rights) -> bool {
    rights.after_exchange().allows(Rights::WRITE) && !rights.allows(Rights::CLAIM)
}

impl FileService {
    fn check_holder(&self, capability: &PCapability, peer: &Peer) -> Result<Capability, Failure> {
        let capability = Capability::from(capability);
        check_capability(&self.ctx.shared, &capability, Rights::CLAIM, peer)?;
        if !capability.rights.after_exchange().allows(Rights::WRITE) {
            return Err(Failure::new(
                Code::Denied,
                "a claim needs a file that is open for writing",
            ));
        }
        Ok(capability)
    }

    fn may_grant(&self, partition: &Partition, fid: Fid, record: &FileRecord) -> bool {
        let table = self.claims.borrow();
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

    fn has_unclaimed_writer(&self, fid: Fid) -> bool {
        self.opens.changes.borrow().has_unclaimed_writer(fid)
    }

    fn new_stamp(&self) -> u64 {
        self.ctx.rt.random_u64() | 1
    }

    /// Gives a file's only writer all of it with its open, and returns the stamp of that claim.
    /// Returns 0 if the writer has to ask.
    pub(crate) fn claim_at_open(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        open: &FileOpen,
        record: &FileRecord,
    ) -> u64 {
        let fid = Fid::from(open.fid);
        let session = SessionId(open.session);
        let is_alone = Rights(open.rights).allows(Rights::CLAIM.with(Rights::WRITE))
            && self.claims.borrow().get(fid).is_none()
            && !self.claims.borrow().is_inherited(partition.id(), fid)
            && self.may_grant(partition, fid, record)
            && self.is_only_writer(fid, session)
            && !self.has_unclaimed_writer(fid)
            && !self.is_quarantined(partition, fid);
        if !is_alone {
            return self.stamp_of_open(fid, open.open_id);
        }
        self.sweep_claims(partition);
        let id = HolderId(open.open_id);
        let stamp = self.new_stamp();
        self.claims.borrow_mut().change(fid, |file| {
            file.add_holder(id, session, stamp, self.ctx.rt.now());
            file.grant_whole(id);
        });
        stamp
    }

    /// The stamp that an earlier copy of an open has got, while the holder has not used it.
    fn stamp_of_open(&self, fid: Fid, open_id: u64) -> u64 {
        let table = self.claims.borrow();
        let holder = table.get(fid).and_then(|file| file.holders.get(&HolderId(open_id)));
        holder.filter(|holder| holder.sequence == 0).map_or(0, |holder| holder.stamp)
    }

    /// Ends the holder that a close names, if any.
    pub(crate) fn end_holder_at_close(&self, capability: &Capability, holder: u64) {
        if holder != 0 && capability.rights.allows(Rights::CLAIM) {
            self.claims.borrow_mut().end_holder(capability.fid, holder);
        }
    }

    pub(crate) fn serve_claim(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &ClaimRequest,
    ) -> Result<ClaimReply, Failure> {
        let Capability { fid, session, .. } = self.check_holder(&request.capability, peer)?;
        check_request(request)?;
        let id = HolderId(request.holder);
        // This precedes the admission, after which an absent holder no longer protects its bytes.
        let is_broken = self.is_reclaim_broken(partition, fid, request)?;
        if !self.admit_claim(fid, session, peer, request)? {
            return Ok(ClaimReply::default());
        }
        self.claims.borrow_mut().enter_unknown_holders(partition.id(), fid);
        self.claims.borrow_mut().change(fid, |file| file.release(id, &request.releases));
        let record = self.record(partition, fid).filter(|record| !record.rare().dropping);
        let record = record.ok_or_else(stale)?;
        let conditions = Conditions {
            now: self.ctx.rt.now(),
            size: record.size,
            may_grant: self.may_grant(partition, fid, &record),
            is_only_writer: self.is_only_writer(fid, session),
            has_room: self.claims.borrow().has_room(fid),
        };
        let size = ClaimedSize { epoch: record.epoch.0, size: record.size };
        // The holder would take the size of a quarantined file for the end of its data.
        let has_size = record.rare().truncating.is_none() && !self.is_quarantined(partition, fid);
        let mut reply = ClaimReply {
            epoch: record.epoch.0,
            size: has_size.then_some(size),
            is_broken,
            ..ClaimReply::default()
        };
        let mut table = self.claims.borrow_mut();
        let is_late = !table.is_in_grace(partition.id(), fid, conditions.now);
        let effects = table.change(fid, |file| {
            file.is_strict = file.is_strict && self.has_unclaimed_writer(fid);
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
        self.after_recall(partition, fid, &effects);
        self.sweep_claims(partition);
        Ok(reply)
    }

    /// Starts, renews or ends the request's holder. Returns false if it has no claims afterwards.
    fn admit_claim(
        &self,
        fid: Fid,
        session: SessionId,
        peer: &Peer,
        request: &ClaimRequest,
    ) -> Result<bool, Failure> {
        let id = HolderId(request.holder);
        let now = self.ctx.rt.now();
        self.claims.borrow_mut().change(fid, |file: &mut FileClaims| {
            if file.holders.get(&id).is_some_and(|holder| request.sequence <= holder.sequence) {
                let overtaken = Failure::new(Code::Busy, "a later request has overtaken this one");
                return if request.is_last { Ok(false) } else { Err(overtaken) };
            }
            if request.is_last {
                file.remove_holder(id);
                return Ok(false);
            }
            if request.stamp == 0 {
                file.is_strict |= !file.has_present_holder() && self.has_unclaimed_writer(fid);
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
        let Capability { fid, .. } = self.check_holder(&request.capability, peer)?;
        let id = HolderId(request.holder);
        let news = self.claims.borrow_mut().change(fid, |file| {
            let holder = file.holders.get_mut(&id).filter(|known| known.stamp == request.stamp)?;
            holder.note_request(peer, self.ctx.rt.now());
            (!holder.has_news).then(|| holder.news.notified())
        });
        if let Some(news) = news {
            let wait = Duration::from_millis(request.wait_ms.into()).min(CLAIM_TERM);
            // The reply renews the claims, with or without news.
            let _ = self.ctx.rt.timeout(wait, news).await;
        }
        let epoch = self.record(partition, fid).map_or(0, |record| record.epoch.0);
        let reply = self.claims.borrow_mut().change(fid, |file| {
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
        && HolderId(request.holder) != HolderId::UNKNOWN
        && request.sequence != 0;
    if is_valid {
        return Ok(());
    }
    Err(Failure::new(Code::Invalid, "a claim request has an invalid entry, or too many"))
}
