//! Claims on byte ranges, which make all opens of a file behave as on a local file system. See
//! invariants 27 (claims) and 28 (readers and pages), and decision 74.
//!
//! A coherent open buffers a write only under an exclusive claim, and uses its caches only under an
//! exclusive or a shared one. For any other read, the file's primary first recalls the writes of
//! other clients.
//!
//! | module | purpose |
//! |---|---|
//! | `holder` | the claims on one file, and the calls that use them |
//! | `exchange` | the requests for claims, and their replies |
//! | `tasks` | sending those, renewals, and the commits that recalls need |
//! | `parking` | one watch for many idle readers |
//! | `pages`, `page_calls` | a page cache above the client, which falls under the claims |
//! | `lifetime` | the claims that an open brings, and those that a close or an exit ends |
//! | `gate` | writes that another thread has already answered |
//! | `series` | predicting the next writes |

mod exchange;
mod gate;
mod holder;
mod lifetime;
mod page_calls;
mod pages;
mod parking;
mod series;
mod tasks;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::Fid;
use bb_proto::meta::{CLAIM_SILENCE, ClaimMode, WHOLE_FILE, Witness};
use bb_runtime::Instant;

use self::holder::{Need, Phase, Want};
use self::parking::Parked;
use crate::client::Client;
use crate::connection::rpc::Rpc;
use crate::error::Result;
use crate::file::File;
use crate::file::inode::{Inode, InodeOpen};
use crate::file::table::InodeTable;
use crate::open_files::OpenFiles;
use crate::waiting::Cause;
use crate::write::Writer;

pub use self::gate::{WriteGate, WritePass};
pub(crate) use self::holder::{Hold, Holder, Standing, broken_claim};
pub(crate) use self::lifetime::Closing;
pub use self::page_calls::Fill;
pub use self::pages::PageCache;
pub(crate) use self::series::Series;

/// The interval at which a waiting call reports its wait.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// A byte beyond every size. A check of it confirms the size.
const BEYOND_THE_END: Range<u64> = u64::MAX - 1..u64::MAX;

/// Requests, renews and releases the claims of one client.
pub(crate) struct Holders {
    rpc: Rpc,
    inodes: Rc<InodeTable>,
    files: Rc<OpenFiles>,
    writer: Rc<Writer>,
    sequence: Cell<u64>,
    witness: Cell<Witness>,
    /// Each watch that waits at a server has a clone.
    waiting_watches: Rc<()>,
    /// The files whose open has brought a claim, with its time, until their holders have tasks.
    unserved: RefCell<Vec<(Weak<Inode>, Instant)>>,
    parked: Parked,
}

impl Holders {
    pub fn new(
        rpc: &Rpc,
        inodes: &Rc<InodeTable>,
        files: &Rc<OpenFiles>,
        writer: &Rc<Writer>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            inodes: inodes.clone(),
            files: files.clone(),
            writer: writer.clone(),
            sequence: Cell::new(0),
            witness: Cell::default(),
            waiting_watches: Rc::default(),
            unserved: RefCell::default(),
            parked: Parked::default(),
        }
    }

    /// Records that the client is running, and waits for another that may be dead.
    pub fn note_refusal(&self, now: Instant) {
        let mut witness = self.witness.get();
        witness.note_refusal(now.since(Instant::ZERO));
        self.witness.set(witness);
    }

    fn break_after(&self, now: Instant) -> Option<Duration> {
        if bb_mutants::Mutant::BreakWithoutWaiting.is_active() {
            return Some(CLAIM_SILENCE);
        }
        self.witness.get().break_after(now.since(Instant::ZERO))
    }

    fn next_sequence(&self) -> u64 {
        self.sequence.update(|sequence| sequence + 1);
        self.sequence.get()
    }
}

impl Client {
    /// Chooses whether all later opens of this client and its clones are coherent. A read
    /// through such an open sees every write that has returned through another, on any client. The
    /// later of two writes wins, and the size counts both.
    pub fn set_coherent(&self, is_coherent: bool) {
        self.inner.namespace.set_asks_for_claims(is_coherent);
    }

    /// Like [`File::await_size`], for any coherent open that this client has of a file.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    pub async fn await_size(&self, fid: Fid) -> Result<()> {
        let Some(inode) = self.inner.inodes.borrow().get(&fid).cloned() else { return Ok(()) };
        let Some(opened) = inode.coherent_open() else { return Ok(()) };
        self.inner.holders.check_writers(&inode, &opened, BEYOND_THE_END).await
    }
}

impl InodeOpen {
    fn is_read_only(&self) -> bool {
        self.flags & libc::O_ACCMODE == libc::O_RDONLY
    }

    /// True if the open writes, and claims the bytes of its writes.
    fn claims_writes(&self) -> bool {
        self.is_coherent && !self.is_read_only()
    }
}

impl Inode {
    /// A coherent open that is not being closed. It prefers one that writes.
    fn coherent_open(&self) -> Option<Rc<InodeOpen>> {
        let opens = self.opens.borrow();
        let coherent = opens.iter().filter(|open| open.is_coherent && !open.closing.get());
        coherent.max_by_key(|open| open.claims_writes()).cloned()
    }

    /// True if no other client can have changed `range` since this one claimed it.
    fn may_read(&self, range: &Range<u64>) -> bool {
        self.holder.borrow().as_ref().is_some_and(|holder| holder.may_read(range, self.size()))
    }
}

/// Takes a want from its holder when the call returns or is dropped.
struct Waiting<'a> {
    holder: &'a Holder,
    want: Rc<Want>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.holder.claims.borrow_mut().wants.retain(|want| !Rc::ptr_eq(want, &self.want));
    }
}

impl Holders {
    /// Waits until the primary has granted a want. Returns `None` if the holder ends first.
    async fn await_want(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        holder: &Rc<Holder>,
        need: Need,
        deadline: Instant,
    ) -> Option<Result<Option<Hold>>> {
        let want = Rc::new(Want {
            need,
            began_at: self.rpc.rt().now(),
            ticket: Cell::new(0),
            outcome: RefCell::default(),
        });
        {
            let mut claims = holder.claims.borrow_mut();
            claims.may_write |= !want.need.is_read_only && claims.phase == Phase::Active;
            claims.wants.push(want.clone());
            claims.is_due = true;
        }
        let waiting = Waiting { holder, want };
        self.serve_holder(inode, holder);
        loop {
            let outcome = waiting.want.outcome.take();
            if outcome.is_some() || holder.phase() == Phase::Ended {
                return outcome;
            }
            if self.rpc.is_overdue(deadline) {
                return Some(Err(self.rpc.timed_out()));
            }
            if waiting.want.ticket.get() != 0 {
                let cause =
                    Cause::Repeating("another client of the file has yet to release its claims");
                self.rpc.waiting(self.rpc.wait_until(deadline), cause);
            }
            // The next iteration reports a timeout.
            let _ = self.rpc.rt().timeout(NOTICE_INTERVAL, holder.answered.notified()).await;
        }
    }

    /// Asks the primary whether a holder's claims are unbroken. Its standing then tells.
    pub async fn confirm_claims(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        holder: &Rc<Holder>,
        deadline: Instant,
    ) -> Result<()> {
        let need = Need { mode: None, range: WHOLE_FILE, is_read_only: false, is_for_pages: false };
        self.await_want(inode, holder, need, deadline).await.transpose().map(drop)
    }

    /// The file's holder, which this call starts for `opened` if there is none.
    fn holder_of(&self, inode: &Inode, opened: &InodeOpen) -> Rc<Holder> {
        let start = || {
            // The commit that closes a writer also ends the holder with its id.
            let is_named = opened.claims_writes() && !opened.closing.get();
            let id = if is_named { opened.open_id.get() } else { self.rpc.rt().random_u64() };
            Holder::new(id, self.rpc.rt(), opened.capability.get())
        };
        inode.holder.borrow_mut().get_or_insert_with(start).clone()
    }

    /// Waits until the primary has granted a need of `opened`.
    async fn ask(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        opened: &InodeOpen,
        need: Need,
    ) -> Result<Option<Hold>> {
        let deadline = self.rpc.deadline();
        loop {
            let holder = self.holder_of(inode, opened);
            if let Some(outcome) = self.await_want(inode, &holder, need.clone(), deadline).await {
                return outcome;
            }
        }
    }

    /// Waits until other clients have committed their writes to `range`.
    async fn check_writers(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        opened: &InodeOpen,
        range: Range<u64>,
    ) -> Result<()> {
        if range.is_empty() || inode.may_read(&range) {
            return Ok(());
        }
        // A reader asks for the size again and again, so it takes a claim if the file has no writer.
        let mode = if opened.is_read_only() { ClaimMode::Read } else { ClaimMode::Check };
        Box::pin(self.ask(inode, opened, Need::of(opened, mode, range))).await.map(drop)
    }
}

impl File {
    /// True if this open is [coherent](Client::set_coherent).
    pub fn is_coherent(&self) -> bool {
        self.current().opened.is_coherent
    }

    /// For a coherent open, the gate from which a write needs a pass if its success is
    /// [reported in advance](Self::acknowledgeable_end). Fetch it again after each write.
    pub fn write_gate(&self) -> Option<WriteGate> {
        let file = self.current();
        let holder = file.inode.holder.borrow();
        file.opened
            .is_coherent
            .then(|| holder.as_ref().map(|holder| holder.gate()).unwrap_or_default())
    }

    /// Waits until the size that a stat reports counts the writes of other clients. It returns at
    /// once unless the open is coherent and the file has another writer.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    pub async fn await_size(&self) -> Result<()> {
        self.current().check_writers(BEYOND_THE_END).await
    }

    /// Waits until other clients have committed all their writes, if the open is coherent.
    ///
    /// # Errors
    /// [`Error`](crate::Error).
    #[doc(hidden)]
    pub async fn await_all_writes(&self) -> Result<()> {
        self.current().check_writers(WHOLE_FILE).await
    }

    fn holder(&self) -> Rc<Holder> {
        self.client.inner.holders.holder_of(&self.inode, &self.opened)
    }

    async fn ask(&self, mode: ClaimMode, range: &Range<u64>) -> Result<Option<Hold>> {
        let need = Need::of(&self.opened, mode, range.clone());
        self.client.inner.holders.ask(&self.inode, &self.opened, need).await
    }

    /// Claims the bytes of a write, which may be buffered while the result lives.
    pub(crate) async fn claim_write(&self, range: Range<u64>) -> Result<Option<Hold>> {
        if !self.opened.is_coherent {
            return Ok(None);
        }
        let holder = self.holder();
        let hold = holder.try_write(&range);
        if hold.is_none() || !holder.claims.borrow().is_whole {
            self.predict(&holder, &range, hold.is_some());
        }
        if hold.is_some() { Ok(hold) } else { Box::pin(self.ask(ClaimMode::Write, &range)).await }
    }

    fn predict(&self, holder: &Rc<Holder>, write: &Range<u64>, was_claimed: bool) {
        let mut series = self.series.borrow_mut();
        let series = series.get_or_insert_default();
        if !was_claimed {
            series.note_miss();
        }
        let ahead = series.observe(write);
        if !ahead.is_empty() {
            holder.claims.borrow_mut().ahead.extend(ahead);
            self.client.inner.holders.serve_holder(&self.inode, holder);
        }
    }

    /// Claims the end of the file for an append.
    pub(crate) async fn claim_append(&self) -> Result<Option<Hold>> {
        if !self.opened.is_coherent {
            return Ok(None);
        }
        let hold = self.holder().try_append(self.inode.size());
        if hold.is_some() { Ok(hold) } else { self.ask(ClaimMode::Append, &BEYOND_THE_END).await }
    }

    /// True if a read of `range` must first [await the writers](Self::await_writers).
    pub(crate) fn may_miss_writes(&self, range: &Range<u64>) -> bool {
        self.opened.is_coherent && !range.is_empty() && !self.inode.may_read(range)
    }

    /// Waits until other clients have committed their writes to `range`, and drops the cached
    /// state that would hide them. It may claim the bytes around for later reads.
    pub(crate) async fn await_writers(&self, range: &Range<u64>) -> Result<()> {
        self.ask(ClaimMode::Read, range).await.map(drop)
    }

    /// Like [`Self::await_writers`], for a call that no reads follow.
    pub(crate) async fn check_writers(&self, range: Range<u64>) -> Result<()> {
        if !self.opened.is_coherent {
            return Ok(());
        }
        self.client.inner.holders.check_writers(&self.inode, &self.opened, range).await
    }
}
