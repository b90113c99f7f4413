//! A round's requests to the hosts: completing backing files, and logging the state of names.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bb_partition::names::mutation::Action;
use bb_partition::names::records::{Entry, NamedEntry};
use bb_proto::{Failure, PartitionId};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::phases::Phase;
use super::round::Round;
use crate::write_back::messages::{Call, Check, Prepare};
use crate::write_back::scans::{BATCH_ENTRIES, IN_FLIGHT, Item};
use crate::write_back::transaction::Plan;

/// The inodes that are ready, or why they are not. One that is missing has been removed.
pub(super) type Prepared = BTreeMap<u64, Result<(), Failure>>;

impl Round<'_> {
    /// Sends each host its part of a request.
    pub async fn prepare(&self, request: Prepare) -> Result<Prepared, Failure> {
        let Prepare { inodes, completes, check, widens, places, .. } = request;
        assert!(widens.is_empty() || self.phase == Phase::Widen, "a mode gets wider too early");
        let id = self.view.trees.ctx.rt.random_u64();
        let payer = self.pass.jobs.iter().find_map(|running| running.job.payer);
        let prepared = RefCell::new(Prepared::new());
        let send = async |(host, mut inodes): (PartitionId, Vec<u64>)| {
            while !inodes.is_empty() {
                let widens =
                    inodes.iter().filter_map(|inode| Some((*inode, *widens.get(inode)?))).collect();
                let places = inodes
                    .iter()
                    .filter_map(|inode| Some((*inode, places.get(inode)?.clone())))
                    .collect();
                let part = Prepare { id, inodes, completes, check, widens, payer, places };
                let reply = self.view.call(host, Call::Prepare(part)).await?;
                for node in reply.nodes {
                    if reply.withheld.contains(&node.number) {
                        self.withheld.borrow_mut().insert(node.number, node.inode.version);
                    }
                    if node.inode.former().is_some() && self.phase != Phase::Repair {
                        self.again().repairs.insert(node.number);
                    }
                    prepared.borrow_mut().insert(node.number, Ok(()));
                }
                prepared.borrow_mut().extend(
                    reply.failed.into_iter().map(|failed| (failed.inode, Err(failed.failure))),
                );
                self.pass.count(0, reply.bytes);
                inodes = reply.inodes;
            }
            Ok::<(), Failure>(())
        };
        stream::iter(self.view.by_host(inodes))
            .map(send)
            .buffer_unordered(IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        Ok(prepared.into_inner())
    }

    /// Like [`Self::prepare`], and reports the failures.
    pub async fn prepare_or_fail(&self, request: Prepare) -> Result<(), Failure> {
        for (number, result) in Box::pin(self.prepare(request)).await? {
            if let Err(failure) = result {
                self.fail_inode(number, failure).await?;
            }
        }
        Ok(())
    }

    /// Gives the backing files of inodes their data and attributes.
    pub async fn complete(&self, inodes: Vec<u64>, check: Check) -> Result<(), Failure> {
        self.prepare_or_fail(Prepare {
            inodes,
            completes: true,
            check: check.into(),
            ..Prepare::default()
        })
        .await
    }

    /// Logs what names have on the BFS. Returns the partitions that have refused, because of a split
    /// or a lock.
    pub async fn log(&self, items: Vec<Item>) -> Result<BTreeSet<PartitionId>, Failure> {
        let mut by_partition = BTreeMap::<PartitionId, Vec<Item>>::new();
        for item in items {
            by_partition.entry(item.partition).or_default().push(item);
        }
        let commit = async |(partition, items): (PartitionId, Vec<Item>)| {
            for some in items.chunks(BATCH_ENTRIES) {
                let mut plan = Plan::default();
                for Item { key, entry, .. } in some.iter().cloned() {
                    assert!(entry.is_in_doubt || entry.intent == 0, "a settled name has an intent");
                    let named = NamedEntry {
                        directory: key.directory,
                        name: key.name,
                        entry: Entry { current: 0, ..entry },
                    };
                    plan.add(partition, key.directory, Action::Published(named));
                }
                if !self.view.commit_own(plan).await? {
                    self.again();
                    return Ok(Some(partition));
                }
                some.iter().for_each(|item| self.backlog.borrow_mut().set(item.clone()));
            }
            Ok::<_, Failure>(None)
        };
        Ok(try_join_all(by_partition.into_iter().map(commit))
            .await?
            .into_iter()
            .flatten()
            .collect())
    }
}
