//! One watch for the idle readers of a partition. A host can have thousands of files open for days,
//! so a *parked* holder has no task and no request of its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::meta::{self, ReadersWatch, ReadersWatchReply, WATCHED_READERS_MAX, WatchedReader};
use bb_proto::{Kind, PartitionId, TruncateEpoch};
use bb_runtime::{Instant, Rt};

use super::Holders;
use super::holder::{Claims, Holder, Phase};
use super::tasks::{IDLE_TIME, WATCH_TIME};
use crate::connection::rpc::Request;
use crate::error::Result;
use crate::file::inode::Inode;

/// The time for which holders are gathered for the next watches. A file that is closed sooner costs
/// no request. A writer can wait this long for a reader.
const GATHER_TIME: Duration = Duration::from_millis(20);

struct Member {
    inode: Rc<Inode>,
    holder: Rc<Holder>,
}

/// The holders that wait for the next watches.
#[derive(Default)]
pub(super) struct Parked(RefCell<Vec<(Weak<Inode>, Weak<Holder>)>>);

impl Claims {
    /// True for a reader that has had no work for a while.
    pub(super) fn may_park(&self, now: Instant) -> bool {
        !self.may_write
            && self.phase == Phase::Active
            && self.stamp != 0
            && self.wants.is_empty()
            && self.recalled.is_empty()
            && !self.releases_all
            && !self.has_news
            && self.pages.are_claimed()
            && now + 2 * WATCH_TIME < self.valid_until
            && self.asked_at.is_none_or(|at| now.since(at) >= IDLE_TIME)
    }
}

impl Holders {
    /// Enters a holder that has no task in the next watch of its partition.
    pub(super) fn park(self: &Rc<Self>, inode: &Rc<Inode>, holder: &Rc<Holder>) {
        if std::mem::replace(&mut holder.claims.borrow_mut().is_parked, true) {
            return;
        }
        let mut parked = self.parked.0.borrow_mut();
        if parked.is_empty() {
            self.rpc.rt().spawn(gather(Rc::downgrade(self), self.rpc.rt().clone()));
        }
        parked.push((Rc::downgrade(inode), Rc::downgrade(holder)));
    }

    /// Returns true if a parked holder still needs a watch. Ends it if it is idle.
    fn stays_parked(&self, Member { inode, holder }: &Member) -> bool {
        let mut claims = holder.claims.borrow_mut();
        if claims.is_served || claims.phase != Phase::Active {
            claims.is_parked = false;
            return false;
        }
        let is_idle =
            self.rpc.rt().now().since(claims.used_at) >= IDLE_TIME && claims.is_unneeded(inode);
        drop(claims);
        if is_idle {
            self.end_idle_holder(inode, holder);
        }
        !is_idle
    }

    /// Sends one watch. Parks the holders that it has renewed again, and starts the tasks of the rest.
    async fn watch_readers(self: Rc<Self>, partition: PartitionId, members: Vec<Member>) {
        let sent_at = self.rpc.rt().now();
        let watched = |Member { inode, holder }: &Member| WatchedReader {
            fid: inode.fid.into(),
            holder: holder.id,
            stamp: holder.claims.borrow().stamp,
        };
        let holders: Vec<_> = members.iter().map(watched).collect();
        let terms = members.iter().map(|member| member.holder.claims.borrow().valid_until);
        let timeout = terms.min().unwrap_or(sent_at).since(sent_at);
        let reply = self.send_readers_watch(partition, holders.clone(), timeout).await;
        // The holders' own watches report an error that lasts.
        let mut is_renewed = reply.unwrap_or_default().is_renewed.into_iter();
        for (Member { inode, holder }, watched) in members.iter().zip(holders) {
            let mut claims = holder.claims.borrow_mut();
            let is_renewed = is_renewed.next() == Some(true) && claims.stamp == watched.stamp;
            claims.is_parked = false;
            if claims.is_served || claims.phase != Phase::Active {
                continue;
            }
            claims.has_news = !is_renewed;
            if is_renewed {
                claims.renew(sent_at, TruncateEpoch(0));
            }
            drop(claims);
            if is_renewed {
                self.park(inode, holder);
            } else {
                self.serve_holder(inode, holder);
            }
        }
    }

    async fn send_readers_watch(
        &self,
        partition: PartitionId,
        holders: Vec<WatchedReader>,
        timeout: Duration,
    ) -> Result<ReadersWatchReply> {
        // All watches of a client end at the same times, so that the next round can merge them.
        let period_ms = WATCH_TIME.as_millis();
        let wait_ms = period_ms - self.rpc.rt().now().since(Instant::ZERO).as_millis() % period_ms;
        let wait_ms = wait_ms.min(timeout.as_millis() / 2);
        let watch = ReadersWatch { holders, wait_ms: u32::try_from(wait_ms).unwrap_or(0) };
        let request = Request::new(Kind::ReadersWatch, meta::encode(&watch));
        let reply = self.rpc.rt().timeout(timeout, self.rpc.call(partition, &request)).await;
        Ok(meta::decode(&reply.map_err(|_| self.rpc.timed_out())??.body)?)
    }
}

/// Starts the watches of the holders that are parked within [`GATHER_TIME`].
async fn gather(holders: Weak<Holders>, rt: Rt) {
    rt.sleep(GATHER_TIME).await;
    let Some(holders) = holders.upgrade() else { return };
    let mut by_partition = BTreeMap::<PartitionId, Vec<Member>>::new();
    for (inode, holder) in holders.parked.0.take() {
        let member =
            inode.upgrade().zip(holder.upgrade()).map(|(inode, holder)| Member { inode, holder });
        if let Some(member) = member.filter(|member| holders.stays_parked(member)) {
            by_partition
                .entry(holders.rpc.record_partition(member.inode.fid))
                .or_default()
                .push(member);
        }
    }
    for (partition, mut members) in by_partition {
        while !members.is_empty() {
            let batch = members.split_off(members.len().saturating_sub(WATCHED_READERS_MAX));
            rt.spawn(holders.clone().watch_readers(partition, batch));
        }
    }
}
