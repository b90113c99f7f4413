//! Combines the replies of a node's shards into the node's reply.

use bb_proto::engine::{EngineStatus, FlushProgress, OperationListReply};
use bb_proto::meta::NodeStatus;
use bb_proto::rebuild::RebuildStatus;
use bb_proto::scrub::{ScrubProgressReply, ScrubStatus};
use bb_proto::stranded::RemovalQuery;
use bb_proto::unmap::{UnmapReply, UnmapStatus};
use bb_residency::{FAILURES_LISTED, PAGE_OPERATIONS};

/// Adds these fields of `$from` to those of `$to`.
macro_rules! add {
    ($to:expr, $from:expr; $($field:ident),+) => { $($to.$field += $from.$field;)+ };
}

/// Folds the later replies into the first one.
fn fold<T: Default>(all: Vec<T>, add: impl Fn(&mut T, T)) -> T {
    let mut all = all.into_iter();
    let mut sum = all.next().unwrap_or_default();
    all.for_each(|one| add(&mut sum, one));
    sum
}

/// Folds an optional part of a reply.
fn fold_option<T: Default>(sum: &mut Option<T>, one: Option<T>, add: impl Fn(&mut T, T)) {
    add(sum.get_or_insert_default(), one.unwrap_or_default());
}

pub(super) fn removals(all: Vec<RemovalQuery>) -> RemovalQuery {
    fold(all, |sum, one| sum.files.extend(one.files))
}

pub(super) fn flush(all: Vec<FlushProgress>) -> FlushProgress {
    fold(all, |sum, one| {
        add!(sum, one; files, bytes, failed_files, names);
        sum.ended &= one.ended;
        sum.partitions.extend(one.partitions);
        sum.failures.extend(one.failures);
        sum.failures.truncate(FAILURES_LISTED);
    })
}

/// Each shard returns its lowest ids, so the lowest of them are the node's.
pub(super) fn operations(all: Vec<OperationListReply>) -> OperationListReply {
    fold(all, |sum, one| {
        sum.operations.extend(one.operations);
        sum.operations.sort_by_key(|entry| entry.state.op);
        sum.more |= one.more || sum.operations.len() > PAGE_OPERATIONS;
        sum.operations.truncate(PAGE_OPERATIONS);
    })
}

pub(super) fn scrub_progress(all: Vec<ScrubProgressReply>) -> ScrubProgressReply {
    fold(all, |sum, one| {
        add!(sum, one; repairable_blocks, lost_blocks, lost_groups);
        sum.partitions.extend(one.partitions);
        sum.served.extend(one.served);
    })
}

pub(super) fn unmap(all: Vec<UnmapReply>) -> UnmapReply {
    fold(all, add_unmap)
}

/// The rings appear as one log.
fn add_unmap(sum: &mut UnmapReply, one: UnmapReply) {
    for status in one.devices {
        match sum.devices.iter_mut().find(|known| known.device == status.device) {
            Some(log) => add_ring(log, status),
            None => sum.devices.push(status),
        }
    }
    sum.devices.sort_by_key(|status| status.device);
}

fn add_ring(log: &mut UnmapStatus, ring: UnmapStatus) {
    add!(log, ring; sent_bytes, commands, errors, left_bytes);
    log.modified_percent = log.modified_percent.max(ring.modified_percent);
    if log.last_error.is_empty() {
        log.last_error = ring.last_error;
    }
}

/// The first status has the fields that concern the process as a whole.
pub(crate) fn status(all: Vec<NodeStatus>) -> NodeStatus {
    let shards = all.len() as u64;
    let mut sum = fold(all, |sum, one| {
        add!(sum, one; log_bytes, log_used_bytes, metadata_bytes, metadata_bytes_max);
        add!(sum, one; reconstructed_blocks, sessions);
        add!(sum, one; degraded_groups, unreadable_groups, crowded_groups);
        sum.bytes.end += one.unpublished_names();
        add!(sum.bytes, one.bytes; dirty, pending, clean, deletable, fragments, groups, unknown);
        add!(sum.replicas, one.replicas; serving, changing, following, filling, absent);
        add!(sum.stranded, one.stranded; files, bytes);
        sum.has_lease &= one.has_lease;
        sum.log_free_bytes = sum.log_free_bytes.min(one.log_free_bytes);
        sum.metadata_free_bytes = sum.metadata_free_bytes.min(one.metadata_free_bytes);
        sum.devices.extend(one.devices);
        sum.shards.extend(one.shards);
        add_rebuild(&mut sum.rebuild, one.rebuild);
        fold_option(&mut sum.unmap, one.unmap, add_unmap);
        fold_option(&mut sum.scrub, one.scrub, add_scrub);
        fold_option(&mut sum.engine, one.engine, add_engine);
    });
    sum.devices.sort_by_key(|device| device.device);
    // Partitions fill the shards evenly, so writes fail when the fullest shard is full.
    sum.log_free_bytes = sum.log_free_bytes.map(|least| least * shards);
    sum.metadata_free_bytes = sum.metadata_free_bytes.map(|least| least * shards);
    sum
}

fn add_rebuild(sum: &mut RebuildStatus, one: RebuildStatus) {
    sum.epoch = sum.epoch.min(one.epoch);
    add!(sum, one; partitions, pending_blocks, pending_bytes, unplaceable_groups, no_space_blocks);
    add!(sum, one; lost_groups, corrupt_blocks, done_blocks, done_bytes, repaired_blocks);
    add!(sum, one; bytes_per_second);
}

fn add_scrub(sum: &mut ScrubStatus, one: ScrubStatus) {
    add!(sum, one; pending_partitions, last_pass);
    sum.last_pass_tick = sum.last_pass_tick.max(one.last_pass_tick);
}

fn add_engine(sum: &mut EngineStatus, one: EngineStatus) {
    add!(sum, one; pinned_bytes, operations, synced_bytes, purged_bytes, paused_files);
    add!(sum, one; prestage_bytes, filled_bytes, in_use_bytes, scratch_bytes);
    sum.purged_age_seconds = sum.purged_age_seconds.into_iter().chain(one.purged_age_seconds).min();
    sum.paused.extend(one.paused);
}

#[cfg(test)]
mod tests {
    use bb_proto::engine::OperationEntry;

    use super::*;

    #[test]
    fn purge_age_is_the_minimum_of_the_shards_that_have_one() {
        let mut sum = EngineStatus::default();
        for purged_age_seconds in [Some(9), Some(5), None, Some(7)] {
            add_engine(&mut sum, EngineStatus { purged_age_seconds, ..EngineStatus::default() });
        }
        assert_eq!(sum.purged_age_seconds, Some(5));
    }

    #[test]
    fn pages_of_the_operation_list_skip_no_operation() {
        let page_of = |shard: u64, after: u64| {
            let ids = (1..=70 * (shard + 1)).map(|n| n * 3 + shard).filter(|id| *id > after);
            let mut reply = OperationListReply::default();
            for id in ids.take(PAGE_OPERATIONS) {
                let mut entry = OperationEntry::default();
                entry.state.op = id;
                reply.operations.push(entry);
            }
            OperationListReply { more: reply.operations.len() == PAGE_OPERATIONS, ..reply }
        };
        let (mut listed, mut more) = (vec![0], true);
        while more {
            let after = listed[listed.len() - 1];
            let page = operations((0..3).map(|shard| page_of(shard, after)).collect());
            listed.extend(page.operations.iter().map(|entry| entry.state.op));
            more = page.more;
        }
        assert!(listed.is_sorted_by(|a, b| a < b));
        assert_eq!(listed.len(), 1 + 70 + 140 + 210);
    }
}
