//! Notices direct changes of published files, and publishes the forks that follow from them.
//!
//! The former backing file of a fork becomes a deleted inode of its own, with the fork as its
//! successor. The rules for a replaced file then apply to it.

use std::collections::BTreeMap;

use bb_bfs::anchor::anchored;
use bb_partition::names::mutation::Action;
use bb_partition::names::records::{Backing, Inode, ROOT, Rare};
use bb_proto::Failure;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::round::Round;
use crate::write_back::changed_meanwhile;
use crate::write_back::messages::{Check, FileAction, Node, Prepare, Selection};
use crate::write_back::permissions::Rules;
use crate::write_back::scans::{BATCH_ENTRIES, IN_FLIGHT, Item};
use crate::write_back::survey::{Spot, Survey};
use crate::write_back::transaction::Plan;

/// The number of the inode for a former backing file. A pass after a crash derives the same one.
fn number_of_former(inode: u64, former: &Backing) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&former.nonce.to_le_bytes(), inode) | 1 << 63
}

impl Round<'_> {
    /// Returns the entries that differ, or whose files are not under them on the BFS. Imports any
    /// direct chmod of the others.
    pub async fn verify(&self, survey: &Survey, items: Vec<Item>) -> Result<Vec<Item>, Failure> {
        let import = async |node: &Node, spot: Spot| {
            let seen = node.inode.backing.as_ref().and_then(|backing| backing.permissions);
            if seen == Some(Rules::from(&spot.found).into()) {
                Ok(())
            } else {
                self.view.restrict(node.number).await
            }
        };
        if let Some((root, spot)) = survey.loaded(ROOT).zip(survey.spot_of_directory(ROOT).await?) {
            import(&root, spot).await?;
        }
        let check = async |item: Item| {
            let directory = survey.loaded(item.key.directory);
            if !item.entry.differs()
                && let Some(node) = survey.loaded(item.entry.current)
                && let Some(file) = node.backing()
                && let Some(directory) = directory.as_deref().and_then(Node::backing)
                && let Some(spot) = self
                    .view
                    .spot_at(item.key.directory, anchored(directory, &item.key.name), file)
                    .await?
            {
                import(&node, spot).await?;
                if node.has_diverged() {
                    self.fail_item(&item, self.request_repair([node.number])).await;
                }
                return Ok(Vec::new());
            }
            Ok(vec![item])
        };
        stream::iter(items).map(check).buffer_unordered(IN_FLIGHT).try_concat().await
    }

    /// Has the next round repair some inodes. Returns the failure for the name that needs them.
    pub fn request_repair(&self, inodes: impl IntoIterator<Item = u64>) -> Failure {
        for inode in inodes {
            if let Some(failure) = self.pass.unrepairable.borrow().get(&inode) {
                return failure.clone();
            }
            self.again().repairs.insert(inode);
        }
        changed_meanwhile()
    }

    pub async fn repair(&self) -> Result<(), Failure> {
        for inodes in Vec::from_iter(self.agenda.repairs.iter().copied()).chunks(BATCH_ENTRIES) {
            let request = Prepare {
                inodes: inodes.to_vec(),
                check: Check::Always.into(),
                ..Prepare::default()
            };
            for (inode, result) in self.prepare(request).await? {
                if let Err(failure) = result
                    && !self.retries(&failure)
                {
                    self.pass.unrepairable.borrow_mut().insert(inode, failure);
                }
            }
            self.split_off(&self.view.nodes(inodes.iter().copied()).await?).await?;
        }
        // The scan fills it, with the names as they are then.
        self.backlog.take();
        Ok(())
    }

    /// Gives the former backing files of these inodes their own inodes, and their published names.
    async fn split_off(&self, nodes: &BTreeMap<u64, Node>) -> Result<(), Failure> {
        let view = self.view;
        let formers: BTreeMap<u64, &Backing> = nodes
            .iter()
            .filter_map(|(number, node)| Some((*number, node.inode.former()?)))
            .collect();
        try_join_all(
            formers.iter().map(|(number, former)| self.create_former(&nodes[number], former)),
        )
        .await?;
        let inodes = Vec::from_iter(formers.keys().copied());
        let mut items = BTreeMap::new();
        for selection in [Selection::Naming, Selection::Outdated, Selection::Naming] {
            for mut item in view.entries_about(selection, &inodes).await? {
                for occupant in [&mut item.entry.published, &mut item.entry.intent] {
                    if let Some(former) = formers.get(occupant) {
                        *occupant = number_of_former(*occupant, former);
                    }
                }
                items.insert(item.key.clone(), item);
            }
        }
        if !self.log(items.into_values().collect()).await?.is_empty() {
            return Err(changed_meanwhile());
        }
        let forget = |(number, former): (u64, &Backing)| {
            view.call_file(number, FileAction::ForgetFormer(former.nonce))
        };
        try_join_all(formers.into_iter().map(forget)).await.map(drop)
    }

    async fn create_former(&self, fork: &Node, former: &Backing) -> Result<(), Failure> {
        let number = number_of_former(fork.number, former);
        let inode = Inode {
            links: 0,
            holder: 0,
            is_dropped: true,
            backing: Some(Box::new(former.clone())),
            rare: Some(Box::new(Rare { successor: fork.number, ..Rare::default() })),
            ..fork.inode.clone()
        };
        let mut plan = Plan::default();
        plan.add(self.view.home(number), number, Action::Create(Box::new(inode)));
        if self.view.commit_own(plan).await? || !self.view.nodes([number]).await?.is_empty() {
            Ok(())
        } else {
            Err(changed_meanwhile())
        }
    }
}
