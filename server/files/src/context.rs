//! The node services that file and namespace operations use, including requests to other
//! partitions.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError, confirmed};
use bb_context::{Context, Shared};
use bb_proto::meta::{BfsHandle, Done, decode, encode};
use bb_proto::scratch::scratch_fid;
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, RegionIndex, ServiceClass, partition_of};
use bb_runtime::{Backoff, Rt};
use bb_transport::{CallError, Caller, Outgoing};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::broadcast::broadcast;

/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request is retried. This covers a restart of the target.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The delays before each retry of a BFS call that failed with `ESTALE`.
const STALE_RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(200)];
/// Maximum number of region requests in flight. A file has up to 1,024 regions per registered run.
const REGIONS_IN_FLIGHT: usize = 64;

/// The node services that file and namespace operations use. Cheap to clone.
#[derive(Clone)]
pub struct FileContext {
    /// Clock, random numbers and tasks.
    pub rt: Rt,
    /// Sends messages to partitions, this node's included.
    pub caller: Rc<dyn Caller>,
    /// The backing file system.
    pub bfs: Rc<dyn Bfs>,
    /// The cluster map, the tick and this node's identity.
    pub shared: Rc<Shared>,
}

impl From<&Context> for FileContext {
    fn from(ctx: &Context) -> Self {
        Self {
            rt: ctx.rt.clone(),
            caller: ctx.caller.clone(),
            bfs: ctx.bfs.clone(),
            shared: ctx.shared.clone(),
        }
    }
}

/// The reply to a late copy of a request.
pub fn was_acknowledged() -> Failure {
    Failure::new(Code::Invalid, "duplicate request: the client has already acknowledged its reply")
}

impl FileContext {
    /// This incarnation of this node.
    pub fn process(&self) -> ProcessId {
        self.shared.process()
    }

    /// See [`Shared::is_fenced`].
    ///
    /// # Errors
    /// The lock file cannot be inspected.
    pub async fn is_fenced(&self, process: ProcessId) -> Result<bool, BfsError> {
        self.shared.is_fenced(&self.rt, &*self.bfs, process).await
    }

    /// The partition of a region.
    pub fn partition_of(&self, fid: Fid, region: RegionIndex) -> PartitionId {
        partition_of(fid, region, self.shared.map().partition_count())
    }

    /// Runs an idempotent BFS call by handle, and repeats it a few times if it fails with `ESTALE`,
    /// which may be transient.
    ///
    /// # Errors
    /// As [`confirmed`], for the last attempt.
    pub async fn retry_if_stale<T, F: Future<Output = Result<T, BfsError>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, BfsError> {
        let mut delays = STALE_RETRY_DELAYS.into_iter();
        loop {
            match (confirmed(&*self.bfs, call().await).await, delays.next()) {
                (Err(BfsError::Errno(libc::ESTALE)), Some(delay)) => self.rt.sleep(delay).await,
                (result, _) => return result,
            }
        }
    }

    /// Sends a request to the partition that holds a file's record.
    ///
    /// # Errors
    /// As [`FileContext::call`].
    pub async fn call_file<M: prost::Message, R: prost::Message + Default>(
        &self,
        kind: Kind,
        fid: Fid,
        message: &M,
    ) -> Result<R, Failure> {
        self.call(kind, self.partition_of(fid, RegionIndex(0)), message).await
    }

    /// Sends an idempotent request to a partition's primary and retries until it replies.
    ///
    /// # Errors
    /// The partition's error, or [`Code::Busy`] after the retry timeout.
    pub async fn call<M: prost::Message, R: prost::Message + Default>(
        &self,
        kind: Kind,
        to: PartitionId,
        message: &M,
    ) -> Result<R, Failure> {
        let deadline = self.rt.now() + RETRY_TIMEOUT;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let last = match self.call_once(kind, to, message).await {
                Ok(body) => return decode(&body),
                Err(CallError::Refused(failure, _)) => match failure.kind() {
                    Code::Busy | Code::Fenced => failure,
                    _ => return Err(failure),
                },
                Err(error) => Failure::new(Code::Busy, error.to_string()),
            };
            tracing::debug!(partition = to.0, ?kind, failure = %last, "retrying a request");
            if self.rt.now() + backoff.after(0) > deadline {
                return Err(Failure::new(Code::Busy, format!("partition {to}: {last}")));
            }
            self.rt.sleep(backoff.pause()).await;
        }
    }

    async fn call_once<M: prost::Message>(
        &self,
        kind: Kind,
        to: PartitionId,
        message: &M,
    ) -> Result<Vec<u8>, CallError> {
        let request = Outgoing::new(kind, ServiceClass::Client, ATTEMPT_TIMEOUT, encode(message));
        Ok(self.shared.call_primary(&self.rt, &*self.caller, to, request).await?.body)
    }

    /// Sends a request once to every node that serves partitions.
    ///
    /// # Errors
    /// As [`broadcast`].
    pub async fn broadcast<M: prost::Message>(
        &self,
        kind: Kind,
        message: &M,
    ) -> Result<(), Failure> {
        broadcast(&self.rt, &*self.caller, &self.shared, kind, encode(message)).await
    }

    /// Sends a request to the partition of each region, many in parallel, and waits for all
    /// replies.
    ///
    /// # Errors
    /// The first error.
    pub async fn call_regions<M: prost::Message, R: prost::Message + Default>(
        &self,
        kind: Kind,
        fid: Fid,
        regions: impl Iterator<Item = RegionIndex>,
        message: impl Fn(RegionIndex) -> M,
        mut on_reply: impl FnMut(R),
    ) -> Result<(), Failure> {
        let requests = regions.map(|region| {
            let (to, message) = (self.partition_of(fid, region), message(region));
            async move { self.call::<M, R>(kind, to, &message).await }
        });
        let mut replies = stream::iter(requests).buffer_unordered(REGIONS_IN_FLIGHT);
        while let Some(one) = replies.try_next().await? {
            on_reply(one);
        }
        Ok(())
    }

    /// Like [`FileContext::call_regions`], for requests with an empty reply.
    ///
    /// # Errors
    /// The first error.
    pub async fn notify_regions<M: prost::Message>(
        &self,
        kind: Kind,
        fid: Fid,
        regions: impl Iterator<Item = RegionIndex>,
        message: impl Fn(RegionIndex) -> M,
    ) -> Result<(), Failure> {
        self.call_regions(kind, fid, regions, message, |_: Done| ()).await
    }
}

/// Computes a file's id: XXH3-128 over the BFS UUID, the handle's type and length (little-endian,
/// 32 bits each), the handle and the birth time. Every node computes it, so it is part of the
/// format.
/// The id of a scratch file names its tree instead.
pub fn fid_of(bfs_handle: &BfsHandle) -> Fid {
    if let Some(fid) = scratch_fid(bfs_handle.handle_type, &bfs_handle.handle, bfs_handle.birth_ns)
    {
        return fid;
    }
    let mut bytes = Vec::with_capacity(160);
    bytes.extend_from_slice(&bfs_handle.bfs);
    bytes.extend_from_slice(&bfs_handle.handle_type.to_le_bytes());
    let len = u32::try_from(bfs_handle.handle.len()).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&len.to_le_bytes());
    bytes.extend_from_slice(&bfs_handle.handle);
    bytes.extend_from_slice(&bfs_handle.birth_ns.to_le_bytes());
    Fid(xxhash_rust::xxh3::xxh3_128(&bytes))
}

/// The name of the hidden link that keeps an open file alive after its last unlink (silly-rename).
pub fn hidden_name(fid: Fid) -> String {
    format!("open.{fid}")
}

/// Converts a BFS error to the failure that a client receives.
pub fn to_failure(error: &BfsError) -> Failure {
    match error {
        BfsError::Errno(libc::ESTALE) => {
            Failure::new(Code::StaleFile, "the file cannot be reached on the backing file system")
        }
        BfsError::Errno(errno) => Failure::errno(*errno, ""),
        BfsError::Unavailable(why) => Failure::new(Code::BfsUnavailable, why.clone()),
        BfsError::NotServed(why) => Failure::new(Code::Fenced, why.clone()),
        BfsError::Replaced(_) => Failure::errno(libc::EIO, error.to_string()),
    }
}
