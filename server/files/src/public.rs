//! The calls of other crates that one part of the service serves by itself.

use std::rc::Rc;

use bb_partition::file::FileChange;
use bb_partition::file::record::{FileRecord, HandleKey};
use bb_partition::size_limit::SizeLimit;
use bb_partition::{Partition, PartitionHost};
use bb_proto::meta::{BfsHandle, ByteCounts, FileOwner, FileState};
use bb_proto::{ConfigNumber, Failure, Fid, NodeId, TruncateEpoch};
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use super::FileService;
use super::claims::SuccessorStops;
use super::eviction::FileHold;
use super::opens::FileLock;

impl FileService {
    /// Whether the file is known to be open for writing.
    pub fn has_writer(&self, fid: Fid) -> bool {
        self.opens.has_writer(fid)
    }

    /// Takes the overwritten files that have new data, and were closed at least a second ago.
    pub fn take_overwritten(&self) -> Vec<(Rc<Partition>, Fid)> {
        self.overwritten.take_overwritten()
    }

    /// Handles `Kind::Rotation`.
    pub fn serve_rotation(
        &self,
        host: &Rc<PartitionHost>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        self.successors.serve_rotation(host, request)
    }

    /// Acquires a file's lock, which excludes truncates and BFS stamp checks.
    pub fn lock(&self, fid: Fid) -> impl Future<Output = FileLock> {
        self.records.lock(fid)
    }

    /// Rebuilds the full BFS handle from a record's key.
    pub fn bfs_handle(&self, key: &HandleKey) -> BfsHandle {
        self.records.bfs_handle(key)
    }

    /// The state in a file's record.
    pub fn state_of(&self, partition: &Partition, fid: Fid) -> FileState {
        self.records.state_of(partition, fid)
    }

    /// Sums the bytes in each state over all regions.
    pub fn count<'a>(
        &'a self,
        fid: Fid,
        record: &'a FileRecord,
    ) -> LocalBoxFuture<'a, Result<ByteCounts, Failure>> {
        self.records.count(fid, record)
    }

    /// The buffered bytes of a file, if its holes matter and are cheap to find.
    pub async fn counts(&self, partition: &Partition, fid: Fid) -> Option<ByteCounts> {
        self.records.counts(partition, fid).await
    }

    /// Marks all data of a file as dirty or as clean, without a sync.
    pub async fn mark_regions(
        &self,
        fid: Fid,
        record: &FileRecord,
        dirty: bool,
    ) -> Result<(), Failure> {
        self.records.mark_regions(fid, record, dirty).await
    }

    /// The maximum size of a file.
    pub fn size_limit(&self, record: &FileRecord) -> SizeLimit {
        self.records.size_limit(record)
    }

    /// The path of a file that has a record, if it is known.
    pub fn current_path<'a>(
        &'a self,
        partition: &'a Partition,
        fid: Fid,
    ) -> LocalBoxFuture<'a, Option<Vec<u8>>> {
        self.records.current_path(partition, fid)
    }

    /// Runs a server's correction of a size that a writer has not reported.
    pub async fn resize<T>(
        &self,
        record: &FileRecord,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.records.resize(record, change).await
    }

    /// Returns the change that raises the size to data that ends at `end` in `epoch`.
    pub fn raise_to_data<'a>(
        &'a self,
        fid: Fid,
        record: &'a FileRecord,
        epoch: TruncateEpoch,
        end: u64,
    ) -> LocalBoxFuture<'a, Result<FileChange, Failure>> {
        self.records.raise_to_data(fid, record, epoch, end)
    }

    /// Raises the file's size to the end of the data in its regions.
    pub fn raise_to_regions<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        fid: Fid,
        record: &'a FileRecord,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        self.records.raise_to_regions(partition, fid, record)
    }

    /// Handles `Append`.
    pub fn serve_append<'a>(
        &'a self,
        host: &'a PartitionHost,
        request: Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        self.appends.serve_append(host, request)
    }

    /// Handles `RegionEnd`.
    pub fn serve_region_end<'a>(
        &'a self,
        host: &'a PartitionHost,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        self.appends.serve_region_end(host, request)
    }

    /// Keeps a file's record for an operation that may outlive the client's open.
    pub fn hold(&self, partition: &Rc<Partition>, fid: Fid) -> FileHold {
        self.evictions.hold(partition, fid)
    }

    /// Keeps a file's data recoverable after its drop, if any of it is unsynced.
    pub fn retain<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        fid: Fid,
        owner: FileOwner,
        path: &'a [u8],
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        self.drops.retain(partition, fid, owner, path)
    }

    /// Ends a file's retention, and completes its drop if that is waiting.
    pub fn release<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        fid: Fid,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        self.drops.release(partition, fid)
    }

    /// Completes the postponed drops now, so that their data no longer counts as dirty.
    pub fn finish_postponed_drops(&self) -> LocalBoxFuture<'static, ()> {
        self.drops.finish_postponed_drops()
    }

    /// Tells the service whether the buffer is nearly full although no automatic purge runs.
    pub fn set_space_needed(&self, is_needed: bool) {
        self.drops.set_space_needed(is_needed);
    }

    /// Sends the holders of a drained partition to `successor`.
    pub async fn hand_over_claims(
        &self,
        partition: &Partition,
        config: ConfigNumber,
        successor: NodeId,
    ) -> Result<(), SuccessorStops> {
        self.claims.hand_over_claims(partition, config, successor).await
    }

    /// Keeps the holders of a partition for the takeover that follows.
    pub fn serve_claim_handover(&self, request: &Incoming) -> Result<Response, Failure> {
        self.claims.serve_claim_handover(request)
    }
}
