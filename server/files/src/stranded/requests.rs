//! The administrator's requests: list and discard. Recovery needs no request of its own, because
//! the list includes a capability to read each file.

use std::rc::Rc;

use bb_bfs::{BfsError, confirmed};
use bb_context::authorize::{effective_credentials, is_in_admin_group, log_command, owner, signed};
use bb_partition::Partition;
use bb_partition::file::record::{RUN_REGIONS, Run};
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{ByteCounts, Credentials, Done, RegionName, decode, encode};
use bb_proto::stranded::{
    RegionSpan, StrandedDiscard, StrandedFile, StrandedList, StrandedListReply,
};
use bb_proto::{Capability, Code, Failure, Fid, Kind, RegionIndex, Rights, SessionId};
use bb_runtime::boxed;
use bb_transport::{Incoming, Peer, Response};
use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::StrandedService;
use super::examine::{Candidate, Verdict, is_worth_checking};
use crate::context::{hidden_name, to_failure};
use crate::fid_of;

/// Number of records that one list request covers.
const PAGE_FILES: usize = 128;
/// A page ends early at this size, well below the maximum body size.
const PAGE_BYTES: usize = 512 << 10;

impl StrandedService {
    /// Handles a request about stranded files.
    ///
    /// # Errors
    /// The handler's error.
    #[inline(never)]
    pub fn handle(&self, request: Incoming) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            if request.header.kind == Kind::RemovalQuery {
                return Ok(Response::body(encode(&self.serve_removal_query(&request)?)));
            }
            let partition = self.host.addressed(&request.header)?;
            let reply = match request.header.kind {
                Kind::StrandedDiscard => {
                    let message: StrandedDiscard = decode(&request.body)?;
                    let verdict =
                        self.authorize(&message.credentials, &request.peer).await.map(drop);
                    let action = format!("discard stranded file {}", Fid::from(message.fid));
                    log_command(&request.peer, &action, &verdict);
                    verdict?;
                    self.discard(&partition, &message).await?;
                    encode(&Done {})
                }
                Kind::StrandedList => {
                    let message: StrandedList = decode(&request.body)?;
                    if !message.below.is_empty() {
                        let reply = self.list_below(&partition, message, &request.peer).await?;
                        return Ok(Response::body(encode(&reply)));
                    }
                    let is_root = self.authorize(&message.credentials, &request.peer).await;
                    // A discard begins with a list, so this is where it is normally refused.
                    let is_root = is_root.inspect_err(|failure| {
                        log_command(&request.peer, "list stranded files", &Err(failure.clone()));
                    })?;
                    // A capability that is signed for no user lets the group read nothing.
                    let reader = owner(&self.ctx.shared, &request.peer)?.filter(|_| is_root);
                    encode(&self.list(&partition, &message, reader).await?)
                }
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    /// A stranded file has no permissions left to check, so only root may read it. The
    /// administrators' group may list and discard it. Returns true for root.
    async fn authorize(&self, claimed: &Credentials, peer: &Peer) -> Result<bool, Failure> {
        let shared = &self.ctx.shared;
        let is_root = effective_credentials(shared, claimed.clone(), peer).await?.uid == 0;
        if is_root || is_in_admin_group(shared, peer).await? {
            return Ok(is_root);
        }
        let why = "only root may recover stranded files; the administrators' group may also list \
                   and discard them";
        Err(Failure::errno(libc::EPERM, why))
    }

    async fn list(
        &self,
        partition: &Rc<Partition>,
        request: &StrandedList,
        user: Option<u32>,
    ) -> Result<StrandedListReply, Failure> {
        let describe = |file: &Candidate, bytes| {
            let (session, fid) = (SessionId(request.session), file.fid);
            let capability = Capability { session, fid, rights: Rights::READ, signature: [0; 16] };
            let capability = signed(&self.ctx.shared, capability, user);
            Some(describe(&file.record()?, &capability, bytes, self.files.opens.is_known(fid)))
        };
        let mut reply = StrandedListReply::default();
        if let Some(fid) = request.only {
            let (file, bytes) = self.find_stranded(partition, fid.into(), false).await?;
            reply.files.push(describe(&file, bytes).ok_or_else(unknown_file)?);
            return Ok(reply);
        }
        let mut files = Vec::new();
        {
            let state = partition.state();
            let page = state.files.iter_after(request.after.map(Fid::from)).take(PAGE_FILES);
            for (count, (fid, record)) in (1..).zip(page) {
                reply.next = (count == PAGE_FILES).then(|| fid.into());
                files.extend(Candidate::new(partition, fid).filter(|_| is_worth_checking(record)));
            }
        }
        let mut reply_bytes = 0;
        for (file, verdict) in files.iter().zip(self.examine(&files).await) {
            match verdict {
                Verdict::Stranded(bytes) => {
                    let described = describe(file, bytes);
                    reply_bytes += described.as_ref().map_or(0, Message::encoded_len);
                    reply.files.extend(described);
                }
                Verdict::Unknown(failure) if failure.kind() == Code::Busy => return Err(failure),
                Verdict::Unknown(failure) => {
                    reply.unchecked += 1;
                    reply.problem = failure.to_string();
                }
                Verdict::Reachable | Verdict::Deleted | Verdict::Unchanged { .. } => {}
            }
            if reply_bytes > PAGE_BYTES {
                reply.next = Some(file.fid.into());
                break;
            }
        }
        Ok(reply)
    }

    /// Examines one file, and fails with the reason if it is not stranded.
    async fn find_stranded(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        even_if_clean: bool,
    ) -> Result<(Candidate, ByteCounts), Failure> {
        let file = Candidate::new(partition, fid).filter(|file| file.record().is_some());
        let file = file.ok_or_else(unknown_file)?;
        match self.examine(std::slice::from_ref(&file)).await.pop() {
            Some(Verdict::Stranded(bytes)) => Ok((file, bytes)),
            Some(Verdict::Unchanged { bytes, .. }) if even_if_clean => Ok((file, bytes)),
            Some(Verdict::Unknown(failure)) => Err(failure),
            Some(Verdict::Reachable) => Err(reachable()),
            Some(Verdict::Unchanged { .. }) => Err(not_stranded("it has no unsynced changes")),
            Some(Verdict::Deleted) | None => Err(not_stranded("it was deleted through Burstbay")),
        }
    }

    async fn discard(
        &self,
        partition: &Rc<Partition>,
        request: &StrandedDiscard,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        if request.is_retry && partition.file(fid).is_none_or(|record| record.rare().dropping) {
            return Ok(());
        }
        let (file, bytes) = self.find_stranded(partition, fid, request.even_if_clean).await?;
        // The lock keeps the file from being opened between the last check and the drop.
        let _lock = self.files.lock(fid).await;
        let record = file.record().ok_or_else(unknown_file)?;
        if self.files.opens.is_known(fid) {
            let why = "a client has the file open and may still write to it";
            return Err(Failure::errno(libc::EBUSY, why));
        }
        let whole = self.check_bfs().await;
        if self.is_reachable(&file, &whole).await?
            || (whole.is_ok() && self.is_at_last_path(fid, &record).await?)
        {
            return Err(reachable());
        }
        let tenure = Some(file.tenure.1);
        self.files.change_within(partition, tenure, fid, FileChange::DropBegin).await?;
        self.findings.borrow_mut().remove(file.tenure, fid);
        let (path, bytes) = (path_of(&record).escape_ascii(), bytes.dirty + bytes.pending);
        tracing::info!(%fid, %path, bytes, "an administrator discarded a stranded file");
        let dropped = self.finish_drop(partition, fid).await;
        if dropped.is_err() {
            self.files.finish_later(partition, fid);
        }
        dropped
    }

    /// Completes a logged drop. Unlike the drop after an unlink, this works without the BFS.
    async fn finish_drop(&self, partition: &Rc<Partition>, fid: Fid) -> Result<(), Failure> {
        let Some(record) = partition.file(fid) else { return Ok(()) };
        if record.rare().hidden {
            // A restored BFS can have a copy of the hidden link. Nothing depends on its removal.
            let _ = self.ctx.bfs.remove_hidden(&hidden_name(fid)).await;
        }
        let name = |region: RegionIndex| RegionName { fid: fid.into(), region: region.0 };
        self.ctx.notify_regions(Kind::RegionDrop, fid, record.regions(), name).await?;
        self.files.change(partition, fid, FileChange::DropEnd).await?;
        if !record.is_unidentified() {
            self.files.forget(fid, &self.files.bfs_handle(&record.key)).await;
        }
        Ok(())
    }

    /// Looks for the file by name. Linux reports an I/O error as `ESTALE` in a call by handle, but
    /// as such in a lookup, so this check is independent of the others.
    async fn is_at_last_path(&self, fid: Fid, record: &FileRecord) -> Result<bool, Failure> {
        let Some(path) = &record.path else { return Ok(false) };
        let found = self.ctx.bfs.lookup(&Credentials::default(), path, false).await;
        match confirmed(&*self.ctx.bfs, found).await {
            Ok(found) => Ok(fid_of(&found.bfs_handle) == fid),
            Err(BfsError::Errno(
                libc::ENOENT
                | libc::ENOTDIR
                | libc::ELOOP
                | libc::EXDEV
                | libc::EACCES
                | libc::EPERM
                | libc::ENAMETOOLONG,
            )) => Ok(false),
            Err(error) => Err(to_failure(&error)),
        }
    }
}

fn describe(
    record: &FileRecord,
    capability: &Capability,
    bytes: ByteCounts,
    open: bool,
) -> StrandedFile {
    let rare = record.rare();
    let truncating = rare.truncating.and(rare.truncates.last()).filter(|last| !last.is_fence());
    let truncating = truncating.map(|truncate| truncate.size);
    // A writer that died may not have reported its size. During a truncate, however, a region may
    // still hold bytes that were cut off.
    let size = if truncating.is_some() { record.size } else { record.size.max(bytes.end) };
    // After a conflict, the size on the BFS is unknown. After the loss of a partition, the BFS
    // may never have had the bytes that are not buffered.
    let is_known = !rare.conflict && !record.is_unidentified() && bytes.unknown == 0;
    let stamp = is_known.then_some(record.stamp);
    let backing_size = stamp.map_or(u64::MAX, |stamp| stamp.size);
    let span = |run: &Run| RegionSpan { first: run.run * RUN_REGIONS, count: run.regions };
    StrandedFile {
        capability: capability.into(),
        path: path_of(record).to_vec(),
        size,
        mtime_ns: if record.mtime_ns == 0 { record.stamp.mtime_ns } else { record.mtime_ns },
        bytes,
        backing_end: backing_size.min(size).min(truncating.unwrap_or(u64::MAX)),
        stamp,
        open,
        region_log2: u32::from(record.region_log2),
        regions: record.runs.iter().map(span).collect(),
        epoch: record.epoch.0,
        truncating,
    }
}

fn path_of(record: &FileRecord) -> &[u8] {
    record.path.as_deref().unwrap_or_default()
}

fn unknown_file() -> Failure {
    Failure::errno(libc::ENOENT, "the buffer has no file with this id")
}

fn reachable() -> Failure {
    not_stranded("it is reachable on the backing file system")
}

fn not_stranded(why: &str) -> Failure {
    Failure::errno(libc::EINVAL, format!("the file is not stranded: {why}"))
}
