//! Dispatches replayed log records to the owners of their streams.

use std::collections::BTreeMap;

use bb_blockstore::{Recovery, Superblock};
use bb_commitlog::{Lsn, Replay, ReplayError, StreamId};
use bb_context::Stream;
use bb_membership::{LocalState, RaftReplay};
use bb_partition::PartitionReplay;
use bb_proto::DeviceId;

use super::StartTracker;

/// The state recovered by replay.
#[derive(Default)]
pub(super) struct Replayed {
    pub(super) local: LocalState,
    pub(super) raft_log: RaftReplay,
    pub(super) stores: BTreeMap<DeviceId, Recovery>,
    /// Whether `stores` also gets the devices that are absent.
    pub(super) keeps_absent: bool,
    pub(super) partitions: PartitionReplay,
    /// Receives the progress, if the replay belongs to a start.
    pub(super) tracker: Option<StartTracker>,
    /// The progress is reported again when this many bytes have been read.
    report_at_bytes: u64,
}

impl Replayed {
    pub(super) fn new(superblocks: &[Superblock]) -> Self {
        let stores = superblocks.iter().map(|s| (s.device, Recovery::new(*s))).collect();
        Self { stores, ..Self::default() }
    }
}

enum ReplayEvent<'a> {
    Snapshot(&'a [u8]),
    Record(&'a [u8]),
    Retired,
}

impl Replayed {
    fn dispatch(
        &mut self,
        stream: StreamId,
        lsn: Lsn,
        event: &ReplayEvent<'_>,
    ) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        match Stream::from_id(stream) {
            Some(Stream::Map) => match event {
                ReplayEvent::Snapshot(bytes) => self.raft_log.snapshot(bytes),
                ReplayEvent::Record(bytes) => self.raft_log.record(bytes),
                ReplayEvent::Retired => {
                    self.raft_log = RaftReplay::default();
                    Ok(())
                }
            },
            Some(Stream::Node) => match event {
                ReplayEvent::Snapshot(bytes) | ReplayEvent::Record(bytes) => {
                    self.local.replay(bytes)
                }
                ReplayEvent::Retired => Err("the node's own stream cannot be retired".to_owned()),
            },
            Some(Stream::Blocks { device, page }) => {
                // The map, which may be replayed later, decides whether a device may be absent.
                if !self.keeps_absent && !self.stores.contains_key(&device) {
                    return Ok(());
                }
                let store = self.stores.entry(device).or_insert_with(Recovery::without_device);
                match event {
                    ReplayEvent::Snapshot(bytes) => store.snapshot(page, bytes),
                    ReplayEvent::Record(bytes) => store.record(page, lsn, bytes),
                    ReplayEvent::Retired => store.retired(page),
                }
                .map_err(|error| text(&error))
            }
            Some(Stream::Partition(id)) => match event {
                ReplayEvent::Snapshot(bytes) => self.partitions.snapshot(id, bytes),
                ReplayEvent::Record(bytes) => self.partitions.record(id, bytes),
                ReplayEvent::Retired => {
                    self.partitions.retired(id);
                    Ok(())
                }
            }
            .map_err(|error| text(&error)),
            None => Err("unknown stream kind; the log may be from a newer version".to_owned()),
        }
    }
}

impl Replay for Replayed {
    fn progress(&mut self, done_bytes: u64, total_bytes: u64) {
        // All shards share the tracker's lock, so it is not taken for each group.
        if let Some(tracker) = &self.tracker
            && done_bytes >= self.report_at_bytes.min(total_bytes)
        {
            self.report_at_bytes = (done_bytes + 1).next_multiple_of(1 << 20);
            tracker.update(|own| (own.log_bytes_done, own.log_bytes) = (done_bytes, total_bytes));
        }
    }

    fn snapshot(&mut self, stream: StreamId, lsn: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.dispatch(stream, lsn, &ReplayEvent::Snapshot(bytes)).map_err(|why| ReplayError {
            stream,
            lsn,
            why,
        })
    }

    fn record(&mut self, stream: StreamId, lsn: Lsn, bytes: &[u8]) -> Result<(), ReplayError> {
        self.dispatch(stream, lsn, &ReplayEvent::Record(bytes)).map_err(|why| ReplayError {
            stream,
            lsn,
            why,
        })
    }

    fn retired(&mut self, stream: StreamId, lsn: Lsn) -> Result<(), ReplayError> {
        self.dispatch(stream, lsn, &ReplayEvent::Retired).map_err(|why| ReplayError {
            stream,
            lsn,
            why,
        })
    }
}
