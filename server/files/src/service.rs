//! Request handlers for files. They run on the primary of the file's partition, which is that of
//! its region 0.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::set_id_bits;
use bb_context::authorize::{check_capability, check_server, group_permission, signed};
use bb_partition::file::record::{FileRecord, HandleKey};
use bb_partition::file::{FileChange, quarantine};
use bb_partition::handlers::lookup::lookup_fragments;
use bb_partition::table::FileRecords;
use bb_partition::{Partition, PartitionHost};
use bb_proto::meta::{
    Attributes, BfsHandle, BfsStamp, ContentsState, Done, FileDrop, FileHandle, FileOpen,
    FileRenamed, FileSize, FileStart, FileStat, FileState, FileTruncate, PFid, SessionRenew,
    SetIdStep, WRITER_HOLD, decode, encode,
};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Kind, PartitionId, RegionIndex, Rights, SessionId,
    Tick, TruncateEpoch, partition_of_session,
};
use bb_runtime::boxed;
use bb_transport::{Incoming, Peer, Response, Role};
use futures_util::future::{LocalBoxFuture, join};

use super::append::Appends;
use super::claims::{ClaimTable, Claims};
use super::context::{FileContext, fid_of};
use super::dir_sync::DirSync;
use super::drops::Drops;
use super::eviction::Evictions;
use super::external_change::IfEmptied;
use super::kept_reads::KeptReads;
use super::lock_requests::AdvisoryLocks;
use super::opens::{Open, Opener, Opens, session_ended};
use super::overwritten::Overwritten;
use super::racing_opens::Removals;
use super::records::owners::is_new_owner;
use super::records::quarantine::SIZE_MIN;
use super::records::{Records, is_storable, stale};
use super::removal_turns::RemovalTurns;
use super::stamp::stamp_of;
use super::successors::{OwnedPath, Successors};

/// Serves the files of this node's partitions. Its parts have all the state.
pub struct FileService {
    pub(super) ctx: FileContext,
    /// The open files.
    pub opens: Rc<Opens>,
    dir_sync: Rc<DirSync>,
    /// The file records and their locks.
    pub records: Rc<Records>,
    /// The appends.
    pub appends: Appends,
    advisory: AdvisoryLocks,
    /// The claims on byte ranges.
    pub claims: Rc<Claims>,
    /// The eviction of records.
    pub evictions: Rc<Evictions>,
    pub(super) removals: Rc<Removals>,
    removal_turns: RemovalTurns,
    /// The drops of deleted files.
    pub drops: Rc<Drops>,
    /// The search for the successors of removed files.
    pub successors: Rc<Successors>,
    /// The overwritten files.
    pub overwritten: Rc<Overwritten>,
    /// The reads from kept directories.
    pub kept_reads: KeptReads,
    /// How long clients have to reclaim their opens, which is also the lease of a session.
    grace: Duration,
}

/// The open reply for a file up to this size includes its fragment map and inline data.
const START_BYTES_MAX: u64 = 1 << 20;
/// The open reply omits them if the encoded fragment map exceeds this size, in bytes.
const START_FRAGMENTS_BYTES_MAX: usize = 2 << 10;

impl FileService {
    /// Creates the service with no known opens. `grace` is how long clients have to reclaim theirs.
    pub fn new(ctx: FileContext, grace: Duration) -> Rc<Self> {
        let opens = Rc::new(Opens::new(ctx.rt.now() + grace));
        let records = Records::new(ctx.clone(), opens.clone());
        let overwritten = Overwritten::new(ctx.rt.clone(), opens.clone());
        let successors = Successors::new(ctx.rt.clone(), overwritten.clone());
        let appends = Appends::new(ctx.clone(), records.clone());
        let advisory = AdvisoryLocks::new(ctx.clone(), records.clone(), opens.clone(), grace);
        let evictions = Evictions::new(ctx.clone(), records.clone(), opens.clone());
        let removals = Rc::<Removals>::default();
        let claim_table = Rc::<RefCell<ClaimTable>>::default();
        let drops = Drops::new(
            ctx.clone(),
            records.clone(),
            opens.clone(),
            evictions.clone(),
            removals.clone(),
            claim_table.clone(),
        );
        let claims = Claims::new(
            ctx.clone(),
            records.clone(),
            opens.clone(),
            evictions.clone(),
            drops.clone(),
            overwritten.clone(),
            claim_table,
            grace,
        );
        Rc::new(Self {
            ctx,
            opens,
            dir_sync: Rc::default(),
            records,
            appends,
            advisory,
            claims,
            evictions,
            removals,
            removal_turns: RemovalTurns::default(),
            drops,
            successors,
            overwritten,
            kept_reads: KeptReads::default(),
            grace,
        })
    }

    /// Starts the grace period for a newly served partition. Opens recorded in an earlier tenure
    /// are discarded, because they may have been closed on another node.
    pub fn begin_grace(&self, served: &Rc<Partition>) {
        let partition = served.id();
        let is_here = |fid| self.ctx.partition_of(fid, RegionIndex(0)) == partition;
        self.opens.remove_files(is_here);
        self.advisory.begin_grace(partition, is_here, self.ctx.rt.now());
        self.claims.begin_grace(served, is_here);
        self.ctx.shared.process_wide.handovers.note_served(partition);
        self.evictions.begin_grace(is_here, self.ctx.shared.tick());
        self.opens.begin_grace(self.ctx.rt.now() + self.grace);
    }

    /// Resumes the truncates, drops and evictions that the previous primary left unfinished in
    /// `partition`.
    pub fn resume(&self, partition: &Rc<Partition>) {
        self.evictions.start_sweep(partition);
        self.records.start_size_recovery(partition);
        self.drops.resume(partition);
    }

    /// Handles a request addressed to `partition`.
    ///
    /// # Errors
    /// The handler's error.
    #[inline(never)]
    pub fn handle(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: Incoming,
    ) -> LocalBoxFuture<'static, Result<Response, Failure>> {
        boxed(|| async move {
            let body = request.body.as_slice();
            let peer = &request.peer;
            let reply = match request.header.kind {
                Kind::FileOpen => {
                    let message: FileOpen = decode(body)?;
                    let (fid, status) = (message.fid.into(), message.status);
                    let awaits_removal = message.awaits_removal;
                    if message.is_for_absent_holders {
                        let kept = Box::pin(self.open_for_absent_holders(&partition, message));
                        return Ok(Response::body(encode(&kept.await?)));
                    }
                    let mut handle = self.open(&partition, message).await?;
                    if awaits_removal && let Some(began) = self.removals.began(fid) {
                        Box::pin(self.await_removal(&partition, &handle, began)).await?;
                    }
                    if let Some(contents) = &mut handle.contents {
                        contents.kept_ctime_ns =
                            self.records.kept_ctime(&partition, fid, status).await;
                    }
                    encode(&handle)
                }
                Kind::FileClose => {
                    encode(&self.update_size(&partition, peer, decode(body)?, true).await?)
                }
                Kind::FileSize => {
                    encode(&self.update_size(&partition, peer, decode(body)?, false).await?)
                }
                Kind::FileStat => {
                    let message: FileStat = decode(body)?;
                    if peer.role == Role::Client {
                        // The client would take the size for the end of the file.
                        self.records.check_quarantine(&partition, message.fid.into())?;
                        self.records.check_not_fencing(&partition, message.fid.into())?;
                    }
                    if let Some(turn) = message.turn {
                        check_server(peer)?;
                        self.removal_turns.serve(message.fid.into(), turn, self.ctx.rt.now())?;
                    }
                    let mut state = self.stat(&partition, &message).await?;
                    if message.before_removal {
                        let seconds = self.ctx.shared.annex().sync_age_seconds();
                        let sync_age = Duration::from_secs(seconds.try_into().unwrap_or(0));
                        state.is_young_successor =
                            self.overwritten.is_young_successor(message.fid.into(), sync_age);
                    }
                    if message.set_id() != SetIdStep::None {
                        check_server(peer)?;
                        let fid = message.fid.into();
                        Box::pin(self.serve_set_id(&partition, fid, message.set_id())).await?;
                    }
                    if message.before_removal && !state.open {
                        check_server(peer)?;
                        let is_empty = state.known && state.size == 0;
                        self.removals.begin(message.fid.into(), self.ctx.rt.now(), is_empty);
                    }
                    encode(&state)
                }
                Kind::FileCheck => encode(&self.check_and_count(&partition, &decode(body)?).await?),
                Kind::FilePayer => {
                    encode(&Box::pin(self.records.payer(&partition, decode(body)?)).await?)
                }
                Kind::FileCacheable => {
                    encode(&self.cacheable(&partition, decode::<PFid>(body)?.into()))
                }
                Kind::FileTimes => {
                    self.records.set_times(&partition, &decode(body)?).await?;
                    encode(&Done {})
                }
                Kind::SetLocks => {
                    encode(&self.advisory.set_locks(&partition, peer, &decode(body)?).await?)
                }
                Kind::TestLock => {
                    encode(&self.advisory.test_lock(&partition, peer, &decode(body)?).await?)
                }
                Kind::Claim => {
                    encode(&self.claims.serve_claim(&partition, peer, &decode(body)?)?)
                }
                Kind::ClaimWatch => {
                    encode(&self.claims.serve_claim_watch(&partition, peer, &decode(body)?).await?)
                }
                Kind::FileChanges => encode(&Done {}),
                Kind::ReadersWatch => {
                    encode(&self.claims.serve_readers_watch(peer, &decode(body)?).await?)
                }
                Kind::FileRenamed => encode(&self.note_rename(&partition, &decode(body)?).await?),
                Kind::FileRetain => {
                    self.drops.serve_retain(&partition, &decode(body)?).await?;
                    encode(&Done {})
                }
                Kind::FileRegions => {
                    encode(&self.records.register_regions(&partition, peer, decode(body)?).await?)
                }
                Kind::FileTruncate => {
                    let message: FileTruncate = decode(body)?;
                    encode(&self.truncate(&partition, peer, &message).await?)
                }
                Kind::FileTruncateAhead => {
                    encode(&Box::pin(self.truncate_ahead(&partition, peer, &decode(body)?)).await?)
                }
                Kind::FileDrop => {
                    let message: FileDrop = decode(body)?;
                    self.drops.handle_last_unlink(&partition, &message).await?;
                    encode(&Done {})
                }
                Kind::SessionClose => {
                    let message: SessionRenew = decode(body)?;
                    let served = BTreeMap::from([(partition.id(), partition.clone())]);
                    self.end_session(&served, SessionId(message.session)).await;
                    encode(&Done {})
                }
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    /// Handles a commit and, if the commit requests it, closes the open. Such a commit carries the
    /// last data, size and mtime.
    ///
    /// If the file's directory entry cannot be made durable, the open stays. The client then gets
    /// the error from its explicit close.
    ///
    /// # Errors
    /// The commit handler's error.
    #[inline(never)]
    pub fn commit<'a>(
        &'a self,
        host: &'a Rc<PartitionHost>,
        request: Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let Some((fid, open_id)) = Commit::file_and_open(&request.body) else {
                return host.clone().handle(request).await;
            };
            if open_id == 0 {
                return host.clone().handle(request).await;
            }
            let partition = host.addressed(&request.header)?;
            let named = self.dir_sync.make_name_durable(&self.ctx, &self.records, &partition, fid);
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
            self.close(&partition, fid, open_id);
            Ok(Response::body(Commit::OPEN_ENDED.to_vec()))
        })
    }

    /// Whether the file has a writer, or one may still reclaim its open.
    pub fn may_have_writer(&self, fid: Fid) -> bool {
        self.opens.has_writer(fid) || self.evictions.may_be_reclaimed(fid)
    }

    /// Whether the file is worth several stripes on the BFS, or has a writer that may make it so.
    pub fn may_be_large(&self, partition: &Partition, fid: Fid) -> bool {
        let size = partition.file(fid).map_or(0, |record| record.size);
        size > bb_bfs::UNSTRIPED_BYTES_MAX || self.opens.has_writer(fid)
    }

    /// Registers an open of a file, on the primary of the file's partition.
    pub async fn open(
        &self,
        partition: &Rc<Partition>,
        request: FileOpen,
    ) -> Result<FileHandle, Failure> {
        let fid = self.validate_open(&request)?;
        if request.created_after == 0 && self.records.is_quarantined(partition, fid) {
            Box::pin(self.records.await_creator(partition, fid, request.stamp)).await;
        }
        if self.records.may_precede_report(partition, &request) {
            Box::pin(self.records.await_report(partition, &request)).await;
        }
        let is_writer = opens_for_writing(&request);
        let lock = self.records.lock(fid).await;
        self.prepare_record(partition, fid, &request).await?;
        self.records.check_not_fencing(partition, fid)?;
        let mut record = self.records.record(partition, fid).ok_or_else(stale)?;
        let holds_writers = request.is_ahead && self.cacheable(partition, fid).is_cacheable;
        self.register_open(fid, &request, &record, holds_writers)?;
        drop(lock);
        if self.claims.await_holders_at_open(partition, &request).await? {
            record = self.records.record(partition, fid).ok_or_else(stale)?;
        }
        if let Some(owner) = request.file_owner.filter(|_| is_writer) {
            self.successors.note_if_awaited(
                partition,
                fid,
                OwnedPath { uid: owner.uid, path: &request.path },
            );
        }
        let claim_stamp = self.claims.claim_at_open(partition, &request, &record);
        let mut handle =
            FileHandle { claim_stamp, ..self.open_reply(partition, fid, request, &record) };
        if is_writer {
            self.opens.await_holds(&self.ctx.rt, fid).await;
        }
        if holds_writers && let Some(contents) = &mut handle.contents {
            contents.held_unsynced_bytes = Some(self.records.count_unsynced(partition, fid).await);
        }
        Ok(handle)
    }

    /// Creates or updates a file's record as an open would, but registers no open. The caller has a
    /// [hold](Evictions::hold) on the file.
    #[inline(never)]
    pub fn ensure_record<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        request: &'a FileOpen,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            let fid = Fid::from(request.fid);
            let _lock = self.records.lock(fid).await;
            self.prepare_record(partition, fid, request).await
        })
    }

    /// Checks an open request, and returns its file.
    fn validate_open(&self, request: &FileOpen) -> Result<Fid, Failure> {
        let fid = Fid::from(request.fid);
        if request.open_id == 0 {
            return Err(Failure::new(Code::Invalid, "the open request has no open id"));
        }
        if request.truncate {
            // Such a truncate would have no sequence number, so a delayed duplicate could destroy
            // newer data.
            return Err(Failure::new(
                Code::Unsupported,
                "truncate is not supported in a file open request; send it separately",
            ));
        }
        if request.bfs_handle.bfs != self.ctx.bfs.uuid() || fid_of(&request.bfs_handle) != fid {
            return Err(Failure::new(
                Code::StaleFile,
                "the file handle does not belong to this cluster's backing file system",
            ));
        }
        if self.is_from_former_primary(request) {
            return Err(Failure::new(Code::Cancelled, "the session has another primary by now"));
        }
        Ok(fid)
    }

    /// True for an open that a paused server has delayed beyond its failover. The client has repeated
    /// it and may have closed the file, so no close would end it or its claim.
    fn is_from_former_primary(&self, request: &FileOpen) -> bool {
        let map = self.ctx.shared.map();
        let partition = partition_of_session(SessionId(request.session), map.partition_count());
        request.sender != 0
            && map.epoch >= request.sender_epoch
            && map.partition(partition).is_some_and(|entry| entry.primary != request.sender)
    }

    /// Creates the record of a file that is being opened, or brings it up to date. The caller holds
    /// the file lock.
    async fn prepare_record(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        request: &FileOpen,
    ) -> Result<(), Failure> {
        self.evictions.cancel(fid);
        self.records.identify(partition, fid, &request.bfs_handle).await?;
        let is_writer = opens_for_writing(request);
        let key = HandleKey {
            handle_type: request.bfs_handle.handle_type,
            handle: request.bfs_handle.handle.as_slice().into(),
            birth_ns: request.bfs_handle.birth_ns,
        };
        let is_deleted = request.is_new
            && self.removals.began(fid).is_some()
            && Box::pin(self.is_gone(&request.bfs_handle)).await;
        let known = self.records.record(partition, fid);
        let stays = |record: &FileRecord| record.key == key && !record.rare().dropping;
        let mut is_set_id = request.is_set_id;
        if !known.as_ref().is_some_and(stays) || partition.has_pending_removal(fid) {
            let replaced_epoch = known.as_ref().map(|record| record.epoch);
            let current = self.current_attributes(request, &key, is_deleted).await?;
            is_set_id |= current.is_some_and(|file| set_id_bits(file.mode) != 0);
            let stamp = current.as_ref().map_or(request.stamp, stamp_of);
            self.create_record(partition, request, key, replaced_epoch, stamp).await?;
        }
        if is_set_id {
            // Its fence directly follows a new record in the log, so that no commit gets between.
            Box::pin(self.note_set_id(partition, fid)).await?;
        }
        if is_deleted {
            self.records.change(partition, fid, FileChange::SetDeleted).await?;
        } else if let Some(known) = &known {
            let if_emptied = if is_writer { IfEmptied::Purge } else { IfEmptied::Keep };
            self.check_external_change(partition, fid, request.stamp, request.ctime_ns, if_emptied)
                .await?;
            if is_new_owner(known, request.file_owner) {
                Box::pin(self.records.refresh_owner(partition, fid)).await?;
            }
            // A reader's path only labels a record that has lost its own.
            let lacks_path = known.path.is_none() && known.mtime_ns != 0;
            if is_writer || lacks_path {
                self.records.set_path(partition, fid, &request.path).await?;
            }
        }
        if self.records.is_quarantined(partition, fid) {
            Box::pin(self.admit(partition, request)).await?;
        }
        if is_writer && known.is_some() {
            Box::pin(self.records.forget_synced(partition, fid)).await?;
        }
        Ok(())
    }

    /// Reads the attributes for a new record again, if those in the request may be out of date.
    async fn current_attributes(
        &self,
        request: &FileOpen,
        key: &HandleKey,
        is_deleted: bool,
    ) -> Result<Option<Attributes>, Failure> {
        let fid = Fid::from(request.fid);
        match is_deleted && self.removals.was_empty(fid) {
            true => Ok(None),
            // The inode of a write-back tree may not be applied yet.
            false if request.is_new && key.tree().is_some() => Ok(None),
            false => {
                self.evictions.stat_if_evicted(fid, &request.bfs_handle, Tick(request.tick)).await
            }
        }
    }

    /// Logs a new record for an open. `replaced_epoch` is that of the file's present record, if it
    /// has one.
    async fn create_record(
        &self,
        partition: &Rc<Partition>,
        request: &FileOpen,
        key: HandleKey,
        replaced_epoch: Option<TruncateEpoch>,
        stamp: BfsStamp,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        let epoch = partition.state().files.first_epoch(self.ctx.shared.tick());
        let seen = replaced_epoch.map_or(0, |replaced| replaced.0);
        let region_log2 = self.ctx.shared.map().region_log2;
        let create = FileChange::Create {
            key,
            region_log2: u8::try_from(region_log2).unwrap_or(u8::MAX),
            epoch: epoch.max(TruncateEpoch(seen + 1)),
            stamp,
            path: (opens_for_writing(request) && is_storable(&request.path))
                .then(|| request.path.as_slice().into()),
            owner: request.file_owner,
        };
        if replaced_epoch.is_some() {
            return self.records.change(partition, fid, create).await.map(drop);
        }
        if self.ctx.rt.now() < self.opens.grace_until() {
            self.evictions.note_created_in_grace(fid);
        }
        if request.is_new {
            let now = self.ctx.rt.now();
            self.opens.note_created(fid, now);
            self.claims.note_created(partition.id(), fid, now);
        }
        // Do not wait for the log. Later changes to the file are logged after this one, and if the
        // record is lost, the client opens the file again.
        self.records.change_no_wait(partition, fid, create).await
    }

    /// Enters an open in the table. For a writer, it also starts to make the file's name durable.
    fn register_open(
        &self,
        fid: Fid,
        request: &FileOpen,
        record: &FileRecord,
        holds_writers: bool,
    ) -> Result<(), Failure> {
        let holds_writers_until =
            if holds_writers { self.ctx.rt.now() + WRITER_HOLD } else { bb_runtime::Instant::ZERO };
        let path_rule = request.path_rule;
        let open = Open {
            session: SessionId(request.session),
            rights: Rights(request.rights),
            opener: request.uid.map(|uid| Opener { uid, path_rule, holds_writers_until }),
        };
        // The session may have ended while the request waited for the file lock.
        if !self.opens.add(fid, request.open_id, open) {
            return Err(session_ended());
        }
        if opens_for_writing(request) && !request.path.is_empty() && record.key.tree().is_none() {
            self.dir_sync.on_open(&self.ctx, fid, request.bfs_handle.clone(), &request.path);
        }
        Ok(())
    }

    /// Builds the reply to an open that is registered.
    fn open_reply(
        &self,
        partition: &Partition,
        fid: Fid,
        request: FileOpen,
        record: &FileRecord,
    ) -> FileHandle {
        let is_quarantined = self.records.is_quarantined(partition, fid);
        let session = SessionId(request.session);
        let rights = Rights(request.rights);
        let capability = Capability { session, fid, rights, signature: [0; 16] };
        let capability = signed(&self.ctx.shared, capability, request.owner);
        let size = record.shown_size();
        let changed_ns = self.ctx.last_change_ns(request.stamp.mtime_ns, request.ctime_ns);
        FileHandle {
            capability: (&capability).into(),
            region_log2: u32::from(record.region_log2),
            epoch: record.epoch.0,
            size: if is_quarantined { size.max(SIZE_MIN) } else { size },
            open_id: request.open_id,
            runs: record.whole_runs(),
            size_max: Some(self.records.size_limit(record).bytes()),
            contents: request.with_contents.then(|| ContentsState {
                is_quarantined,
                kept_ctime_ns: None,
                held_unsynced_bytes: None,
                has_counterpart: self.opens.any(fid, |open| {
                    open.session != session
                        && open.rights.allows(Rights::WRITE) != rights.allows(Rights::WRITE)
                }),
                mtime_ns: record.shown_mtime_ns(),
                is_settled: !is_quarantined
                    && !self.opens.has_writer(fid)
                    && self.ctx.rt.now() >= self.opens.grace_until()
                    && self.ctx.is_settled(changed_ns),
            }),
            bfs_handle: Some(request.bfs_handle),
            claim_stamp: 0,
            start: if rights.allows(Rights::READ) {
                self.small_file_data(partition, fid, size, request.owner)
            } else {
                None
            },
        }
    }

    async fn note_rename(
        &self,
        partition: &Rc<Partition>,
        message: &FileRenamed,
    ) -> Result<FileState, Failure> {
        let fid = Fid::from(message.fid);
        if message.has_replaced {
            self.overwritten.note_overwritten(partition, fid);
        } else if let Some(owner) =
            self.records.record(partition, fid).and_then(|record| record.owner)
        {
            self.successors.note_if_awaited(
                partition,
                fid,
                OwnedPath { uid: owner.uid, path: &message.path },
            );
        }
        self.records.set_path(partition, fid, &message.path).await?;
        self.records.status_changed(partition, fid, message.before).await?;
        Ok(self.records.state_of(partition, fid))
    }

    /// Returns the fragment map and inline data of a small file, for the open reply. Region 0 is in
    /// the same partition as the record.
    pub fn small_file_data(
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
        let permit = |pg| group_permission(&self.ctx.shared, pg, fid, owner);
        let found = lookup_fragments(&state, fid, 0, size, 0, permit).ok()?;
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
    async fn update_size(
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: FileSize,
        close: bool,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        let fid = capability.fid;
        let changes = request.size > 0 || request.append > 0 || request.mtime_ns != 0;
        let wanted = if changes { Rights::WRITE } else { Rights(0) };
        check_capability(&self.ctx.shared, &capability, wanted, peer)?;
        if changes {
            self.records.check_quarantine(partition, fid)?;
        }
        let Some(record) = self.records.record(partition, fid) else {
            self.opens.remove(fid, request.open_id);
            self.claims.end_holder_at_close(&capability, request.ends_holder);
            let nothing_left = close && !request.durable_name;
            return if nothing_left { Ok(FileState::default()) } else { Err(stale()) };
        };
        if request.open_id != 0 && !close {
            let open =
                Open { session: capability.session, rights: capability.rights, opener: None };
            if !self.opens.add(fid, request.open_id, open) {
                return Err(session_ended());
            }
            self.claims.note_writer(fid, capability.rights);
        }
        self.records.size_limit(&record).check(request.size)?;
        if request.size > record.size && request.epoch == record.epoch.0 || request.append > 0 {
            self.clear_set_id_for(partition, &capability, &record).await?;
        }
        if request.size > record.size
            || (request.mtime_ns != 0 && request.mtime_ns != record.mtime_ns)
        {
            let (epoch, size) = (TruncateEpoch(request.epoch), request.size);
            let raise = FileChange::RaiseSize { epoch, size, mtime_ns: request.mtime_ns };
            self.records.change(partition, fid, raise).await?;
        }
        if request.durable_name {
            // Size and mtime are already logged, even if this fails.
            self.dir_sync.make_name_durable(&self.ctx, &self.records, partition, fid).await?;
        }
        let append_at = match request.append {
            0 => 0,
            len => Box::pin(self.records.reserve(partition, fid, len)).await?,
        };
        self.records.check_not_fencing(partition, fid)?;
        let record = self.records.record(partition, fid).ok_or_else(stale)?;
        if close {
            if let Some(reads) = request.reads.filter(|_| capability.rights.allows(Rights::READ)) {
                self.kept_reads.note_reads(&record, reads);
                // The reads of a larger file show in its lookups.
                if record.size <= START_BYTES_MAX {
                    partition.state.borrow_mut().regions.note_read(fid, 0, self.ctx.shared.tick());
                }
            }
            self.opens.remove(fid, request.open_id);
            self.claims.end_holder_at_close(&capability, request.ends_holder);
            self.after_close(partition, fid, &record);
        }
        Ok(FileState { append_at, ..self.records.state(fid, &record) })
    }

    /// Cleans up after a close: drops an unlinked file, or evicts one without buffered data.
    pub(super) fn after_close(&self, partition: &Rc<Partition>, fid: Fid, record: &FileRecord) {
        if record.rare().hidden && !self.opens.is_known(fid) {
            // This also waits out a grace period that another partition has started meanwhile.
            self.drops.finish_later(partition, fid);
        } else {
            self.evictions.evict_after_close(partition, fid, record);
        }
    }

    pub(super) async fn stat(
        &self,
        partition: &Partition,
        request: &FileStat,
    ) -> Result<FileState, Failure> {
        let fid = Fid::from(request.fid);
        let Some(record) = self.records.record(partition, fid).filter(|r| !r.rare().dropping)
        else {
            return Ok(FileState::default());
        };
        let mut state = self.records.state(fid, &record);
        if let Some(after) = request.truncates_after {
            self.evictions.keep_for_region(partition, fid)?;
            let truncates = partition.state().files.truncate_state(fid, TruncateEpoch(after));
            state.size = truncates.map_or(u64::MAX, |truncates| truncates.size);
        }
        if request.counts {
            state.bytes = Some(self.records.count(fid, &record).await?);
            if self.ctx.shared.map().has_named_slices() {
                state.slices = self.records.slices(fid, &record).await?;
            }
        }
        Ok(state)
    }

    /// Ends a session's opens in all partitions that this node serves.
    ///
    /// # Errors
    /// [`Code::Denied`] if the peer is not a server, or a decode error.
    pub fn end_session_here<'a>(
        &'a self,
        served: impl Iterator<Item = Rc<Partition>> + 'a,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        self.serve_session_end(Box::new(served), request)
    }

    #[inline(never)]
    fn serve_session_end<'a>(
        &'a self,
        served: Box<dyn Iterator<Item = Rc<Partition>> + 'a>,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            check_server(&request.peer)?;
            let message: SessionRenew = decode(&request.body)?;
            let served: BTreeMap<_, _> =
                served.map(|partition| (partition.id(), partition)).collect();
            self.end_session(&served, SessionId(message.session)).await;
            Ok(Response::body(encode(&Done {})))
        })
    }

    /// Ends a session's opens. The client can no longer report how far it wrote, so each written
    /// file's size is raised to the highest byte in its regions. See invariant 8 (namespace
    /// operations).
    async fn end_session(&self, served: &BTreeMap<PartitionId, Rc<Partition>>, session: SessionId) {
        let at = |fid| served.get(&self.ctx.partition_of(fid, RegionIndex(0)));
        let ended = self.opens.end_session(session, self.ctx.rt.now(), |fid| at(fid).is_some());
        for (fid, wrote) in ended {
            let Some(partition) = at(fid) else { continue };
            if wrote {
                self.records.recover_size(partition, fid).await;
                self.claims.recall_readers(fid);
            }
            if let Some(record) = self.records.record(partition, fid) {
                self.after_close(partition, fid, &record);
            }
        }
        // The next holder of a lock must see the final sizes.
        self.advisory.end_session(session, |fid| at(fid).is_some());
    }

    /// Decides the open of a quarantined file that has a record. The caller holds the file lock.
    pub(super) async fn admit(
        &self,
        partition: &Rc<Partition>,
        request: &FileOpen,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        assert!(self.records.is_locked(fid), "the open of a quarantined file needs the file lock");
        let record = self.records.record(partition, fid).ok_or_else(stale)?;
        // A request from before the loss proves nothing: the file may have been written since.
        let born = self.ctx.shared.map().partition(partition.id()).map(|entry| entry.born);
        if born == Some(request.created_after) && record.size == 0 {
            return self.reset_size(partition, partition.tenure(), fid, 0).await;
        }
        if request.admits_quarantined {
            return Ok(());
        }
        self.evictions.evict_if_unused(partition, fid, &record);
        Err(quarantine::refusal())
    }
}

fn opens_for_writing(request: &FileOpen) -> bool {
    Rights(request.rights).allows(Rights::WRITE)
}

/// Describes a file as a reader's open would, for [`FileService::ensure_record`]. `tick` precedes the
/// call that has returned its attributes.
pub fn reader_open(bfs_handle: BfsHandle, attributes: &Attributes, tick: u64) -> FileOpen {
    FileOpen {
        fid: fid_of(&bfs_handle).into(),
        rights: Rights::READ.0,
        stamp: stamp_of(attributes),
        ctime_ns: attributes.ctime_ns,
        tick,
        file_owner: Some(attributes.into()),
        is_set_id: set_id_bits(attributes.mode) != 0,
        bfs_handle,
        ..FileOpen::default()
    }
}
