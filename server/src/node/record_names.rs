//! Display names of log records.

use bb_commitlog::StreamId;
use bb_context::Stream;
use bb_partition::mutation_names::{UNKNOWN, name_of};
use bb_partition::record::Record;

/// Returns the name of a record of `stream`.
pub(super) fn name(stream: StreamId, payload: &[u8]) -> &'static str {
    match Stream::from_id(stream) {
        Some(Stream::Map) => "votes",
        Some(Stream::Node) => "node",
        Some(Stream::Blocks { .. }) => bb_blockstore::kind_name(payload).unwrap_or(UNKNOWN),
        Some(Stream::Partition(_)) => {
            Record::decode(payload).map_or(UNKNOWN, |record| name_of(&record.mutation))
        }
        None => UNKNOWN,
    }
}
