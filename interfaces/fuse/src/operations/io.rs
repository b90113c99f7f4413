//! Reads and writes open files.

use std::io::IoSlice;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use bb_client::{FilledBuffers, Loans, Meter, WriteBuffers};
use fuser::{Errno, ReplyData, Whence};

use super::{FileCall, errno};
use crate::caller::Payer;
use crate::mount::{Mount, lock};
use crate::workers::Worker;

/// The bytes of the buffers that are kept for reuse.
const SPARE_BYTES_MAX: usize = 16 << 20;

/// Buffers for the data of requests. A new one of 1 MiB would cost 256 page faults.
#[derive(Default)]
pub struct Buffers(Mutex<Spare>);

#[derive(Default)]
struct Spare {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
}

impl Buffers {
    /// A buffer of at least `len` bytes, with arbitrary contents.
    pub fn take(&self, len: usize) -> Vec<u8> {
        let mut spare = lock(&self.0);
        let mut buffer = spare.buffers.pop().unwrap_or_default();
        spare.bytes -= buffer.capacity();
        drop(spare);
        buffer.resize(buffer.len().max(len), 0);
        buffer
    }

    pub fn give_back(&self, buffer: Vec<u8>) {
        let mut spare = lock(&self.0);
        if spare.bytes < SPARE_BYTES_MAX {
            spare.bytes += buffer.capacity();
            spare.buffers.push(buffer);
        }
    }
}

/// The result of a read. Most of its bytes go from the client's buffers straight to the kernel.
pub struct ReadData {
    worker: Rc<Worker>,
    buffer: Vec<u8>,
    len: usize,
    loans: Loans,
}

impl ReadData {
    /// `read` is the length and the loans of a read into `buffer`.
    pub(super) fn new(worker: Rc<Worker>, buffer: Vec<u8>, read: (usize, Loans)) -> Self {
        Self { worker, buffer, len: read.0, loans: read.1 }
    }

    pub fn slices(&mut self) -> Vec<IoSlice<'_>> {
        self.loans.gather(&self.buffer[..self.len])
    }

    /// The kernel copies the data within this call, so a worker with several other requests leaves
    /// it to a helper. A single reader would only wait for one more thread.
    pub fn send(self, reply: ReplyData, mount: Arc<Mount>) {
        let Self { worker, buffer, len, mut loans } = self;
        let send = move || {
            reply.data_vectored(&loans.gather(&buffer[..len]));
            mount.buffers.give_back(buffer);
        };
        if worker.requests_in_progress() > 1 {
            worker.client.offload(len, send);
        } else {
            send();
        }
    }
}

/// The data of a write, on its way to the worker.
pub enum WriteData {
    /// In the client's own buffers.
    Filled(FilledBuffers),
    /// At the start of a spare buffer, from which the client copies it again.
    Spare(Vec<u8>),
}

impl WriteData {
    pub fn copy(mount: &Mount, handle: u64, data: &[u8], offset: u64) -> Self {
        if data.len() >= WriteBuffers::BYTES_MIN {
            let buffers = lock(&mount.early_writes).buffers.get(&handle).cloned();
            if let Some(filled) = buffers.and_then(|buffers| buffers.fill(data, offset)) {
                return Self::Filled(filled);
            }
        }
        let mut buffer = mount.buffers.take(data.len());
        buffer[..data.len()].copy_from_slice(data);
        Self::Spare(buffer)
    }
}

impl FileCall {
    /// Prepares a transfer that bypasses the page cache. Before Linux 6.6, the kernel leaves dirty
    /// pages in its range, which a read would miss and which would later undo a write.
    pub async fn before_direct_transfer(&self, offset: u64, len: usize) {
        if !self.open.is_cached
            && !self.mount.can_map_direct_files.load(Ordering::Relaxed)
            && lock(&self.mount.nodes).get(self.open.node).is_some_and(|node| node.cached_opens > 0)
        {
            self.collect_mapped_pages(offset..offset + len as u64).await;
        }
    }

    fn meter(&self, payer: Option<Payer>) -> Option<Meter> {
        payer.map(|payer| self.worker.client.meter(payer.uid, payer.job.as_deref()))
    }

    /// Has a read up to `end` fetch the size, if the kernel has seen a larger one in a stat.
    pub(super) fn catch_up_with_kernel(&self, end: u64) {
        let file = &self.open.file;
        let seen =
            lock(&self.mount.nodes).get(self.open.node).map_or(0, |node| node.attributes.size);
        if seen.min(end) > file.size_hint() {
            file.discard_cached_state();
        }
    }

    /// Serves a read that bypasses the page cache. Without a payer, the opener is charged.
    pub async fn read(
        &self,
        offset: u64,
        len: usize,
        payer: Option<Payer>,
    ) -> Result<ReadData, Errno> {
        self.catch_up_with_kernel(offset + len as u64);
        let mut buffer = self.mount.buffers.take(len);
        let meter = self.meter(payer);
        let read = self.open.file.pread_borrowing(meter.as_ref(), &mut buffer[..len], offset).await;
        Ok(ReadData::new(self.worker.clone(), buffer, read.map_err(errno)?))
    }

    /// Writes the `len` bytes of `data`. `flags` are the open's current flags, or `None`
    /// for the write-back of a mapped page.
    pub async fn write(
        self,
        data: WriteData,
        len: usize,
        offset: u64,
        flags: Option<i32>,
        payer: Option<Payer>,
    ) -> Result<u32, Errno> {
        let (file, has) = (&self.open.file, |flag| flags.is_some_and(|flags| flags & flag != 0));
        // The write-back of a page takes no lock, and changes no size.
        let _in_flight = flags.map(|_| self.begin_write(offset + len as u64));
        self.open.begin_change(payer.as_ref().map(|payer| payer.uid)).await.map_err(errno)?;
        let pass = self.pass_pages(&(offset..offset + len as u64), flags).await?;
        // The server decides where an append goes, because other hosts may append too. The write
        // reads the flag before it first waits.
        file.set_append(has(libc::O_APPEND));
        let written = self.pwrite(data, len, offset, payer).await;
        drop(pass);
        self.end_write(len, offset);
        let written = written.map_err(errno)? as u64;
        if has(libc::O_APPEND) && self.open.is_cached {
            self.open.appends.record(offset, written, file.size_hint());
        }
        if has(libc::O_DSYNC) {
            file.fsync().await.map_err(errno)?;
        }
        let is_misplaced = has(libc::O_APPEND) && file.size_hint() != offset + written;
        let range = match is_misplaced {
            false => offset..offset + written,
            // After another host's truncate, the append lands below the kernel's offset.
            true if file.size_hint() < offset + written => 0..u64::MAX,
            true => offset..u64::MAX,
        };
        if flags.is_some() && !self.open.is_cached {
            // The kernel may have read the old bytes into a page meanwhile, and older ones keep theirs.
            self.drop_cached_pages(range).await;
            self.drop_padded_pages(offset + written).await;
        } else if has(libc::O_APPEND) {
            // No claim covers these pages. The kernel holds their locks until it has the reply.
            drop(self.mount.invalidator.pages(self.open.node, range));
        }
        u32::try_from(written).map_err(|_| Errno::EIO)
    }

    /// Like [`Self::write`], for a write that has been answered.
    pub async fn write_early(self, data: WriteData, len: usize, offset: u64, payer: Option<Payer>) {
        let (file, node) = (&self.open.file, self.open.node);
        let write = pin!(async {
            self.open.begin_change(payer.as_ref().map(|payer| payer.uid)).await?;
            file.set_append(false);
            self.pwrite(data, len, offset, payer).await
        });
        self.worker.turns.run(node, file.run_acknowledged(len, write)).await;
        lock(&self.mount.early_writes).finish(node, &(offset..offset + len as u64));
        self.end_write(len, offset);
    }

    async fn pwrite(
        &self,
        data: WriteData,
        len: usize,
        offset: u64,
        payer: Option<Payer>,
    ) -> bb_client::Result<usize> {
        let file = &self.open.file;
        let meter = self.meter(payer);
        let buffer = match data {
            WriteData::Filled(filled) => {
                return Box::pin(file.pwrite_filled(meter.as_ref(), filled, offset)).await;
            }
            WriteData::Spare(buffer) => buffer,
        };
        let written = match meter {
            Some(meter) => file.pwrite_for(&meter, &buffer[..len], offset).await,
            None => file.pwrite(&buffer[..len], offset).await,
        };
        self.mount.buffers.give_back(buffer);
        written
    }

    fn end_write(&self, len: usize, offset: u64) {
        let limit = self.open.file.acknowledgeable_end();
        let mut early_writes = lock(&self.mount.early_writes);
        if len >= WriteBuffers::BYTES_MIN
            && let Some(buffers) = self.open.file.write_buffers(offset + len as u64)
        {
            early_writes.buffers.insert(self.open.handle, buffers);
        }
        early_writes.set_limit(self.open.handle, limit, self.open.file.write_gate());
    }

    /// Also makes the data that other hosts have synced visible, as MPI-IO requires.
    pub async fn fsync(self) -> Result<(), Errno> {
        self.open.file.write_back().await.map_err(errno)?;
        self.open.file.fsync().await.map_err(errno)?;
        self.drop_unclaimed_pages().await;
        self.open.appends.check()
    }

    pub async fn allocate(
        self,
        uid: Option<u32>,
        mode: i32,
        offset: u64,
        len: u64,
    ) -> Result<(), Errno> {
        self.open.begin_change(uid).await.map_err(errno)?;
        self.open.file.allocate(mode, offset, len).await.map_err(errno)?;
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0
            && let Some(node) = lock(&self.mount.nodes).get(self.open.node)
        {
            node.kernel.note_extension(offset + len);
        }
        Ok(())
    }

    pub async fn seek(self, offset: u64, whence: Whence) -> Result<u64, Errno> {
        self.collect_mapped_pages(offset..u64::MAX).await;
        let found = match whence {
            Whence::Data => self.open.file.seek_data(offset).await,
            Whence::Hole => self.open.file.seek_hole(offset).await,
        };
        found.map_err(errno)
    }
}
