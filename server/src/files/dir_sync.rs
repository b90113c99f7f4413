//! What a close or an fsync has acknowledged is found again after a power cut, so the file's name has to
//! be durable, too (rule 8).
//!
//! That takes an fsync of the directory on the backing file system. It begins when a file is opened to be
//! written, so that a close need not wait for it, nor for a backing file system that is away by then. Files
//! that wait for the same directory share it, and who opens a file says where it is: so it is found with one
//! look, not by its handle.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_proto::meta::Binding;
use bb_proto::{Failure, Fid};
use futures_channel::oneshot;

use super::context::{Parts, refusal};
use super::service::{FileService, stale};
use crate::bfs::confirmed;
use crate::partition::Partition;
use crate::planted::{self, Planted};

/// Files that are remembered, at least, as durable: 16 bytes each. Of one that is forgotten the name is made
/// durable once more.
const DURABLE: usize = 1 << 15;

/// What is known of the names of files.
#[derive(Default)]
pub(super) struct Names {
    /// Durable ones: those of now, and those of before.
    durable: RefCell<[BTreeSet<Fid>; 2]>,
    /// Whose directory is flushed now or next, and who waits for that.
    wanted: RefCell<BTreeMap<Fid, Vec<oneshot::Sender<bool>>>>,
    /// By directory: whose turn it is after the fsync that is under way.
    next: RefCell<BTreeMap<Vec<u8>, Vec<Wanted>>>,
}

/// A file's name in its directory, and which file that is.
type Named = (Vec<u8>, Binding);
/// One whose directory is to be flushed.
type Wanted = (Fid, Named);

impl Names {
    /// A file was opened under this path to be written: who closes it will want its name to be durable.
    pub fn opened(self: &Rc<Self>, parts: &Parts, fid: Fid, binding: Binding, path: &[u8]) {
        let Some(cut) = path.iter().rposition(|byte| *byte == b'/') else { return };
        let is_known = self.is_durable(fid) || self.wanted.borrow().contains_key(&fid);
        if is_known || planted::is(Planted::ForgetName) {
            return;
        }
        self.wanted.borrow_mut().insert(fid, Vec::new());
        let directory = &path[..cut];
        let wanted = (fid, (path[cut + 1..].to_vec(), binding));
        let mut next = self.next.borrow_mut();
        if let Some(others) = next.get_mut(directory) {
            others.push(wanted);
            return;
        }
        let directory = directory.to_vec();
        next.insert(directory.clone(), vec![wanted]);
        let (this, parts_of) = (self.clone(), parts.clone());
        parts.rt.spawn(async move { this.sync(&parts_of, directory).await });
    }

    fn is_durable(&self, fid: Fid) -> bool {
        self.durable.borrow().iter().any(|files| files.contains(&fid))
    }

    fn add(&self, fid: Fid) {
        let [now, before] = &mut *self.durable.borrow_mut();
        if now.len() == DURABLE {
            *before = std::mem::take(now);
        }
        now.insert(fid);
    }

    /// One fsync of a directory after the other, for as long as somebody wants it.
    async fn sync(&self, parts: &Parts, directory: Vec<u8>) {
        loop {
            let wanted = self.next.borrow_mut().get_mut(&directory).map(std::mem::take);
            let wanted = wanted.unwrap_or_default();
            if wanted.is_empty() {
                self.next.borrow_mut().remove(&directory);
                return;
            }
            let (fids, files): (Vec<Fid>, Vec<Named>) = wanted.into_iter().unzip();
            let found = parts.bfs.fsync_names(&directory, files).await;
            // Who closes a file after an error asks again, by its handle. That is no way around the error:
            // a journal that could not be written takes nothing any more.
            let found = found.unwrap_or_default();
            for (at, fid) in fids.into_iter().enumerate() {
                self.ended(fid, found.get(at) == Some(&true));
            }
        }
    }

    fn ended(&self, fid: Fid, is_durable: bool) {
        if is_durable {
            self.add(fid);
        }
        let waiting = self.wanted.borrow_mut().remove(&fid);
        for one in waiting.unwrap_or_default() {
            // Who asked may be gone.
            let _ = one.send(is_durable);
        }
    }

    /// Waits for the fsync that began when the file was opened, if it has not ended. True if the name is
    /// durable.
    async fn settle(&self, fid: Fid) -> bool {
        if self.is_durable(fid) {
            return true;
        }
        let asked = self.wanted.borrow_mut().get_mut(&fid).map(|waiting| {
            let (sender, receiver) = oneshot::channel();
            waiting.push(sender);
            receiver
        });
        match asked {
            Some(answer) => answer.await.unwrap_or(false),
            None => false,
        }
    }
}

impl FileService {
    /// Makes inode and name of a file durable on the backing file system. One without a name needs none.
    ///
    /// # Errors
    /// Those of the backing file system, or the file is not known here.
    pub(super) async fn make_name_durable(
        &self,
        partition: &Partition,
        fid: Fid,
    ) -> Result<(), Failure> {
        if planted::is(Planted::ForgetName) || self.names.settle(fid).await {
            return Ok(());
        }
        let record = self.record(partition, fid).ok_or_else(stale)?;
        if record.rare().hidden {
            return Ok(());
        }
        // It was renamed, or opened elsewhere or long ago, or the file system has refused it or was away.
        let named = self.parts.bfs.fsync_name(&self.binding(&record.key)).await;
        confirmed(&*self.parts.bfs, named).await.map_err(|error| refusal(&error))?;
        self.names.add(fid);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_files_are_remembered_and_memory_is_bounded() {
        let names = Names::default();
        let last = 5 * DURABLE as u128;
        for fid in 0..=last {
            names.ended(Fid(fid), true);
        }
        assert!((0..DURABLE as u128).all(|back| names.is_durable(Fid(last - back))));
        assert!(!names.is_durable(Fid(0)));
        let count: usize = names.durable.borrow().iter().map(BTreeSet::len).sum();
        assert!(count <= 2 * DURABLE);
    }
}
