//! Keeps a scratch directory within its size. A commit that adds data needs an *allowance*, which its
//! shard gets from the directory's owner. Nothing is logged: each count of the owner ends all
//! allowances, and starts again from the data in the regions. See decision 78.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::lease::owner_of;
use bb_proto::meta::decode;
use bb_proto::scratch::{CountId, SpaceReply, SpaceRequest};
use bb_proto::{Code, Commit, Failure, Kind, PgDescriptor, ServiceClass};
use bb_runtime::sync::Semaphore;
use bb_transport::CallError;
use futures_util::future::join_all;

use crate::apply_commit::region_of;
use crate::host::PartitionHost;
use crate::mutation::Mutation;
use crate::pg::mutation::{PgMutation, PgOutcome};
use crate::replication::engine::Partition;

/// How often a count may end an allowance before its commit has used it.
const ATTEMPTS_MAX: u32 = 8;

/// One shard's part of a scratch directory.
struct Allowance {
    /// The latest count that the shard knows of.
    count: Cell<CountId>,
    left_bytes: Cell<u64>,
    /// The bytes of the commits that were admitted and have not ended.
    admitted_bytes: Cell<u64>,
    /// Admits one request to the owner at a time.
    turn: Semaphore,
}

impl Allowance {
    /// Returns false for an outdated count.
    fn follow(&self, count: CountId) -> bool {
        if count > self.count.get() {
            self.count.set(count);
            self.left_bytes.set(0);
        }
        count == self.count.get()
    }

    fn take(self: &Rc<Self>, bytes: u64) -> Option<Admitted> {
        self.left_bytes.set(self.left_bytes.get().checked_sub(bytes)?);
        self.admitted_bytes.update(|admitted| admitted + bytes);
        Some(Admitted { allowance: self.clone(), bytes })
    }
}

/// Makes a commit count for its scratch directory, until it is dropped.
pub(crate) struct Admitted {
    allowance: Rc<Allowance>,
    bytes: u64,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.allowance.admitted_bytes.update(|admitted| admitted - self.bytes);
    }
}

/// A shard's allowances, by tree.
#[derive(Default)]
pub struct Allowances(RefCell<BTreeMap<u64, Rc<Allowance>>>);

impl Allowances {
    fn of(&self, tree: u64) -> Rc<Allowance> {
        let new = || Allowance {
            count: Cell::default(),
            left_bytes: Cell::default(),
            admitted_bytes: Cell::default(),
            turn: Semaphore::new(1),
        };
        self.0.borrow_mut().entry(tree).or_insert_with(|| Rc::new(new())).clone()
    }

    /// Ends the allowance from before `count`. Returns the bytes of the commits in flight.
    pub fn end(&self, tree: u64, count: CountId) -> u64 {
        let allowance = self.of(tree);
        allowance.follow(count);
        allowance.admitted_bytes.get()
    }

    /// Forgets the trees that have ended.
    pub fn retain(&self, has_tree: impl Fn(u64) -> bool) {
        self.0.borrow_mut().retain(|tree, _| has_tree(*tree));
    }
}

/// The bytes of a commit that replace no buffered data.
fn added_bytes(partition: &Partition, commit: &Commit) -> u64 {
    let state = partition.state();
    let fid = commit.capability.fid;
    let region_log2 = state.regions.region_log2(fid);
    let mut added = 0;
    for fragment in &commit.fragments {
        let id = region_log2.and_then(|log2| region_of(fid, fragment, log2));
        let region = id.and_then(|id| state.regions.get(id));
        let extents = region
            .into_iter()
            .flat_map(|region| region.fragments().extents(fragment.offset, fragment.end()));
        let replaced: u64 = extents.map(|extent| u64::from(extent.len)).sum();
        added += u64::from(fragment.len).saturating_sub(replaced);
    }
    added
}

impl PartitionHost {
    /// Admits a client's write to the scratch directory `tree`.
    ///
    /// # Errors
    /// `ENOSPC` if the directory is full.
    pub(crate) async fn admit_to_scratch(
        &self,
        partition: &Rc<Partition>,
        tree: u64,
        commit: &Commit,
    ) -> Result<Admitted, Failure> {
        let allowance = self.allowances.of(tree);
        let bytes = added_bytes(partition, commit);
        if let Some(admitted) = allowance.take(bytes) {
            return Ok(admitted);
        }
        let result = self.ask_for_allowance(&allowance, SpaceRequest { tree, bytes }).await;
        if result.as_ref().is_err_and(|failure| failure.errno == libc::ENOSPC) {
            self.free_refused_group(partition, &commit.descriptor).await?;
        }
        result
    }

    async fn ask_for_allowance(
        &self,
        allowance: &Rc<Allowance>,
        request: SpaceRequest,
    ) -> Result<Admitted, Failure> {
        let owner = owner_of(request.tree, self.env.shared.map().partition_count());
        let _turn = allowance.turn.acquire(1).await;
        for _ in 0..ATTEMPTS_MAX {
            if let Some(admitted) = allowance.take(request.bytes) {
                return Ok(admitted);
            }
            let call =
                self.call_partition(Kind::ScratchSpace, ServiceClass::Client, owner, &request);
            let reply: SpaceReply = match call.await {
                Ok(reply) => decode(&reply.body)?,
                Err(CallError::Refused(failure, _)) if failure.kind() == Code::Errno => {
                    return Err(failure);
                }
                Err(error) => {
                    let why = format!("waiting for room in the scratch directory: {error}");
                    return Err(Failure::new(Code::Busy, why));
                }
            };
            if allowance.follow(reply.count) {
                allowance.left_bytes.update(|left| left.saturating_add(reply.allowed_bytes));
            }
        }
        Err(Failure::new(Code::Busy, "the scratch directory is counted again and again"))
    }

    /// As orphans, the blocks would stay for a minute, and a writer that keeps trying could fill the
    /// devices with them. The logged cancel stops a duplicate of the commit.
    async fn free_refused_group(
        &self,
        partition: &Rc<Partition>,
        group: &PgDescriptor,
    ) -> Result<(), Failure> {
        if group.pg.home != partition.id() || group.members().is_empty() {
            return Ok(());
        }
        let cancel = Mutation::Pg(PgMutation::Cancel { pg: group.pg });
        let outcome = partition.submit(ServiceClass::Client, cancel).await?.pg()?;
        if outcome != (PgOutcome::Cancelled { committed: false }) {
            return Err(Failure::new(Code::Busy, "a duplicate of the commit has been recorded"));
        }
        let free = async |(index, member): (u32, &bb_proto::Member)| {
            self.free_blocks(member.device, &[(partition.id(), group.pg, index)]).await
        };
        join_all((0..).zip(group.members()).map(free)).await;
        Ok(())
    }
}
