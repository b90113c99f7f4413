//! The requests to list and to discard. Recovery needs no request of its own, because
//! the list includes a capability to read each file.

use std::rc::Rc;

use bb_bfs::{BfsError, confirmed};
use bb_context::authorize::{log_command, signed};
use bb_partition::Partition;
use bb_partition::file::record::{RUN_REGIONS, Run};
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{ByteCounts, Credentials, Done, RegionName, decode, encode};
use bb_proto::stranded::{
    Cause, RecoverableFile, RegionSpan, StrandedDiscard, StrandedFile, StrandedList,
    StrandedListReply,
};
use bb_proto::{Capability, Code, Failure, Fid, Kind, RegionIndex, Rights, SessionId};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::StrandedService;
use super::examine::{Candidate, Presence, Verdict, is_worth_checking};
use super::viewer::Viewer;
use crate::context::{hidden_name, to_failure};
use crate::drops::retention::RETENTION_TIME;
use crate::fid_of;

/// One list request reads this many records without yielding, and describes this many files.
const PAGE_RECORDS: usize = 8_192;
const PAGE_FILES: usize = 128;
/// A page ends early at this size, well below the maximum body size.
const PAGE_BYTES: usize = 512 << 10;

/// Data that no file shows.
#[derive(Clone, Copy)]
struct Recoverable {
    cause: Cause,
    bytes: ByteCounts,
    /// For retained data: the time until it is dropped.
    seconds_left: Option<u64>,
}

impl Recoverable {
    /// The data for which a verdict stands. It may be empty.
    ///
    /// # Errors
    /// The reason why the file has no such data.
    fn of(verdict: Verdict) -> Result<Self, Failure> {
        let retained = |cause, bytes, duration| {
            let seconds_left = Some(RETENTION_TIME.saturating_sub(duration).as_secs());
            Ok(Self { cause, bytes, seconds_left })
        };
        match verdict {
            Verdict::Stranded(bytes) => {
                Ok(Self { cause: Cause::Stranded, bytes, seconds_left: None })
            }
            Verdict::Unchanged { bytes, duration } => retained(Cause::Deleted, bytes, duration),
            Verdict::Emptied { bytes, duration } => retained(Cause::Emptied, bytes, duration),
            Verdict::Reachable => Err(reachable()),
            Verdict::Deleted => Err(not_stranded("it was deleted through Burstbay")),
            Verdict::Unknown(failure) => Err(failure),
        }
    }

    /// Whether a list shows this data.
    fn is_listed(&self, with_retained: bool) -> bool {
        self.cause == Cause::Stranded || with_retained && buffered_bytes(&self.bytes) > 0
    }
}

const fn buffered_bytes(bytes: &ByteCounts) -> u64 {
    bytes.dirty + bytes.pending + bytes.clean + bytes.deletable
}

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
            let shared = &self.ctx.shared;
            let reply = match request.header.kind {
                Kind::StrandedDiscard => {
                    let message: StrandedDiscard = decode(&request.body)?;
                    let viewer = Viewer::of(shared, &message.credentials, &request.peer).await?;
                    let fid = Fid::from(message.fid);
                    let record = partition.file(fid);
                    let is_gone = record.as_ref().is_none_or(|record| {
                        record.rare().dropping && record.rare().retention.is_none()
                    });
                    if message.is_retry && is_gone {
                        return Ok(Response::body(encode(&Done {})));
                    }
                    let verdict = viewer.check(record.as_ref());
                    log_command(&request.peer, &format!("discard stranded file {fid}"), &verdict);
                    verdict?;
                    self.discard(&partition, fid, message.even_if_clean).await?;
                    encode(&Done {})
                }
                Kind::StrandedList => {
                    let message: StrandedList = decode(&request.body)?;
                    if !message.below.is_empty() {
                        let reply = self.list_below(&partition, message, &request.peer).await?;
                        return Ok(Response::body(encode(&reply)));
                    }
                    let viewer = Viewer::of(shared, &message.credentials, &request.peer).await?;
                    encode(&match message.only {
                        Some(fid) => {
                            self.list_one(&partition, &message, &viewer, fid.into()).await?
                        }
                        None => self.list_page(&partition, &message, &viewer).await?,
                    })
                }
                kind => return Err(Failure::unhandled(kind)),
            };
            Ok(Response::body(reply))
        })
    }

    async fn list_one(
        &self,
        partition: &Rc<Partition>,
        request: &StrandedList,
        viewer: &Viewer,
        fid: Fid,
    ) -> Result<StrandedListReply, Failure> {
        viewer.check(partition.file(fid).as_ref())?;
        let (file, data) = self.find(partition, fid).await?;
        if !data.is_listed(request.with_retained) {
            return Err(no_changes());
        }
        let described = self.describe(&file, data, request, viewer).ok_or_else(unknown_file)?;
        let mut reply = StrandedListReply::default();
        reply.add(request, described);
        Ok(reply)
    }

    async fn list_page(
        &self,
        partition: &Rc<Partition>,
        request: &StrandedList,
        viewer: &Viewer,
    ) -> Result<StrandedListReply, Failure> {
        let mut reply = StrandedListReply::default();
        let mut files = Vec::new();
        let after = request.after.map(Fid::from);
        for (count, (fid, record)) in (1..).zip(partition.state().files.iter_after(after)) {
            if viewer.sees(record)
                && (is_worth_checking(record) || record.rare().retention.is_some())
            {
                files.extend(Candidate::new(partition, fid));
            }
            if count == PAGE_RECORDS || files.len() == PAGE_FILES {
                reply.next = Some(fid.into());
                break;
            }
        }
        let mut reply_bytes = 0;
        for (file, verdict) in files.iter().zip(self.examine(&files).await) {
            let data = match (self.replaced_data(file).await, verdict) {
                (Some(Err(failure)), _) | (None, Verdict::Unknown(failure)) => {
                    if failure.kind() == Code::Busy {
                        return Err(failure);
                    }
                    reply.unchecked += 1;
                    reply.problem = failure.to_string();
                    continue;
                }
                (Some(Ok(data)), _) => Some(data),
                (None, verdict) => Recoverable::of(verdict).ok(),
            };
            let listed = data.filter(|data| data.is_listed(request.with_retained));
            let described = listed.and_then(|data| self.describe(file, data, request, viewer));
            reply_bytes += described.as_ref().map_or(0, Message::encoded_len);
            if let Some(described) = described {
                reply.add(request, described);
            }
            if reply_bytes > PAGE_BYTES {
                reply.next = Some(file.fid.into());
                break;
            }
        }
        Ok(reply)
    }

    /// The data of a file that was replaced through the buffer, if it is retained.
    async fn replaced_data(&self, file: &Candidate) -> Option<Result<Recoverable, Failure>> {
        let record = file.partition.file(file.fid)?;
        let now = self.ctx.shared.tick();
        let seconds_left = Some(record.retention_at(now)?.until.0 - now.0);
        let cause = match record.rare() {
            rare if rare.emptied => Cause::Emptied,
            rare if rare.conflict => Cause::Deleted,
            _ => Cause::Replaced,
        };
        Some(match self.files.records.count(file.fid, &record).await {
            Ok(bytes) => Ok(Recoverable { cause, bytes, seconds_left }),
            // Not `Busy`: the regions have been retried already.
            Err(failure) => Err(Failure::errno(libc::EIO, failure.to_string())),
        })
    }

    /// Examines one file, and fails with the reason if the file still shows its data.
    async fn find(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(Candidate, Recoverable), Failure> {
        let file = Candidate::new(partition, fid).ok_or_else(unknown_file)?;
        if let Some(data) = self.replaced_data(&file).await {
            return Ok((file, data?));
        }
        file.record().ok_or_else(unknown_file)?;
        let verdict = self.examine(std::slice::from_ref(&file)).await.pop();
        Ok((file, Recoverable::of(verdict.unwrap_or(Verdict::Deleted))?))
    }

    fn describe(
        &self,
        file: &Candidate,
        data: Recoverable,
        request: &StrandedList,
        viewer: &Viewer,
    ) -> Option<RecoverableFile> {
        let fid = file.fid;
        // The owner may have changed during the check.
        let record = file.partition.file(fid).filter(|record| viewer.sees(record))?;
        let session = SessionId(request.session);
        let capability = Capability { session, fid, rights: Rights::READ, signature: [0; 16] };
        let capability = signed(&self.ctx.shared, capability, viewer.reader_of(&record));
        Some(describe(&record, &capability, data, self.files.opens.is_known(fid)))
    }

    async fn discard(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        even_if_clean: bool,
    ) -> Result<(), Failure> {
        let (file, data) = self.find(partition, fid).await?;
        if data.cause != Cause::Stranded && !even_if_clean {
            return Err(no_changes());
        }
        if partition.file(fid).is_some_and(|record| record.rare().retention.is_some()) {
            return self.files.drops.release(partition, fid).await;
        }
        if data.cause == Cause::Emptied {
            return self.purge_emptied(&file).await;
        }
        // The lock keeps the file from being opened between the last check and the drop.
        let _lock = self.files.records.lock(fid).await;
        let record = file.record().ok_or_else(unknown_file)?;
        if self.files.opens.is_known(fid) {
            let why = "a client has the file open and may still write to it";
            return Err(Failure::errno(libc::EBUSY, why));
        }
        let whole = self.check_bfs().await;
        if !matches!(self.presence(&file, &whole).await?, Presence::Missing)
            || (whole.is_ok() && self.is_at_last_path(fid, &record).await?)
        {
            return Err(reachable());
        }
        let tenure = Some(file.tenure.1);
        self.files.records.change_within(partition, tenure, fid, FileChange::DropBegin).await?;
        self.findings.borrow_mut().remove(file.tenure, fid);
        let (path, bytes) =
            (path_of(&record).escape_ascii(), data.bytes.dirty + data.bytes.pending);
        tracing::info!(%fid, %path, bytes, "discarded a stranded file on request");
        let dropped = self.finish_drop(partition, fid).await;
        if dropped.is_err() {
            self.files.drops.finish_later(partition, fid);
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
        self.files.records.change(partition, fid, FileChange::DropEnd).await?;
        if !record.is_unidentified() {
            self.files.evictions.forget(fid, &self.files.records.bfs_handle(&record.key)).await;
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
    data: Recoverable,
    open: bool,
) -> RecoverableFile {
    let Recoverable { cause, bytes, seconds_left } = data;
    let rare = record.rare();
    let truncating = rare.truncating.and(rare.truncates.last()).filter(|last| !last.is_fence());
    let truncating = truncating.map(|truncate| truncate.size);
    // A writer that died may not have reported its size. During a truncate, however, a region may
    // still hold bytes that were cut off.
    let size = if truncating.is_some() { record.size } else { record.size.max(bytes.end) };
    // After a conflict, the size on the BFS is unknown. After the loss of a partition, the BFS
    // may never have had the bytes that are not buffered.
    let has_lost_part =
        rare.retention.as_ref().is_some_and(|kept| buffered_bytes(&bytes) < kept.bytes);
    let is_known =
        !rare.conflict && !record.is_unidentified() && bytes.unknown == 0 && !has_lost_part;
    let stamp = is_known.then_some(record.stamp);
    let backing_size = stamp.map_or(u64::MAX, |stamp| stamp.size);
    let span = |run: &Run| RegionSpan { first: run.run * RUN_REGIONS, count: run.regions };
    let mut file = RecoverableFile::from(StrandedFile {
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
    });
    file.set_cause(cause);
    file.owner = record.owner;
    file.seconds_left = seconds_left;
    file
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

fn no_changes() -> Failure {
    not_stranded("it has no unsynced changes")
}

fn not_stranded(why: &str) -> Failure {
    Failure::errno(libc::EINVAL, format!("the file is not stranded: {why}"))
}
