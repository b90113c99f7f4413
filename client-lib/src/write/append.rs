//! Appends. They bypass the write buffer: the client stores the data, and a server then chooses the
//! offset and commits it. See decision 39.

use std::collections::VecDeque;
use std::rc::Rc;

use bb_erasure::crc32c;
use bb_pgio::{PgLayout, Sealed};
use bb_proto::meta::{self, APPEND_BYTES_MAX, AppendOutcome, AppendReply, FileState};
use bb_proto::{
    Capability, Code, Commit, Fragment, Kind, OpId, PartitionId, PgBody, PgDescriptor,
    TruncateEpoch, partition_of,
};
use bb_runtime::sync::Semaphore;
use bb_runtime::{Buf, BufMut, Instant};
use futures_util::future::join_all;

use super::Writer;
use super::store::StoreError;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::file::copy::copy;
use crate::file::inode::Inode;
use crate::waiting::Cause;

/// Number of groups of one large append that are stored concurrently.
const GROUPS_AHEAD: usize = 8;

/// A part of an append that is ready to be committed.
struct StoredPart {
    descriptor: PgDescriptor,
    /// The data of an inline group.
    payload: Vec<Buf>,
    capability: Capability,
    len: usize,
}

/// One append call.
struct Append<'a> {
    writer: &'a Rc<Writer>,
    inode: &'a Rc<Inode>,
    datas: &'a [&'a [u8]],
    len: usize,
    /// Bytes that are in the file.
    done: usize,
    deadline: Instant,
}

impl Writer {
    /// Appends the `len` bytes of `datas`, or as many as the maximum file size allows, and returns
    /// their number.
    pub async fn append(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        datas: &[&[u8]],
        len: usize,
    ) -> Result<usize> {
        let _in_order = inode.appending.get_or_init(|| Semaphore::new(1)).acquire(1).await;
        if !inode.is_flushed() {
            // The server must know where this client's earlier writes end.
            self.flush(inode).await?;
        }
        let deadline = self.rpc.deadline();
        let mut append = Append { writer: self, inode, datas, len, done: 0, deadline };
        match append.run().await {
            Err(error) if append.done == 0 || error.errno() != libc::EFBIG => Err(error),
            _ => Ok(append.done),
        }
    }
}

impl Append<'_> {
    async fn run(&mut self) -> Result<()> {
        let (writer, inode) = (self.writer, self.inode);
        let (mut ahead, mut declined) = (VecDeque::new(), 0);
        while self.done < self.len {
            let end = self.known_end().await?;
            let len = inode.writable_len(end, APPEND_BYTES_MAX.min(self.len - self.done))?;
            if declined == 0 && ahead.is_empty() && self.len - self.done > APPEND_BYTES_MAX {
                ahead = self.store_ahead(end).await?;
            }
            let home = self.partition_at(end);
            let part = match ahead.pop_front_if(|_| declined == 0) {
                Some(part) if (part.len, part.descriptor.pg.home) == (len, home) => part,
                _ => self.store(self.done, len, home).await?,
            };
            if self.commit(&part, end).await? {
                (self.done, self.deadline, declined) = (self.done + len, writer.rpc.deadline(), 0);
                if len < APPEND_BYTES_MAX {
                    // The call or the file ends here.
                    break;
                }
                continue;
            }
            // The first refusal is routine: another client has filled the region.
            if declined > 0 {
                let cause = Cause::Repeating("an append was declined, and is being stored again");
                self.wait(cause, declined - 1, writer.rpc.timed_out()).await?;
            }
            declined += 1;
        }
        Ok(())
    }

    /// The end of the file as this client knows it.
    async fn known_end(&self) -> Result<u64> {
        let (writer, inode) = (self.writer, self.inode);
        if inode.region_of(inode.size()) != inode.region_of(inode.size_acknowledged.get()) {
            // A region accepts appends only after the size has reached it.
            writer.files.update_size(inode, inode.unacked_end.get(), false).await?;
        } else if inode.size() + self.len as u64 > inode.size_max.get() {
            // The file may have been truncated since.
            writer.files.query_size(inode).await?;
        }
        Ok(inode.size())
    }

    fn partition_at(&self, offset: u64) -> PartitionId {
        let partitions = self.writer.rpc.map().partition_count();
        partition_of(self.inode.fid, self.inode.region_of(offset), partitions)
    }

    /// Waits before a retry, or fails with `error` after the deadline.
    async fn wait(&self, cause: Cause<'_>, attempt: u32, error: Error) -> Result<()> {
        let rpc = &self.writer.rpc;
        if rpc.is_overdue(self.deadline) {
            return Err(error);
        }
        rpc.waiting(rpc.wait_until(self.deadline), cause);
        rpc.back_off(attempt).await;
        Ok(())
    }

    /// Stores the next parts for the offsets that they get if no other client appends.
    async fn store_ahead(&self, end: u64) -> Result<VecDeque<StoredPart>> {
        let starts = (self.done..self.len).step_by(APPEND_BYTES_MAX).take(GROUPS_AHEAD);
        let stores = starts.map(|start| {
            let home = self.partition_at(end + (start - self.done) as u64);
            self.store(start, APPEND_BYTES_MAX.min(self.len - start), home)
        });
        join_all(stores).await.into_iter().collect()
    }

    /// Makes a group of the `len` bytes at `start` of the data.
    async fn store(&self, start: usize, len: usize, home: PartitionId) -> Result<StoredPart> {
        let (writer, inode) = (self.writer, self.inode);
        loop {
            writer.files.writable(inode).await?;
            let capability = inode.write_capability.get();
            let pg = writer.session.next_pg_id(home).for_append();
            if len <= writer.options.inline_bytes_max && writer.groups.accepts_inline(home) {
                let mut buffer = writer.io.take_buffers(&[len]).await.remove(0);
                buffer.set_len(len);
                let bytes = self.fill(buffer, start, len);
                let body = PgBody::Inline { len: small(len), crc: crc32c(&bytes) };
                let descriptor = PgDescriptor { pg, body };
                return Ok(StoredPart { descriptor, payload: vec![bytes], capability, len });
            }
            let bytes = writer.options.write_back_bytes.min(len as u64);
            let _permit = match writer.buffers.write_budget().try_acquire(bytes) {
                Some(permit) => permit,
                None => writer.sealing_until(writer.buffers.write_budget().acquire(bytes)).await,
            };
            let sealed = self.encode(start, len).await?;
            let error =
                match Box::pin(writer.groups.put_sealed(inode, &sealed, pg, self.deadline)).await {
                    Ok(descriptor) => {
                        return Ok(StoredPart { descriptor, payload: Vec::new(), capability, len });
                    }
                    Err(StoreError::Failed(error, _)) => return Err(error),
                    Err(StoreError::Smaller(error)) => error,
                    Err(StoreError::Rewrite | StoreError::UseBlocks) => writer.rpc.timed_out(),
                };
            self.wait(Cause::Repeating("an append is being stored again"), 0, error).await?;
        }
    }

    async fn encode(&self, start: usize, len: usize) -> Result<Sealed> {
        let writer = self.writer;
        let geometry = loop {
            match writer.groups.geometry() {
                Some(geometry) => break geometry,
                None => _ = writer.groups.wait_for_devices(writer.rpc.deadline()).await?,
            }
        };
        let layout = PgLayout::fit(geometry, len, writer.rpc.chunk_size().log2_for(len, 1))
            .with_codec(writer.rpc.map().codec);
        let block_bytes = layout.block_bytes();
        let mut blocks = writer.io.take_buffers(&vec![block_bytes; layout.geometry.total()]).await;
        let parity = blocks.split_off(layout.geometry.data());
        let data = blocks.into_iter().enumerate().map(|(index, block)| {
            let before = len.min(index * block_bytes);
            self.fill(block, start + before, block_bytes.min(len - before))
        });
        Ok(Sealed::new(layout, data.collect(), parity)?)
    }

    /// The `len` bytes at `start` of the data.
    fn slices(&self, mut start: usize, mut len: usize) -> impl Iterator<Item = &[u8]> {
        self.datas.iter().map(move |data| {
            let skipped = start.min(data.len());
            let taken = len.min(data.len() - skipped);
            (start, len) = (start - skipped, len - taken);
            &data[skipped..skipped + taken]
        })
    }

    /// Fills a buffer with the `len` bytes at `start` of the data, and then with zeros.
    fn fill(&self, mut buffer: BufMut, start: usize, len: usize) -> Buf {
        let mut at = 0;
        for slice in self.slices(start, len) {
            copy(&mut buffer[at..at + slice.len()], slice);
            at += slice.len();
        }
        buffer[at..].fill(0);
        buffer.freeze()
    }

    /// Has a part committed at `end` or later in that region. Returns false if its group is not
    /// in the file and never will be.
    async fn commit(&self, part: &StoredPart, end: u64) -> Result<bool> {
        let (writer, inode, pg) = (self.writer, self.inode, part.descriptor.pg);
        let mtime_ns = writer.rpc.rt().wall().0;
        let epoch = inode.epoch.get();
        let request = part.request(epoch, end, mtime_ns);
        let (mut attempt, mut is_repeated) = (0, false);
        loop {
            let sent_at = writer.rpc.rt().now();
            let next = |is_retry: bool| {
                is_repeated |= is_retry;
                request.clone()
            };
            let error = match writer.rpc.call_with(pg.home, next).await {
                Ok(reply) => {
                    let reply: AppendReply = meta::decode(&reply.body)?;
                    self.note_end(&reply, sent_at);
                    return self.conclude(reply.outcome(), pg.home, mtime_ns, is_repeated);
                }
                Err(error) => error,
            };
            match &error {
                Error::NoSpace if !part.payload.is_empty() => {
                    writer.groups.mark_inline_full(pg.home);
                    return Ok(false);
                }
                Error::NoSpace
                    if writer.rpc.rt().now() < writer.groups.space_deadline(self.deadline) => {}
                // Corrupt: the inline data was corrupted in transit.
                error if error.is(Code::SlotAhead) || error.is(Code::Corrupt) => {}
                error
                    if error.is(Code::StaleFile)
                        && writer.files.reopen_after_restart(inode).await => {}
                error if writer.files.recover_session(error, pg.session).await => {
                    return match is_repeated {
                        true => Box::pin(self.resolve_in_doubt(part, end, epoch, mtime_ns)).await,
                        false => Ok(false),
                    };
                }
                _ => return Err(error),
            }
            self.wait(Cause::Failed(&error), attempt, error.clone()).await?;
            attempt += 1;
        }
    }

    /// Finds out whether an earlier attempt has committed a part whose capability is now revoked.
    async fn resolve_in_doubt(
        &self,
        part: &StoredPart,
        end: u64,
        epoch: TruncateEpoch,
        mtime_ns: i64,
    ) -> Result<bool> {
        let inode = self.inode;
        let pg = part.descriptor.pg;
        if !self.writer.groups.cancel(pg.home, pg, &part.capability).await? {
            return Ok(false);
        }
        // The part begins at `end` or later.
        let reached = end + part.len as u64;
        if inode.region_of(reached - 1) != inode.region_of(end) {
            // The next region may lack its tail.
            return Err(unknown_outcome());
        }
        if epoch == inode.epoch.get() {
            inode.note_write(reached);
        }
        inode.maps.borrow_mut().invalidate();
        self.conclude(AppendOutcome::Done, pg.home, mtime_ns, true)
    }

    /// Adopts the end of the file. A size that lags behind it is raised like that of any write.
    fn note_end(&self, reply: &AppendReply, sent_at: Instant) {
        let (inode, epoch) = (self.inode, TruncateEpoch(reply.epoch));
        let state = FileState { epoch: reply.epoch, size: reply.size, ..FileState::default() };
        inode.apply_state(&state, sent_at, self.writer.rpc.rt().now());
        inode.size_max.set(reply.size_max.min(i64::MAX.cast_unsigned()));
        inode.maps.borrow_mut().invalidate();
        if epoch == inode.epoch.get() {
            inode.committed_end.set(inode.committed_end.get().max((epoch, reply.end)));
            inode.note_write(reply.end);
        }
    }

    fn conclude(
        &self,
        outcome: AppendOutcome,
        home: PartitionId,
        mtime_ns: i64,
        is_repeated: bool,
    ) -> Result<bool> {
        let (writer, inode) = (self.writer, self.inode);
        match outcome {
            // A pending mtime is older, and must not replace that of the append.
            AppendOutcome::Done
                if home != writer.rpc.record_partition(inode.fid) || inode.mtime_ns.get() != 0 =>
            {
                inode.mtime_ns.set(mtime_ns.max(inode.mtime_ns.get()));
            }
            AppendOutcome::Expired if is_repeated => return Err(unknown_outcome()),
            _ => {}
        }
        if inode.has_unsent_writes() {
            writer.plan_write_back(inode);
        }
        Ok(outcome == AppendOutcome::Done)
    }
}

impl StoredPart {
    fn request(&self, epoch: TruncateEpoch, end: u64, mtime_ns: i64) -> Request {
        let commit = Commit {
            capability: self.capability,
            epoch,
            size_raise: 0,
            mtime_ns,
            closes: 0,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor: self.descriptor.clone(),
            participants: Vec::new(),
            fragments: vec![Fragment { offset: end, pg_offset: 0, len: small(self.len) }],
        };
        Request { payload: self.payload.clone(), ..Request::new(Kind::Append, commit.encode()) }
    }
}

fn small(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// Repeating such an append could duplicate it.
fn unknown_outcome() -> Error {
    let detail = "the reply to an append was lost for too long; the file may or may not contain it";
    Error::errno_of(libc::ETIMEDOUT, detail)
}
