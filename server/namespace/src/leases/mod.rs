//! The leases and cached answers of trees, and the leases on other directories.
//! [`bb_proto::lease`] states the protocols. Nothing here is logged. Changes reach a tree's owner
//! through `files::holds`.
//!
//! | module | purpose |
//! |---|---|
//! | `owner` | one tree's leases, recalls and holds |
//! | `direct_changes` | the owner's checks of directories on the BFS |
//! | `queries` | serving answers from the cache, and following the owners' recalls |
//! | `fill` | computing an answer and its keys |
//! | `write_back` | the same in a write-back tree |
//! | `answer_cache` | the bounded store of answers, and their pages |
//! | `directories` | the leases and holds on directories outside trees |

mod answer_cache;
mod direct_changes;
mod directories;
mod fill;
mod owner;
mod queries;
mod write_back;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_context::Context;
use bb_files::FileContext;
use bb_partition::Partition;
use bb_proto::lease::directories::{DirectoryHold, DirectoryLease, DirectoryLeaseReply};
use bb_proto::lease::{
    Change, ChangeReply, EVERYTHING, Follow, FollowReply, LEASE, Recalls, WAIT_MAX, Watch,
    WatchReply, owner_of,
};
use bb_proto::meta::{Done, decode, encode};
use bb_proto::{Code, Failure, Kind, PartitionId};
use bb_runtime::{Instant, boxed};
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use crate::Namespace;
use directories::DirectoryLeases;
use owner::Owner;
use queries::Queries;

/// A small log limits the metadata budget to a few MiB, which would hold hardly any file.
const CACHE_BYTES_MIN: u64 = 64 << 20;

/// Serves a shard's requests about leases.
pub struct LeaseService {
    ctx: FileContext,
    /// When the leases and holds of each partition's previous primary have expired, and the epoch of
    /// the map at the takeover. A later tree had no previous owner.
    grace_until: RefCell<BTreeMap<PartitionId, (Instant, u64)>>,
    owners: RefCell<BTreeMap<u64, Rc<Owner>>>,
    queries: Queries,
    directories: RefCell<DirectoryLeases>,
}

impl LeaseService {
    /// Creates the service. The size of its caches follows the shard's metadata budget.
    pub fn new(ctx: &Context, namespace: Rc<Namespace>, metadata_bytes_max: u64) -> Rc<Self> {
        Rc::new(Self {
            ctx: ctx.into(),
            grace_until: RefCell::default(),
            owners: RefCell::default(),
            directories: RefCell::default(),
            queries: Queries::new(ctx, namespace, CACHE_BYTES_MIN.max(metadata_bytes_max / 4)),
        })
    }

    /// Starts a tenure as a partition's primary.
    pub fn begin_grace(&self, partition: PartitionId) {
        self.directories.borrow_mut().begin_grace(partition, self.ctx.rt.now());
        self.grace_until
            .borrow_mut()
            .insert(partition, (self.ctx.rt.now() + LEASE, self.ctx.shared.map().epoch));
        let partitions = self.ctx.shared.map().partition_count();
        self.owners.borrow_mut().retain(|tree, _| owner_of(*tree, partitions) != partition);
    }

    /// Handles a request addressed to `partition`.
    #[inline(never)]
    pub fn handle<'a>(
        &'a self,
        partition: &'a Partition,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let everything = || Recalls { keys: vec![EVERYTHING], ..Recalls::default() };
            let reply = match request.header.kind {
                Kind::TreeQuery => {
                    return self.queries.serve(decode(&request.body)?, &request.peer).await;
                }
                Kind::TreeWatch => {
                    let watch: Watch = decode(&request.body)?;
                    encode(&match self.owner(partition, watch.tree)? {
                        Some(owner) => owner.watch(watch).await,
                        None => {
                            self.ctx.rt.sleep(WAIT_MAX * u32::from(watch.wait)).await;
                            WatchReply { recalls: everything(), lease_ms: 0 }
                        }
                    })
                }
                Kind::TreeChange => {
                    let change: Change = decode(&request.body)?;
                    if self.ctx.shared.annex().epoch < change.annex_epoch {
                        return Err(Failure::new(Code::Busy, "the tree's owner has an older map"));
                    }
                    let owner = self.owner(partition, change.tree)?;
                    let is_held = match &owner {
                        Some(owner) => owner.change(&change).await?,
                        None => true,
                    };
                    encode(&ChangeReply {
                        held_ms: if is_held { owner::GRANTED_MS } else { 0 },
                        has_absent_holder: owner
                            .is_some_and(|owner| owner.has_absent_holder(change.id)),
                    })
                }
                Kind::TreeFollow => {
                    let follow: Follow = decode(&request.body)?;
                    encode(&match self.owner(partition, follow.tree)? {
                        Some(owner) => owner.follow(&follow).await,
                        None => FollowReply {
                            recalls: everything(),
                            held: vec![EVERYTHING],
                            ..FollowReply::default()
                        },
                    })
                }
                Kind::DirectoryLease => {
                    encode(&self.lease_directory(partition, decode(&request.body)?))
                }
                Kind::DirectoryHold => {
                    self.hold_directory(partition, decode(&request.body)?).await;
                    encode(&Done {})
                }
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    fn lease_directory(&self, partition: &Partition, lease: DirectoryLease) -> DirectoryLeaseReply {
        let shared = &self.ctx.shared;
        let mut table = self.directories.borrow_mut();
        let is_granted = shared.annex().grants_directory_leases(shared.tick())
            && table.grant(partition.id(), lease.directory.into(), lease.holder, self.ctx.rt.now());
        DirectoryLeaseReply { is_granted }
    }

    async fn hold_directory(&self, partition: &Partition, hold: DirectoryHold) {
        let now = self.ctx.rt.now();
        if hold.ends {
            return self.directories.borrow_mut().end_hold(&hold, now);
        }
        let free_at = self.directories.borrow_mut().hold(partition.id(), &hold, now);
        if now < free_at {
            self.ctx.rt.sleep_until(free_at).await;
        }
    }

    /// The state of a tree that `partition` owns, or `None` if there is no such tree.
    fn owner(&self, partition: &Partition, id: u64) -> Result<Option<Rc<Owner>>, Failure> {
        if owner_of(id, self.ctx.shared.map().partition_count()) != partition.id() {
            return Err(Failure::new(Code::Invalid, "another partition owns the tree"));
        }
        let Some((grace_until, epoch)) = self.grace_until.borrow().get(&partition.id()).copied()
        else {
            return Err(Failure::new(Code::Busy, "the tree's owner is starting"));
        };
        let grace_until = if id > epoch { Instant::ZERO } else { grace_until };
        let (annex, mut owners) = (self.ctx.shared.annex(), self.owners.borrow_mut());
        owners.retain(|id, _| annex.tree(*id).is_some());
        Ok(annex.tree(id).map(|tree| {
            owners.entry(id).or_insert_with(|| Owner::new(&self.ctx, tree, grace_until)).clone()
        }))
    }
}
