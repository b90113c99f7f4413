//! Continues an abandoned partition from an outdated replica. See decision 52.
//!
//! Only the unsynced data and the names of that replica are kept. Its data may have been overwritten
//! since, so it is neither read nor synced until an administrator accepts the loss.

use bb_context::Shared;
use bb_proto::{ConfigNumber, Failure, PartitionId, PgId};

use crate::PartitionState;
use crate::mutation::Mutation;
use crate::region::mutation::{PurgeMode, Range, RegionId, RegionMutation};
use crate::replay::Replica;

/// Turns an outdated replica into the first state of its partition, as of configuration `born`.
///
/// The lost primary has probably finished the operations that the replica shows as running. To
/// repeat them could undo later changes on the backing file system, so they are forgotten.
pub(crate) fn restore(mut outdated: Replica, born: ConfigNumber) -> Replica {
    outdated.commit_all();
    let mut state = PartitionState::recreated(outdated.state.id(), born);
    state.pgs = outdated.state.pgs;
    state.regions = outdated.state.regions;
    state.files = outdated.state.files.rolled_back();
    state.names = outdated.state.names;
    let regions: Vec<RegionId> = state.regions.iter().map(|(id, _)| *id).collect();
    for id in regions {
        let range = Range { start: 0, end: u64::MAX };
        state.apply(&Mutation::Region(RegionMutation::Purge { id, range, mode: PurgeMode::Clean }));
    }
    Replica::from_state(state)
}

/// Tells the groups that a partition may have from before its rollback.
#[derive(Clone, Copy)]
pub struct OutdatedGroups {
    last_slot: u64,
}

impl OutdatedGroups {
    /// Returns `None` unless `partition` was rolled back, and its loss is not yet accepted.
    pub fn of(shared: &Shared, partition: PartitionId) -> Option<Self> {
        let rollback = shared.annex().former_replicas().rollback(partition.0)?;
        Some(Self { last_slot: rollback.tick })
    }

    /// Whether `pg` is one of them.
    pub const fn contain(self, pg: PgId) -> bool {
        pg.slot.0 <= self.last_slot
    }
}

/// Checks that a region has no unsynced data from before a rollback.
///
/// # Errors
/// [`refusal`].
pub fn check_region(shared: &Shared, state: &PartitionState, id: RegionId) -> Result<(), Failure> {
    let Some(outdated) = OutdatedGroups::of(shared, state.id()) else { return Ok(()) };
    let Some(region) = state.regions.get(id) else { return Ok(()) };
    let extents = region.fragments().extents(0, u64::MAX);
    let mut groups = extents.filter_map(|extent| extent.unsynced_group());
    if groups.any(|group| outdated.contain(state.pgs.id(group))) { Err(refusal()) } else { Ok(()) }
}

/// The error for a request that needs outdated data.
pub fn refusal() -> Failure {
    Failure::errno(
        libc::EIO,
        "part of the file may be outdated, because its partition was rolled back; see `bbadm \
         cluster lost`",
    )
}
