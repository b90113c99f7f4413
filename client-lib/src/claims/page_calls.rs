//! The calls of a [`PageCache`]. Each tells the holder of pages that the cache is about to have.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::{ClaimMode, WHOLE_FILE};

use super::gate::WritePass;
use super::holder::{Holder, Need, Phase, broken_claim};
use super::pages::PageCache;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::InodeOpen;

/// If a write through the cache waits for longer, its own lock on a page is probably the cause.
const LOCKED_WRITE_TIME: Duration = Duration::from_millis(100);

/// Permits one [read of pages](File::read_pages).
pub struct Fill {
    /// `None` if the file has no coherent open.
    holder: Option<Rc<Holder>>,
    range: Range<u64>,
}

impl Fill {
    fn begin(holder: Option<Rc<Holder>>, range: Range<u64>) -> Self {
        holder
            .iter()
            .for_each(|holder| holder.claims.borrow_mut().pages.filling.push(range.clone()));
        Self { holder, range }
    }
}

impl Drop for Fill {
    fn drop(&mut self) {
        let Some(holder) = &self.holder else { return };
        let pages = &mut holder.claims.borrow_mut().pages;
        if let Some(at) = pages.filling.iter().position(|range| *range == self.range) {
            pages.filling.swap_remove(at);
        }
        pages.filled_at = holder.rt.cached_now();
    }
}

impl InodeOpen {
    /// True if a mapping of this open can change pages, of which the client learns only later.
    fn is_mappable(&self) -> bool {
        self.is_coherent && self.flags & libc::O_ACCMODE == libc::O_RDWR && !self.closing.get()
    }
}

impl Holder {
    fn forget_pages(&self, range: &Range<u64>) {
        if self.claims.borrow_mut().pages.forget(range) {
            self.changed.notify_all();
        }
    }

    /// Adds the pages of `range` in a file of `size` bytes, unless that needs the primary.
    fn try_add_pages(&self, range: &Range<u64>, is_exclusive: bool, size: u64) -> bool {
        let now = self.rt.now();
        let is_readable = self.may_read(range, size);
        let mut claims = self.claims.borrow_mut();
        if !is_readable || is_exclusive && !claims.is_exclusive(range) {
            return false;
        }
        if claims.pages.is_empty() {
            // The holder's task now has to check the term.
            self.changed.notify_all();
        }
        claims.add_pages(range, is_exclusive, now);
        true
    }
}

impl File {
    /// Puts a cache above this client under the file's claims. Call it for each open of the file.
    pub fn attach_pages(&self, cache: impl FnOnce() -> Rc<dyn PageCache>) {
        self.current().inode.page_cache.borrow_mut().get_or_insert_with(cache);
    }

    /// Returns true if the cache may keep the pages and the size that it has, because any writer
    /// elsewhere has to recall them first.
    pub fn adopt_pages(&self) -> bool {
        if let Some(local) = self.local.as_ref().filter(|local| local.ordinary().is_none()) {
            return local.note_pages();
        }
        let inode = &self.current().inode;
        let holder = inode.holder.borrow();
        holder.as_ref().is_some_and(|holder| holder.try_add_pages(&WHOLE_FILE, false, inode.size()))
    }

    /// False if the cache may have pages that lack another client's writes, so that a lock or an fsync
    /// has to drop them.
    pub fn are_pages_claimed(&self) -> bool {
        let file = self.current();
        let holder = file.inode.holder.borrow();
        let are_claimed = |holder: &Rc<Holder>| holder.claims.borrow().pages.are_claimed();
        file.local.is_some() || file.opened.is_coherent && holder.as_ref().is_none_or(are_claimed)
    }

    /// True if the cache may have claimed pages in `range`.
    pub fn has_pages(&self, range: &Range<u64>) -> bool {
        let holder = self.current().inode.holder.borrow();
        holder.as_ref().is_some_and(|holder| holder.claims.borrow().pages.overlaps(range))
    }

    /// Claims whole pages that the cache has locked in order to read them. The claim is exclusive if
    /// any open could change them through a mapping. The file's size is current afterwards.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn claim_pages(&self, range: Range<u64>) -> Result<Fill> {
        let file = match &self.local {
            Some(local) if self.opened.is_read_only() => {
                Box::pin(local.successor_for_pages()).await?
            }
            _ => Some(self.on_server().await?),
        };
        let Some(File { client, inode, opened: own, .. }) = file else {
            return Ok(Fill::begin(None, range));
        };
        let deadline = client.inner.rpc.deadline();
        loop {
            let mappable = inode.opens.borrow().iter().find(|open| open.is_mappable()).cloned();
            let is_exclusive = mappable.is_some();
            let own = own.is_coherent.then(|| own.clone());
            let is_read_only = own.as_ref().is_none_or(|own| own.is_read_only()) && !is_exclusive;
            let Some(opened) = mappable.or(own).or_else(|| inode.coherent_open()) else {
                return Ok(Fill::begin(None, range));
            };
            let holder = client.inner.holders.holder_of(inode, &opened);
            if !Mutant::AwaitLockedPage.is_active() {
                holder.forget_pages(&range);
            }
            if !holder.try_add_pages(&range, is_exclusive, inode.size()) {
                let mode = if is_exclusive { ClaimMode::Write } else { ClaimMode::Read };
                let need = Need {
                    mode: Some(mode),
                    range: range.clone(),
                    is_read_only,
                    is_for_pages: true,
                };
                let granted =
                    Box::pin(client.inner.holders.await_want(inode, &holder, need, deadline)).await;
                if granted.transpose()?.is_none() {
                    continue;
                }
            }
            return Ok(Fill::begin(Some(holder), range));
        }
    }

    /// Lets the write-back of `range` go ahead of a recall, which is waiting for it. Keep the result
    /// until the write has returned.
    ///
    /// # Errors
    /// `EIO` if the pages have lost their claim. The write would undo those of another client.
    pub fn pass_write_back(&self, range: &Range<u64>) -> Result<Option<WritePass>> {
        let Self { inode, opened, .. } = self.current();
        if !opened.is_coherent {
            return Ok(None);
        }
        let holder = inode.holder.borrow().clone();
        let error = match holder {
            Some(holder) if holder.phase() == Phase::Broken => broken_claim(),
            Some(holder) if holder.claims.borrow().pages.is_exclusive(range) => {
                let mut claims = holder.claims.borrow_mut();
                claims.pages.written_at = holder.rt.now();
                return Ok(Some(claims.force_pass(range)));
            }
            _ => Error::errno_of(
                libc::EIO,
                "the kernel has written back a mapped page after another client took it over; the \
                 changes in that page were discarded",
            ),
        };
        inode.fail(error.clone());
        Err(error)
    }

    /// Claims a write through the cache, which has copied `range` into its pages of `page_bytes`, and
    /// may have locked them. Keep the result until the write has returned.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn pass_cached_write(
        &self,
        range: &Range<u64>,
        page_bytes: u64,
    ) -> Result<Option<WritePass>> {
        let whole = range.start.next_multiple_of(page_bytes)..range.end - range.end % page_bytes;
        // The cache does not keep a page that it has only partly.
        let file = if whole.is_empty() { self.current() } else { self.on_server().await? };
        if !file.opened.is_coherent {
            return Ok(None);
        }
        let touched =
            range.start - range.start % page_bytes..range.end.next_multiple_of(page_bytes);
        let holder = file.holder();
        let has_waited = holder.try_write(range).is_none();
        if has_waited {
            // The open of this writer has dropped the pages of readers.
            holder.claims.borrow_mut().pages.forget_shared(&touched);
        }
        let mut claim = pin!(file.claim_write(range.clone()));
        let _hold = loop {
            if let Ok(hold) = holder.rt.timeout(LOCKED_WRITE_TIME, &mut claim).await {
                break hold?;
            }
            // If such a page is dirty after all, its write-back fails.
            let holder = file.holder();
            let outdated: Vec<_> = holder.claims.borrow().pages.outdated_within(&touched).collect();
            outdated.iter().for_each(|range| holder.forget_pages(range));
        };
        let holder = file.holder();
        let mut claims = holder.claims.borrow_mut();
        if !whole.is_empty() {
            let was_outdated = claims.pages.forget(&whole);
            claims.add_pages(&whole, true, holder.rt.now());
            // The cache may have read the old bytes again meanwhile.
            if has_waited || was_outdated {
                claims.pages.outdate(&whole);
            }
            holder.changed.notify_all();
        }
        Ok(Some(claims.force_pass(range)))
    }

    /// Starts to drop the pages of the local open that this open replaces, if it `has_pages`.
    pub(crate) fn take_over_pages(&self, cache: Rc<dyn PageCache>, has_pages: bool) {
        self.attach_pages(|| cache);
        if has_pages && self.opened.is_coherent {
            let holder = self.holder();
            let mut claims = holder.claims.borrow_mut();
            claims.add_pages(&WHOLE_FILE, false, holder.rt.now());
            claims.pages.outdate(&WHOLE_FILE);
            drop(claims);
            self.client.inner.holders.serve_holder(&self.inode, &holder);
        }
    }

    pub(crate) fn has_page_cache(&self) -> bool {
        self.current().inode.page_cache.borrow().is_some()
    }

    pub(crate) fn has_outdated_pages(&self) -> bool {
        self.inode.holder.borrow().as_ref().is_some_and(|holder| holder.has_outdated_pages())
    }

    pub(crate) async fn await_dropped_pages(&self) {
        let holder = self.inode.holder.borrow().clone();
        if let Some(holder) = holder {
            holder.await_dropped_pages().await;
        }
    }
}
