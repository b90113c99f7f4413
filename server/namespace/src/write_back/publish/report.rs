//! Gives each job of a pass its progress, and the failures that concern it.

use std::rc::Rc;

use bb_partition::names::records::ROOT;
use bb_proto::Failure;
use bb_proto::write_back::PublishFailure;

use super::pass::Pass;
use super::round::Round;
use super::{Running, is_full};
use crate::write_back::messages::Name;
use crate::write_back::moves::is_gone;
use crate::write_back::scans::Item;

/// The number of failures that a job lists.
const FAILURES_LISTED: usize = 20;

impl Running {
    pub fn add(&self, failure: PublishFailure) {
        let mut state = self.state.borrow_mut();
        state.failed += 1;
        if state.failures.len() < FAILURES_LISTED {
            state.failures.push(failure);
        }
    }
}

impl Pass<'_> {
    /// Adds to the progress of all jobs.
    pub fn count(&self, names: u64, bytes: u64) {
        for running in self.jobs {
            let mut state = running.state.borrow_mut();
            (state.names, state.bytes) = (state.names + names, state.bytes + bytes);
        }
    }

    /// Reports a failure of the whole pass.
    pub fn fail_all(&self, failure: &Failure) {
        let tree = self.view.tree.label();
        tracing::warn!(tree, %failure, "failed to publish the names of a write-back tree");
        let (path, uid) = (self.view.tree.path.clone(), self.view.tree.uid);
        let failure = PublishFailure::new(path, failure.clone(), uid);
        self.jobs.iter().for_each(|running| running.add(failure.clone()));
    }
}

impl Round<'_> {
    /// Asks for another round if that may end a failure.
    pub fn retries(&self, failure: &Failure) -> bool {
        if is_full(failure.errno) && !self.agenda.frees_space {
            self.again().frees_space = true;
            return true;
        }
        // The next round finds out what a user has changed directly.
        let is_race = failure.errno == libc::EAGAIN || is_gone(failure);
        if is_race {
            self.again();
        }
        is_race
    }

    pub async fn fail_item(&self, item: &Item, failure: Failure) {
        self.fail(&item.key, item.entry.current, item.entry.uid, failure).await;
    }

    /// Reports a failure under the newest name of an inode.
    pub async fn fail_inode(&self, number: u64, failure: Failure) -> Result<(), Failure> {
        let inode = self.view.nodes([number]).await?.remove(&number).unwrap_or_default().inode;
        self.fail(&Name { directory: inode.parent, name: inode.name }, number, inode.uid, failure)
            .await;
        Ok(())
    }

    /// Reports that a name is not published, unless that is known or another round will try again.
    /// `inode` is its file, or 0.
    pub async fn fail(&self, name: &Name, inode: u64, uid: u32, mut failure: Failure) {
        tracing::debug!(name = %name.name.escape_ascii(), inode, %failure, phase = ?self.phase, round = self.agenda.number, "failed to publish a name");
        if self.pass.failed.borrow().contains_key(name) || self.retries(&failure) {
            return;
        }
        if failure.detail.is_empty() {
            "publishing failed on the backing file system".clone_into(&mut failure.detail);
        }
        self.pass.failed.borrow_mut().insert(name.clone(), failure.clone());
        let failure = PublishFailure::new(self.path_of(name, inode).await, failure, uid);
        self.concerned(name, inode)
            .await
            .into_iter()
            .for_each(|running| running.add(failure.clone()));
    }

    /// Reports that a file on the BFS was spared, and now has the name `aside` if it was in the way.
    pub async fn conflict(&self, item: &Item, why: &str, aside: Option<&[u8]>) {
        let result = match aside {
            Some(name) => format!(
                "it is now '{}' there",
                String::from_utf8_lossy(name).replace(char::is_control, "?")
            ),
            None => "that copy stays unchanged".to_owned(),
        };
        let detail = format!("conflict: {why} on the backing file system; {result}");
        tracing::warn!(tree = self.view.tree.label(), "{detail}");
        let path = self.path_of(&item.key, item.entry.current).await;
        let failure =
            PublishFailure::new(path, Failure::errno(libc::EEXIST, detail), item.entry.uid);
        let mut concerned = self.concerned(&item.key, item.entry.current).await;
        // No later pass finds the conflict again.
        if concerned.is_empty() {
            concerned.extend(self.pass.jobs);
        }
        concerned.into_iter().for_each(|running| running.add(failure.clone()));
    }

    async fn path_of(&self, name: &Name, inode: u64) -> Vec<u8> {
        let above = self.directories.ancestry(name.directory).await.unwrap_or_default();
        // The place of a lost directory is unknown.
        let is_rooted = inode == ROOT || above.last().is_some_and(|top| top.number == ROOT);
        let gap: &[u8] = if is_rooted { b"" } else { b"..." };
        let parents = above.iter().rev().map(|node| &node.inode.name[..]);
        self.view.path(
            [gap]
                .into_iter()
                .chain(parents)
                .chain([&name.name[..]])
                .filter(|name| !name.is_empty()),
        )
    }

    /// A name concerns the jobs for its file, for a directory above it and for a file below it.
    async fn concerned(&self, name: &Name, inode: u64) -> Vec<&Rc<Running>> {
        let is_within = async |inner, outer| {
            self.directories
                .ancestry(inner)
                .await
                .map_or(true, |chain| chain.iter().any(|node| node.number == outer))
        };
        let mut concerned = Vec::new();
        for running in self.pass.jobs {
            let own = running.job.inode;
            if own == ROOT || is_within(name.directory, own).await || is_within(own, inode).await {
                concerned.push(running);
            }
        }
        concerned
    }
}
