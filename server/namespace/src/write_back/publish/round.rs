//! One round of a pass. `phases` lists its steps.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bb_mutants::Mutant;
use bb_partition::names::records::Inode;
use bb_proto::Failure;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::backlog::Backlog;
use super::batch::Batch;
use super::pass::Pass;
use super::phases::{Agenda, Phase, RoundOutcome};
use crate::write_back::messages::{Call, Check, Name, Node, Numbers, Scope, Selection};
use crate::write_back::scans::{BATCH_ENTRIES, IN_FLIGHT, Item, Page};
use crate::write_back::survey::Survey;
use crate::write_back::view::View;

pub(super) struct Round<'a> {
    pub pass: &'a Pass<'a>,
    pub view: &'a View,
    pub agenda: Agenda,
    pub phase: Phase,
    pub backlog: RefCell<Backlog>,
    /// The names that a batch has added to its own. A scan may have read them before that.
    pub drawn_in: RefCell<BTreeSet<Name>>,
    /// The directories that lack wider permissions, with their versions.
    pub withheld: RefCell<BTreeMap<u64, u32>>,
    /// The directories that decide which jobs a name concerns.
    pub directories: Survey,
    /// The nonces of the complete subtrees that the current batch may publish.
    pub complete_subtrees: RefCell<BTreeSet<u32>>,
    /// The deleted inodes whose old names are all in the backlog.
    dropped: Vec<u64>,
    next: RefCell<Option<Agenda>>,
}

impl<'a> Round<'a> {
    pub fn new(pass: &'a Pass<'a>, agenda: Agenda) -> Self {
        Self {
            pass,
            view: &pass.view,
            agenda,
            phase: Phase::Repair,
            backlog: RefCell::default(),
            drawn_in: RefCell::default(),
            withheld: RefCell::default(),
            directories: pass.view.survey(),
            complete_subtrees: RefCell::default(),
            dropped: Vec::new(),
            next: RefCell::default(),
        }
    }

    /// Asks for another round, and returns its agenda.
    pub fn again(&self) -> std::cell::RefMut<'_, Agenda> {
        let mut next = std::cell::RefMut::map(self.next.borrow_mut(), |next| {
            next.get_or_insert_with(|| self.agenda.successor())
        });
        next.verifies |= self.phase == Phase::Verify;
        next
    }

    pub async fn run(mut self) -> Result<RoundOutcome, Failure> {
        loop {
            match self.run_phase().await {
                Err(failure) if failure.errno == libc::EAGAIN => {
                    self.again().repairs.extend(&self.agenda.repairs);
                    self.again().verifies |= self.agenda.verifies;
                    self.again()
                        .widens
                        .extend(self.withheld.take().keys().chain(&self.agenda.widens));
                    break;
                }
                result => result?,
            }
            let Some(next) = self.phase.next(&self.agenda) else { break };
            assert!(next > self.phase, "{next:?} follows {:?}", self.phase);
            self.phase = next;
        }
        Ok(self.next.take().map_or(RoundOutcome::Settled, RoundOutcome::Again))
    }

    async fn run_phase(&mut self) -> Result<(), Failure> {
        match self.phase {
            Phase::Repair => Box::pin(self.repair()).await,
            Phase::Scan => self.scan().await,
            Phase::Remove => Box::pin(self.remove()).await,
            Phase::Rename => Box::pin(self.rename()).await,
            Phase::Forget => Box::pin(self.forget()).await,
            Phase::Name => Box::pin(self.name()).await,
            Phase::Verify => Box::pin(self.verify_published()).await,
            Phase::Build => Box::pin(self.build()).await,
            Phase::Place => Box::pin(self.place()).await,
            Phase::Attributes => Box::pin(self.attributes()).await,
            Phase::Widen => Box::pin(self.widen()).await,
        }
    }

    async fn scan(&mut self) -> Result<(), Failure> {
        // A dropped inode has no current name, so the scan that follows finds all its old ones.
        self.dropped = self.view.collect(Selection::Dropped, &[]).await?.inodes;
        for item in self.view.collect(Selection::Outdated, &[]).await?.items {
            self.backlog.get_mut().set(item);
        }
        Ok(())
    }

    /// Visits the entries of the backlog, a batch at a time.
    async fn each_outdated(
        &self,
        visit: impl AsyncFn(Vec<Item>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut after = Name::default();
        loop {
            let items = self.backlog.borrow().page(&after);
            let Some(last) = items.last() else { return Ok(()) };
            after = last.key.clone();
            visit(items).await?;
        }
    }

    async fn remove(&self) -> Result<(), Failure> {
        let frees_space = self.agenda.frees_space;
        self.each_outdated(async |mut items| {
            items.retain(|item| {
                (item.entry.current == 0 || frees_space) && self.backlog.borrow().is_leaf(item)
            });
            if !frees_space {
                items = self.wanted(items).await?;
            }
            let nodes = self.view.nodes(items.iter().flat_map(Item::occupants)).await?;
            let is_plain = |item: &Item, old: &Inode| {
                let was_removed_here =
                    old.parent == item.key.directory && old.name == item.key.name;
                let has_successor =
                    old.rare().successor != 0 && !Mutant::RemovePredecessor.is_active();
                old.links == 0 && !has_successor && (item.entry.current == 0 || was_removed_here)
            };
            items.retain(|item| {
                item.occupants()
                    .filter_map(|inode| nodes.get(&inode))
                    .all(|old| is_plain(item, &old.inode))
            });
            Batch::reconcile(self, items).await.map(drop)
        })
        .await
    }

    async fn rename(&self) -> Result<(), Failure> {
        // A removed directory draws in all its names, so those go first.
        for only_leaves in [true, false] {
            self.each_outdated(async |mut items| {
                items.retain(|item| !only_leaves || self.backlog.borrow().is_leaf(item));
                self.publish(self.wanted(items).await?).await
            })
            .await?;
        }
        Ok(())
    }

    async fn forget(&self) -> Result<(), Failure> {
        let view = self.view;
        let is_unused = |inode: &u64| {
            let backlog = self.backlog.borrow();
            backlog.holding(*inode).chain(backlog.within(*inode)).next().is_none()
        };
        let remove = async |node: &Node| {
            assert!(node.inode.links == 0, "a dropped inode has a name");
            let Some(backing) = &node.inode.backing else { return Ok(()) };
            match view.remove_staged(node.number, backing, node.inode.is_directory()).await {
                // The end of the tree moves it to lost+found.
                Err(failure) if failure.errno == libc::ENOTEMPTY => Ok(()),
                result => result,
            }
        };
        for some in self.dropped.chunks(BATCH_ENTRIES) {
            let nodes = view.nodes(some.iter().copied().filter(is_unused)).await?;
            stream::iter(nodes.values())
                .map(remove)
                .buffer_unordered(IN_FLIGHT)
                .try_collect::<()>()
                .await?;
            let forget = |(host, inodes)| view.call(host, Call::Remove(Numbers { inodes }));
            try_join_all(view.by_host(nodes.into_keys()).into_iter().map(forget)).await?;
        }
        Ok(())
    }

    async fn name(&self) -> Result<(), Failure> {
        let jobs = self.pass.jobs.iter().map(|running| &running.job);
        let named = jobs
            .filter(|job| matches!(job.scope(), Scope::File | Scope::Below))
            .map(|job| job.inode);
        let inodes: Vec<u64> = named.chain(self.agenda.repairs.iter().copied()).collect();
        for some in inodes.chunks(BATCH_ENTRIES) {
            let survey = self.view.survey();
            let mut seen = BTreeSet::new();
            let items = self.lineage(&survey, some.iter().copied().collect(), &mut seen).await?;
            self.publish(self.verify(&survey, items).await?).await?;
            let nodes = self.view.nodes(seen).await?;
            let changed =
                nodes.values().filter(|node| node.inode.is_changed()).map(|node| node.number);
            self.complete(changed.collect(), Check::BeforeChange).await?;
        }
        Ok(())
    }

    async fn verify_published(&self) -> Result<(), Failure> {
        self.drawn_in.take();
        self.view
            .scan(Selection::Published, &[], async |Page { mut items, .. }| {
                items.retain(|item| !self.drawn_in.borrow().contains(&item.key));
                let items = self.wanted(items).await?;
                let files: BTreeSet<u64> = items
                    .iter()
                    .filter(|item| item.entry.kind == u32::from(libc::DT_REG))
                    .map(|item| item.entry.current)
                    .collect();
                let survey = self.view.survey();
                survey
                    .load(items.iter().flat_map(|item| [item.key.directory, item.entry.current]))
                    .await?;
                self.publish(self.verify(&survey, items).await?).await?;
                // The sync of a file can fork it, and its name then needs this pass.
                self.complete(Vec::from_iter(files), Check::BeforeChange).await
            })
            .await
    }

    async fn place(&self) -> Result<(), Failure> {
        self.drawn_in.take();
        self.view
            .scan(Selection::Differing, &[], async |Page { mut items, .. }| {
                items.retain(|item| !self.drawn_in.borrow().contains(&item.key));
                self.publish(self.wanted(items).await?).await
            })
            .await
    }

    async fn attributes(&self) -> Result<(), Failure> {
        let selection =
            if self.pass.has(Scope::End) { Selection::Unsettled } else { Selection::Changed };
        self.view
            .scan(selection, &[], async |page| {
                self.complete(self.wanted_inodes(page.inodes).await?, Check::BeforeChange).await
            })
            .await
    }

    pub async fn publish(&self, items: Vec<Item>) -> Result<(), Failure> {
        Batch::reconcile(self, Box::pin(self.with_prerequisites(items)).await?).await.map(drop)
    }
}
