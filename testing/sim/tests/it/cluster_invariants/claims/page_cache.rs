//! A model of the kernel's page cache above a mount, with the locks of its pages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::{Rc, Weak};

use bb_client::{File, PageCache};
use bb_runtime::Rt;
use bb_runtime::sync::{Permit, Semaphore};
use futures_util::future::LocalBoxFuture;

use super::failed;

pub const PAGE_BYTES: u64 = 4096;
/// A fault reads up to this many pages.
const READAHEAD_PAGES: u64 = 3;

struct Page {
    bytes: Vec<u8>,
    is_dirty: bool,
}

/// The pages of one file on one host.
pub struct Mapping {
    rt: Rt,
    pub file: File,
    pages: RefCell<BTreeMap<u64, Page>>,
    locks: RefCell<BTreeMap<u64, Semaphore>>,
    /// The number of faults that have read pages.
    pub fills: Cell<u32>,
}

struct Notifier(Weak<Mapping>);

impl PageCache for Notifier {
    fn drop_pages(&self, ranges: Vec<Range<u64>>) -> LocalBoxFuture<'static, ()> {
        let Some(mapping) = self.0.upgrade() else { return Box::pin(async {}) };
        // Like a system call, it goes on even if its caller no longer waits.
        let task = mapping.rt.clone().spawn(async move {
            for range in ranges {
                mapping.evict(range).await;
            }
        });
        Box::pin(async { _ = task.await })
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a small offset")
}

impl Mapping {
    pub fn new(rt: &Rt, file: File) -> Rc<Self> {
        let mapping = Rc::new(Self {
            rt: rt.clone(),
            file,
            pages: RefCell::default(),
            locks: RefCell::default(),
            fills: Cell::new(0),
        });
        mapping.file.attach_pages(|| Rc::new(Notifier(Rc::downgrade(&mapping))));
        mapping
    }

    fn lock_of(&self, number: u64) -> Semaphore {
        self.locks.borrow_mut().entry(number).or_insert_with(|| Semaphore::new(1)).clone()
    }

    fn has(&self, number: u64) -> bool {
        self.pages.borrow().contains_key(&number)
    }

    /// Writes back and drops the pages that overlap `range`.
    pub async fn evict(&self, range: Range<u64>) {
        let numbers = range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES);
        let known = Vec::from_iter(self.locks.borrow().range(numbers).map(|(number, _)| *number));
        for number in known {
            let _lock = self.lock_of(number).acquire(1).await;
            let page = self.pages.borrow_mut().remove(&number);
            if let Some(page) = page.filter(|page| page.is_dirty) {
                // The next fsync reports an error.
                let _ = self.write_back(number, &page).await;
            }
        }
    }

    async fn write_back(&self, number: u64, page: &Page) -> bb_client::Result<()> {
        let start = number * PAGE_BYTES;
        let len = self.file.size_hint().saturating_sub(start).min(PAGE_BYTES);
        let _pass = self.file.pass_write_back(&(start..start + len))?;
        self.file.pwrite(&page.bytes[..index(len)], start).await.map(drop)
    }

    /// Reads a missing page, and those after it that are missing and not locked.
    async fn fault(&self, first: u64) -> Result<(), String> {
        let mut locks: Vec<Permit> = vec![self.lock_of(first).acquire(1).await];
        if self.has(first) {
            return Ok(());
        }
        let ahead =
            first + 1..(first + READAHEAD_PAGES).min(self.file.size_hint().div_ceil(PAGE_BYTES));
        let missing = ahead.take_while(|number| !self.has(*number));
        locks.extend(missing.map_while(|number| self.lock_of(number).try_acquire(1)));
        let start = first * PAGE_BYTES;
        let len = locks.len() as u64 * PAGE_BYTES;
        let fill = self.file.claim_pages(start..start + len).await.map_err(failed)?;
        let mut buffer = vec![0; index(len)];
        let read = self.file.read_pages(fill, &mut buffer, start).await;
        let (read_len, mut loans) = read.map_err(failed)?;
        let mut bytes: Vec<u8> =
            loans.gather(&buffer[..read_len]).iter().flat_map(|part| part.to_vec()).collect();
        bytes.resize(index(len), 0);
        self.fills.update(|fills| fills + 1);
        for (number, bytes) in (first..).zip(bytes.chunks(index(PAGE_BYTES))) {
            self.pages.borrow_mut().insert(number, Page { bytes: bytes.to_vec(), is_dirty: false });
        }
        Ok(())
    }

    /// Calls `access` with the page of `offset`, and the position in it.
    async fn touch<T>(
        &self,
        offset: u64,
        access: impl FnOnce(&mut Page, usize) -> T,
    ) -> Result<T, String> {
        let number = offset / PAGE_BYTES;
        loop {
            if let Some(page) = self.pages.borrow_mut().get_mut(&number) {
                return Ok(access(page, index(offset % PAGE_BYTES)));
            }
            self.fault(number).await?;
        }
    }

    pub async fn load(&self, offset: u64) -> Result<u8, String> {
        self.touch(offset, |page, at| page.bytes[at]).await
    }

    /// Adds 1 to a byte atomically, and returns its new value.
    pub async fn increment(&self, offset: u64) -> Result<u8, String> {
        self.touch(offset, |page, at| {
            page.is_dirty = true;
            page.bytes[at] += 1;
            page.bytes[at]
        })
        .await
    }
}
