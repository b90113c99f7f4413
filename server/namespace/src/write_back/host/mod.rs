//! Serves the records of write-back trees in this shard's partitions.
//!
//! | module | purpose |
//! |---|---|
//! | `reads` | entries, listings, inodes and scans |
//! | `transactions` | logging transactions, and bringing prepared ones to an end |
//! | `loans` | the directories whose names and files clients may cache |
//! | `budget` | the memory that each user's names may take |
//! | `opens` | opens, and the data of deferred creates |
//! | `creation`, `backing` | creating backing files, and keeping them in step with their inodes |
//! | `permissions` | their modes, owners and extended attributes, and direct changes of those |
//! | `fork` | direct changes of their data and places, and the copies that spare them |
//! | `prepare` | completing them for a pass |
//! | `open_marks` | the open files that keep a tree from ending |
//! | `eviction` | counting the files of a scratch directory, and removing the unused ones |
//! | `upkeep` | splitting directories, and dropping files, results and ended trees |

mod backing;
mod budget;
mod creation;
mod eviction;
mod fork;
mod loans;
mod open_marks;
mod opens;
mod permissions;
mod prepare;
mod reads;
mod transactions;
mod upkeep;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bb_files::FileService;
use bb_files::opens::FileLocks;
use bb_mutants::Mutant;
use bb_partition::names::mutation::{Local, NameChange, NameMutation, NameOutcome};
use bb_partition::names::records::{Inode, ROOT};
use bb_partition::{Mutation, Partition, PartitionHost};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, Failure, Kind, Rights, ServiceClass};
use bb_residency::ResidencyService;
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use self::budget::Budget;
use self::loans::Loans;
use self::prepare::Preparations;
use self::upkeep::Chore;
use super::messages::{Call, FileCall, Loan, Reply, Request};
use super::publish::Publishers;
use super::scratch_space::Ledgers;
use super::view::View;
use super::{WriteBack, busy};
use crate::contents::Reader;

/// The host of one shard's names and inodes.
pub struct NameHost {
    trees: Rc<WriteBack>,
    partitions: Rc<PartitionHost>,
    files: Rc<FileService>,
    residency: Rc<ResidencyService>,
    budget: Budget,
    loans: Loans,
    /// The scratch directories that this shard owns.
    ledgers: Ledgers,
    /// Orders a file's opens and its drop. It is taken before the file lock.
    lifetimes: FileLocks,
    /// Orders the calls on a backing file. It is taken after the file lock.
    backings: FileLocks,
    /// Admits one call of [`View::retire_staging`], or one eviction for names, for each root.
    retirements: FileLocks,
    preparations: Preparations,
    publishers: Publishers,
    reader: Reader,
    /// The open files of the last sweep.
    marked: RefCell<BTreeSet<open_marks::OpenFile>>,
    /// For each file in a sync, the permissions above it with which it was last checked.
    claimed: super::Hints<bb_proto::Fid, Vec<super::permissions::Rules>>,
    /// The number of requests for a restriction, and the last of them that is served for each file.
    restrict_requests: Cell<u64>,
    restricted: super::Hints<bb_proto::Fid, u64>,
    /// The places in staged subtrees for the files that are being prepared.
    places: super::Hints<bb_proto::Fid, super::messages::SubtreePlace>,
    /// The background work in flight, by partition and tenure.
    chores: RefCell<BTreeSet<(u32, Option<u64>, Chore)>>,
}

/// One tree's records in one partition, for one tenure.
#[derive(Clone)]
struct Hosted {
    host: Rc<NameHost>,
    view: View,
    partition: Rc<Partition>,
    tenure: Option<u64>,
}

fn mutation(change: NameChange) -> Mutation {
    Mutation::Name(NameMutation { change: Some(change) })
}

/// Logs a change that frees memory or ends work, and waits for it.
async fn log(partition: &Rc<Partition>, change: NameChange) -> Result<NameOutcome, Failure> {
    partition.submit(ServiceClass::Reclaim, mutation(change)).await?.name()
}

impl NameHost {
    /// Creates the host. The names may take a part of the shard's `metadata_bytes_max`.
    pub fn new(
        ctx: &bb_context::Context,
        trees: Rc<WriteBack>,
        partitions: Rc<PartitionHost>,
        files: Rc<FileService>,
        residency: Rc<ResidencyService>,
        metadata_bytes_max: u64,
    ) -> Rc<Self> {
        let host = Rc::new(Self {
            trees,
            partitions,
            files,
            residency,
            budget: Budget::new(metadata_bytes_max),
            loans: Loans::default(),
            ledgers: Ledgers::default(),
            lifetimes: FileLocks::default(),
            backings: FileLocks::default(),
            retirements: FileLocks::default(),
            preparations: Preparations::default(),
            publishers: Publishers::default(),
            chores: RefCell::default(),
            reader: Reader::new(ctx),
            marked: RefCell::default(),
            claimed: super::Hints::default(),
            restrict_requests: Cell::new(0),
            restricted: super::Hints::default(),
            places: super::Hints::default(),
        });
        host.trees.host.get_or_init(|| Rc::downgrade(&host));
        host
    }

    /// The names and attributes in the served partitions that differ on the BFS.
    pub fn unpublished_names(&self) -> u64 {
        let of = |partition: Rc<Partition>| -> u64 {
            let state = partition.state();
            let is_listed = |id: u64| self.trees.tree(id).is_some_and(|tree| tree.is_publishable());
            let trees = state.names.trees().iter().filter(|(id, _)| is_listed(**id));
            trees.map(|(_, tree)| tree.differing + tree.changed).sum()
        };
        self.partitions.partitions().map(of).sum()
    }

    fn hosted(self: &Rc<Self>, partition: &Rc<Partition>, tree: u64) -> Option<Hosted> {
        let (view, tenure) = (self.trees.view(self.trees.tree(tree)?), partition.tenure());
        Some(Hosted { host: self.clone(), view, partition: partition.clone(), tenure })
    }

    /// Runs a call on a file without a request. Fails unless this shard serves its partition.
    pub(super) async fn serve_file(
        self: Rc<Self>,
        view: View,
        call: FileCall,
    ) -> Result<(), Failure> {
        let partition = self.partitions.partition(view.home(call.inode));
        let partition = partition.ok_or_else(|| busy("the file's partition is moving"))?;
        let hosted = Hosted { host: self, view, tenure: partition.tenure(), partition };
        boxed(|| hosted.serve_file(call)).await.map(drop)
    }

    /// Handles the requests about scratch directories.
    ///
    /// # Errors
    /// `ENOSPC` if the directory has no room for an allowance.
    #[inline(never)]
    pub fn serve_scratch<'a>(
        self: &'a Rc<Self>,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            if request.header.kind == Kind::ScratchSurvey {
                return Ok(Response::body(encode(&self.survey(decode(&request.body)?).await?)));
            }
            let partition = self.partitions.addressed(&request.header)?;
            let wanted = decode(&request.body)?;
            let reply = self.ledgers.serve(&self.trees, partition.tenure(), wanted).await?;
            Ok(Response::body(encode(&reply)))
        })
    }

    /// Handles `Kind::Names`. With `refuses_writes`, clients cannot change names.
    ///
    /// # Errors
    /// The call's failure.
    #[inline(never)]
    pub fn serve<'a>(
        self: &'a Rc<Self>,
        request: &'a Incoming,
        refuses_writes: &'a dyn Fn() -> Result<(), Failure>,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let partition = self.partitions.addressed(&request.header)?;
            let Request { tree, call, loan } = decode(&request.body)?;
            let call =
                call.ok_or_else(|| Failure::new(Code::Unsupported, "unknown call on names"))?;
            let outcome = |outcome| Reply { outcome, ..Reply::default() };
            let reply = match (call, self.hosted(&partition, tree)) {
                (Call::Finish(finish), _) => outcome(self.finish(&partition, finish).await?),
                (Call::Resolve(attempt), _) => {
                    outcome(log(&partition, NameChange::Resolve(attempt)).await?)
                }
                (_, None) if self.trees.ctx.shared.annex().epoch < tree => {
                    return Err(busy("this node does not know the tree yet"));
                }
                (_, None) => {
                    return Err(Failure::new(Code::StaleFile, "the write-back tree has ended"));
                }
                (Call::Transact(transact), Some(hosted))
                    if transact.transaction.attempt.sequence != 0 =>
                {
                    refuses_writes()?;
                    let reply = boxed(|| hosted.transact(*transact)).await?;
                    refuses_writes().map(|()| reply)?
                }
                (call, Some(hosted)) => hosted.serve(call, loan).await?,
            };
            Ok(Response::body(encode(&reply)))
        })
    }
}

impl Hosted {
    async fn serve(&self, call: Call, loan: Option<Loan>) -> Result<Reply, Failure> {
        let mut reply = Reply::default();
        match call {
            Call::Read(name) => return boxed(|| self.read(name, loan)).await,
            Call::List(after) => return boxed(|| self.list(after, loan)).await,
            Call::Scan(scan) => return boxed(|| self.scan(scan)).await,
            Call::Transact(transact) => return boxed(|| self.transact(*transact)).await,
            Call::Prepare(prepare) => return boxed(|| self.prepare(prepare)).await,
            Call::Nodes(numbers) => return boxed(|| self.nodes(&numbers.inodes, loan)).await,
            Call::Open(opening) => {
                reply.opened = Some(Box::new(boxed(|| self.open(&opening)).await?));
                // From here on, the open keeps the file out of the caches.
                if Rights(opening.rights).allows(Rights::WRITE) {
                    self.end_loan_of(opening.inode).await?;
                }
            }
            Call::File(call) => reply.nodes.push(boxed(|| self.serve_file(call)).await?),
            Call::Remove(numbers) => {
                let remove = |inode| self.change(Local { removes: true, ..self.local(inode) });
                futures_util::future::try_join_all(numbers.inodes.into_iter().map(remove)).await?;
            }
            Call::Publish(job) => {
                reply.publishing = Some(self.host.publishers.serve(&self.view, job).await);
            }
            Call::CheckClosed(()) => self.check_closed()?,
            Call::RetireStaging(()) => {
                let turn = self.host.retirements.lock(self.view.tree.root()).await;
                let _turn = (!Mutant::RetireStagingTwice.is_active()).then_some(turn);
                boxed(|| self.view.retire_staging()).await?;
            }
            Call::Finish(_) | Call::Resolve(_) => unreachable!("these need no tree"),
        }
        Ok(reply)
    }

    fn bfs(&self) -> &dyn bb_bfs::Bfs {
        &*self.view.trees.ctx.bfs
    }

    fn id(&self) -> u64 {
        self.view.tree.id
    }

    fn inode(&self, number: u64) -> Option<Inode> {
        let state = self.partition.state();
        let mut inode = Inode::clone(state.names.tree(self.id()).inodes().get(&number)?);
        let details = self.view.tree.details();
        if number == ROOT
            && let Some(substitute) = &details.substitute
        {
            inode.backing.get_or_insert_default().handle = details.root.clone();
            inode.rare.get_or_insert_default().number = substitute.inode;
        }
        Some(inode)
    }

    /// An inode that still has its data.
    fn live_inode(&self, number: u64) -> Result<Inode, Failure> {
        let inode = self.inode(number).filter(|inode| !inode.is_dropped);
        inode.ok_or_else(|| self.view.missing(self.partition.id()))
    }

    /// A change of an inode that changes nothing yet.
    fn local(&self, inode: u64) -> Local {
        Local { tree: self.id(), inode, ..Local::default() }
    }

    async fn change(&self, local: Local) -> Result<(), Failure> {
        let change = mutation(NameChange::Local(Box::new(local)));
        self.partition.submit_within(self.tenure, ServiceClass::Reclaim, change).await.map(drop)
    }
}
