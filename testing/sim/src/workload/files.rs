//! Operations on open files.

use std::rc::Rc;

use bb_proto::Fid;

use super::driver::{OpenHandle, Worker};
use crate::check::model::fill_pattern;
use crate::scenario::profile::Feature;

/// An upper bound on file offsets.
const FILE_BYTES: u64 = 3 << 20;
/// The largest read or write.
const TRANSFER_BYTES: u64 = 300 << 10;
/// The first bytes of each record in the shared append file.
const RECORD_MAGIC: &[u8; 8] = b"\xF1record\xF2";

impl Worker {
    fn may_write(handle: &OpenHandle) -> bool {
        handle.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// A range near a region boundary, so that parity groups span several partitions.
    fn hot_extent(&self) -> (u64, usize) {
        let boundary = self.draw(3) << 20;
        let offset = (boundary + 4096 * self.draw(8)).saturating_sub(16_384);
        let len = 4096 * (1 + self.draw(6)) - self.draw(2) * self.draw(4_000);
        (offset, usize::try_from(len).unwrap_or(1))
    }

    fn extent(&self) -> (u64, usize) {
        if self.ctx.has(Feature::Hot) {
            return self.hot_extent();
        }
        let len = match self.draw(10) {
            0..=3 => 1 + self.draw(4_000),
            4..=7 => 1 + self.draw(40_000),
            8 => 4096 * (1 + self.draw(16)),
            _ => 1 + self.draw(TRANSFER_BYTES),
        };
        let offset = match self.draw(6) {
            0 => 4096 * self.draw(FILE_BYTES / 4096),
            1 => self.draw(FILE_BYTES),
            2 => (1 << 20) - 1 - self.draw(10_000),
            _ => self.draw(400_000),
        };
        (offset, usize::try_from(len).unwrap_or(1))
    }

    pub(super) async fn write(&self, handle: &OpenHandle) {
        if !Self::may_write(handle) {
            return;
        }
        let (offset, len) = self.extent();
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let id = ctx.model.borrow_mut().begin_write(handle.id, actor, offset, len as u64);
        ctx.next_moment();
        ctx.log_event(|| format!("c{} write f{} {offset}+{len} as {id:?}", actor.0, handle.id));
        let mut data = vec![0; len];
        fill_pattern(id, offset, &mut data);
        match handle.file.pwrite(&data, offset).await {
            Ok(written) if written == len => {
                ctx.model.borrow_mut().returned(handle.id, id);
                ctx.count("write", "ok");
            }
            Ok(written) => ctx.violation(format!("short write: {written} of {len} bytes")),
            Err(error) => {
                self.failed("write", &error, ctx.names.may_be_unlinked(handle.id));
            }
        }
    }

    pub(super) async fn read(&self, handle: &OpenHandle) {
        if handle.flags & libc::O_ACCMODE == libc::O_WRONLY {
            return;
        }
        let (offset, len) = self.extent();
        // Sometimes read sequentially or with a fixed stride, to trigger readahead.
        let reads = if self.draw(6) == 0 { 5 } else { 1 };
        let stride = len as u64 * (1 + self.draw(2));
        for number in 0..reads {
            self.read_at(handle, offset + number * stride, len).await;
        }
    }

    async fn read_at(&self, handle: &OpenHandle, offset: u64, len: usize) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let fresh_size = handle.fresh_size;
        let fresh = handle.fresh.get().max(ctx.cache_expiry_moment());
        let begun = ctx.next_moment();
        ctx.log_event(|| format!("c{} read f{} {offset}+{len}", actor.0, handle.id));
        let mut out = vec![0xEE; len];
        // SAFETY: the simulator drops the tasks of a killed client.
        match unsafe { handle.file.pread_in_place(&mut out, offset, None) }.await {
            Ok(got) => {
                ctx.count("read", "ok");
                ctx.log_event(|| format!("c{} read f{} {offset}: {got}", actor.0, handle.id));
                let checked = {
                    let model = ctx.model.borrow();
                    model.check_read(handle.id, actor, fresh, begun, offset, &out[..got]).and_then(
                        |()| match got {
                            got if got == len => Ok(()),
                            0 => model.check_end(handle.id, actor, fresh_size, begun, offset),
                            _ => {
                                let size = offset + got as u64;
                                model.check_size(handle.id, actor, fresh_size, begun, size)
                            }
                        },
                    )
                };
                ctx.record_check("read", actor, checked);
            }
            Err(error) => self.failed("read", &error, ctx.names.may_be_unlinked(handle.id)),
        }
    }

    pub(super) async fn fsync(&self, handle: &OpenHandle) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let before = ctx.next_moment();
        ctx.log_event(|| format!("c{} fsync f{}", actor.0, handle.id));
        match handle.file.fsync().await {
            Ok(()) => {
                ctx.count("fsync", "ok");
                ctx.log_event(|| format!("c{} fsync f{} ok", actor.0, handle.id));
                ctx.model.borrow_mut().synced(handle.id, actor, handle.opened, before);
                handle.fresh.set(handle.fresh.get().max(before));
                if Self::may_write(handle) {
                    self.check_name_is_durable("fsync", handle.file.fid());
                }
            }
            Err(error) => {
                ctx.model.borrow_mut().writes_failed(handle.id, actor);
                self.failed("fsync", &error, ctx.names.may_be_unlinked(handle.id));
            }
        }
    }

    /// Checks that the file's name is durable once its data is acknowledged; see invariant 8
    /// (namespace operations).
    fn check_name_is_durable(&self, after: &str, file: Fid) {
        if self.ctx.world.bfs.has_unflushed_name(file) {
            self.ctx.violation(format!("the name of {file} is not durable after {after}"));
        }
    }

    pub(super) async fn close(&self, handle: Rc<OpenHandle>) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let handle = match Rc::try_unwrap(handle) {
            Ok(handle) => handle,
            Err(handle) => {
                // The process's other task is using the handle.
                self.handles.borrow_mut().push(handle);
                return;
            }
        };
        let before = ctx.next_moment();
        ctx.log_event(|| format!("c{} close f{}", actor.0, handle.id));
        let writer = Self::may_write(&handle);
        let fid = handle.file.fid();
        match handle.file.close().await {
            Ok(()) => {
                ctx.count("close", "ok");
                ctx.log_event(|| format!("c{} close f{} ok", actor.0, handle.id));
                if writer {
                    ctx.model.borrow_mut().synced(handle.id, actor, handle.opened, before);
                    self.check_name_is_durable("close", fid);
                }
            }
            Err(error) => {
                ctx.model.borrow_mut().writes_failed(handle.id, actor);
                self.failed("close", &error, ctx.names.may_be_unlinked(handle.id));
            }
        }
    }

    pub(super) async fn truncate(&self, handle: &OpenHandle) {
        if !Self::may_write(handle) {
            return;
        }
        let size = if self.draw(3) == 0 { self.draw(FILE_BYTES) } else { self.draw(300_000) };
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let id = ctx.model.borrow_mut().begin_truncate(handle.id, actor, size);
        ctx.next_moment();
        ctx.log_event(|| format!("c{} truncate f{} to {size} as {id:?}", actor.0, handle.id));
        match handle.file.truncate(size).await {
            Ok(()) => {
                ctx.log_event(|| format!("c{} truncate f{} to {size} ok", actor.0, handle.id));
                ctx.model.borrow_mut().durable(handle.id, id);
                ctx.count("truncate", "ok");
            }
            Err(error) => self.failed("truncate", &error, ctx.names.may_be_unlinked(handle.id)),
        }
    }

    pub(super) async fn fstat(&self, handle: &OpenHandle) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let requested = ctx.next_moment();
        match handle.file.fstat().await {
            Ok(attributes) => {
                ctx.count("fstat", "ok");
                let size = attributes.size;
                ctx.log_event(|| format!("c{} fstat f{}: {size}", actor.0, handle.id));
                let model = ctx.model.borrow();
                let checked = model.check_size(handle.id, actor, requested, requested, size);
                drop(model);
                ctx.record_check("fstat", actor, checked);
            }
            Err(error) => self.failed("fstat", &error, ctx.names.may_be_unlinked(handle.id)),
        }
    }

    /// Appends a record to the file that all clients append to.
    pub(super) async fn append(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let file = match self.appender().await {
            Ok(file) => file,
            Err(error) => return self.failed("open", &error, false),
        };
        let number = ctx.new_file();
        let record = append_record(number, usize::try_from(self.draw(3_000)).unwrap_or(0));
        ctx.appended.borrow_mut().insert(number, false);
        ctx.log_event(|| format!("c{} append r{number} {}", actor.0, record.len()));
        let mut result = file.pwrite(&record, 0).await.map(drop);
        if result.is_ok() {
            result = file.fsync().await;
        }
        match result {
            Ok(()) => {
                ctx.count("append", "ok");
                ctx.appended.borrow_mut().insert(number, true);
            }
            Err(error) => self.failed("append", &error, false),
        }
    }

    async fn appender(&self) -> Result<Rc<bb_client::File>, bb_client::Error> {
        if let Some(file) = &*self.appender.borrow() {
            return Ok(file.clone());
        }
        let flags = libc::O_WRONLY | libc::O_APPEND | libc::O_CREAT;
        let file = Rc::new(self.process.client.open(b"/append", flags, 0o644).await?);
        *self.appender.borrow_mut() = Some(file.clone());
        Ok(file)
    }
}

/// Builds a record for the shared append file.
pub(super) fn append_record(number: u64, filler: usize) -> Vec<u8> {
    let mut record = RECORD_MAGIC.to_vec();
    record.extend(number.to_le_bytes());
    record.extend((filler as u64).to_le_bytes());
    record.extend(std::iter::repeat_n(0x55, filler));
    record
}

/// Counts how often each record appears intact in the shared append file.
pub fn appended_records(bytes: &[u8]) -> std::collections::BTreeMap<u64, u32> {
    let mut found = std::collections::BTreeMap::new();
    let word = |at: usize| -> Option<u64> {
        bytes.get(at..at + 8).map(|b| u64::from_le_bytes(b.try_into().unwrap_or_default()))
    };
    for at in 0..bytes.len().saturating_sub(7) {
        if &bytes[at..at + 8] != RECORD_MAGIC {
            continue;
        }
        let (Some(number), Some(filler)) = (word(at + 8), word(at + 16)) else { continue };
        let end = usize::try_from(filler).unwrap_or(usize::MAX).saturating_add(at + 24);
        if bytes.get(at + 24..end).is_some_and(|rest| rest.iter().all(|byte| *byte == 0x55)) {
            *found.entry(number).or_default() += 1;
        }
    }
    found
}
