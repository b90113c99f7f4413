//! Gives each job of a pass its progress, and the failures that concern it.

use bb_partition::names::records::ROOT;
use bb_proto::write_back::PublishFailure;
use bb_proto::{Code, Failure};

use super::Running;
use super::pass::Pass;
use crate::write_back::deleted_directly;
use crate::write_back::messages::{Name, Node, Scope};

/// The number of failures that a job lists.
const FAILURES_LISTED: usize = 20;

impl Running {
    fn add(&self, failure: PublishFailure) {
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

    /// Reports that a name is not published, unless that is known. `inode` is its file, or 0.
    pub async fn fail(&self, name: &Name, inode: u64, uid: u32, failure: Failure) {
        if self.failed.borrow_mut().insert(name.clone()) {
            let failure = match failure.kind() {
                Code::Errno if failure.detail.is_empty() => {
                    Failure::errno(failure.errno, "publishing failed on the backing file system")
                }
                Code::StaleFile => deleted_directly(),
                _ => failure,
            };
            self.report(name, inode, uid, failure, false).await;
        }
    }

    /// Reports that a file on the BFS was in the way, and now has the name `aside`.
    pub async fn conflict(&self, name: &Name, node: &Node, why: &str, aside: &[u8]) {
        let aside = String::from_utf8_lossy(aside).replace(char::is_control, "?");
        let detail =
            format!("conflict: {why} on the backing file system; it is now '{aside}' there");
        tracing::warn!(tree = self.view.tree.label(), "{detail}");
        self.report(name, node.number, node.inode.uid, Failure::errno(libc::EEXIST, detail), true)
            .await;
    }

    /// A failure concerns the jobs for its file, for a directory above it and for a file below it.
    /// No later pass finds a conflict again, so all jobs learn of one that concerns none.
    async fn report(&self, name: &Name, inode: u64, uid: u32, failure: Failure, is_conflict: bool) {
        let above = self.ancestry(name.directory).await.unwrap_or_default();
        let path = {
            let names = self.names.borrow();
            let parents = above.iter().rev().filter_map(|it| names.get(it)).map(|it| &it.name[..]);
            // The place of a lost directory is unknown.
            let gap = (above.last() != Some(&ROOT) && inode != ROOT).then_some(&b"..."[..]);
            let own = Some(&name.name[..]).filter(|name| !name.is_empty());
            self.view.path(gap.into_iter().chain(parents).chain(own))
        };
        let (failure, mut concerned) = (PublishFailure::new(path, failure, uid), Vec::new());
        for running in self.jobs {
            let own = running.job.inode;
            let is_above =
                running.job.scope() != Scope::File && (own == ROOT || above.contains(&own));
            if is_above || self.ancestry(own).await.is_ok_and(|chain| chain.contains(&inode)) {
                concerned.push(running);
            }
        }
        if concerned.is_empty() && is_conflict {
            concerned.extend(self.jobs);
        }
        concerned.into_iter().for_each(|running| running.add(failure.clone()));
    }
}
