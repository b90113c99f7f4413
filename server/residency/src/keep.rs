//! Marks and loads the files of kept directories, and releases them again.
//!
//! A file is released when its keep has ended, or when a complete walk has left it out. It was then
//! moved away, has become unreadable for the user, or exceeds the keep's room.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::file::{FileChange, FileMutation};
use bb_partition::region::mutation::Range;
use bb_partition::{Mutation, Partition};
use bb_proto::keep::{KeepFile, KeepFileReply, KeepSurvey};
use bb_proto::meta::{Residency, decode, encode};
use bb_proto::qos::Payer;
use bb_proto::{Code, Failure, Fid, RegionIndex, ServiceClass};
use bb_transport::{Incoming, Response};
use futures_util::future::join_all;

use crate::file_jobs::{FileJob, Origin};
use crate::{Partitions, ResidencyService};

/// How long a request waits for a load. Its reply then reports the progress.
const LOAD_WAIT: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// A sweep pauses after this many files, which limits a shard to 10,000 per second.
const SWEEP_BATCH: usize = 250;
const BATCH_PAUSE: Duration = Duration::from_millis(25);
/// How far this node's tick may be behind that of a keep's runner.
const TICK_LAG_MAX: u64 = 10;

/// A file in one keep.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    fid: Fid,
    keep: u64,
}

/// The state of a shard's kept files that is only in memory. A walk is named by its first tick.
#[derive(Default)]
pub(super) struct KeptFiles {
    /// The loads whose result no request has fetched yet.
    loads: RefCell<BTreeMap<Fid, Rc<FileJob>>>,
    /// The last walk that has included each file.
    included_in: RefCell<BTreeMap<Member, u64>>,
    /// The last complete walk of each keep.
    complete: RefCell<BTreeMap<u64, u64>>,
}

impl ResidencyService {
    /// Notes that a walk is complete.
    pub fn note_keep_walk(&self, survey: KeepSurvey) {
        self.kept.complete.borrow_mut().insert(survey.keep, survey.walk);
    }

    /// Handles `Kind::KeepFile`.
    pub(super) async fn serve_keep_file(
        &self,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: KeepFile = decode(&request.body)?;
        let member = Member { fid: message.file.fid.into(), keep: message.keep };
        let fid = member.fid;
        if self.ctx.partition_of(fid, RegionIndex(0)) != partition.id() {
            return Err(Failure::new(Code::Invalid, "the file belongs to another partition"));
        }
        let uid = self.ctx.shared.annex().keep(member.keep).map(|keep| keep.user.uid);
        let uid =
            uid.ok_or_else(|| Failure::new(Code::Busy, "this node does not know the keep"))?;
        self.kept.included_in.borrow_mut().insert(member, message.walk);
        let _hold = self.files.evictions.hold(&partition, fid);
        let known = self.kept.loads.borrow().get(&fid).cloned();
        if known.is_none() {
            self.files.ensure_record(&partition, &message.file).await?;
        }
        let op = self.queue.new_op();
        let mut job = FileJob::new(op, fid, partition, Residency::Prestage, Range::ALL);
        if !job.record()?.rare().keeps.contains(&member.keep) {
            // An automatic purge that has not seen the mark must end before the count.
            let _purges = self.queue.exclude_automatic_purges(fid).await;
            job.change_file(FileChange::SetKept { keep: member.keep, is_kept: true }).await?;
        }
        let load = if let Some(load) = known {
            load
        } else {
            // Even a prestage that loads nothing writes to the log.
            let buffered_bytes = self.buffered_bytes(&job).await?;
            if buffered_bytes >= job.record()?.shown_size() {
                return Ok(reply(buffered_bytes, false));
            }
            job.origin = Origin::Engine;
            job.charge_to(Some(Payer { uid, ..Payer::default() }));
            let load = self.queue.submit(&self.runner, job);
            self.kept.loads.borrow_mut().insert(fid, load.clone());
            load
        };
        let Ok(result) = self.ctx.rt.timeout(LOAD_WAIT, load.result()).await else {
            return Ok(reply(load.state().bytes_done, true));
        };
        self.kept.loads.borrow_mut().remove(&fid);
        result?;
        Ok(reply(self.buffered_bytes(&load).await?, false))
    }

    async fn buffered_bytes(&self, job: &FileJob) -> Result<u64, Failure> {
        let held = self.files.records.count(job.fid, &job.record()?).await?;
        Ok(held.dirty + held.pending + held.clean + held.deletable)
    }
}

fn reply(buffered_bytes: u64, is_loading: bool) -> Response {
    Response::body(encode(&KeepFileReply { buffered_bytes, is_loading }))
}

impl KeptFiles {
    /// Releases files for as long as the shard runs.
    pub(super) async fn sweep_loop(&self, ctx: &FileContext, partitions: &dyn Partitions) {
        loop {
            let has_ended = |job: &&Rc<FileJob>| job.has_ended();
            let ended: Vec<_> = self.loads.borrow().values().filter(has_ended).cloned().collect();
            ctx.rt.sleep(SWEEP_INTERVAL).await;
            self.loads.borrow_mut().retain(|fid, load| {
                let is_wanted = load.partition.file(*fid).is_some_and(|record| record.is_kept());
                if !is_wanted {
                    load.cancel();
                }
                // The runner of a load that ended long ago is gone.
                is_wanted && ended.iter().all(|old| old.op != load.op)
            });
            self.complete.borrow_mut().retain(|id, _| !ctx.shared.annex().has_keep_ended(*id));
            // The entries of the files that this shard no longer has stay behind in this map.
            let mut earlier = self.included_in.take();
            for partition in partitions.all() {
                self.sweep(ctx, &partition, &mut earlier).await;
            }
        }
    }

    async fn sweep(
        &self,
        ctx: &FileContext,
        partition: &Rc<Partition>,
        earlier: &mut BTreeMap<Member, u64>,
    ) {
        let mut after = None;
        loop {
            let mut members = Vec::new();
            for (fid, record) in partition.state().files.kept_after(after).take(SWEEP_BATCH) {
                members.extend(record.rare().keeps.iter().map(|&keep| Member { fid, keep }));
                after = Some(fid);
            }
            let is_last = members.len() < SWEEP_BATCH;
            members.retain(|member| self.is_obsolete(ctx, *member, earlier.remove(member)));
            let release = |Member { fid, keep }| {
                let change = FileChange::SetKept { keep, is_kept: false };
                partition
                    .submit(ServiceClass::Reclaim, Mutation::File(FileMutation { fid, change }))
            };
            // After a failure, the next sweep finds the file again.
            join_all(members.into_iter().map(release)).await;
            if is_last {
                return;
            }
            ctx.rt.sleep(BATCH_PAUSE).await;
        }
    }

    /// `earlier` is the file's last walk as of the start of this sweep.
    fn is_obsolete(&self, ctx: &FileContext, member: Member, earlier: Option<u64>) -> bool {
        // A previous primary may have served the walk that is running.
        let earlier = earlier.unwrap_or_else(|| ctx.shared.tick().0 + TICK_LAG_MAX);
        let last = *self.included_in.borrow_mut().entry(member).or_insert(earlier);
        ctx.shared.annex().has_keep_ended(member.keep)
            || self.complete.borrow().get(&member.keep).is_some_and(|walk| last < *walk)
    }
}
