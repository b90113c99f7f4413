//! Counts the groups by redundancy.
//!
//! The counts are recomputed, not maintained incrementally. They depend on the map rather than on
//! partition state, and one map change can affect millions of groups.

use std::rc::Weak;
use std::time::Duration;

use bb_context::pacing::Limit;
use bb_pgio::View;
use bb_proto::rebalance::DomainSpread;
use bb_proto::rebuild::RebuildStatus;
use bb_proto::{PartitionId, PgBody, PgDescriptor};
use bb_runtime::Rt;
use bb_runtime::limiter::{DutyCycle, Rate};

use crate::pg::Pg;
use crate::redundancy::{Assessment, Devices, REBUILD_URGENCIES, URGENCIES, is_expendable};
use crate::{Partition, PartitionHost};

/// Groups that a scan visits between two yields, so that it does not stall requests.
pub(super) const GROUPS_PER_YIELD: u32 = 1024;
/// How long a status request waits for a survey under the current map.
const STATUS_WAIT: Duration = Duration::from_millis(300);
/// Surveys take at most a fifth of the reactor's time.
const SHARE_PER_SHARD: DutyCycle = DutyCycle { percent: 20, pause_max: Duration::MAX };
/// Spaces the surveys while no group is degraded or waits for a move: about 1 % of a core.
const IDLE_GROUPS_PER_SHARD: Rate = Rate::per_second(20_000);
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// Counts of degraded groups whose home this node serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DegradedCounts {
    /// Groups with a member that is corrupt, has failed or is offline.
    pub groups: u64,
    /// The subset of `groups` that miss more members than they have parity blocks.
    pub unreadable: u64,
    /// Groups with parity that have two blocks on one node. They tolerate fewer node failures than
    /// their geometry suggests.
    pub colocated: u64,
}

/// What a survey depends on, apart from the groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Basis {
    epoch: u64,
    devices: Devices,
    tenures: Vec<(PartitionId, Option<u64>)>,
}

/// The result of a scan of all groups whose home this node serves.
#[derive(Default, Debug)]
pub(super) struct Survey {
    basis: Basis,
    degraded: DegradedCounts,
    /// See [`DomainSpread::exposed_groups`].
    exposed_groups: u64,
    /// The counts, and the totals of finished work when the scan began.
    status: RebuildStatus,
    /// The number of groups with pending work, by urgency.
    pub(super) queued: [u64; URGENCIES],
}

impl Survey {
    pub(super) const fn epoch(&self) -> u64 {
        self.basis.epoch
    }

    /// Whether some groups may be lost only because of false reports of corruption.
    pub(super) const fn has_doubtful_losses(&self) -> bool {
        self.status.lost_groups > 0 && self.status.corrupt_blocks > 0
    }

    fn add(&mut self, pg: &Pg, corrupt: u32, assessment: &Assessment) {
        self.degraded.groups += u64::from(assessment.missing > 0);
        self.degraded.unreadable += u64::from(assessment.unreadable);
        self.degraded.colocated += u64::from(assessment.colocated);
        self.exposed_groups += u64::from(assessment.needs_a_domain);
        let status = &mut self.status;
        status.pending_blocks += u64::from(assessment.pending);
        status.pending_bytes += u64::from(assessment.pending) * pg.block_bytes();
        status.unplaceable_groups += u64::from(assessment.unplaceable);
        status.lost_groups += u64::from(assessment.lost);
        status.corrupt_blocks += u64::from(corrupt.count_ones());
        self.queued[assessment.urgency] += u64::from(assessment.next.is_some());
    }
}

/// Repeats the survey whenever it is outdated, and at the query interval.
pub(super) async fn run(host: Weak<PartitionHost>, rt: Rt) {
    let mut due = rt.now();
    while let Some(host) = host.upgrade() {
        let began = rt.now();
        if began >= due || !host.is_surveyed() {
            host.survey().await;
            due = rt.now() + host.config.query_interval;
            if host.degraded().groups + host.rebuild.survey.borrow().status.pending_blocks == 0 {
                let groups = host.partitions().map(|p| u64::from(p.state().pgs.index_end())).sum();
                due = due.max(rt.now() + IDLE_GROUPS_PER_SHARD.cost(groups));
            }
            let meter = host.env.shared.pacing().meter(Limit::Survey);
            drop(host);
            meter.wait_until(&rt, SHARE_PER_SHARD.resume_at(began, rt.now()) + PAUSE_MIN).await;
        } else {
            let (wanted, interval) =
                (host.rebuild.survey_wanted.notified(), host.config.work_interval);
            drop(host);
            let _ = rt.timeout(interval, wanted).await;
        }
    }
}

/// Visits the live groups at this home that have blocks and a table index in `range`, with their
/// corrupt members. Returns false if the table ends within the range.
pub(super) fn visit_groups(
    partition: &Partition,
    range: std::ops::Range<u32>,
    mut visit: impl FnMut(&Pg, u32),
) -> bool {
    let pgs = &partition.state().pgs;
    let has_more = range.end < pgs.index_end();
    for pg in pgs.in_range(range).filter(|pg| pg.is_live_at_home() && pg.member_count() > 0) {
        visit(pg, pgs.corrupt_members(pg.descriptor.pg));
    }
    has_more
}

impl PartitionHost {
    /// The counts of the latest survey.
    pub fn degraded(&self) -> DegradedCounts {
        self.rebuild.survey.borrow().degraded
    }

    /// The counts of the latest survey. They cover no partition if the nodes have changed since.
    pub fn domain_spread(&self) -> DomainSpread {
        let survey = self.rebuild.survey.borrow();
        if self.env.shared.annex().domains().names.is_empty()
            || survey.basis.devices != self.devices()
        {
            return DomainSpread::default();
        }
        DomainSpread {
            partitions: survey.status.partitions,
            uneven_groups: survey.queued[REBUILD_URGENCIES..].iter().sum(),
            exposed_groups: survey.exposed_groups,
        }
    }

    /// Whether a new group has more than K blocks in one domain, although the last survey found no
    /// such group. It should not wait for the next periodic survey.
    pub(crate) fn is_first_exposed(&self, home: &Partition, descriptor: &PgDescriptor) -> bool {
        let PgBody::Blocks { members, parity: parity @ 1.., .. } = &descriptor.body else {
            return false;
        };
        let domains = self.env.shared.domains();
        if domains.is_empty()
            || descriptor.pg.home != home.id()
            || self.rebuild.survey.borrow().exposed_groups > 0
        {
            return false;
        }
        let map = self.env.shared.map();
        let nodes = members.iter().filter_map(|member| Some(map.device(member.device)?.node));
        domains.sizes(nodes).into_values().any(|blocks| blocks > usize::from(*parity))
    }

    /// The state of the rebuild. If the last survey is outdated, this waits briefly for a new one.
    pub async fn rebuild_status(&self) -> RebuildStatus {
        if !self.is_surveyed() {
            let surveyed = self.rebuild.surveyed.notified();
            self.rebuild.survey_wanted.notify_all();
            let _ = self.env.rt.timeout(STATUS_WAIT, surveyed).await;
        }
        let counted = self.rebuild.survey.borrow().status;
        let now = self.rebuild.progress.borrow().status(self.env.rt.now());
        // Only a survey can show that no work is left.
        let left = |pending: u64, done: u64| pending.saturating_sub(done).max(pending.min(1));
        let pending_blocks = left(counted.pending_blocks, now.done_blocks - counted.done_blocks);
        RebuildStatus {
            epoch: counted.epoch,
            partitions: counted.partitions,
            pending_blocks,
            pending_bytes: left(counted.pending_bytes, now.done_bytes - counted.done_bytes),
            unplaceable_groups: counted.unplaceable_groups,
            no_space_blocks: now.no_space_blocks.min(pending_blocks),
            lost_groups: counted.lost_groups,
            corrupt_blocks: counted.corrupt_blocks,
            ..now
        }
    }

    pub(super) fn devices(&self) -> Devices {
        let shared = &self.env.shared;
        Devices::of(&shared.map(), shared.annex().domains(), shared.tick())
    }

    fn basis(&self) -> Basis {
        Basis {
            epoch: self.env.shared.map().epoch,
            devices: self.devices(),
            tenures: self.partitions().map(|p| (p.id(), p.tenure())).collect(),
        }
    }

    fn is_surveyed(&self) -> bool {
        !self.rebuild.outdated.get() && self.rebuild.survey.borrow().basis == self.basis()
    }

    /// Visits all live groups with blocks whose home is `partition`. Groups that are committed
    /// meanwhile may be missed.
    pub(super) async fn scan(&self, partition: &Partition, mut visit: impl FnMut(&Pg, u32)) {
        let mut from = 0;
        while visit_groups(partition, from..from + GROUPS_PER_YIELD, &mut visit) {
            from += GROUPS_PER_YIELD;
            self.env.rt.yield_to_io().await;
        }
    }

    /// Counts the groups now.
    pub async fn survey(&self) {
        self.rebuild.outdated.set(false);
        let basis = self.basis();
        let map = self.env.shared.map();
        let status = self.rebuild.progress.borrow().status(self.env.rt.now());
        let mut survey = Survey { status, ..Survey::default() };
        survey.status.epoch = basis.epoch;
        for (id, tenure) in &basis.tenures {
            let Some(partition) = self.partition(*id) else { continue };
            self.scan(&partition, |pg, corrupt| {
                let Some(group) = basis.devices.group(&pg.descriptor, corrupt) else { return };
                let assessment = group.assess();
                if assessment.missing == 0 || !is_expendable(&map, &partition.state(), pg) {
                    survey.add(pg, corrupt, &assessment);
                }
            })
            .await;
            survey.status.partitions += u32::from(partition.tenure() == *tenure);
            self.env.rt.yield_to_io().await;
        }
        survey.basis = basis;
        let (lost, before) = (survey.status.lost_groups, self.rebuild.survey.replace(survey));
        if lost > before.status.lost_groups {
            tracing::error!(
                groups = lost,
                "parity groups have lost more blocks than parity can reconstruct; run `bbadm \
                 cluster lost`"
            );
        }
        self.rebuild.surveyed.notify_all();
    }
}
