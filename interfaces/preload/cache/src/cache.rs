//! Loads, stores and evicts pages, for the program's threads and for the cache's own.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::state::{Job, State};
use crate::{Activity, Host, Key, Result, Settings};

/// With the interval below, dirty data is stored within a second, as the client library does.
const DIRTY_AGE_NS: u64 = 500_000_000;
const WRITE_BACK_INTERVAL: Duration = Duration::from_millis(250);
const JOBS_MAX: usize = 512;
const EBADF: i32 = 9;

pub type Guard<'a> = MutexGuard<'a, State>;

/// The cache that all cached files of a process share.
pub struct Cache {
    pub(crate) settings: Settings,
    pub(crate) host: Box<dyn Host>,
    state: Mutex<State>,
    /// A page is no longer in flight.
    landed: Condvar,
    /// The threads have a job, or the first dirty page to watch.
    work: Condvar,
    /// Counts the calls that may have changed a file without the cache.
    pub(crate) foreign_calls: AtomicU64,
}

impl Cache {
    /// An empty cache. It takes memory and starts its threads as they are needed.
    pub fn new(settings: Settings, host: Box<dyn Host>) -> Self {
        let (state, landed, work, foreign_calls) = Default::default();
        Self { settings, host, state, landed, work, foreign_calls }
    }

    /// Stores all dirty data, and has each file checked at its next use. An error stays with its file.
    pub fn settle(&self) {
        self.foreign_calls.fetch_add(1, Relaxed);
        let mut state = self.lock();
        let mut pages = state.dirty_since(u64::MAX);
        pages.sort_unstable();
        for (key, index) in pages {
            state = self.store(state, key, index);
        }
    }

    pub(crate) fn lock(&self) -> Guard<'_> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn wait<'a>(&self, state: Guard<'a>) -> Guard<'a> {
        self.landed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }

    fn bytes_of(&self, index: u64, part: &Range<usize>) -> Range<u64> {
        let start = index * self.settings.page_bytes as u64;
        start + part.start as u64..start + part.end as u64
    }

    fn evict(&self, state: &mut State, key: Key, index: u64) {
        if let Some(name) = &state.file(key).name {
            let bytes = self.bytes_of(index, &(0..self.settings.page_bytes));
            self.host.note(Activity::Evict, name, self.host.now_ns(), bytes);
        }
        state.remove(key, index);
    }

    /// Forgets all of a file's data that is not dirty.
    pub(crate) fn drop_clean(&self, state: &mut State, key: Key) {
        let file = state.file(key);
        file.version += 1;
        file.pages.values_mut().for_each(|page| page.loaded = None);
        let idle = file.pages.iter().filter(|(_, it)| it.buffer.is_some() && it.dirty.is_empty());
        for index in idle.map(|it| *it.0).collect::<Vec<_>>() {
            self.evict(state, key, index);
        }
    }

    /// Takes one step towards having the page. The caller then looks at the state again.
    pub(crate) fn make_room<'a>(&'a self, mut state: Guard<'a>, key: Key, index: u64) -> Guard<'a> {
        if state.order.len() >= self.settings.pages {
            match state.victim() {
                None => return self.wait(state),
                Some((key, index, true)) => return self.store(state, key, index),
                Some((key, index, false)) => self.evict(&mut state, key, index),
            }
        }
        state.insert(key, index, self.settings.page_bytes);
        state
    }

    /// Writes the dirty data that the page has now. After an error that data is lost, as in the
    /// kernel, and the file reports it.
    pub(crate) fn store<'a>(&'a self, mut state: Guard<'a>, key: Key, index: u64) -> Guard<'a> {
        let (mut buffer, ranges) = loop {
            let Some(page) = state.page(key, index).filter(|it| !it.dirty.is_empty()) else {
                return state;
            };
            match page.buffer.take() {
                Some(buffer) => break (buffer, page.dirty.clone()),
                None => state = self.wait(state),
            }
        };
        let file = state.file(key);
        file.in_flight += 1;
        let (device, name) = (file.device(|access| access.writes), file.name.clone());
        drop(state);
        let result = ranges.iter().try_for_each(|range| {
            let (start_ns, bytes) = (self.host.now_ns(), self.bytes_of(index, range));
            device.as_ref().ok_or(EBADF)?.write_at(&buffer.bytes()[range.clone()], bytes.start)?;
            name.as_ref().inspect(|name| self.host.note(Activity::Store, name, start_ns, bytes));
            Ok(())
        });
        drop(device);
        let mut state = self.lock();
        state.dirty_pages -= 1;
        let file = state.file(key);
        (file.in_flight, file.has_stored, file.error) =
            (file.in_flight - 1, true, file.error.or(result.err()));
        file.dirty.remove(&index);
        if let Some(last) = ranges.last() {
            file.stamp.size = file.stamp.size.max(self.bytes_of(index, last).end);
        }
        if let Some(page) = file.pages.get_mut(&index) {
            (page.buffer, page.loaded) = (Some(buffer), page.loaded.filter(|_| result.is_ok()));
            page.dirty.clear();
        }
        self.landed.notify_all();
        state
    }

    /// Reads a page that exists, and is neither dirty nor in flight.
    pub(crate) fn load<'a>(
        &'a self,
        mut state: Guard<'a>,
        (key, index): (Key, u64),
        activity: Activity,
    ) -> (Guard<'a>, Result<()>) {
        let Some(mut buffer) = state.page(key, index).and_then(|page| page.buffer.take()) else {
            return (state, Ok(()));
        };
        let file = state.file(key);
        file.in_flight += 1;
        let (device, name, version) = (file.device(|it| it.reads), file.name.clone(), file.version);
        drop(state);
        let (start_ns, offset) = (self.host.now_ns(), self.bytes_of(index, &(0..0)).start);
        let result = device.ok_or(EBADF).and_then(|device| device.read_at(buffer.bytes(), offset));
        if let (Ok(len), Some(name)) = (result, name) {
            self.host.note(activity, &name, start_ns, self.bytes_of(index, &(0..len)));
        }
        let mut state = self.lock();
        let file = state.file(key);
        file.in_flight -= 1;
        let loaded = result.ok().filter(|_| file.version == version);
        if let Some(page) = file.pages.get_mut(&index) {
            (page.buffer, page.loaded) = (Some(buffer), loaded);
        }
        self.landed.notify_all();
        (state, result.map(drop))
    }

    /// Stores a file's dirty data, and returns its error.
    pub(crate) fn flush<'a>(&'a self, mut state: Guard<'a>, key: Key) -> (Guard<'a>, Result<()>) {
        for index in state.file(key).dirty.keys().copied().collect::<Vec<_>>() {
            state = self.store(state, key, index);
        }
        let error = state.file(key).error;
        (state, error.map_or(Ok(()), Err))
    }

    /// Starts the threads if necessary, and wakes one. Returns false if there is none.
    pub(crate) fn wake(&'static self, state: &mut State) -> bool {
        let start = |_: &u32| self.host.spawn(Box::new(|| self.serve()));
        let count = state.threads.get_or_insert_with(|| {
            (1..=self.settings.threads).take_while(start).last().unwrap_or(0)
        });
        self.work.notify_one();
        *count > 0
    }

    pub(crate) fn submit(&'static self, state: &mut State, job: Job) {
        if state.jobs.len() < JOBS_MAX && !state.jobs.contains(&job) && self.wake(state) {
            state.jobs.push_back(job);
        }
    }

    fn prefetch<'a>(&'a self, mut state: Guard<'a>, key: Key, index: u64) -> Guard<'a> {
        loop {
            let Some(file) = state.files.get(&key).filter(|it| !it.is_bypassed) else {
                return state;
            };
            if file.pages.contains_key(&index) || file.device(|access| access.reads).is_none() {
                return state;
            }
            if state.order.len() < self.settings.pages
                || matches!(state.victim(), Some((.., false)))
            {
                // The reader reports an error when it needs the page.
                return self
                    .load(self.make_room(state, key, index), (key, index), Activity::Prefetch)
                    .0;
            }
            state = self.make_room(state, key, index);
        }
    }

    fn serve(&self) {
        let (mut state, mut next_write_back_ns) = (self.lock(), 0);
        loop {
            let now_ns = self.host.now_ns();
            if now_ns >= next_write_back_ns {
                next_write_back_ns = now_ns + DIRTY_AGE_NS / 4;
                for (key, index) in state.dirty_since(now_ns.saturating_sub(DIRTY_AGE_NS)) {
                    state = self.store(state, key, index);
                }
            }
            state = match state.jobs.pop_front() {
                Some(Job::Prefetch(key, index)) => self.prefetch(state, key, index),
                Some(Job::Store(key, index)) => self.store(state, key, index),
                None if state.dirty_pages == 0 => {
                    self.work.wait(state).unwrap_or_else(PoisonError::into_inner)
                }
                None => {
                    self.work
                        .wait_timeout(state, WRITE_BACK_INTERVAL)
                        .unwrap_or_else(PoisonError::into_inner)
                        .0
                }
            };
        }
    }
}
