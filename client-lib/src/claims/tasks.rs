//! The tasks of a holder. They never wait for the program, which may be waiting for the holder
//! that has recalled them.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::meta::{self, ClaimReply, ClaimRequest, ClaimWatch};
use bb_proto::{Capability, Code, Kind, TruncateEpoch};
use bb_runtime::Rt;
use futures_util::future::{Either, join, select};

use super::Holders;
use super::exchange::Exchange;
use super::holder::{Holder, Phase};
use super::pages::drop_outdated_pages;
use crate::connection::rpc::Request;
use crate::error::Result;
use crate::file::inode::{Inode, InodeOpen};

/// A holder whose data is committed ends after this long without a call.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(1);
/// The interval at which a holder checks its timeouts.
pub(super) const TICK: Duration = Duration::from_millis(125);
/// The pause before a step that has failed or made no progress is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the primary keeps a watch. After a second, the client would poll the cluster map.
pub(super) const WATCH_TIME: Duration = Duration::from_millis(750);
/// A lost watch is repeated well before the holder counts as silent.
const WATCH_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The most watches that wait at servers. Further holders ask at intervals.
const WAITING_WATCHES_MAX: usize = 256;
/// A file that is closed within this time of its open costs no task and no request. A second
/// writer waits for up to twice as long.
const OPEN_DELAY: Duration = Duration::from_millis(5);
/// A close normally ends its claims within this time.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

impl Holders {
    /// Starts a holder's task, unless it is running.
    pub(super) fn serve_holder(self: &Rc<Self>, inode: &Rc<Inode>, holder: &Rc<Holder>) {
        if std::mem::replace(&mut holder.claims.borrow_mut().is_served, true) {
            return holder.changed.notify_all();
        }
        self.rpc.rt().spawn(serve(Rc::downgrade(self), inode.clone(), holder.clone()));
    }

    /// Starts the tasks of a holder that an open has made, unless the file is closed first.
    pub(super) fn serve_holder_later(self: &Rc<Self>, inode: &Rc<Inode>) {
        let mut unserved = self.unserved.borrow_mut();
        if unserved.is_empty() {
            self.rpc.rt().spawn(serve_opens(Rc::downgrade(self), self.rpc.rt().clone()));
        }
        unserved.push((Rc::downgrade(inode), self.rpc.rt().cached_now()));
    }

    /// Tells the primary that a holder has ended. Its id may be in use again before that arrives,
    /// so all attempts have the sequence number of now.
    pub(super) fn send_last(
        &self,
        id: u64,
        capability: Capability,
    ) -> impl Future<Output = ()> + use<> {
        let request = ClaimRequest {
            capability: (&capability).into(),
            holder: id,
            sequence: self.next_sequence(),
            is_last: true,
            ..ClaimRequest::default()
        };
        let request = Request::new(Kind::Claim, meta::encode(&request));
        let rpc = self.rpc.clone();
        let partition = self.rpc.record_partition(capability.fid);
        async move {
            // The next writer that needs the claims then has them broken.
            if let Err(error) = rpc.call(partition, &request).await {
                tracing::debug!(fid = %capability.fid, %error, "failed to release the claims");
            }
        }
    }

    pub(super) fn end_idle_holder(&self, inode: &Inode, holder: &Rc<Holder>) {
        holder.end(inode);
        self.rpc.rt().spawn(self.send_last(holder.id, capability_for(inode, holder)));
    }

    async fn exchange(&self, inode: &Rc<Inode>, holder: &Rc<Holder>, mut step: Exchange) {
        let capability = capability_for(inode, holder);
        step.request.capability = (&capability).into();
        step.request.holder = holder.id;
        let sent_at = Cell::new(self.rpc.rt().now());
        let build = |_is_retry| {
            sent_at.set(self.rpc.rt().now());
            let break_after = self.break_after(sent_at.get());
            step.request.sequence = self.next_sequence();
            step.request.break_after_ms =
                break_after.map(|after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX));
            Request::new(Kind::Claim, meta::encode(&step.request))
        };
        let partition = self.rpc.record_partition(inode.fid);
        let reply = holder.unless_ended(self.rpc.call_with(partition, build)).await;
        match reply.map(|reply| decode(&reply?.body)) {
            Some(Ok(reply)) => {
                if step.apply(&reply, holder, inode, sent_at.get()) {
                    self.note_refusal(self.rpc.rt().now());
                    step.give_up(&reply, holder, inode, self.witness.get().waited());
                }
                // The watch may be waiting for a stamp.
                holder.changed.notify_all();
            }
            Some(Err(error)) => {
                step.abandon(holder);
                if !self.files.renew_capability(&error, inode, capability.session).await {
                    if error.is(Code::Denied) && !holder.claims.borrow().may_write {
                        return step.waive(holder, inode);
                    }
                    step.fail(holder, &error);
                }
                self.rpc.rt().sleep(RETRY_PAUSE).await;
            }
            None => {}
        }
    }

    /// Starts to commit the data that a recall waits for, once its writes have returned.
    fn write_back_recalled(self: &Rc<Self>, inode: &Rc<Inode>, holder: &Rc<Holder>) {
        let mut claims = holder.claims.borrow_mut();
        if claims.recalled.is_empty()
            || !claims.may_write
            || claims.pages.has_outdated()
            || claims.is_writing_back
            || claims.has_pass(|pass| claims.recalled.overlaps(pass))
            || claims.holds.iter().any(|hold| claims.recalled.overlaps(hold))
        {
            return;
        }
        claims.is_writing_back = true;
        let holders = self.clone();
        let inode = inode.clone();
        let holder = holder.clone();
        self.rpc.rt().spawn(async move {
            let before = (inode.is_flushed(), inode.unacked_end.get());
            holders.writer.seal(&inode);
            let sent = holders.writer.send_sealed(&inode, inode.unacked_end.get()).await;
            // Its fsync or close reports the error. Until then, the claims protect what is left.
            if sent.is_err() || before == (true, inode.unacked_end.get()) {
                holders.rpc.rt().sleep(RETRY_PAUSE).await;
            }
            let mut claims = holder.claims.borrow_mut();
            claims.is_writing_back = false;
            claims.releases_all = true;
            holder.changed.notify_all();
        });
    }

    /// Sends one watch, and applies its reply.
    async fn watch_once(&self, inode: &Inode, holder: &Holder, wait: Duration) -> Result<()> {
        let stamp = holder.claims.borrow().stamp;
        let watch = ClaimWatch {
            capability: (&capability_for(inode, holder)).into(),
            holder: holder.id,
            stamp,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        };
        let request = Request::new(Kind::ClaimWatch, meta::encode(&watch));
        let sent_at = self.rpc.rt().now();
        let call = self.rpc.call(self.rpc.record_partition(inode.fid), &request);
        let reply = self.rpc.rt().timeout(WATCH_TIMEOUT, call).await;
        let reply = decode(&reply.map_err(|_| self.rpc.timed_out())??.body)?;
        if reply.stamp == 0 && holder.phase() == Phase::Closing {
            // The close has probably ended the claims, and its reply is on its way.
            self.rpc.rt().sleep(RETRY_PAUSE).await;
        }
        let mut claims = holder.claims.borrow_mut();
        if claims.stamp != stamp {
            return Ok(());
        }
        if reply.stamp == 0 {
            claims.lose_stamp();
        } else {
            claims.apply_recalls(&reply.recalled);
            claims.renew(sent_at, TruncateEpoch(reply.epoch));
            claims.is_due |= !claims.wants.is_empty();
        }
        holder.changed.notify_all();
        Ok(())
    }
}

fn decode(body: &[u8]) -> Result<ClaimReply> {
    Ok(meta::decode(body)?)
}

/// The capability of a current open, which names the current session.
fn capability_for(inode: &Inode, holder: &Holder) -> Capability {
    let may_write = holder.claims.borrow().may_write;
    let is_enough = |open: &&Rc<InodeOpen>| open.claims_writes() || open.is_coherent && !may_write;
    if let Some(open) = inode.opens.borrow().iter().find(is_enough) {
        holder.capability.set(open.capability.get());
    }
    holder.capability.get()
}

impl Holder {
    /// Runs `work` until the holder ends. A retry after that could revive it at the primary.
    async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let ended = async {
            while self.phase() != Phase::Ended {
                self.answered.notified().await;
            }
        };
        let work = std::pin::pin!(work);
        let ended = std::pin::pin!(ended);
        match select(ended, work).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }
}

/// The task of a holder. It ends with the holder, or when that is parked.
async fn serve(holders: Weak<Holders>, inode: Rc<Inode>, holder: Rc<Holder>) {
    let requests = std::pin::pin!(send_requests(&holders, &inode, &holder));
    let rest = join(watch(&holders, &inode, &holder), drop_outdated_pages(&inode, &holder));
    select(requests, std::pin::pin!(rest)).await;
}

/// Sends a holder's requests, one at a time. Ends or parks the holder when it is idle.
async fn send_requests(holders: &Weak<Holders>, inode: &Rc<Inode>, holder: &Rc<Holder>) {
    while let Some(holders) = holders.upgrade().filter(|_| holder.phase() != Phase::Ended) {
        debug_assert!(holder.claims.borrow().is_served, "a holder with a task is marked as served");
        let changed = holder.changed.notified();
        if holder.phase() == Phase::Broken {
            // A sealed group fails at its commit.
            holders.writer.seal(inode);
        }
        let now = holders.rpc.rt().now();
        let is_idle = {
            let claims = holder.claims.borrow();
            if now >= claims.valid_until {
                claims.close_gate();
            }
            let may_end = match claims.phase {
                Phase::Active => now.since(claims.used_at) >= IDLE_TIME,
                Phase::Draining | Phase::Broken => true,
                Phase::Closing | Phase::Ended => false,
            };
            may_end && claims.is_unneeded(inode)
        };
        if is_idle {
            return holders.end_idle_holder(inode, holder);
        }
        if holder.claims.borrow().may_park(now) {
            holder.claims.borrow_mut().is_served = false;
            return holders.park(inode, holder);
        }
        let exchange = holder.claims.borrow_mut().next_exchange(inode, now);
        holders.write_back_recalled(inode, holder);
        match exchange {
            Some(exchange) => Box::pin(holders.exchange(inode, holder, exchange)).await,
            None => {
                drop(holders);
                // The next iteration checks the timeouts.
                let pause = holder.claims.borrow().paused_until.map(|until| until.since(now));
                let _ =
                    holder.rt.timeout(pause.map_or(TICK, |pause| pause.min(TICK)), changed).await;
            }
        }
    }
}

/// Renews a holder's claims, and receives its recalls.
async fn watch(holders: &Weak<Holders>, inode: &Inode, holder: &Holder) {
    while holder.phase() != Phase::Ended {
        if holder.claims.borrow().stamp == 0 {
            let _ = holder.rt.timeout(WATCH_TIME, holder.changed.notified()).await;
            if holders.strong_count() == 0 {
                return;
            }
            continue;
        }
        let Some(holders) = holders.upgrade() else { return };
        let waiting = &holders.waiting_watches;
        let place = (Rc::strong_count(waiting) <= WAITING_WATCHES_MAX).then(|| waiting.clone());
        let may_wait = place.is_some();
        let has_news = std::mem::take(&mut holder.claims.borrow_mut().has_news);
        let wait = if may_wait && !has_news { WATCH_TIME } else { Duration::ZERO };
        let watched = holder.unless_ended(holders.watch_once(inode, holder, wait)).await;
        drop(place);
        drop(holders);
        match watched {
            Some(Err(error)) => {
                tracing::debug!(fid = %inode.fid, %error, "failed to renew the claims; will retry");
                holder.rt.sleep(RETRY_PAUSE).await;
            }
            Some(Ok(())) if !may_wait => holder.rt.sleep(WATCH_TIME).await,
            _ => {}
        }
    }
}

/// Starts the tasks of the holders that have outlived their delay.
async fn serve_opens(holders: Weak<Holders>, rt: Rt) {
    loop {
        rt.sleep(OPEN_DELAY).await;
        let Some(holders) = holders.upgrade() else { return };
        let mut unserved = holders.unserved.borrow_mut();
        unserved.retain(|(inode, opened_at)| {
            let Some(inode) = inode.upgrade() else { return false };
            let holder = inode.holder.borrow().clone();
            let Some(holder) = holder.filter(|held| held.claims.borrow().may_write) else {
                return false;
            };
            let delay = if holder.phase() == Phase::Closing { CLOSE_DELAY } else { OPEN_DELAY };
            let is_due = rt.cached_now().since(*opened_at) >= delay;
            if is_due {
                holders.serve_holder(&inode, &holder);
            }
            !is_due
        });
        if unserved.is_empty() {
            return;
        }
    }
}
