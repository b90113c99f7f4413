//! Request handlers for files. They run on the primary of the file's partition, which is that of
//! its region 0.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{
    Binding, ByteCounts, Done, FileDrop, FileHandle, FileOpen, FileRegions, FileSize, FileStart,
    FileStat, FileState, FileTruncate, Guard, RegionName, SessionRenew, decode, encode,
};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Kind, PartitionId, RegionIndex, Rights, ServiceClass,
    SessionId, TruncateEpoch,
};
use bb_runtime::sync::Semaphore;
use bb_transport::{Incoming, Peer, Response};
use futures_util::future::join;

use super::context::{Parts, fid_of, refusal};
use super::dir_sync::Names;
use super::opens::{FileLocks, Open, Opens};
use crate::authorize::{check_capability, check_server, group_permission, signed};
use crate::bfs::confirmed;
use crate::partition::file::record::{FileRecord, HandleKey, RUN_REGIONS};
use crate::partition::file::{FileChange, FileMutation, FileOutcome, FileRefusal, has_run};
use crate::partition::handlers::region::look_up;
use crate::partition::table::FileRecords;
use crate::partition::{Mutation, Partition, PartitionHost};

/// Serves the files of this node's partitions.
pub struct FileService {
    pub(super) parts: Parts,
    pub(super) opens: Opens,
    pub(super) names: Rc<Names>,
    pub(super) locks: FileLocks,
    /// Files that have a background task, with the tenure of their partition.
    pub(super) at_work: RefCell<BTreeSet<(Fid, u64)>>,
    /// Limits concurrent background tasks. When a grace period ends, thousands of deleted files may
    /// be due at once, and clients need the BFS too.
    pub(super) finishing: Semaphore,
    grace: Duration,
}

/// The open reply for a file up to this size includes its fragment map and inline data.
const START_BYTES_MAX: u64 = 1 << 20;
/// The open reply omits them if the encoded fragment map exceeds this size, in bytes.
const START_FRAGMENTS_BYTES_MAX: usize = 2 << 10;

/// Maximum number of files that are finished in the background concurrently.
const FINISHING: u64 = 16;

impl FileService {
    /// Creates the service with no known opens. `grace` is how long clients have to reclaim theirs.
    pub fn new(parts: Parts, grace: Duration) -> Rc<Self> {
        let opens = Opens::new(parts.rt.now() + grace);
        let (locks, at_work) = (FileLocks::default(), RefCell::default());
        let finishing = Semaphore::new(FINISHING);
        let names = Rc::default();
        Rc::new(Self { parts, opens, names, locks, at_work, finishing, grace })
    }

    /// Starts the grace period for a newly served partition. Opens recorded in an earlier tenure
    /// are discarded, because they may have been closed on another node.
    pub fn begin_grace(&self, partition: PartitionId) {
        self.opens.forget(|fid| self.parts.partition_of(fid, RegionIndex(0)) == partition);
        self.opens.begin_grace(self.parts.rt.now() + self.grace);
    }

    /// Acquires a file's lock, which excludes truncates and BFS stamp checks.
    pub async fn lock(&self, fid: Fid) -> super::opens::FileLock {
        self.locks.lock(fid).await
    }

    /// Handles a request addressed to `partition`.
    ///
    /// # Errors
    /// The handler's error.
    pub async fn handle(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: Incoming,
    ) -> Result<Response, Failure> {
        let body = request.body.as_slice();
        let peer = &request.peer;
        let answer = match request.header.kind {
            Kind::FileOpen => {
                check_server(peer)?;
                encode(&self.open(&partition, decode(body)?).await?)
            }
            Kind::FileClose => encode(&self.size(&partition, peer, decode(body)?, true).await?),
            Kind::FileSize => encode(&self.size(&partition, peer, decode(body)?, false).await?),
            Kind::FileStat => encode(&self.stat(&partition, &decode(body)?).await?),
            Kind::FileRegions => encode(&self.regions(&partition, peer, decode(body)?).await?),
            Kind::FileTruncate => {
                let ask: FileTruncate = decode(body)?;
                encode(&self.truncate(&partition, peer, &ask).await?)
            }
            Kind::FileDrop => {
                check_server(peer)?;
                let ask: FileDrop = decode(body)?;
                self.last_name_gone(&partition, &ask).await?;
                encode(&Done {})
            }
            Kind::SessionClose => {
                check_server(peer)?;
                let ask: SessionRenew = decode(body)?;
                let served = BTreeMap::from([(partition.id(), partition.clone())]);
                self.end_session(&served, SessionId(ask.session)).await;
                encode(&Done {})
            }
            kind => {
                return Err(Failure::new(
                    Code::Unsupported,
                    format!("{kind:?} is not a file request"),
                ));
            }
        };
        Ok(Response::body(answer))
    }

    /// Handles a commit and, if the commit requests it, closes the open. Such a commit carries the
    /// last data, size and mtime.
    ///
    /// If the file's directory entry cannot be made durable, the open stays. The client then gets
    /// the error from its explicit close.
    ///
    /// # Errors
    /// The commit handler's error.
    pub async fn commit(
        self: &Rc<Self>,
        host: &Rc<PartitionHost>,
        request: Incoming,
    ) -> Result<Response, Failure> {
        let Some((fid, open_id)) = Commit::closing(&request.body) else {
            return host.clone().handle(request).await;
        };
        let partition = host.addressed(&request.header)?;
        let named = self.make_name_durable(&partition, fid);
        let (response, named) = join(host.clone().handle(request), named).await;
        let response = response?;
        if let Err(failure) = named {
            tracing::debug!(
                %fid,
                %failure,
                "cannot make the directory entry durable; the file stays open"
            );
            return Ok(response);
        }
        self.opens.remove(fid, open_id);
        if let Some(record) = self.record(&partition, fid) {
            self.closed(&partition, fid, &record);
        }
        Ok(Response::body(Commit::OPEN_ENDED.to_vec()))
    }

    /// Logs a change of a file's record and applies it.
    pub(super) async fn change(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        change: FileChange,
    ) -> Result<FileOutcome, Failure> {
        self.change_within(partition, partition.tenure(), fid, change).await
    }

    /// Logs a change only if `tenure` is still current. Use it for state that was read from the
    /// BFS. See [`Partition::submit_within`].
    pub(super) async fn change_within(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        change: FileChange,
    ) -> Result<FileOutcome, Failure> {
        let mutation = Mutation::File(FileMutation { fid, change });
        let submitted = partition.submit_within(tenure, ServiceClass::Client, mutation);
        match submitted.await?.file()? {
            FileOutcome::Refused(refused) => Err(why(refused)),
            outcome => Ok(outcome),
        }
    }

    /// Logs a change without waiting for it to be durable. Use it only for changes that are redone
    /// if lost.
    pub(super) async fn change_in_passing(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        change: FileChange,
    ) -> Result<(), Failure> {
        let mutation = Mutation::File(FileMutation { fid, change });
        partition.submit_unawaited(ServiceClass::Client, mutation).await
    }

    /// A copy of a file's record.
    pub(super) fn record(&self, partition: &Partition, fid: Fid) -> Option<FileRecord> {
        partition.file(fid)
    }

    /// Rebuilds the full BFS handle from a record's key.
    pub(super) fn binding(&self, key: &HandleKey) -> Binding {
        Binding {
            bfs: self.parts.bfs.uuid().to_vec(),
            handle_type: key.handle_type,
            handle: key.handle.to_vec(),
            birth_ns: key.birth_ns,
        }
    }

    async fn open(&self, partition: &Rc<Partition>, ask: FileOpen) -> Result<FileHandle, Failure> {
        let fid = Fid::from(ask.fid);
        if ask.open_id == 0 {
            return Err(Failure::new(Code::Invalid, "the open request has no open id"));
        }
        if ask.truncate {
            // Such a truncate would have no sequence number, so a delayed duplicate could destroy
            // newer data.
            return Err(Failure::new(
                Code::Unsupported,
                "truncate is not supported in a file open request; send it separately",
            ));
        }
        if ask.binding.bfs != self.parts.bfs.uuid() || fid_of(&ask.binding) != fid {
            return Err(Failure::new(
                Code::StaleFile,
                "the file handle does not belong to this cluster's backing file system",
            ));
        }
        let _lock = self.locks.lock(fid).await;
        let key = HandleKey {
            handle_type: ask.binding.handle_type,
            handle: ask.binding.handle.as_slice().into(),
            birth_ns: ask.binding.birth_ns,
        };
        let known = self.record(partition, fid);
        let stays = |record: &FileRecord| record.key == key && !record.rare().dropping;
        if !known.as_ref().is_some_and(stays) || partition.forgets(fid) {
            let epoch = partition.state().files.first_epoch(self.parts.shared.tick());
            let seen = known.as_ref().map_or(0, |record| record.epoch.0);
            let region_log2 = self.parts.shared.map().region_log2;
            let meet = FileChange::Meet {
                key,
                region_log2: u8::try_from(region_log2).unwrap_or(u8::MAX),
                epoch: epoch.max(TruncateEpoch(seen + 1)),
                guard: ask.guard,
            };
            if known.is_none() {
                // Do not wait for the log. Later changes to the file are logged after this one, and
                // if the record is lost, the client opens the file again.
                self.change_in_passing(partition, fid, meet).await?;
            } else {
                self.change(partition, fid, meet).await?;
            }
        }
        self.compare_guard(partition, fid, ask.guard).await?;
        let record = self.record(partition, fid).ok_or_else(stale)?;
        let session = SessionId(ask.session);
        let rights = Rights(ask.rights);
        // The session may have ended while the request waited for the file lock.
        if !self.opens.add(fid, ask.open_id, Open { session, rights }) {
            return Err(session_ended());
        }
        if !ask.path.is_empty() {
            self.names.opened(&self.parts, fid, ask.binding.clone(), &ask.path);
        }
        let capability = Capability { session, fid, rights, signature: [0; 16] };
        let capability = signed(&self.parts.shared, capability, ask.owner);
        Ok(FileHandle {
            capability: (&capability).into(),
            region_log2: u32::from(record.region_log2),
            epoch: record.epoch.0,
            size: record.size,
            open_id: ask.open_id,
            runs: record.whole_runs(),
            binding: Some(ask.binding),
            start: if rights.allows(Rights::READ) {
                self.start(partition, fid, record.size, ask.owner)
            } else {
                None
            },
        })
    }

    /// Returns the fragment map and inline data of a small file, for the open reply. Region 0 is in
    /// the same partition as the record.
    fn start(
        &self,
        partition: &Partition,
        fid: Fid,
        size: u64,
        owner: Option<u32>,
    ) -> Option<FileStart> {
        if !(1..=START_BYTES_MAX).contains(&size) {
            return None;
        }
        let state = partition.state();
        let permit = |pg| group_permission(&self.parts.shared, pg, fid, owner);
        let found = look_up(&state, fid, 0, size, 0, permit).ok()?;
        let contents = match &found.groups[..] {
            [(group, _)] => state.pgs.find(group.pg).map(|pg| pg.inline.to_vec()),
            _ => None,
        };
        let fragments = found.encode();
        let is_short = fragments.len() <= START_FRAGMENTS_BYTES_MAX;
        is_short.then(|| FileStart { fragments, contents: contents.unwrap_or_default() })
    }

    /// Handles a size update or a close: raises size and mtime, makes the directory entry durable,
    /// reserves an append range and ends the open, each as requested.
    async fn size(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        peer: &Peer,
        ask: FileSize,
        close: bool,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&ask.capability);
        let fid = capability.fid;
        let changes = ask.size > 0 || ask.append > 0 || ask.mtime_ns != 0;
        let wanted = if changes { Rights::WRITE } else { Rights(0) };
        check_capability(&self.parts.shared, &capability, wanted, peer)?;
        let Some(record) = self.record(partition, fid) else {
            self.opens.remove(fid, ask.open_id);
            let nothing_left = close && !ask.durable_name;
            return if nothing_left { Ok(FileState::default()) } else { Err(stale()) };
        };
        if ask.open_id != 0 && !close {
            let open = Open { session: capability.session, rights: capability.rights };
            if !self.opens.add(fid, ask.open_id, open) {
                return Err(session_ended());
            }
        }
        if ask.size > record.size || (ask.mtime_ns != 0 && ask.mtime_ns != record.mtime_ns) {
            let (epoch, size) = (TruncateEpoch(ask.epoch), ask.size);
            let raise = FileChange::Raise { epoch, size, mtime_ns: ask.mtime_ns };
            self.change(partition, fid, raise).await?;
        }
        if ask.durable_name {
            // Size and mtime are already logged, even if this fails.
            self.make_name_durable(partition, fid).await?;
        }
        let mut append_at = 0;
        if ask.append > 0 {
            let append = FileChange::Append { len: ask.append };
            if let FileOutcome::Reserved { at } = self.change(partition, fid, append).await? {
                append_at = at;
            }
        }
        if capability.rights.allows(Rights::SERVER) && ask.mtime_ns != 0 {
            // The namespace service has set the times on the BFS. That is not an out-of-band
            // change.
            self.read_guard_again(partition, fid).await?;
        }
        let record = self.record(partition, fid).ok_or_else(stale)?;
        if close {
            self.opens.remove(fid, ask.open_id);
            self.closed(partition, fid, &record);
        }
        Ok(FileState { append_at, ..self.state(fid, &record) })
    }

    /// Cleans up after a close: drops an unlinked file, or evicts a redundant record.
    pub(super) fn closed(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) {
        if record.rare().hidden && !self.opens.is_known(fid) {
            // This also waits out a grace period that another partition has started meanwhile.
            self.finish_later(partition, fid);
        } else if record.is_needless() && !self.opens.is_open(fid, self.parts.rt.now()) {
            let (this, partition) = (self.clone(), partition.clone());
            self.parts.rt.spawn(async move {
                let _lock = this.locks.lock(fid).await;
                if !this.opens.is_open(fid, this.parts.rt.now()) {
                    // Best effort: a leftover record is harmless.
                    let _ = this.change_in_passing(&partition, fid, FileChange::Forget).await;
                }
            });
        }
    }

    /// Builds the `FileState` reply from a record.
    pub(super) fn state(&self, fid: Fid, record: &FileRecord) -> FileState {
        FileState {
            size: record.size,
            epoch: record.epoch.0,
            mtime_ns: record.mtime_ns,
            append_at: 0,
            known: true,
            bytes: None,
            pinned: record.rare().pinned,
            conflict: record.rare().conflict,
            region_log2: u32::from(record.region_log2),
            runs: record.whole_runs(),
            binding: Some(self.binding(&record.key)),
            truncating: record.rare().truncating.is_some(),
            open: self.opens.is_open(fid, self.parts.rt.now()),
            run_ends: record.run_ends(),
        }
    }

    async fn stat(&self, partition: &Partition, ask: &FileStat) -> Result<FileState, Failure> {
        let fid = Fid::from(ask.fid);
        let Some(record) = self.record(partition, fid).filter(|r| !r.rare().dropping) else {
            return Ok(FileState::default());
        };
        let mut state = self.state(fid, &record);
        if let Some(after) = ask.truncates_after {
            let terms = partition.state().files.region_terms(fid, TruncateEpoch(after));
            state.size = terms.map_or(u64::MAX, |terms| terms.size);
        }
        if ask.counts {
            state.bytes = Some(self.count(fid, &record).await?);
        }
        Ok(state)
    }

    /// Sums the bytes in each state over all regions.
    pub(super) async fn count(&self, fid: Fid, record: &FileRecord) -> Result<ByteCounts, Failure> {
        let mut sum = ByteCounts::default();
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        let add = |one: ByteCounts| {
            sum.dirty += one.dirty;
            sum.pending += one.pending;
            sum.clean += one.clean;
            sum.deletable += one.deletable;
            sum.end = sum.end.max(one.end);
            sum.fragments += one.fragments;
            sum.groups += one.groups;
        };
        self.parts.ask_regions(Kind::RegionStat, fid, record.regions(), name, add).await?;
        Ok(sum)
    }

    async fn regions(
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        ask: FileRegions,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&ask.capability);
        check_capability(&self.parts.shared, &capability, Rights::WRITE, peer)?;
        let fid = capability.fid;
        let record = self.record(partition, fid).ok_or_else(stale)?;
        if !has_run(ask.run, record.region_log2) {
            return Err(Failure::new(Code::Invalid, "the maximum file size would be exceeded"));
        }
        if !(1..=RUN_REGIONS).contains(&ask.regions) {
            return Err(Failure::new(
                Code::Invalid,
                "the region count of a run must be from 1 to 1,024",
            ));
        }
        let last = RegionIndex(ask.run * RUN_REGIONS + ask.regions - 1);
        if !record.is_registered(last) {
            let register = FileChange::Register { run: ask.run, regions: ask.regions };
            self.change(partition, fid, register).await?;
        }
        let record = self.record(partition, fid).ok_or_else(stale)?;
        Ok(self.state(fid, &record))
    }

    /// Ends a session's opens in all partitions that this node serves.
    ///
    /// # Errors
    /// [`Code::Denied`] if the peer is not a server, or a decode error.
    pub async fn end_session_here(
        self: &Rc<Self>,
        served: impl Iterator<Item = Rc<Partition>>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        check_server(&request.peer)?;
        let ask: SessionRenew = decode(&request.body)?;
        let served: BTreeMap<_, _> = served.map(|partition| (partition.id(), partition)).collect();
        self.end_session(&served, SessionId(ask.session)).await;
        Ok(Response::body(encode(&Done {})))
    }

    /// Ends a session's opens. The client can no longer report how far it wrote, so each written
    /// file's size is raised to the highest byte in its regions. See invariant 8 (namespace
    /// operations).
    async fn end_session(
        self: &Rc<Self>,
        served: &BTreeMap<PartitionId, Rc<Partition>>,
        session: SessionId,
    ) {
        let at = |fid| served.get(&self.parts.partition_of(fid, RegionIndex(0)));
        let ended = self.opens.end_session(session, self.parts.rt.now(), |fid| at(fid).is_some());
        for (fid, wrote) in ended {
            let Some(partition) = at(fid) else { continue };
            if let Err(failure) = self.end_open(partition, fid, wrote).await {
                tracing::warn!(
                    %fid,
                    %failure,
                    "cannot update the file size after its session ended"
                );
            }
        }
    }

    async fn end_open(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        wrote: bool,
    ) -> Result<(), Failure> {
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let sized = if wrote && !record.rare().dropping {
            self.raise_to_regions(partition, fid, &record).await
        } else {
            Ok(())
        };
        // The open has ended even if that failed. Read the record again, because it may have
        // changed.
        if let Some(record) = self.record(partition, fid) {
            self.closed(partition, fid, &record);
        }
        sized
    }

    /// Raises the file's size to the end of the data in its regions.
    async fn raise_to_regions(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        let end = self.count(fid, record).await?.end;
        if end > record.size {
            let raise = FileChange::Raise { epoch: record.epoch, size: end, mtime_ns: 0 };
            self.change(partition, fid, raise).await?;
        }
        Ok(())
    }

    /// Refreshes the BFS stamp after Burstbay itself set the file's times.
    async fn read_guard_again(&self, partition: &Rc<Partition>, fid: Fid) -> Result<(), Failure> {
        let tenure = partition.tenure();
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let found = self.parts.bfs.stat(&self.binding(&record.key)).await;
        let found = confirmed(&*self.parts.bfs, found).await;
        let found = found.map_err(|error| refusal(&error))?;
        // Keep the old size, so that an out-of-band size change is still detected.
        let guard = Guard { size: record.guard.size, mtime_ns: found.mtime_ns };
        let change = FileChange::SetGuard { guard };
        self.change_within(partition, tenure, fid, change).await.map(drop)
    }
}

/// The error for a file that has no record.
pub(super) fn stale() -> Failure {
    Failure::new(Code::StaleFile, "the server has no record of the file; open it again")
}

/// The error for an open whose session has ended. The client then opens a new session.
fn session_ended() -> Failure {
    Failure::new(Code::NoSession, "the session has ended")
}

fn why(refused: FileRefusal) -> Failure {
    match refused {
        FileRefusal::Unknown | FileRefusal::OtherFile => stale(),
        FileRefusal::Dropping => Failure::new(Code::StaleFile, "the file was deleted"),
        FileRefusal::Truncating => {
            Failure::new(Code::Busy, "a truncate of the file is in progress")
        }
        FileRefusal::Syncing => Failure::new(Code::Busy, "a sync of the file is in progress"),
        FileRefusal::TooLarge => {
            Failure::errno(libc::EFBIG, "the maximum file size would be exceeded")
        }
        FileRefusal::Needed => Failure::new(Code::Busy, "the file record is still in use"),
    }
}
