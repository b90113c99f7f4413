//! Counts the bytes that are read from kept directories, for their hit rates.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_cluster::Annex;
use bb_partition::file::FileRecord;
use bb_proto::engine::ReadBytes;
use bb_proto::keep::KeepFigures;

/// The reads of a shard's files since its start, by keep.
#[derive(Default)]
pub struct KeptReads(RefCell<BTreeMap<u64, ReadBytes>>);

impl KeptReads {
    /// Adds the reads that a close reports to each keep of the file.
    pub fn note_reads(&self, record: &FileRecord, reads: ReadBytes) {
        for keep in &record.rare().keeps {
            let mut sums = self.0.borrow_mut();
            let sum = sums.entry(*keep).or_default();
            sum.buffer = sum.buffer.saturating_add(reads.buffer);
            sum.backing = sum.backing.saturating_add(reads.backing);
        }
    }

    /// Returns the counts, and forgets those of the keeps that have ended.
    pub fn figures(&self, annex: &Annex) -> Vec<KeepFigures> {
        let mut sums = self.0.borrow_mut();
        sums.retain(|id, _| !annex.has_keep_ended(*id));
        sums.iter().map(|(&id, &reads)| KeepFigures { id, reads, ..Default::default() }).collect()
    }
}
