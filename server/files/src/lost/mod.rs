//! Data that more than K failures have made unreadable.
//!
//! Only a group's home decides that the group is lost. Its clean fragments are then dropped, because
//! the backing file system has their data. Its unsynced fragments stay, so that reads fail, until a
//! user overwrites or discards them.
//!
//! | module | purpose |
//! |---|---|
//! | `damage` | asks the homes whether groups are lost or offline |
//! | `drop_clean` | drops the clean fragments of lost groups |
//! | `list` | the administrator's listing |
//! | `examine` | a recreated partition restores what the other partitions know of its contents |
//! | `survey` | the other partitions' replies to it |
//! | `reconcile` | the further steps of a partition that was rolled back |
//! | `inventory` | names the unsynced files on the backing file system, in case their records are lost |

pub mod damage;
mod drop_clean;
mod examine;
mod inventory;
mod list;
mod reconcile;
mod survey;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, PartitionEntry};
use bb_partition::{Mutation, Partition, PartitionHost};
use bb_proto::meta::{Done, decode, encode};
use bb_proto::{Code, Failure, Header, Kind, PartitionId, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{CallError, Incoming, Outgoing, Response};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::{FileContext, FileService};

/// Timeout of a request to another partition. A listing waits for two rounds of them.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of groups in one request or mutation.
pub const GROUPS_MAX: usize = 1024;
/// Maximum number of requests or mutations that one task has in flight.
const IN_FLIGHT_MAX: usize = 64;
/// Maximum number of files that an examination checks on the backing file system concurrently.
const BFS_CALLS_IN_FLIGHT: usize = 4;
/// Interval between checks for new failures, and between retries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Proposes changes to the cluster map.
pub trait MapChanges {
    /// Retries a proposal until it is applied or rejected.
    fn propose(&self, change: Change) -> LocalBoxFuture<'_, ()>;
}

/// Handles the lost data in this node's partitions.
pub struct LostService {
    ctx: FileContext,
    files: Rc<FileService>,
    host: Rc<PartitionHost>,
    changes: Rc<dyn MapChanges>,
    /// The recreated partitions that this node is examining.
    examinations: RefCell<BTreeMap<PartitionId, examine::Progress>>,
    inventory: inventory::Written,
}

impl LostService {
    /// Creates the service.
    pub fn new(
        ctx: FileContext,
        files: Rc<FileService>,
        host: Rc<PartitionHost>,
        changes: Rc<dyn MapChanges>,
    ) -> Rc<Self> {
        let examinations = RefCell::default();
        let inventory = inventory::Written::default();
        Rc::new(Self { ctx, files, host, changes, examinations, inventory })
    }

    /// Starts the background tasks. `recheck_blocks` makes this node's devices ask the homes about
    /// all their blocks.
    pub fn start(self: &Rc<Self>, recheck_blocks: impl Fn() + 'static) {
        self.spawn_watchers(Box::new(recheck_blocks));
    }

    #[inline(never)]
    fn spawn_watchers(self: &Rc<Self>, recheck_blocks: Box<dyn Fn()>) {
        self.ctx.rt.spawn(self.clone().watch_groups());
        self.ctx.rt.spawn(self.clone().keep_inventory());
        self.ctx.rt.spawn(self.clone().watch_recreated(recheck_blocks));
    }

    /// Holds back a request about files or regions until its partition has been examined. Before
    /// that, a recreated partition would report lost data as absent.
    ///
    /// # Errors
    /// [`Code::Busy`].
    pub fn check_examined(&self, header: &Header) -> Result<(), Failure> {
        if !self.is_unexamined(PartitionId(header.target)) {
            return Ok(());
        }
        Err(Failure::new(
            Code::Busy,
            "the partition was abandoned, and is being examined; that needs all other partitions",
        ))
    }

    fn is_unexamined(&self, id: PartitionId) -> bool {
        self.ctx.shared.map().partition(id).is_some_and(PartitionEntry::is_unexamined)
    }

    /// Handles a request about lost data.
    ///
    /// # Errors
    /// The handler's error.
    #[inline(never)]
    pub fn handle(&self, request: Incoming) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            let body = request.body.as_slice();
            if request.header.kind == Kind::LostList {
                return Ok(Response::body(encode(&self.list(&decode(body)?).await?)));
            }
            let partition = self.host.addressed(&request.header)?;
            Ok(Response::body(match request.header.kind {
                Kind::GroupDamage => encode(&damage::judge(
                    &self.ctx.shared.map(),
                    &partition.state(),
                    &decode(body)?,
                )),
                Kind::DropClean => {
                    drop_clean::serve(&self.ctx, &partition, &decode(body)?).await?;
                    encode(&Done {})
                }
                Kind::FilePaths => encode(&self.paths(&partition, &decode(body)?).await),
                Kind::Survey => encode(&self.survey(&partition, &decode(body)?).await?),
                kind => return Err(Failure::unhandled(kind)),
            }))
        })
    }
}

/// Sends a request to a partition's primary, without retrying.
async fn call<Q: prost::Message, R: prost::Message + Default>(
    ctx: &FileContext,
    kind: Kind,
    to: PartitionId,
    message: &Q,
) -> Result<R, Failure> {
    let request = Outgoing::new(kind, ServiceClass::Reclaim, CALL_TIMEOUT, encode(message));
    match ctx.shared.call_primary(&ctx.rt, &*ctx.caller, to, request).await {
        Ok(reply) => decode(&reply.body),
        Err(CallError::Refused(failure, _)) => Err(failure),
        Err(error) => Err(Failure::new(Code::Busy, error.to_string())),
    }
}

/// Logs idempotent mutations, which may be applied in any order.
async fn submit_all(
    partition: &Rc<Partition>,
    tenure: Option<u64>,
    mutations: impl IntoIterator<Item = Mutation>,
) -> Result<(), Failure> {
    let submit = |mutation| partition.submit_within(tenure, ServiceClass::Reclaim, mutation);
    let mut outcomes = stream::iter(mutations).map(submit).buffer_unordered(IN_FLIGHT_MAX);
    while outcomes.try_next().await?.is_some() {}
    Ok(())
}
