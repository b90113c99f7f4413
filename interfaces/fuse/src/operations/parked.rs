//! Files that a lookup has opened for the open that follows it. See decision 53.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_client::File;
use bb_proto::Fid;
use bb_proto::meta::WRITER_HOLD;
use bb_runtime::Instant;
use fuser::Errno;

use super::{Call, Found, errno};
use crate::caches::Validity;
use crate::mount::{SAME_CALL_TTL, lock, now};
use crate::nodes::Name;

pub struct Parked {
    /// A number that no other open has.
    pub number: u64,
    pub file: Rc<File>,
    /// If the lookup has only guessed that an open follows: until when the file has no writer.
    pub held_until: Option<Instant>,
}

/// The parked files of one worker, by thread.
#[derive(Default)]
pub struct ParkedFiles(RefCell<BTreeMap<u32, Parked>>);

impl ParkedFiles {
    pub fn take(&self, thread: u32) -> Option<Parked> {
        self.0.borrow_mut().remove(&thread)
    }

    pub fn file_of(&self, fid: Fid) -> Option<Rc<File>> {
        self.0
            .borrow()
            .values()
            .find(|parked| parked.file.fid() == fid)
            .map(|parked| parked.file.clone())
    }

    fn take_if(&self, thread: u32, condition: impl FnOnce(&Parked) -> bool) -> Option<Parked> {
        let is_met = self.0.borrow().get(&thread).is_some_and(condition);
        if is_met { self.take(thread) } else { None }
    }
}

impl Call {
    /// Keeps a file for the caller's next open, and closes it after `time` if none comes.
    pub(super) fn park(&self, parked: Parked, time: Duration) {
        let thread = self.caller.pid;
        let worker = self.worker.clone();
        let file = Rc::downgrade(&parked.file);
        worker.parked.0.borrow_mut().insert(thread, parked);
        self.worker.rt.spawn(async move {
            worker.rt.sleep(time).await;
            worker.parked.take_if(thread, |parked| Rc::as_ptr(&parked.file) == file.as_ptr());
        });
    }

    /// Closes the file of a wrong guess before the caller changes it. The open would delay a
    /// truncate, and make an unlink create a hidden link.
    pub(super) async fn close_unused(&self) {
        let unused =
            self.worker.parked.take_if(self.caller.pid, |parked| parked.held_until.is_some());
        if let Some(file) = unused.and_then(|parked| Rc::into_inner(parked.file)) {
            let _ = Box::pin(file.close()).await;
        }
    }

    /// Serves a lookup that an open for reading is likely to follow. Also returns whether it has
    /// opened the file.
    pub(super) async fn lookup_to_read(&self, name: &Name) -> Result<(Found, bool), Errno> {
        let until = now() + WRITER_HOLD;
        let client = self.client.clone();
        let target = self.target.clone();
        let lookup = async move { client.lookup_to_read(target.place()).await.map_err(errno) };
        let (entry, file) = self.worker.to_completion(lookup).await.inspect_err(|error| {
            self.mount.note_failed_lookup(&self.caller, name, *error);
        })?;
        if file.is_none() && self.mount.caches.trees.covers(self.target.place()) {
            return Ok((self.found_in_tree(name.clone(), Ok(entry)).await?, false));
        }
        let entry = self.with_buffered_writes(entry).await?;
        let found = self.found(name.clone(), &entry, self.worker.index);
        let Some(file) = file else { return Ok((found, false)) };
        let id = found.attributes.ino.0;
        let number = self.worker.new_handle();
        if let Some(node) = lock(&self.mount.nodes).get(id)
            && node.opens == 0
            && !self.mount.entry_timeout.is_zero()
        {
            node.validity = Validity::Parked { until, open: number };
        }
        let parked = Parked { number, file: Rc::new(file), held_until: Some(until) };
        self.park(parked, WRITER_HOLD);
        // With a cached name, the open of a later call could get this file after a rename.
        let attributes_ttl = found.attributes_ttl.min(SAME_CALL_TTL);
        Ok((Found { entry_ttl: Duration::ZERO, attributes_ttl, ..found }, true))
    }
}
