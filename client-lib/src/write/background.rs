//! Background write-back. It bounds what a killed process loses to about a second, and lets other
//! hosts follow a log. See invariant 31 (background write-back).
//!
//! One task makes a *cut* through all written files at intervals. A client that dies with its program
//! also makes one when that program pauses after writing a log, and commits each cut in order.

use std::cell::Cell;
use std::cmp::Reverse;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::TruncateEpoch;
use bb_runtime::{Instant, Rt};

use super::Writer;
use crate::client::Client;
use crate::error::Result;
use crate::file::inode::{Inode, SealedGroup};

/// The interval between two cuts.
const INTERVAL: Duration = Duration::from_millis(500);
/// A program has paused if it writes nothing for this long. The cut follows within twice this time.
const PAUSE: Duration = Duration::from_millis(15);
/// More buffered data than this is no log.
const LOG_BYTES_MAX: u32 = 64 << 10;
/// The commits of a cut wait no longer for each other, so that a file whose server is down does not
/// hold up the others.
const ORDER_WAIT_MAX: Duration = Duration::from_millis(600);

/// The state of a file's background write-back.
#[derive(Default)]
pub(crate) struct Background {
    has_task: Cell<bool>,
    /// True if a group has filled up since the last cut.
    pub has_filled_group: Cell<bool>,
    /// True while the size and mtime are in flight. A close or a change of times must not overtake
    /// them.
    pub is_sending: Cell<bool>,
}

/// The place of a written file in the cuts.
#[derive(Default)]
pub(crate) struct CutState {
    /// The numbers of the first write in the open group, and of the latest write.
    first_write: Cell<u64>,
    last_write: Cell<u64>,
    /// The truncate epoch and the end of the data at the last cut.
    end_at_cut: Cell<Option<(TruncateEpoch, u64)>>,
}

/// The state that all files of a client share.
#[derive(Default)]
pub(super) struct Cuts {
    has_task: Cell<bool>,
    /// Numbers the writes to all files.
    writes: Cell<u64>,
    outlives_programs: Cell<bool>,
}

impl Client {
    /// Declares that this client keeps running when the programs that write through it are killed. It
    /// then sends their logs no earlier than other data, and in any order.
    #[doc(hidden)]
    pub fn set_outlives_programs(&self) {
        self.inner.writer.cuts.outlives_programs.set(true);
    }
}

/// A file's part of a cut.
struct Part {
    inode: Rc<Inode>,
    /// The numbers of its first and last buffered write.
    first: u64,
    last: u64,
    bytes: u32,
    /// A bulk writer seals its older data itself.
    is_bulk: bool,
}

impl Part {
    fn of(inode: &Rc<Inode>) -> Self {
        let state = inode.cut_state();
        let is_same_epoch =
            state.end_at_cut.get().is_none_or(|(epoch, _)| epoch == inode.epoch.get());
        Self {
            inode: inode.clone(),
            first: state.first_write.get(),
            last: state.last_write.get(),
            bytes: inode.open_group.borrow().as_ref().map_or(0, |open| open.packer.used()),
            is_bulk: inode.background.has_filled_group.take() && is_same_epoch,
        }
    }
}

/// Puts the parts of a cut in the order of their commits. Bulk writers come first, and the others in
/// the order of their writes. If those were interleaved, the larger part comes first, because an index
/// or a log is smaller than the data that it describes.
fn sort(parts: &mut [Part]) {
    parts.sort_by_key(|part| (!part.is_bulk, part.first));
    let mut start = parts.partition_point(|part| part.is_bulk);
    while let Some(first) = parts.get(start) {
        let mut last = first.last;
        let is_interleaved = |part: &&Part| {
            let overlaps = part.first <= last;
            last = last.max(part.last);
            overlaps
        };
        let end = start + parts[start..].iter().take_while(is_interleaved).count().max(1);
        parts[start..end].sort_by_key(|part| Reverse(part.bytes));
        start = end;
    }
}

impl Inode {
    fn cut_state(&self) -> &CutState {
        self.cut_state.get_or_init(Box::default)
    }

    pub(super) fn note_seal(&self) {
        self.cut_state().first_write.set(0);
    }

    fn has_buffered_log(&self) -> bool {
        let open = self.open_group.borrow();
        open.as_ref()
            .is_some_and(|open| open.packer.used() <= LOG_BYTES_MAX && open.packer.is_one_range())
            && !self.background.has_filled_group.get()
    }

    /// Lets the commits proceed that wait for other files. A call or another client needs them.
    pub(super) fn release_commits(&self) {
        let held = self.groups.borrow().iter().filter(|group| group.is_held.take()).count();
        if held > 0 {
            self.progress.notify_all();
        }
    }
}

impl Writer {
    /// See [`Client::set_outlives_programs`].
    pub fn outlives_programs(&self) -> bool {
        self.cuts.outlives_programs.get()
    }

    /// Makes sure that the write that is being buffered is sent without a further call.
    pub(super) fn plan_write_back(self: &Rc<Self>, inode: &Inode) {
        let number = self.cuts.writes.get() + 1;
        self.cuts.writes.set(number);
        inode.cut_state().last_write.set(number);
        if inode.cut_state().first_write.get() == 0 {
            inode.cut_state().first_write.set(number);
        }
        if !self.cuts.has_task.replace(true) {
            self.rpc.rt().spawn(make_cuts(Rc::downgrade(self), self.rpc.rt().clone()));
        }
    }

    /// Seals the buffered writes of these files, and commits them.
    async fn cut(self: &Rc<Self>, files: &[Rc<Inode>]) {
        let mut parts: Vec<Part> = files.iter().map(Part::of).collect();
        let is_ordered = !self.outlives_programs();
        // A bulk writer keeps its full groups, unless a later write to another file is cut.
        let newest = parts.iter().filter(|part| is_ordered && !part.is_bulk && part.bytes > 0);
        let newest = newest.map(|part| part.last).max().unwrap_or(0);
        sort(&mut parts);
        let mut sealed = Vec::new();
        for part in &parts {
            let inode = &part.inode;
            let is_earlier = part.first < newest;
            let is_stuck = inode.background.has_task.get() && !self.has_slot(inode);
            let earlier_groups = inode.groups.borrow().len();
            let seals = (!part.is_bulk || is_earlier) && !is_stuck;
            if seals {
                self.seal(inode);
            }
            let groups = inode.groups.borrow().clone();
            if let Some(new) = groups.get(earlier_groups) {
                new.is_held.set(is_ordered && !part.is_bulk && !sealed.is_empty());
            }
            sealed.push((inode, groups));
            self.start_sending(inode, seals);
        }
        if newest > 0 && parts.len() > 1 {
            let deadline = self.rpc.rt().now() + ORDER_WAIT_MAX;
            for (inode, groups) in sealed {
                inode.release_commits();
                self.await_commits(inode, &groups, deadline).await;
            }
        } else {
            parts.iter().for_each(|part| part.inode.release_commits());
        }
    }

    async fn await_commits(&self, inode: &Inode, groups: &[Rc<SealedGroup>], deadline: Instant) {
        loop {
            let progress = inode.progress.notified();
            let now = self.rpc.rt().now();
            if now >= deadline
                || groups.iter().all(|group| group.resolved.get() || group.failed.get())
            {
                return;
            }
            // The next iteration notices the deadline.
            let _ = self.rpc.rt().timeout(deadline.since(now), progress).await;
        }
    }

    /// Reports the size and mtime after the commits. The next fsync or close reports an error.
    fn start_sending(self: &Rc<Self>, inode: &Rc<Inode>, is_all_sealed: bool) {
        let now = (inode.epoch.get(), inode.unacked_end.get());
        let before = inode.cut_state().end_at_cut.replace(Some(now));
        if inode.check().is_err() || inode.background.has_task.replace(true) {
            return;
        }
        let end = if is_all_sealed { Some(now) } else { before };
        let end = end.filter(|(epoch, _)| *epoch == now.0).map_or(0, |(_, end)| end);
        let writer = self.clone();
        let inode = inode.clone();
        self.rpc.rt().spawn(async move {
            // A truncate may have come first.
            if inode.epoch.get() == now.0 {
                let _ = writer.send_sealed(&inode, end).await;
            }
            inode.background.has_task.set(false);
        });
    }

    /// Waits for the sealed groups, and then raises the size to `end`.
    pub async fn send_sealed(&self, inode: &Rc<Inode>, end: u64) -> Result<()> {
        let epoch = inode.epoch.get();
        self.wait_for_sealed(inode).await?;
        // A size that included later writes would show their place as zeros.
        let end = end.min(inode.unacked_end.get());
        let opens = inode.opens.borrow().clone();
        let is_due = (end > inode.size_acknowledged.get() || inode.mtime_ns.get() != 0)
            && epoch == inode.epoch.get()
            && !opens.iter().any(|open| open.closing.get());
        if !is_due || opens.is_empty() {
            return Ok(());
        }
        inode.background.is_sending.set(true);
        let mtime_ns = inode.committed_mtime();
        let sent = self.files.update_size(inode, end, false).await;
        if sent.is_ok() {
            inode.mtime_acknowledged(mtime_ns);
        }
        // The request names an open, and revives it if a close has overtaken the request.
        for opened in &opens {
            if !inode.opens.borrow().iter().any(|open| Rc::ptr_eq(open, opened)) {
                self.files.clone().close_in_background(inode, opened, 0).await;
            }
        }
        inode.background.is_sending.set(false);
        inode.progress.notify_all();
        sent.map(drop)
    }
}

/// Makes cuts until no file has unsent writes.
async fn make_cuts(writer: Weak<Writer>, rt: Rt) {
    let mut due = rt.now() + INTERVAL;
    let mut seen_writes = 0;
    // The number of writes at the last look for a log.
    let mut examined_writes = 0;
    loop {
        let Some(is_ordered) = writer.upgrade().map(|writer| !writer.outlives_programs()) else {
            return;
        };
        rt.sleep(if is_ordered { PAUSE } else { INTERVAL }).await;
        let Some(writer) = writer.upgrade() else { return };
        debug_assert!(writer.cuts.has_task.get(), "one task makes the cuts");
        let writes = writer.cuts.writes.get();
        let has_paused = std::mem::replace(&mut seen_writes, writes) == writes;
        let is_due = rt.now() >= due;
        let is_new_pause = has_paused && std::mem::replace(&mut examined_writes, writes) != writes;
        if !is_due && !is_new_pause {
            continue;
        }
        let files = writer
            .inodes
            .select(|inode| inode.has_unsent_writes() && !inode.opens.borrow().is_empty());
        // The next fsync or close reports an error.
        if files.iter().all(|inode| inode.check().is_err()) {
            return writer.cuts.has_task.set(false);
        }
        if is_due || files.iter().any(|inode| inode.has_buffered_log()) {
            due = rt.now() + INTERVAL;
            writer.cut(&files).await;
        }
    }
}
