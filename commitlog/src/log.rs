//! The open log: space reservation, append, retire and close.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bb_nvme::{DeviceRef, DeviceStats};
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{BufMut, BufPool, Instant, Rt};

use crate::completion::{DurabilityEvent, Durable};
use crate::error::LogError;
use crate::format::{BLOCK, RecordType, STREAMS_MAX, framed_bytes};
use crate::group::{header_bytes, push_record};
use crate::ids::{Class, LogIdentity, Lsn, StreamId};
use crate::latency::WriteTimes;
use crate::options::Options;
use crate::space::{CHECKPOINT_RANK, RingSpace, rank};
use crate::streams::{Start, Streams};
use crate::superblock::LogSuperblock;

/// Maximum time that a [`Pace::WithNext`] record waits to share a write with another record.
const LINGER: Duration = Duration::from_millis(5);
/// Number of group buffers cached for reuse. One is filled while another is sealed.
const IDLE_BYTES_MAX: usize = 2;

/// A commit log, open for appending. Clones refer to the same log.
#[derive(Clone)]
pub struct Log {
    pub(crate) inner: Rc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) rt: Rt,
    pub(crate) pool: BufPool,
    pub(crate) dev: DeviceRef,
    pub(crate) identity: LogIdentity,
    pub(crate) ring_bytes: u64,
    pub(crate) group_bytes_max: usize,
    pub(crate) options: Options,
    pub(crate) state: RefCell<State>,
    pub(crate) space: RefCell<RingSpace>,
    /// Signaled when there is a group to write or a write buffer becomes free.
    pub(crate) wake_writer: Notify,
    /// Signaled after each group write, for tasks that wait for the log to drain.
    pub(crate) changed: Notify,
    /// Signaled when the log fails.
    pub(crate) failing: Notify,
    /// Allows one snapshot at a time: several partial ones could together fill the ring.
    pub(crate) snapshot_lock: Semaphore,
}

pub(crate) struct State {
    /// The superblock as last written.
    pub(crate) superblock: LogSuperblock,
    pub(crate) superblock_busy: bool,
    /// LSN of the next group that is opened.
    pub(crate) next_lsn: u64,
    pub(crate) next_sequence: u64,
    pub(crate) forming: Option<FormingGroup>,
    /// A caller is waiting for a record in the forming group.
    pub(crate) submit_requested: bool,
    /// A timer is running that will submit the deferred records.
    pub(crate) is_lingering: bool,
    /// Full groups that wait for a write buffer.
    pub(crate) closed: VecDeque<FormingGroup>,
    pub(crate) in_flight: VecDeque<SubmittedGroup>,
    pub(crate) idle_buffers: Vec<BufMut>,
    /// Buffers of written groups. Reusing them avoids growing a new vector for each group.
    pub(crate) idle_bytes: Vec<Vec<u8>>,
    pub(crate) previous_crc: u32,
    pub(crate) durable_through: u64,
    /// The ring from the head up to this LSN is unmapped, or has never been written.
    pub(crate) unmapped_through: u64,
    /// While an unmap is in flight: the LSN at which its range starts.
    pub(crate) unmapping_from: Option<u64>,
    pub(crate) streams: Streams,
    pub(crate) externals: BTreeMap<u64, u64>,
    pub(crate) failed: Option<String>,
    pub(crate) closing: bool,
    pub(crate) stats: LogStats,
    pub(crate) write_times: WriteTimes,
}

/// A group that is being filled.
pub(crate) struct FormingGroup {
    pub(crate) lsn: u64,
    pub(crate) bytes: Vec<u8>,
    /// Maximum size of the group, bounded by `group_bytes_max` and by the end of the lap.
    pub(crate) limit: usize,
    /// Distance to the next group, once that is known.
    pub(crate) span: usize,
    pub(crate) external_slots: usize,
    pub(crate) records: u32,
    pub(crate) completion: DurabilityEvent,
}

/// A group that was submitted.
pub(crate) struct SubmittedGroup {
    pub(crate) end: u64,
    pub(crate) bytes: u64,
    pub(crate) submitted_at: Instant,
    pub(crate) done: bool,
    pub(crate) completion: DurabilityEvent,
}

/// When a record is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pace {
    /// As soon as a write buffer is free.
    AtOnce,
    /// Together with the next [`Pace::AtOnce`] record, or after 5 ms. This saves a write for
    /// records that no caller waits for.
    WithNext,
}

/// The result of an append.
pub struct Append {
    /// The record's position.
    pub lsn: Lsn,
    /// Resolves when the record and all earlier records are durable.
    pub durable: Durable,
}

/// Counts since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Records appended, those of checkpoints included.
    pub records: u64,
    /// Their bytes, with record headers.
    pub record_bytes: u64,
    /// Groups submitted.
    pub groups: u64,
    /// Bytes submitted in groups.
    pub group_bytes: u64,
    /// Checkpoints completed.
    pub checkpoints: u64,
    /// Superblocks written.
    pub superblocks: u64,
}

/// How full the ring is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Size of the ring.
    pub ring_bytes: u64,
    /// Bytes from the superblock's tail to the head.
    pub used_bytes: u64,
    /// Bytes held by reservations.
    pub reserved_bytes: u64,
    /// Free bytes, including the reserves.
    pub free_bytes: u64,
    /// Free bytes available to [`Class::Client`].
    pub client_free_bytes: u64,
    /// Number of non-empty streams.
    pub streams: usize,
}

/// Reserved ring space. The unused part is released on drop.
#[must_use]
pub struct Reservation {
    inner: Rc<Inner>,
    left: u64,
}

impl Reservation {
    /// Bytes left in the reservation.
    pub fn left_bytes(&self) -> u64 {
        self.left
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.left > 0 {
            self.inner.space.borrow_mut().release(self.left);
            self.inner.grant();
        }
    }
}

impl Log {
    /// Reserves space for one record of `payload_bytes`, waiting if necessary.
    ///
    /// # Errors
    /// [`LogError::Full`] if the record would not fit for this class even in an empty ring,
    /// [`LogError::RecordTooLarge`] or [`LogError::Failed`].
    pub async fn admit(&self, class: Class, payload_bytes: usize) -> Result<Reservation, LogError> {
        let cost = self.inner.cost(payload_bytes)?;
        self.inner.admit(rank(class), cost).await
    }

    /// Reserves space for several records at once, so that an operation has all its space before it
    /// begins.
    ///
    /// # Errors
    /// As [`Log::admit`].
    pub async fn admit_all(
        &self,
        class: Class,
        payloads: impl IntoIterator<Item = usize>,
    ) -> Result<Reservation, LogError> {
        let mut cost = 0;
        for payload_bytes in payloads {
            cost += self.inner.cost(payload_bytes)?;
        }
        self.inner.admit(rank(class), cost).await
    }

    /// Reserves space for one record without waiting. Returns `None` if the class would have to
    /// wait.
    ///
    /// # Errors
    /// As [`Log::admit`].
    pub fn try_admit(
        &self,
        class: Class,
        payload_bytes: usize,
    ) -> Result<Option<Reservation>, LogError> {
        let cost = self.inner.cost(payload_bytes)?;
        self.inner.check_alive()?;
        let taken = self.inner.space.borrow_mut().try_take(rank(class), cost);
        if !taken {
            self.inner.trim(true);
        }
        Ok(taken.then(|| Reservation { inner: self.inner.clone(), left: cost }))
    }

    /// Assigns `record` the next LSN immediately and schedules its write. Consumes part of
    /// `reservation`.
    ///
    /// # Errors
    /// [`LogError::Unreserved`], [`LogError::RecordTooLarge`], [`LogError::TooManyStreams`],
    /// [`LogError::Closed`] or [`LogError::Failed`]. On error nothing is appended.
    pub fn append(
        &self,
        stream: StreamId,
        reservation: &mut Reservation,
        record: &[u8],
    ) -> Result<Append, LogError> {
        self.append_at(Pace::AtOnce, stream, reservation, record)
    }

    /// Like [`Log::append`], but `pace` selects when the record is written.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub fn append_at(
        &self,
        pace: Pace,
        stream: StreamId,
        reservation: &mut Reservation,
        record: &[u8],
    ) -> Result<Append, LogError> {
        assert!(Rc::ptr_eq(&self.inner, &reservation.inner), "a reservation of another log");
        self.inner.check_stream_limit(stream)?;
        let needed_bytes = self.inner.cost(record.len())?;
        if reservation.left < needed_bytes {
            let left_bytes = reservation.left;
            return Err(LogError::Unreserved { needed_bytes, left_bytes });
        }
        self.inner.check_alive()?;
        reservation.left -= needed_bytes;
        let (at, durable) = self.inner.put(needed_bytes, RecordType::Data, stream, [record, &[]]);
        match pace {
            Pace::AtOnce => self.inner.request_submit(),
            Pace::WithNext => self.inner.linger(),
        }
        self.inner.state.borrow_mut().streams.note_record(stream, at);
        Ok(Append { lsn: at.lsn, durable })
    }

    /// Discards a stream. Its records and snapshots are no longer replayed and no longer pin the
    /// tail. A later append starts the stream again from empty.
    ///
    /// # Errors
    /// [`LogError::UnknownStream`], [`LogError::Full`] or [`LogError::Failed`].
    pub fn retire(&self, stream: StreamId) -> Result<Append, LogError> {
        self.inner.check_alive()?;
        if !self.inner.state.borrow().streams.is_open(stream) {
            return Err(LogError::UnknownStream { stream });
        }
        let cost = self.inner.take_urgent(0)?;
        let (at, durable) =
            self.inner.push_and_submit(cost, RecordType::Retire, stream, [&[], &[]]);
        self.inner.state.borrow_mut().streams.retire(stream, at.lsn);
        Ok(Append { lsn: at.lsn, durable })
    }

    /// The stream that pins the tail, and its start. This is the next stream to checkpoint.
    pub fn oldest(&self) -> Option<(StreamId, Lsn)> {
        self.inner.state.borrow().streams.oldest().map(|(stream, start)| (stream, start.lsn))
    }

    /// I/O statistics of the log device since it was opened.
    pub fn device_stats(&self) -> DeviceStats {
        self.inner.dev.stats()
    }

    /// The log's device, for status reports.
    pub fn device(&self) -> &DeviceRef {
        &self.inner.dev
    }

    /// How full the ring is.
    pub fn usage(&self) -> Usage {
        let space = self.inner.space.borrow();
        let below_clients = self.inner.options.reserves_for(self.inner.ring_bytes);
        let reserves = below_clients.checkpoint_bytes
            + below_clients.control_bytes
            + below_clients.replication_bytes
            + below_clients.reclaim_bytes;
        Usage {
            ring_bytes: self.inner.ring_bytes,
            used_bytes: space.used(),
            reserved_bytes: space.reserved(),
            free_bytes: space.free(),
            client_free_bytes: space.free().saturating_sub(reserves),
            streams: self.inner.state.borrow().streams.len(),
        }
    }

    /// Everything below this LSN is durable.
    pub fn durable_through(&self) -> Lsn {
        Lsn(self.inner.state.borrow().durable_through)
    }

    /// The next record gets this LSN or a later one.
    pub fn head(&self) -> Lsn {
        Lsn(self.inner.state.borrow().head())
    }

    /// Records in subsequent groups that the external data identified by `tag` is durable through
    /// `lsn`. The mark never decreases.
    ///
    /// The server uses one tag per data device. The mark covers every block whose put record is at
    /// or below `lsn`.
    ///
    /// # Errors
    /// [`LogError::Full`] if there would be more than [`crate::format::EXTERNALS_MAX`] tags.
    pub fn note_external_durable(&self, tag: u64, lsn: Lsn) -> Result<(), LogError> {
        let mut state = self.inner.state.borrow_mut();
        let count = state.externals.len();
        if count >= crate::format::EXTERNALS_MAX && !state.externals.contains_key(&tag) {
            return Err(LogError::Full { needed_bytes: 16 });
        }
        let known = state.externals.entry(tag).or_default();
        *known = (*known).max(lsn.0);
        Ok(())
    }

    /// Omits the marks whose tag `keep` rejects from subsequent groups. Replay restores such a mark
    /// while the ring has an older group.
    pub fn retain_external_marks(&self, keep: impl Fn(u64) -> bool) {
        self.inner.state.borrow_mut().externals.retain(|tag, _| keep(*tag));
    }

    /// The highest LSN recorded for `tag`, by this process or in the replayed log.
    pub fn external_durable(&self, tag: u64) -> Option<Lsn> {
        self.inner.state.borrow().externals.get(&tag).map(|lsn| Lsn(*lsn))
    }

    /// The log's identity.
    pub fn identity(&self) -> LogIdentity {
        self.inner.identity
    }

    /// Number of times the log was opened, including this time.
    pub fn incarnation(&self) -> u64 {
        self.inner.state.borrow().superblock.incarnation
    }

    /// Largest record, in bytes.
    pub fn record_bytes_max(&self) -> usize {
        self.inner.record_bytes_max()
    }

    /// Counts since open.
    pub fn stats(&self) -> LogStats {
        self.inner.state.borrow().stats
    }

    /// The error that failed the log, if any.
    pub fn failure(&self) -> Option<LogError> {
        self.inner.state.borrow().failed.clone().map(LogError::Failed)
    }

    /// Waits until the log fails. A node whose log has failed must stop serving.
    pub async fn failed(&self) -> LogError {
        loop {
            let failing = self.inner.failing.notified();
            if let Some(failure) = self.failure() {
                return failure;
            }
            failing.await;
        }
    }

    /// Makes all records durable, then writes one more group that records this. After a clean
    /// shutdown, a missing tail is therefore detected as corruption and not taken for a torn write.
    /// Later appends fail.
    ///
    /// # Errors
    /// [`LogError::Failed`].
    pub async fn close(&self) -> Result<(), LogError> {
        self.inner.check_alive()?;
        self.inner.state.borrow_mut().closing = true;
        self.inner.request_submit();
        loop {
            let changed = self.inner.changed.notified();
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            if self.inner.state.borrow().is_drained() {
                break;
            }
            changed.await;
        }
        let last = self.inner.state.borrow_mut().force_group(&self.inner);
        self.inner.wake_writer.notify_all();
        match last {
            Some(durable) => durable.await,
            // The ring has no space for the final group. It only improves diagnosis, so skip it.
            None => Ok(()),
        }
    }
}

impl Inner {
    pub(crate) fn record_bytes_max(&self) -> usize {
        self.group_bytes_max / 4
    }

    /// Worst-case ring space for a record, which is when the record is alone in its group.
    pub(crate) fn cost(&self, payload_bytes: usize) -> Result<u64, LogError> {
        let bytes_max = self.record_bytes_max();
        if payload_bytes > bytes_max {
            return Err(LogError::RecordTooLarge { bytes: payload_bytes, bytes_max });
        }
        let head = header_bytes(crate::format::EXTERNALS_MAX);
        Ok((head + framed_bytes(payload_bytes)).next_multiple_of(BLOCK) as u64)
    }

    pub(crate) fn check_alive(&self) -> Result<(), LogError> {
        let state = self.state.borrow();
        match &state.failed {
            Some(why) => Err(LogError::Failed(why.clone())),
            None if state.closing => Err(LogError::Closed),
            None => Ok(()),
        }
    }

    pub(crate) fn check_stream_limit(&self, stream: StreamId) -> Result<(), LogError> {
        let state = self.state.borrow();
        if state.streams.len() >= STREAMS_MAX && !state.streams.knows(stream) {
            return Err(LogError::TooManyStreams { streams_max: STREAMS_MAX });
        }
        Ok(())
    }

    /// Reserves space for a small record at the checkpoint rank, without waiting.
    pub(crate) fn take_urgent(&self, payload_bytes: usize) -> Result<u64, LogError> {
        let needed_bytes = self.cost(payload_bytes)?;
        if self.space.borrow_mut().take_urgent(CHECKPOINT_RANK, needed_bytes) {
            Ok(needed_bytes)
        } else {
            Err(LogError::Full { needed_bytes })
        }
    }

    pub(crate) async fn admit(
        self: &Rc<Self>,
        rank: usize,
        cost: u64,
    ) -> Result<Reservation, LogError> {
        self.check_alive()?;
        let waiter = {
            let mut space = self.space.borrow_mut();
            if cost > space.largest(rank) {
                return Err(LogError::Full { needed_bytes: cost });
            }
            if space.try_take(rank, cost) {
                return Ok(Reservation { inner: self.clone(), left: cost });
            }
            space.enqueue(rank, cost)
        };
        self.trim_if_worthwhile();
        let mut guard = WaitGuard { inner: self, waiter, cost };
        std::future::poll_fn(|cx| {
            if guard.waiter.granted.get() {
                return Poll::Ready(Ok(()));
            }
            if let Err(error) = self.check_alive() {
                return Poll::Ready(Err(error));
            }
            *guard.waiter.waker.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await?;
        guard.cost = 0;
        Ok(Reservation { inner: self.clone(), left: cost })
    }

    /// Consumes `cost` bytes of the reservation for one of the log's own records.
    pub(crate) fn spend(&self, reservation: &mut Reservation, cost: u64) -> u64 {
        assert!(reservation.left >= cost, "the log reserves what it writes");
        reservation.left -= cost;
        cost
    }

    /// Grants free space to waiting reservations.
    pub(crate) fn grant(&self) {
        let wakers = {
            let mut space = self.space.borrow_mut();
            if !space.waiting() {
                return;
            }
            space.grant()
        };
        for waker in wakers {
            waker.wake();
        }
    }

    /// Adds a record to the forming group and schedules the write. The caller has reserved `cost`.
    pub(crate) fn push_and_submit(
        &self,
        cost: u64,
        record_type: RecordType,
        stream: StreamId,
        parts: [&[u8]; 2],
    ) -> (Start, Durable) {
        let placed = self.put(cost, record_type, stream, parts);
        self.request_submit();
        placed
    }

    /// Schedules the write of the forming group.
    fn request_submit(&self) {
        self.state.borrow_mut().submit_requested = true;
        self.wake_writer.notify_all();
    }

    /// Ensures that the forming group is written within [`LINGER`].
    fn linger(self: &Rc<Self>) {
        if std::mem::replace(&mut self.state.borrow_mut().is_lingering, true) {
            return;
        }
        let (weak, rt) = (Rc::downgrade(self), self.rt.clone());
        self.rt.spawn_detached(|| async move {
            rt.sleep(LINGER).await;
            let Some(inner) = weak.upgrade() else { return };
            inner.state.borrow_mut().is_lingering = false;
            inner.request_submit();
        });
    }

    fn put(
        &self,
        cost: u64,
        record_type: RecordType,
        stream: StreamId,
        parts: [&[u8]; 2],
    ) -> (Start, Durable) {
        let (placed, head) = {
            let mut state = self.state.borrow_mut();
            let placed = state.push(self, record_type, stream, parts);
            (placed, state.head())
        };
        {
            let mut space = self.space.borrow_mut();
            space.consume(cost, head);
            let head_limit = space.trim() + self.ring_bytes;
            assert!(
                head <= head_limit,
                "the ring's head at {head} would overwrite its tail ({head_limit})"
            );
        }
        self.grant();
        placed
    }

    /// Fails the log and all its waiters. No further record is acknowledged.
    pub(crate) fn fail(&self, why: &str) {
        let (completions, wakers) = {
            let mut state = self.state.borrow_mut();
            if state.failed.is_some() {
                return;
            }
            tracing::error!(device = %self.dev.info().name, why, "the commit log has failed");
            state.failed = Some(why.to_owned());
            let mut completions: Vec<DurabilityEvent> =
                state.in_flight.drain(..).map(|group| group.completion).collect();
            completions.extend(state.closed.drain(..).map(|group| group.completion));
            completions.extend(state.forming.take().map(|group| group.completion));
            (completions, self.space.borrow_mut().abandon())
        };
        for completion in completions {
            completion.resolve(Err(LogError::Failed(why.to_owned())));
        }
        for waker in wakers {
            waker.wake();
        }
        self.changed.notify_all();
        self.failing.notify_all();
        self.wake_writer.notify_all();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        for group in state.closed.drain(..).chain(state.forming.take()) {
            group.completion.resolve(Err(LogError::Closed));
        }
        // Wake the writer task so that it sees the log is gone and exits.
        self.wake_writer.notify_all();
    }
}

/// Cancels a waiting reservation whose future is dropped, either before the grant or between the
/// grant and the next poll.
struct WaitGuard<'a> {
    inner: &'a Inner,
    waiter: Rc<crate::space::Waiter>,
    cost: u64,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if self.cost == 0 {
            return;
        }
        self.waiter.cancelled.set(true);
        if self.waiter.granted.get() {
            self.inner.space.borrow_mut().release(self.cost);
        }
        // Later waiters may fit even though this one did not.
        self.inner.grant();
    }
}

impl State {
    /// The end of the used part of the ring, including the forming group.
    pub(crate) fn head(&self) -> u64 {
        self.forming.as_ref().map_or(self.next_lsn, |group| {
            group.lsn + group.bytes.len().next_multiple_of(BLOCK) as u64
        })
    }

    /// True when everything that was appended is durable.
    pub(crate) fn is_drained(&self) -> bool {
        self.forming.is_none() && self.closed.is_empty() && self.in_flight.is_empty()
    }

    fn push(
        &mut self,
        inner: &Inner,
        record_type: RecordType,
        stream: StreamId,
        parts: [&[u8]; 2],
    ) -> (Start, Durable) {
        let framed = framed_bytes(parts[0].len() + parts[1].len());
        let full = |group: &FormingGroup| group.bytes.len() + framed > group.limit;
        if self.forming.as_ref().is_some_and(full) {
            self.close_forming(inner, true);
        }
        if self.forming.is_none() {
            let group = self.open_group(inner);
            if full(&group) {
                // Only an empty group fits before the end of the lap. It bridges the gap.
                self.forming = Some(group);
                self.close_forming(inner, true);
                self.forming = Some(self.open_group(inner));
            } else {
                self.forming = Some(group);
            }
        }
        let group = self.forming.as_mut().expect("opened above");
        let lsn = Lsn(group.lsn + group.bytes.len() as u64);
        push_record(&mut group.bytes, record_type, stream, parts);
        group.records += 1;
        self.stats.records += 1;
        self.stats.record_bytes += framed as u64;
        (Start { lsn, group: Lsn(group.lsn), snapshot: false }, group.completion.wait())
    }

    fn open_group(&mut self, inner: &Inner) -> FormingGroup {
        let to_lap_end = inner.ring_bytes - self.next_lsn % inner.ring_bytes;
        let limit = usize::try_from(to_lap_end).unwrap_or(usize::MAX).min(inner.group_bytes_max);
        let external_slots = self.externals.len();
        let mut bytes = self.idle_bytes.pop().unwrap_or_default();
        bytes.resize(header_bytes(external_slots), 0);
        FormingGroup {
            lsn: self.next_lsn,
            bytes,
            limit,
            span: 0,
            external_slots,
            records: 0,
            completion: DurabilityEvent::default(),
        }
    }

    /// Closes the forming group. `is_full` means that the next record did not fit. In that case a
    /// group that is bounded by the end of the lap spans the rest of the lap.
    pub(crate) fn close_forming(&mut self, inner: &Inner, is_full: bool) {
        let Some(mut group) = self.forming.take() else { return };
        self.submit_requested = false;
        let skips_to_lap_end = is_full && group.limit < inner.group_bytes_max;
        group.span =
            if skips_to_lap_end { group.limit } else { group.bytes.len().next_multiple_of(BLOCK) };
        self.next_lsn = group.lsn + group.span as u64;
        self.closed.push_back(group);
    }

    /// Caches the buffer of a sealed group for reuse.
    pub(crate) fn recycle_buffer(&mut self, mut bytes: Vec<u8>) {
        if self.idle_bytes.len() < IDLE_BYTES_MAX {
            bytes.clear();
            self.idle_bytes.push(bytes);
        }
    }

    /// Schedules a group even if it has no records, provided that the ring has space.
    pub(crate) fn force_group(&mut self, inner: &Inner) -> Option<Durable> {
        if self.forming.is_none() {
            if self.next_lsn + BLOCK as u64 > inner.space.borrow().trim() + inner.ring_bytes {
                return None;
            }
            self.forming = Some(self.open_group(inner));
        }
        self.submit_requested = true;
        let durable = self.forming.as_ref().map(|group| group.completion.wait());
        let head = self.head();
        inner.space.borrow_mut().set_head(head);
        durable
    }
}
