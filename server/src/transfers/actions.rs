//! Carries out the actions of an authorized request.

use std::time::Duration;

use bb_partition::transfers::{Claimed, Entry, Finished, Step, not_found};
use bb_proto::accounting::clipped;
use bb_proto::transfer::{
    Action, Claim, ERROR_BYTES_MAX, List, Outcome, Query, QueueReply, Report, State, WAIT_MS_MAX,
};
use bb_proto::{BODY_BYTES_MAX, Failure};
use bb_runtime::Instant;
use prost::Message;

use super::tenure::User;

/// A page ends after it has reached this size. The largest transfer still fits behind it.
const PAGE_BYTES: usize = BODY_BYTES_MAX as usize / 4;

/// Keeps other movers from choosing a part while its claim is being logged.
struct Reservation<'a>(&'a User<'a>, Claimed);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.with(|scheduler, _, _| scheduler.reserved.remove(&(self.1.id, self.1.part)));
    }
}

impl User<'_> {
    pub async fn act(&self, action: Action) -> Result<QueueReply, Failure> {
        match action {
            Action::Submit(transfer) => {
                let id = transfer.id;
                self.log(Step::Submit(transfer.into())).await?;
                self.describe(id)
            }
            Action::List(list) => Ok(self.list(&list)),
            Action::Query(query) => self.query(&query).await,
            Action::Change(change) => {
                let id = change.id;
                self.log(Step::Change(change.into())).await?;
                self.skip_orphans().await?;
                self.describe(id)
            }
            Action::SetPolicy(policy) => {
                self.log(Step::SetPolicy(policy)).await.map(|()| QueueReply::default())
            }
            Action::Claim(claim) => self.claim(&claim).await,
            Action::Report(report) => self.report(report).await,
            Action::Leave(mover) => self.leave(mover).await.map(|()| QueueReply::default()),
        }
    }

    fn deadline(&self, wait_ms: u32) -> Instant {
        self.tenure.rt.now() + Duration::from_millis(wait_ms.min(WAIT_MS_MAX).into())
    }

    fn describe(&self, id: u64) -> Result<QueueReply, Failure> {
        self.with(|scheduler, queue, now| {
            let status = scheduler.status(queue, queue.get(id).ok_or_else(|| not_found(id))?, now);
            Ok(QueueReply { transfers: vec![status], ..QueueReply::default() })
        })
    }

    fn list(&self, list: &List) -> QueueReply {
        self.with(|scheduler, queue, now| {
            let (mut page, mut bytes) = (QueueReply::default(), 0);
            for entry in queue.after(list.after).filter(|entry| list.ended || !entry.has_ended()) {
                if bytes >= PAGE_BYTES {
                    page.more = true;
                    break;
                }
                let status = scheduler.status(queue, entry, now);
                bytes += status.encoded_len();
                page.transfers.push(status);
            }
            page
        })
    }

    async fn query(&self, query: &Query) -> Result<QueueReply, Failure> {
        let deadline = self.deadline(query.wait_ms);
        while self.with(|_, queue, now| {
            now.instant < deadline && !queue.get(query.id).is_none_or(Entry::has_ended)
        }) {
            self.wait(deadline).await?;
        }
        self.describe(query.id)
    }

    async fn claim(&self, claim: &Claim) -> Result<QueueReply, Failure> {
        let (mover, deadline) = (&claim.mover, self.deadline(claim.wait_ms));
        self.register(mover)?;
        self.with(|scheduler, _, _| scheduler.is_busy = claim.is_busy);
        let mut had_work = false;
        // A mover that has left meanwhile would never learn of its claim.
        while self.with(|scheduler, _, _| scheduler.movers.contains(mover.id)) {
            if let Some(grant) = self.with(|_, queue, _| queue.claim_of(mover.id)) {
                self.register(mover)?;
                return Ok(QueueReply { grant: Some(grant), ..self.describe(grant.id)? });
            }
            let chosen = self.with(|scheduler, queue, now| {
                let chosen = scheduler.choose(queue, mover, claim.is_busy, now)?;
                scheduler.reserved.insert((chosen.id, chosen.part));
                Some(chosen)
            });
            if let Some(chosen) = chosen {
                let _reservation = Reservation(self, chosen);
                self.log(Step::Claim(chosen)).await?;
                continue;
            }
            let has_work = self.with(|scheduler, queue, _| scheduler.has_work(queue, mover));
            // A mover whose work has run out can exit at once.
            if had_work && !has_work || self.tenure.rt.now() >= deadline {
                break;
            }
            had_work = has_work;
            self.wait(deadline).await?;
        }
        let has_work = self.with(|scheduler, queue, _| scheduler.has_work(queue, mover));
        Ok(QueueReply { has_work, ..QueueReply::default() })
    }

    async fn report(&self, report: Report) -> Result<QueueReply, Failure> {
        let Report { mover, grant, progress, outcome, message } = report;
        let is_final = Outcome::try_from(outcome)
            .map_err(|_| Failure::errno(libc::EINVAL, "the servers do not know this outcome"))?
            != Outcome::Running;
        self.register(&mover)?;
        let mover = mover.id;
        if is_final {
            let message = clipped(&message, ERROR_BYTES_MAX).to_owned();
            let end = Finished { grant, mover, outcome, progress, message };
            self.log(Step::Finish(end.into())).await?;
            self.skip_orphans().await?;
        }
        Ok(self.with(|scheduler, queue, _| {
            let is_valid = |entry: &&Entry| {
                let record = entry.attempt(grant, mover);
                record.is_some_and(|record| is_final || record.state() == State::Running)
            };
            let Some(entry) = queue.get(grant.id).filter(is_valid) else {
                return QueueReply { is_lost: true, ..QueueReply::default() };
            };
            if !is_final {
                scheduler.movers.set_progress(mover, grant, progress);
            }
            QueueReply {
                must_stop: entry.is_cancelled
                    && !entry.transfer.parts[grant.part as usize].is_cleanup,
                limits: entry.transfer.limits,
                running: u32::try_from(entry.running()).unwrap_or(u32::MAX),
                ..QueueReply::default()
            }
        }))
    }

    /// A mover that leaves abandons its claim.
    async fn leave(&self, mover: u64) -> Result<(), Failure> {
        let end = self.with(|scheduler, queue, _| {
            let grant = queue.claim_of(mover);
            let end = grant.map(|grant| scheduler.end_of(mover, grant, Outcome::Abandoned));
            scheduler.movers.remove(mover);
            end
        });
        if let Some(end) = end {
            self.log(Step::Finish(end.into())).await?;
        }
        self.skip_orphans().await
    }
}
