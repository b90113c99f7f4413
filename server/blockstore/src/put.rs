//! The write path.
//!
//! The payload is verified first, so a block that arrives corrupt changes nothing. At 70 GB/s with
//! a warm cache, that takes 4 us for a 256 KiB block. Overlapping it with the write would require
//! submitting the write within the same event-loop iteration.
//!
//! The data and the log record are then written to two devices in parallel. The record holds the
//! chunk checksums, so recovery can tell which of the two was lost.

use std::rc::Rc;

use bb_commitlog::{Append, Class, Lsn, Reservation};
use bb_nvme::DeviceError;
use bb_proto::{Code, Failure, PutBlock, Rights, ServiceClass};
use bb_runtime::Buf;
use futures_util::future::join;

use super::allocator::BlockAddress;
use super::page_crcs::{PrefixCrcs, check_chunks};
use super::record::{encode_free, encode_put, free_bytes, put_bytes};
use super::table::{BlockEntry, BlockKey, BlockState, ChunkCrcs, CommitStatus, EntryId, SizesLog2};
use super::{BlockStore, external_tag, log_class};

/// The result of looking up a put's block key.
enum ExistingBlock {
    Absent,
    /// The same block exists, so the request is a retry.
    Same,
    /// The same block exists, but recovery could not read it.
    Unreadable(EntryId),
    /// Another put of this block is in flight.
    InFlight,
}

/// The resources that a put may use.
#[derive(Clone, Copy)]
pub(super) struct Admission {
    /// The class of its log space.
    pub class: ServiceClass,
    /// Whether it may use the device's reserve.
    pub use_reserve: bool,
}

struct StartedPut {
    id: EntryId,
    address: BlockAddress,
    append: Append,
}

impl BlockStore {
    /// Stores a block. On success it is durable.
    ///
    /// # Errors
    /// `Busy`, `NoSpace`, `Corrupt`, `Denied`, `SlotAhead`, `Stale` if the block is being freed,
    /// `Invalid` if a different block has the same key, or `DeviceFailed`. Any error except
    /// `DeviceFailed` leaves the store unchanged. If the commit log has failed, the outcome is
    /// decided by the next recovery.
    pub async fn handle_put(
        self: &Rc<Self>,
        put: PutBlock,
        payload: Buf,
        class: ServiceClass,
    ) -> Result<(), Failure> {
        let use_reserve = class <= ServiceClass::Reclaim;
        self.put_admitted(put, payload, Admission { class, use_reserve }).await
    }

    pub(super) async fn put_admitted(
        self: &Rc<Self>,
        put: PutBlock,
        payload: Buf,
        admission: Admission,
    ) -> Result<(), Failure> {
        self.check_alive()?;
        let prefix_crcs = self.check_put(&put, &payload)?;
        let store = self.clone();
        // Use a separate task, so that the put completes even if the caller is cancelled. Its space
        // is then never in doubt.
        let task = self
            .env
            .rt
            .spawn(async move { store.put(&put, payload, prefix_crcs, admission).await });
        task.await.unwrap_or_else(|_| Err(Failure::new(Code::Busy, "the server is stopping")))
    }

    fn check_put(&self, put: &PutBlock, payload: &Buf) -> Result<PrefixCrcs, Failure> {
        let capability = &put.capability;
        if !capability.rights.allows(Rights::WRITE) {
            return Err(Failure::new(Code::Denied, "the file was not opened for writing"));
        }
        if !capability.rights.allows(Rights::SERVER) && capability.session != put.pg.session {
            return Err(Failure::new(Code::Denied, "the group belongs to another session"));
        }
        let tick = self.env.shared.tick();
        if put.pg.slot > tick {
            let detail = format!("slot {} is ahead of the current tick {tick}", put.pg.slot);
            return Err(Failure::new(Code::SlotAhead, detail).with_value(tick.0));
        }
        if payload.len() != put.block_bytes() {
            let detail = format!(
                "the payload has {} bytes, but the block size is {}",
                payload.len(),
                put.block_bytes()
            );
            return Err(Failure::new(Code::Invalid, detail));
        }
        if !(payload.as_ptr() as usize).is_multiple_of(bb_runtime::SLAB_BYTES_MIN) {
            return Err(Failure::new(Code::Invalid, "the payload is not page-aligned"));
        }
        if payload.len() >> put.chunk_log2 != put.chunk_crcs.len() {
            return Err(Failure::new(
                Code::Invalid,
                "the number of checksums does not match the number of chunks",
            ));
        }
        check_chunks(payload, put.chunk_log2, |chunk, crc| put.chunk_crcs[chunk] == crc).map_err(
            |chunk| Failure::new(Code::Corrupt, format!("chunk {chunk} does not match its CRC32C")),
        )
    }

    async fn put(
        &self,
        put: &PutBlock,
        payload: Buf,
        prefix_crcs: PrefixCrcs,
        Admission { class, use_reserve }: Admission,
    ) -> Result<(), Failure> {
        let started = self.env.rt.now();
        let crcs = ChunkCrcs::from(put.chunk_crcs.as_slice());
        let mut reservation: Option<Reservation> = None;
        let begun = loop {
            self.check_alive()?;
            let changed = self.changed.notified();
            match self.lookup(put, &crcs)? {
                ExistingBlock::Same => return Ok(()),
                ExistingBlock::Unreadable(id) => return self.rewrite(id, payload).await,
                ExistingBlock::InFlight => changed.await,
                ExistingBlock::Absent => match reservation.take() {
                    Some(reservation) => break self.begin(put, crcs, use_reserve, reservation)?,
                    // Another put may take the key during this wait, so look it up again
                    // afterwards.
                    None => {
                        let sizes = vec![put_bytes(crcs.as_slice().len())];
                        reservation = Some(self.admit(log_class(class), sizes).await?);
                    }
                },
            }
        };
        let StartedPut { id, address, append } = begun;
        let lsn = append.lsn;
        let offset = self.offset_of(address, put.block_log2);
        let data = async {
            let written = self.flusher.write(offset, payload).await;
            if written.is_ok() {
                self.data_is_durable(lsn);
            }
            written
        };
        let (written, recorded) = join(data, append.durable).await;
        let written = written.map_err(|error| self.handle_write_error(&error));
        recorded.map_err(|error| self.fail_log(&error))?;
        if let Err(failure) = written {
            if failure.kind() == Code::NoSpace {
                self.roll_back(id).await?;
            }
            return Err(failure);
        }
        {
            let table = &mut self.state.borrow_mut().table;
            table.get_mut(id).state = BlockState::Live;
            table.page_crcs_mut().insert(id, prefix_crcs);
        }
        self.changed.notify_all();
        self.load.record_put_latency(self.env.rt.now().since(started));
        Ok(())
    }

    fn lookup(&self, put: &PutBlock, crcs: &ChunkCrcs) -> Result<ExistingBlock, Failure> {
        let state = self.state.borrow();
        let Some(id) = state.table.find(BlockKey { pg: put.pg, index: put.index }) else {
            return Ok(ExistingBlock::Absent);
        };
        let entry = state.table.get(id);
        let same_sizes = entry.block_log2 == put.block_log2 && entry.chunk_log2 == put.chunk_log2;
        if !same_sizes || entry.crcs != *crcs {
            return Err(Failure::new(
                Code::Invalid,
                "a different block with this parity group id and index exists",
            ));
        }
        match entry.state {
            BlockState::Live if state.unreadable.contains_key(&entry.key()) => {
                Ok(ExistingBlock::Unreadable(id))
            }
            BlockState::Live => Ok(ExistingBlock::Same),
            BlockState::Pending => Ok(ExistingBlock::InFlight),
            // This is a delayed retry. The home partition has already freed the group.
            BlockState::Freeing | BlockState::Zombie => {
                Err(Failure::new(Code::Stale, "the block is being freed"))
            }
        }
    }

    /// Allocates space and appends the record without yielding. A checkpoint that sees the block in
    /// the table can therefore rely on its record being earlier in the log.
    fn begin(
        &self,
        put: &PutBlock,
        crcs: ChunkCrcs,
        use_reserve: bool,
        mut reservation: Reservation,
    ) -> Result<StartedPut, Failure> {
        self.check_accepts_blocks()?;
        let state = &mut *self.state.borrow_mut();
        if !use_reserve && self.is_over_budget(state) {
            return Err(Failure::new(
                Code::NoSpace,
                "the server's block table memory is exhausted",
            ));
        }
        let Some(address) = state.space.allocate(put.block_log2, use_reserve) else {
            if state.space.is_unmapping() {
                return Err(Failure::new(Code::Busy, "the last free space is being unmapped"));
            }
            return Err(Failure::new(Code::NoSpace, "the device is full"));
        };
        let key = BlockKey { pg: put.pg, index: put.index };
        let sizes = SizesLog2 { block: put.block_log2, chunk: put.chunk_log2 };
        let mut entry = BlockEntry::new(key, address, sizes, crcs);
        if put.pg.slot <= state.confirmed_through {
            entry.commit_status = CommitStatus::UnconfirmedLate;
        }
        let stream = self.stream(state.table.page_of(address.chunk)).id();
        let append = match self.env.log.append(stream, &mut reservation, &encode_put(&entry)) {
            Ok(append) => append,
            Err(error) => {
                state.space.release(address);
                return Err(self.handle_log_error(&error));
            }
        };
        entry.lsn = append.lsn;
        let id = state.table.insert(entry);
        state.unconfirmed.insert((put.pg.slot, id));
        state.data_in_flight.insert(append.lsn);
        state.data_in_flight_max = append.lsn;
        Ok(StartedPut { id, address, append })
    }

    /// Converts a write error. Any error other than lack of space fails the device.
    fn handle_write_error(&self, error: &DeviceError) -> Failure {
        if error.is_out_of_space() {
            return Failure::new(Code::NoSpace, error.to_string());
        }
        self.fail_device("writing a block", error)
    }

    /// Rewrites a block that is corrupt, or that recovery could not read. The same bytes go to the
    /// same address, so concurrent readers are unaffected.
    pub(super) async fn rewrite(&self, id: EntryId, payload: Buf) -> Result<(), Failure> {
        // The pin keeps a concurrent free from releasing the space for reuse.
        let pin = self.pin(id)?;
        let (key, lsn, offset) = {
            let state = self.state.borrow();
            let entry = state.table.get(id);
            (entry.key(), entry.lsn, self.offset_of(entry.address(), entry.block_log2))
        };
        let written = self.flusher.write(offset, payload).await;
        written.map_err(|error| self.handle_write_error(&error))?;
        drop(pin);
        self.state.borrow_mut().unreadable.remove(&key);
        self.data_is_durable(lsn);
        Ok(())
    }

    /// Rolls back a logged put whose data write found no space, which happens if the device is a
    /// file on a full file system. The device stays healthy. The put was never acknowledged, so
    /// this can wait for log space. The block's address and key stay reserved until then.
    async fn roll_back(&self, id: EntryId) -> Result<(), Failure> {
        let admitted = self.env.log.admit(Class::Reclaim, free_bytes(1)).await;
        let mut reservation = admitted.map_err(|error| self.handle_log_error(&error))?;
        let (lsn, freed) = {
            let state = &mut *self.state.borrow_mut();
            let entry = state.table.get(id);
            let (key, lsn) = (entry.key(), entry.lsn);
            let stream = self.stream(state.table.page_of(entry.chunk)).id();
            let freed = self.env.log.append(stream, &mut reservation, &encode_free(&[key]));
            let freed = freed.map_err(|error| self.handle_log_error(&error))?;
            // Unlink without yielding, or a later checkpoint would bring the block back.
            state.unconfirmed.remove(&(key.pg.slot, id));
            state.table.unlink(id);
            (lsn, freed.durable)
        };
        freed.await.map_err(|error| self.fail_log(&error))?;
        {
            let state = &mut *self.state.borrow_mut();
            let address = state.table.remove(id).address();
            state.space.release(address);
        }
        // There is no data for recovery to verify.
        self.data_is_durable(lsn);
        self.changed.notify_all();
        Ok(())
    }

    /// Marks a put's data as durable and advances the device's durability mark in the log. Recovery
    /// verifies only the blocks after that mark. See invariant 12 (log corruption).
    fn data_is_durable(&self, lsn: Lsn) {
        self.state.borrow_mut().data_in_flight.remove(&lsn);
        self.note_durable_data();
    }

    pub(super) fn note_durable_data(&self) {
        let state = self.state.borrow();
        let through = match state.data_in_flight.first() {
            Some(first) => Lsn(first.0.saturating_sub(1)),
            None => state.data_in_flight_max,
        };
        if let Err(error) =
            self.env.log.note_external_durable(external_tag(&self.superblock), through)
        {
            // The only effect is that the next recovery verifies more blocks.
            tracing::warn!(%error, "cannot record the device's durability mark in the commit log");
        }
    }
}
