//! The change numbers of open files, by which a client learns that its cache is outdated. See
//! invariant 28 (read-only opens).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bb_proto::meta::{CHANGES_FILES_MAX, FileChanges, FileChangesReply};
use bb_proto::{Code, Failure, Fid, Rights, SessionId};

use super::claims::writes_unclaimed;
use super::service::FileService;

/// A file of which an open is known.
struct OpenFile {
    opens: usize,
    /// Such a writer may be a released client, which does not report each change.
    unclaimed_writers: usize,
    number: u64,
}

/// The change numbers of a shard's open files.
pub(super) struct ChangeNumbers {
    files: BTreeMap<Fid, OpenFile>,
    newest: u64,
}

impl ChangeNumbers {
    /// The numbers start at `random`, so that another primary does not repeat them.
    pub const fn new(random: u64) -> Self {
        Self { files: BTreeMap::new(), newest: random >> 1 }
    }

    pub fn add_open(&mut self, fid: Fid, rights: Rights) {
        self.newest += 1;
        let first = OpenFile { opens: 0, unclaimed_writers: 0, number: self.newest };
        let file = self.files.entry(fid).or_insert(first);
        file.opens += 1;
        if writes_unclaimed(rights) {
            file.unclaimed_writers += 1;
            file.number = self.newest;
        }
    }

    pub fn remove_open(&mut self, fid: Fid, rights: Rights) {
        let Entry::Occupied(mut entry) = self.files.entry(fid) else {
            panic!("every open is counted");
        };
        let file = entry.get_mut();
        file.opens -= 1;
        file.unclaimed_writers -= usize::from(writes_unclaimed(rights));
        assert!(file.unclaimed_writers <= file.opens, "a writer is one of the opens");
        if file.opens == 0 {
            entry.remove();
        }
    }

    pub fn remove_files(&mut self, which: impl Fn(Fid) -> bool) {
        self.files.retain(|fid, _| !which(*fid));
    }

    /// Records a change that a read can now see.
    pub fn note_change(&mut self, fid: Fid) {
        if let Some(file) = self.files.get_mut(&fid) {
            self.newest += 1;
            file.number = self.newest;
        }
    }

    pub fn has_unclaimed_writer(&self, fid: Fid) -> bool {
        self.files.get(&fid).is_some_and(|file| file.unclaimed_writers > 0)
    }

    /// See [`FileChangesReply::numbers`].
    pub fn number(&self, fid: Fid) -> u64 {
        let known = self.files.get(&fid).filter(|file| file.unclaimed_writers == 0);
        known.map_or(0, |file| file.number)
    }
}

impl FileService {
    /// Gives a file a new change number, once a read can see the change.
    pub(super) fn note_change(&self, fid: Fid) {
        if !bb_mutants::Mutant::KeepChangeNumber.is_active() {
            self.opens.changes.borrow_mut().note_change(fid);
        }
    }

    fn change_number(&self, fid: Fid) -> u64 {
        self.opens.changes.borrow().number(fid)
    }

    /// The number for an open or a lock, which must also show every fsync that has returned. An fsync
    /// reports nothing, but a holder lasts until it has reported.
    pub(super) fn settled_change_number(&self, fid: Fid, session: SessionId) -> u64 {
        if self.claims.borrow().has_other_holder(fid, session) {
            0
        } else {
            self.change_number(fid)
        }
    }

    pub(super) fn change_numbers(
        &self,
        request: &FileChanges,
    ) -> Result<FileChangesReply, Failure> {
        if request.fids.len() > CHANGES_FILES_MAX {
            return Err(Failure::new(Code::Invalid, "a request for changes has too many files"));
        }
        let numbers = request.fids.iter().map(|fid| self.change_number((*fid).into()));
        Ok(FileChangesReply { numbers: numbers.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FID: Fid = Fid(7);

    #[test]
    fn number_stays_only_while_no_change_can_have_been_missed() {
        let mut numbers = ChangeNumbers::new(0);
        assert_eq!(numbers.number(FID), 0);
        numbers.add_open(FID, Rights::READ);
        let mut seen = vec![0, numbers.number(FID)];
        let claiming = Rights::WRITE.with(Rights::CLAIM);
        numbers.add_open(FID, claiming);
        numbers.remove_open(FID, claiming);
        numbers.note_change(Fid(8));
        assert_eq!(numbers.number(FID), seen[1]);
        let mut expect_new = |numbers: &ChangeNumbers| {
            assert!(!seen.contains(&numbers.number(FID)));
            seen.push(numbers.number(FID));
        };
        numbers.note_change(FID);
        expect_new(&numbers);
        numbers.add_open(FID, Rights::WRITE);
        assert_eq!(numbers.number(FID), 0);
        numbers.remove_open(FID, Rights::WRITE);
        expect_new(&numbers);
        numbers.remove_open(FID, Rights::READ);
        assert!(numbers.files.is_empty());
        numbers.add_open(FID, Rights::READ);
        expect_new(&numbers);
    }
}
