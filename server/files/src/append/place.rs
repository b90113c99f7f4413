//! Commits an append at the end of its file, exactly once. The group's id identifies a retry.

use std::time::Duration;

use bb_partition::file::record::RUN_REGIONS;
use bb_partition::handlers::commit::is_registered;
use bb_partition::handlers::pg::UNKNOWN;
use bb_partition::pg::mutation::PgMutation;
use bb_partition::pg::{Pg, Tombstone};
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::replication::engine::not_primary;
use bb_partition::{Mutation, PartitionHost};
use bb_proto::meta::{
    APPEND_BYTES_MAX, AppendOutcome, FileRegions, FileState, PgStatus, PgStatusReply,
};
use bb_proto::{
    Code, Commit, Failure, Fragment, Kind, OpId, PartitionId, PgBody, PgId, RegionIndex,
    ServiceClass, SessionId, TruncateEpoch,
};
use bb_transport::{Incoming, Outgoing};

use super::file_end::FileEnd;

/// A tail whose commit takes longer is cancelled, and the client repeats the append.
const TAIL_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the commit in an `Append` request, and returns its fragment.
pub(super) fn validate(commit: &Commit, partition: PartitionId) -> Result<Fragment, Failure> {
    let pg = commit.descriptor.pg;
    if commit.capability.session != pg.session {
        return Err(Failure::new(Code::Denied, "the group belongs to another session"));
    }
    let is_plain = commit.stage == OpId(0)
        && commit.packed.is_empty()
        && commit.participants.is_empty()
        && pg.is_append()
        && pg.home == partition;
    match commit.fragments[..] {
        [only] if is_plain && only.len as usize <= APPEND_BYTES_MAX => Ok(only),
        _ => Err(Failure::new(
            Code::Invalid,
            "an append must be one fragment of at most 1 MiB, in an append group of this partition",
        )),
    }
}

impl FileEnd<'_> {
    /// Serves a validated append. `request` has the data of an inline group.
    pub async fn append(
        &mut self,
        host: &PartitionHost,
        request: Incoming,
        commit: Commit,
    ) -> Result<AppendOutcome, Failure> {
        if let Some(outcome) = self.earlier_outcome(&commit).await? {
            return Ok(outcome);
        }
        let pg = commit.descriptor.pg;
        let is_inline = matches!(commit.descriptor.body, PgBody::Inline { .. });
        let end = self.end + u64::from(commit.fragments[0].len);
        let result = if !self.is_here() || end > self.limit().bytes() {
            Ok(AppendOutcome::Declined)
        } else {
            let failure = match self.place(host, request, commit).await {
                Ok(outcome) => return Ok(outcome),
                Err(failure) => failure,
            };
            match failure.kind() {
                Code::CommitCancelled | Code::BehindHorizon => return Ok(AppendOutcome::Declined),
                Code::OldTruncateEpoch | Code::RegionUnknown => Ok(AppendOutcome::Declined),
                Code::NoSpace if is_inline => Err(failure),
                _ => return Err(failure),
            }
        };
        // The client now sends the data in a new group, so a delayed duplicate must not succeed.
        self.submit(Mutation::Pg(PgMutation::Cancel { pg })).await?;
        result
    }

    async fn place(
        &mut self,
        host: &PartitionHost,
        request: Incoming,
        mut commit: Commit,
    ) -> Result<AppendOutcome, Failure> {
        assert!(self.is_here(), "an append starts in the region in which the file ends");
        let whole = Fragment { offset: self.end, ..commit.fragments[0] };
        let mut head = whole;
        head.truncate(self.range.end);
        let pg_offset = head.pg_offset + head.len;
        let tail = Fragment { offset: head.end(), pg_offset, len: whole.len - head.len };
        let (here, next) = (self.partition.id(), self.next_partition());
        let is_split = tail.len > 0 && next != here;
        let has_record = self.ctx.partition_of(self.id.fid, RegionIndex(0)) == here;

        self.register(self.id.region).await?;
        commit.fragments = vec![head];
        if tail.len > 0 {
            assert_eq!(tail.offset, self.range.end, "a tail starts at the end of the region");
            self.register(self.next_region()).await?;
            commit.fragments.extend((!is_split).then_some(tail));
        }
        commit.participants.extend(is_split.then_some(next));
        commit.epoch = TruncateEpoch(self.file.epoch);
        commit.size_raise = if has_record && !is_split { whole.end() } else { 0 };
        if self.partition.tenure() != self.tenure {
            return Err(not_primary(here));
        }
        host.serve_commit(self.partition, &Incoming { body: commit.encode(), ..request }).await?;
        self.file.size = self.file.size.max(commit.size_raise);
        if is_split && !self.commit_tail(commit, tail).await? {
            return Ok(AppendOutcome::Declined);
        }
        self.end = whole.end();
        Ok(AppendOutcome::Done)
    }

    /// Returns false if the append was rolled back instead.
    async fn commit_tail(&self, head: Commit, tail: Fragment) -> Result<bool, Failure> {
        let (ctx, pg) = (self.ctx, head.descriptor.pg);
        let capability = self.capability(pg.session);
        let commit = Commit {
            capability,
            closes: 0,
            participants: Vec::new(),
            fragments: vec![tail],
            ..head
        };
        let request =
            Outgoing::new(Kind::Commit, ServiceClass::Client, TAIL_TIMEOUT, commit.encode());
        match ctx.shared.call_primary(&ctx.rt, &*ctx.caller, self.next_partition(), request).await {
            Ok(_) => Ok(true),
            Err(error) => {
                tracing::debug!(fid = %self.id.fid, %error, "cannot commit the tail of an append");
                self.decide_split(pg).await
            }
        }
    }

    /// Registers a region in the file's record, unless its commit does that.
    async fn register(&self, region: RegionIndex) -> Result<(), Failure> {
        let (ctx, fid) = (self.ctx, self.id.fid);
        if is_registered(&self.file, region)
            || ctx.partition_of(fid, region) == ctx.partition_of(fid, RegionIndex(0))
        {
            return Ok(());
        }
        let request = FileRegions {
            capability: (&self.capability(SessionId(0))).into(),
            run: region.0 / RUN_REGIONS,
            regions: (region.0 % RUN_REGIONS + 1).next_power_of_two(),
        };
        ctx.call_file::<_, FileState>(Kind::FileRegions, fid, &request).await.map(drop)
    }

    /// The outcome of an append whose group can no longer be committed. `None` if it still can.
    async fn earlier_outcome(&self, commit: &Commit) -> Result<Option<AppendOutcome>, Failure> {
        let pg = commit.descriptor.pg;
        let (is_split, tombstone, horizon) = {
            let state = self.partition.state();
            let is_split = state.pgs.find_at_home(pg).map(Pg::is_split_append);
            (is_split, state.pgs.tombstone(pg), state.horizon())
        };
        let is_done = match (is_split, tombstone) {
            (Some(false), _) => true,
            (Some(true), _) => self.decide_split(pg).await?,
            (None, Some(Tombstone::Removed)) => !self.may_lack_tail(pg).await?,
            (None, Some(Tombstone::Cancelled)) => return Ok(Some(AppendOutcome::Declined)),
            (None, None) if pg.slot > horizon => return Ok(None),
            (None, None) => false,
        };
        // No partition forgets a group within the commit window. Half of it allows for nodes whose
        // tick is ahead.
        let window = u64::from(self.ctx.shared.map().window_ticks);
        let is_recent = pg.slot > horizon && pg.slot.0 + window / 2 > self.ctx.shared.tick().0;
        Ok(Some(if is_done {
            AppendOutcome::Done
        } else if is_recent || self.has_only_other_appends(commit) {
            AppendOutcome::Declined
        } else {
            AppendOutcome::Expired
        }))
    }

    /// False if the next region's partition is certain not to have cancelled a tail of `pg`.
    async fn may_lack_tail(&self, pg: PgId) -> Result<bool, Failure> {
        let query = PgStatus { pgs: vec![pg.into()], resolve: false, epoch: 0 };
        let reply: PgStatusReply =
            self.ctx.call(Kind::PgStatus, self.next_partition(), &query).await?;
        Ok(reply.entries.first().is_none_or(|entry| entry.state == UNKNOWN))
    }

    /// True if other appends hold every offset at which this one could have been placed.
    fn has_only_other_appends(&self, commit: &Commit) -> bool {
        let start = commit.fragments[0].offset;
        let end = self.end.min(self.range.end).max(start);
        let state = self.partition.state();
        let is_other = |pg: PgId| pg.is_append() && pg != commit.descriptor.pg;
        let region = state.regions.get(self.id).filter(|_| start < end);
        let extents = region.into_iter().flat_map(|region| region.fragments().extents(start, end));
        let others = extents.map(|extent| match extent.location {
            ExtentLocation::Pg { pg, .. } if is_other(state.pgs.id(pg)) => u64::from(extent.len),
            _ => 0,
        });
        commit.epoch.0 == self.file.epoch && others.sum::<u64>() == end - start
    }
}
