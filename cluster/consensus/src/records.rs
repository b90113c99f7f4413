//! A voter's durable records and their recovery.
//!
//! An *append record* holds the hard state and entries. An entry whose index is not past the end of
//! the log truncates the log at that index. A *checkpoint* holds the complete state: the hard
//! state, a state machine snapshot with the configuration at its index, and the retained entries
//! before and after that index.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, EntryType, HardState, Snapshot};

use crate::encoding::{
    ENTRY_HEAD_BYTES, put_entries, put_hard_state, put_snapshot, take_entries, take_hard_state,
    take_snapshot,
};
use crate::envelope::{BodyWriter, DecodeError, EnvelopeType, open, seal};
use crate::{Position, VoterNumber};

const KIND_APPEND: u16 = 1;
const KIND_CHECKPOINT: u16 = 1;

/// Records are split at about this size, so that the store need not accept arbitrarily large ones.
/// With headers, a record stays below 256 KiB. A single entry can be larger.
const RECORD_BYTES_MAX: usize = 252 << 10;

/// Encodes a hard state and entries as a sequence of records. Each record is self-contained: if
/// only the first survives a crash, its commit index does not point past its entries.
pub(crate) fn encode_append(
    voter: VoterNumber,
    hard: &HardState,
    entries: &[Entry],
) -> Vec<Vec<u8>> {
    let one = |entries: &[Entry]| {
        let mut hard = hard.clone();
        if let Some(last) = entries.last() {
            hard.commit = hard.commit.min(last.index);
        }
        let mut body = BodyWriter::default();
        put_hard_state(&mut body, &hard);
        put_entries(&mut body, entries);
        seal(EnvelopeType::Record, KIND_APPEND, voter, &body)
    };
    let (mut records, mut from, mut bytes) = (Vec::new(), 0, 0);
    for (i, entry) in entries.iter().enumerate() {
        let entry_bytes = ENTRY_HEAD_BYTES + entry.data.len() + entry.context.len();
        if i > from && bytes + entry_bytes > RECORD_BYTES_MAX {
            records.push(one(&entries[from..i]));
            (from, bytes) = (i, 0);
        }
        bytes += entry_bytes;
    }
    records.push(one(&entries[from..]));
    records
}

pub(crate) fn encode_checkpoint(
    voter: VoterNumber,
    hard: &HardState,
    snapshot: &Snapshot,
    entries: &[Entry],
) -> Vec<u8> {
    let mut body = BodyWriter::default();
    put_hard_state(&mut body, hard);
    put_snapshot(&mut body, snapshot);
    put_entries(&mut body, entries);
    seal(EnvelopeType::Checkpoint, KIND_CHECKPOINT, voter, &body)
}

/// Why the replayed log cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecoverError {
    /// A record or checkpoint cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The log contains records of two different voters.
    #[error("the Raft log of voter {expected} contains a record of voter {found}")]
    OtherVoter {
        /// The owner of the log.
        expected: VoterNumber,
        /// The author of the record.
        found: VoterNumber,
    },
    /// The records are inconsistent because some are missing. The voter must rejoin under a new
    /// number.
    #[error("the Raft log is corrupt: {what} (at index {index})")]
    Corrupt {
        /// The inconsistency.
        what: &'static str,
        /// The index at which it was found.
        index: u64,
    },
}

/// A voter's state, rebuilt from its checkpoint and records in replay order.
#[derive(Debug, Default)]
pub struct RecoveredVoter {
    pub(crate) voter: Option<VoterNumber>,
    pub(crate) hard: HardState,
    pub(crate) snapshot: Snapshot,
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) used: bool,
}

impl RecoveredVoter {
    /// An empty state. A voter that starts with it waits until a group adds and contacts it.
    pub fn new() -> Self {
        Self::default()
    }

    fn check_voter(&mut self, found: VoterNumber) -> Result<(), RecoverError> {
        let expected = *self.voter.get_or_insert(found);
        if expected == found { Ok(()) } else { Err(RecoverError::OtherVoter { expected, found }) }
    }

    /// Replays a checkpoint, which replaces all earlier state.
    pub fn snapshot(&mut self, bytes: &[u8]) -> Result<(), RecoverError> {
        let (kind, voter, mut body) = open(EnvelopeType::Checkpoint, bytes)?;
        if kind != KIND_CHECKPOINT {
            return Err(DecodeError::Invalid { what: "checkpoint kind", value: kind.into() }.into());
        }
        self.check_voter(voter)?;
        let hard = take_hard_state(&mut body)?;
        let snapshot = take_snapshot(&mut body)?;
        let entries = take_entries(&mut body)?;
        body.end("checkpoint")?;
        let meta = snapshot.get_metadata();
        let corrupt = |what| Err(RecoverError::Corrupt { what, index: meta.index });
        if entries.first().is_some_and(|first| first.index > meta.index + 1)
            || entries.last().is_some_and(|last| last.index < meta.index)
        {
            return corrupt("gap between the checkpoint's entries and its snapshot");
        }
        let at = entries.iter().find(|entry| entry.index == meta.index);
        if at.is_some_and(|entry| entry.term != meta.term) {
            return corrupt("an entry of the checkpoint contradicts its snapshot");
        }
        self.hard = hard;
        self.hard.commit = self.hard.commit.max(meta.index);
        self.snapshot = snapshot;
        self.entries = entries.into();
        self.used = true;
        Ok(())
    }

    /// Replays the next record.
    pub fn record(&mut self, bytes: &[u8]) -> Result<(), RecoverError> {
        let (kind, voter, mut body) = open(EnvelopeType::Record, bytes)?;
        if kind != KIND_APPEND {
            return Err(DecodeError::Invalid { what: "record kind", value: kind.into() }.into());
        }
        self.check_voter(voter)?;
        let hard = take_hard_state(&mut body)?;
        let entries = take_entries(&mut body)?;
        body.end("record")?;
        if let Some(first) = entries.first() {
            self.append(first.index, entries)?;
        }
        let term_back = hard.term < self.hard.term;
        let vote_changed =
            hard.term == self.hard.term && self.hard.vote != 0 && hard.vote != self.hard.vote;
        if term_back || vote_changed {
            return Err(RecoverError::Corrupt {
                what: "the term decreased, or the vote changed within a term",
                index: hard.term,
            });
        }
        let commit = self.hard.commit.max(hard.commit);
        self.hard = HardState { commit, ..hard };
        self.used = true;
        Ok(())
    }

    fn append(&mut self, first: u64, entries: Vec<Entry>) -> Result<(), RecoverError> {
        if first > self.last_index() + 1 {
            return Err(RecoverError::Corrupt { what: "entries are missing", index: first });
        }
        if first <= self.hard.commit {
            return Err(RecoverError::Corrupt {
                what: "committed entries were truncated",
                index: first,
            });
        }
        while self.entries.back().is_some_and(|last| last.index >= first) {
            self.entries.pop_back();
        }
        self.entries.extend(entries);
        Ok(())
    }

    /// Checks the consistency of the recovered state. Called after replay.
    pub(crate) fn check(&self) -> Result<(), RecoverError> {
        let (commit, last) = (self.hard.commit, self.last_index());
        if commit > last {
            return Err(RecoverError::Corrupt {
                what: "committed entries are missing",
                index: last,
            });
        }
        let last_term = self.entries.back().map_or(0, |entry| entry.term);
        if last_term.max(self.snapshot.get_metadata().term) > self.hard.term.max(1) {
            return Err(RecoverError::Corrupt {
                what: "entries have a later term than the hard state",
                index: last,
            });
        }
        Ok(())
    }

    /// Nothing was replayed: the log is new, or was lost.
    pub fn is_empty(&self) -> bool {
        !self.used
    }

    /// The owner of the log.
    pub fn voter(&self) -> Option<VoterNumber> {
        self.voter
    }

    /// The recovered term.
    pub fn term(&self) -> u64 {
        self.hard.term
    }

    /// The index and the state machine snapshot of the last checkpoint.
    pub fn machine(&self) -> Option<(u64, &[u8])> {
        let index = self.snapshot.get_metadata().index;
        (index > 0).then(|| (index, self.snapshot.get_data()))
    }

    /// The commands after the last checkpoint, including those that may not be committed.
    pub fn commands(&self) -> impl Iterator<Item = (Position, &[u8])> {
        let applied = self.snapshot.get_metadata().index;
        let is_command = |entry: &Entry| {
            entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
        };
        self.entries
            .iter()
            .filter(move |entry| entry.index > applied && is_command(entry))
            .map(|entry| (Position { index: entry.index, term: entry.term }, &entry.data[..]))
    }

    /// Index of the last entry.
    pub fn last_index(&self) -> u64 {
        let snapshot = self.snapshot.get_metadata().index;
        self.entries.back().map_or(snapshot, |entry| entry.index.max(snapshot))
    }

    /// The recovered commit index.
    pub fn commit(&self) -> u64 {
        self.hard.commit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    /// Maximum record size of the server's commit log.
    const LOG_RECORD_BYTES: usize = 256 << 10;

    #[test]
    fn largest_proposal_and_fullest_record_fit_a_commit_log_record() {
        let entry = |index, bytes| Entry { index, data: vec![1; bytes].into(), ..Entry::default() };
        let longest = |entries: &[Entry]| {
            let records = encode_append(VoterNumber(1), &HardState::default(), entries);
            records.iter().map(Vec::len).max().unwrap_or(0)
        };
        let one = longest(&[entry(1, Settings::default().proposal_bytes_max)]);
        assert!(one <= LOG_RECORD_BYTES, "{one}");
        let bytes = RECORD_BYTES_MAX / 64 - ENTRY_HEAD_BYTES;
        let many: Vec<Entry> = (1..=100).map(|index| entry(index, bytes)).collect();
        let full = longest(&many);
        assert!((RECORD_BYTES_MAX..=LOG_RECORD_BYTES).contains(&full), "{full}");
    }
}
