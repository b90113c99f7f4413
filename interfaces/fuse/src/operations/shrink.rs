//! Lowers the kernel's size of a truncated file.
//!
//! No notification can do that, and the kernel may [discard the reply](super::size) with the size.
//! A seek would then return the old end, and a cached read would return zeros beyond the new one. So
//! the mount first makes calls of its own on the caller's descriptor. That includes a truncate through
//! this mount, because the kernel keeps the old size until the truncating thread has its reply.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, chownat, statx};

use super::FileCall;
use crate::mount::{Mount, lock};
use crate::mount_point::device_of;

/// Each attempt fails only if a write or a notification falls into it.
const STATS_MAX: usize = 4;
/// Each drop is repeated only for a read that began before the append's offset turned out wrong.
const DROPS_MAX: usize = 8;
/// The calls may wait for a blocked write, or for a lock that the caller holds.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The next write can hide that the last one has returned: it waits for the page before it is sent.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The request whose caller needs the smaller size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// It precedes a seek or a cached read.
    Size,
    /// It reads locked pages, for a splice or a mapping.
    Pages,
}

/// Shows whether the kernel's size of a file may be too large.
#[derive(Clone, Copy, Default)]
pub struct Shrinkage {
    /// The largest size that the kernel was given since the last truncate.
    size_max: u64,
    truncates_seen: u32,
    truncates_applied: u32,
    writes_begun: u32,
    writes_ended: u32,
    /// The file's size at the start of the writes that are in flight.
    size_before_writes: u64,
    /// The end of an answered write, to which the kernel may have yet to raise its size.
    unapplied_end: u64,
    /// True if the kernel may have padded a page since a write last checked.
    has_padded_page: bool,
    /// The size for which a short read of pages is waiting.
    awaited_size: Option<u64>,
}

impl Shrinkage {
    /// Records that the kernel may have this size.
    pub fn note_size(&mut self, size: u64) {
        self.size_max = self.size_max.max(size);
    }

    /// Records that the answered writes have returned, as a request under the inode's lock shows.
    pub fn note_writes_applied(&mut self) {
        // The kernel may have applied a write after its size was lowered.
        self.size_max = self.size_max.max(std::mem::take(&mut self.unapplied_end));
    }

    /// The bytes for which the kernel's pages may have zeros, because a write in flight has brought
    /// the file to `size` and has not dropped those pages yet. The kernel must not get that size first.
    pub fn padded_range(&self, size: u64) -> Option<Range<u64>> {
        if self.writes_begun == self.writes_ended || size == self.size_before_writes {
            return None;
        }
        let start = if size < self.size_before_writes { 0 } else { self.size_before_writes };
        Some(start..u64::MAX)
    }

    /// The size in the reply to one of this module's calls. A local write may have brought the file to
    /// `size` after a waiting read has got its data.
    pub fn lowered_size(&self, size: u64) -> u64 {
        self.awaited_size.map_or(size, |awaited| awaited.min(size))
    }

    /// True if the kernel may have more than the current `size`.
    pub const fn may_exceed(&self, size: u64) -> bool {
        size < self.size_max || self.truncates_applied != self.truncates_seen
    }
}

/// Counts a write as in flight. The kernel raises its size to `end` afterwards.
pub(super) struct WriteInFlight<'a> {
    call: &'a FileCall,
    end: u64,
}

impl Drop for WriteInFlight<'_> {
    fn drop(&mut self) {
        self.call.with_shrinkage(|shrinkage| {
            shrinkage.note_size(self.end);
            shrinkage.unapplied_end = shrinkage.unapplied_end.max(self.end);
            shrinkage.writes_ended = shrinkage.writes_ended.wrapping_add(1);
        });
    }
}

impl FileCall {
    pub(super) fn with_shrinkage<T>(&self, access: impl FnOnce(&mut Shrinkage) -> T) -> Option<T> {
        let mut nodes = lock(&self.mount.nodes);
        nodes.get(self.open.node).map(|node| access(&mut node.kernel.shrinkage))
    }

    pub(super) fn begin_write(&self, end: u64) -> WriteInFlight<'_> {
        self.with_shrinkage(|shrinkage| {
            if shrinkage.writes_begun == shrinkage.writes_ended {
                shrinkage.size_before_writes = self.open.file.size_hint();
                shrinkage.note_writes_applied();
            }
            shrinkage.writes_begun = shrinkage.writes_begun.wrapping_add(1);
        });
        WriteInFlight { call: self, end }
    }

    /// Precedes the reply to a write. The kernel then raises its size to `end`, even if the file was
    /// truncated, and a padded page would show zeros up to there.
    pub(super) async fn drop_padded_pages(&self, end: u64) {
        let take = |shrinkage: &mut Shrinkage| std::mem::take(&mut shrinkage.has_padded_page);
        for _ in 0..DROPS_MAX {
            if end <= self.open.file.size_hint() || self.with_shrinkage(take) != Some(true) {
                break;
            }
            self.drop_cached_pages(0..u64::MAX).await;
        }
    }

    /// Precedes the reply to a read of pages, which the kernel pads with zeros from `end` on.
    pub(super) async fn prepare_padding(&self, end: u64, pid: u32) {
        self.lower_size(end, pid, Request::Pages).await;
        self.with_shrinkage(|shrinkage| {
            shrinkage.awaited_size = None;
            shrinkage.has_padded_page = true;
        });
    }

    /// Lowers the kernel's size to the current `size` if it may be larger. `pid` is the calling thread.
    pub(super) async fn lower_size(&self, size: u64, pid: u32, request: Request) {
        let before = self.with_shrinkage(|shrinkage| {
            let may_rise = request == Request::Pages && size < shrinkage.unapplied_end;
            if size < shrinkage.size_max || may_rise {
                shrinkage.size_max = size;
                shrinkage.truncates_seen += 1;
            }
            *shrinkage
        });
        let Some(before) = before.filter(|before| before.may_exceed(size)) else { return };
        let lowering = async {
            let mount = self.mount.clone();
            let number = lock(&mount.nodes).shown_number(self.open.node);
            let find = move || find_descriptor(&mount, pid, number);
            let file = Arc::new(self.mount.invalidator.helpers.run(find).await?);
            match request {
                Request::Size => self.lower_before_call(file, size, before.writes_ended).await,
                Request::Pages => self.lower_during_read(file, size).await.map(|()| true),
            }
        };
        match self.worker.rt.timeout(WAIT_MAX, Box::pin(lowering)).await {
            // A truncate through this mount is in flight. A read of pages waits for it.
            Ok(Ok(false)) => return,
            Ok(Err(error)) => {
                tracing::debug!(pid, %error, "cannot lower the kernel's size of a truncated file");
                // A mapping needs no descriptor, but the next seek or read has one.
                if request == Request::Pages {
                    return;
                }
            }
            Ok(Ok(true)) | Err(_) => {}
        }
        self.with_shrinkage(|shrinkage| {
            shrinkage.truncates_applied = shrinkage.truncates_applied.max(before.truncates_seen);
        });
    }

    /// Returns false if the kernel still has the larger size.
    async fn lower_before_call(
        &self,
        file: Arc<OwnedFd>,
        size: u64,
        ended: u32,
    ) -> io::Result<bool> {
        let helpers = &self.mount.invalidator.helpers;
        let for_stat = file.clone();
        let is_lowered = helpers.run(move || refresh_by_stat(&for_stat, size)).await?;
        // A seek holds the inode's lock, so a write shows that the caller is reading.
        if self.with_shrinkage(|shrinkage| shrinkage.writes_begun) == Some(ended) {
            return Ok(is_lowered);
        }
        helpers.run(move || refresh_under_lock(&file)).await?;
        Ok(true)
    }

    /// The calls lower the size, but then wait for the pages that the request has locked.
    async fn lower_during_read(&self, file: Arc<OwnedFd>, size: u64) -> io::Result<()> {
        let helpers = &self.mount.invalidator.helpers;
        self.with_shrinkage(|shrinkage| shrinkage.awaited_size = Some(size));
        // A write can hold the inode's lock while it waits for those pages, so the stat runs beside this.
        let for_lock = file.clone();
        drop(helpers.start(move || refresh_under_lock(&for_lock)));
        let applied = async {
            while self.with_shrinkage(|shrinkage| shrinkage.unapplied_end) > Some(size) {
                self.worker.rt.sleep(POLL_INTERVAL).await;
            }
        };
        let _ = self.worker.rt.timeout(APPLY_WAIT_MAX, applied).await;
        self.with_shrinkage(Shrinkage::note_writes_applied);
        let for_stat = file.clone();
        drop(helpers.start(move || refresh_by_stat(&for_stat, size)));
        while stat_size(&file, AtFlags::STATX_DONT_SYNC)? > size {
            self.worker.rt.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Opens the thread's descriptor of the file with this inode number, without a request to the mount.
fn find_descriptor(mount: &Mount, pid: u32, number: u64) -> io::Result<OwnedFd> {
    if !mount.callers.is_visible(pid) {
        return Err(io::ErrorKind::NotFound.into());
    }
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
        let path = entry.path();
        let status = statx(CWD, &path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        if status.is_ok_and(|status| status.stx_ino == number)
            && device_of(&path).as_ref() == mount.device.get()
        {
            return Ok(rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// With `STATX_DONT_SYNC`, this returns the kernel's own size and does not block.
fn stat_size(file: &OwnedFd, flags: AtFlags) -> io::Result<u64> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | flags, StatxFlags::SIZE)?.stx_size)
}

/// Repeats a stat until the kernel has applied its reply. Returns false if it never has.
fn refresh_by_stat(file: &OwnedFd, mut size: u64) -> io::Result<bool> {
    for _ in 0..STATS_MAX {
        if stat_size(file, AtFlags::STATX_DONT_SYNC)? <= size {
            return Ok(true);
        }
        size = stat_size(file, AtFlags::STATX_FORCE_SYNC)?;
    }
    Ok(false)
}

/// Sets no attribute. The kernel always applies that reply, and it first waits for the writes in
/// flight. An append among them would restore the old size.
fn refresh_under_lock(file: &OwnedFd) -> io::Result<()> {
    let status = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::MODE)?;
    // The kernel would clear these bits.
    if u32::from(status.stx_mode) & (libc::S_ISUID | libc::S_ISGID) != 0 {
        return Ok(());
    }
    Ok(chownat(file, "", None, None, AtFlags::EMPTY_PATH)?)
}
