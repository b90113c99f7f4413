//! An open file of the program, as the cache sees it.

use std::ffi::CStr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use crate::cache::{Cache, Guard};
use crate::prefetch::Stream;
use crate::state::{Job, State};
use crate::{Activity, Device, Key, Result};

/// How long the cached data of a file is used without a look at its attributes.
const CHECK_INTERVAL_NS: u64 = 1_000_000_000;

/// What a device may do.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    /// It may read.
    pub reads: bool,
    /// It may write.
    pub writes: bool,
}

/// All handles of a file share its pages. The caller checks the access mode.
pub struct Handle {
    cache: &'static Cache,
    key: Key,
    stream: Mutex<Stream>,
    /// The address of its device.
    device: Option<usize>,
}

fn address(device: &Arc<dyn Device>) -> usize {
    Arc::as_ptr(device).addr()
}

impl Handle {
    /// Opens a file. `open` is called unless the file is bypassed. If it gives no device, the file is
    /// bypassed from now on.
    pub fn open(
        cache: &'static Cache,
        key: Key,
        name: &CStr,
        open: impl FnOnce() -> Option<(Arc<dyn Device>, Access)>,
    ) -> Self {
        let mut state = cache.lock();
        let file = state.file(key);
        file.handles += 1;
        let device = (!file.is_bypassed).then(open).flatten();
        let handle = Self {
            cache,
            key,
            stream: Mutex::default(),
            device: device.as_ref().map(|it| address(&it.0)),
        };
        file.devices.extend(device);
        let is_doubtful = file.has_stored || file.stamp.is_recent;
        let is_usable = handle.device.is_some() && handle.check(&mut state, is_doubtful).is_ok();
        state.file(key).name = Some(name.into());
        drop(state);
        if !is_usable {
            handle.bypass(false);
        }
        handle
    }

    /// Compares the file with its stamp, and drops the clean data if they differ or `must_drop`.
    fn check(&self, state: &mut State, must_drop: bool) -> Result<()> {
        let checked = (self.cache.host.now_ns(), self.cache.foreign_calls.load(Relaxed));
        let file = state.file(self.key);
        let Some(now) = file.device(|_| true).map(|it| it.stamp()).transpose()? else {
            return Ok(());
        };
        let (drops, page_bytes) =
            (must_drop || !file.agrees_with(now), self.cache.settings.page_bytes as u64);
        let last_dirty = file.dirty.keys().next_back().and_then(|index| {
            Some(index * page_bytes + file.pages.get(index)?.dirty.last()?.end as u64)
        });
        // Data that was cached under a doubtful stamp stays doubtful.
        let is_recent = now.is_recent || !drops && (file.stamp.is_recent || file.has_stored);
        (file.size, file.stamp) =
            (now.size.max(last_dirty.unwrap_or(0)), crate::Stamp { is_recent, ..now });
        (file.checked, file.has_stored) = (checked, false);
        if drops {
            self.cache.drop_clean(state, self.key);
        }
        Ok(())
    }

    fn check_if_due(&self, state: &mut State, is_due: bool) -> Result<()> {
        let (at_ns, foreign_calls) = state.file(self.key).checked;
        let is_old = self.cache.host.now_ns().saturating_sub(at_ns) > CHECK_INTERVAL_NS;
        if is_due || is_old || foreign_calls != self.cache.foreign_calls.load(Relaxed) {
            self.check(state, false)?;
        }
        Ok(())
    }

    /// The page of an offset, the place in it, and how many of `len` bytes fit there.
    fn locate(&self, offset: u64, len: usize) -> (u64, usize, usize) {
        let page_bytes = self.cache.settings.page_bytes;
        let start = usize::try_from(offset % page_bytes as u64).unwrap_or(0);
        (offset / page_bytes as u64, start, len.min(page_bytes - start))
    }

    fn prefetch(&self, state: &mut State, page: u64, request_end: Option<u64>) {
        let settings = self.cache.settings;
        let count = settings.prefetch_pages.min((settings.pages as u64 - 1) / 2);
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        for index in stream.advance(page, request_end, count) {
            let is_inside = index * (settings.page_bytes as u64) < state.file(self.key).size;
            if is_inside && state.touch(self.key, index).is_none() {
                self.cache.submit(state, Job::Prefetch(self.key, index));
            }
        }
    }

    /// Finishes the start of a bypass, so that a direct transfer comes after the cached writes.
    fn direct(&self, state: Guard<'_>) -> Result<Option<usize>> {
        self.cache.flush(state, self.key).1.map(|()| None)
    }

    /// Reads at `offset`. `None` means that the caller must read the real file.
    ///
    /// # Errors
    /// That of a load.
    pub fn read(&self, out: &mut [u8], offset: u64) -> Result<Option<usize>> {
        let (cache, key) = (self.cache, self.key);
        let mut state = cache.lock();
        let file = state.file(key);
        let (is_bypassed, is_beyond_end) =
            (file.is_bypassed, offset.saturating_add(out.len() as u64) > file.size);
        if is_bypassed {
            return self.direct(state).or(Ok(None));
        }
        self.check_if_due(&mut state, is_beyond_end)?;
        let left =
            usize::try_from(state.file(key).size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let (len, mut done) = (out.len().min(left), 0);
        while done < len {
            let (index, start, count) = self.locate(offset + done as u64, len - done);
            let request_end = (done == 0).then(|| self.locate(offset + len as u64 - 1, 0).0);
            self.prefetch(&mut state, index, request_end);
            loop {
                if state.file(key).is_bypassed {
                    return self.direct(state).or(Ok(None));
                }
                let Some(page) = state.touch(key, index) else {
                    state = cache.make_room(state, key, index);
                    continue;
                };
                if page.read(start, &mut out[done..done + count]) {
                    break;
                } else if page.buffer.is_none() {
                    state = cache.wait(state);
                } else if !page.dirty.is_empty() {
                    state = cache.store(state, key, index);
                } else {
                    let loaded;
                    (state, loaded) = cache.load(state, (key, index), Activity::Load);
                    if let Err(errno) = loaded {
                        return if done == 0 { Err(errno) } else { Ok(Some(done)) };
                    }
                }
            }
            done += count;
        }
        Ok(Some(len))
    }

    /// Writes all of `data` at `offset`. `None` means that the caller must write the real file.
    ///
    /// # Errors
    /// That of an earlier store.
    pub fn write(&self, data: &[u8], offset: u64) -> Result<Option<usize>> {
        let (cache, key, mut done) = (self.cache, self.key, 0);
        let mut state = cache.lock();
        while done < data.len() {
            let file = state.file(key);
            if file.is_bypassed || file.error.is_some() {
                return self.direct(state);
            }
            let (index, start, count) = self.locate(offset + done as u64, data.len() - done);
            let Some(page) = state.touch(key, index) else {
                state = cache.make_room(state, key, index);
                continue;
            };
            let was_clean = page.dirty.is_empty();
            if !page.write(start, &data[done..done + count]) {
                state = if was_clean { cache.wait(state) } else { cache.store(state, key, index) };
                continue;
            }
            // A sequential writer is done with this page.
            let is_full = start + count == cache.settings.page_bytes && page.dirty.len() == 1;
            done += count;
            let file = state.file(key);
            file.size = file.size.max(offset + done as u64);
            if was_clean {
                file.dirty.insert(index, cache.host.now_ns());
                state.dirty_pages += 1;
            }
            if (state.dirty_pages == 1 && was_clean || state.threads == Some(0))
                && !cache.wake(&mut state)
            {
                state = cache.store(state, key, index);
            } else if is_full {
                cache.submit(&mut state, Job::Store(key, index));
            }
        }
        Ok(Some(done))
    }

    /// Stores the file's dirty data.
    ///
    /// # Errors
    /// That of any store since the file was opened.
    pub fn flush(&self) -> Result<()> {
        self.cache.flush(self.cache.lock(), self.key).1
    }

    /// Drops the file's clean data, and reads its size again.
    ///
    /// # Errors
    /// That of the device's `stamp`.
    pub fn invalidate(&self) -> Result<()> {
        self.check(&mut self.cache.lock(), true)
    }

    fn drain<'a>(&'a self, state: Guard<'a>) -> (Guard<'a>, Result<()>) {
        let (mut state, mut result) = self.cache.flush(state, self.key);
        while state.file(self.key).in_flight > 0 {
            (state, result) = self.cache.flush(self.cache.wait(state), self.key);
        }
        (state, result)
    }

    /// Stops caching the file until its last handle is closed, or with `is_mapped` for good. This
    /// drops all its devices. An error stays with the file.
    pub fn bypass(&self, is_mapped: bool) {
        let mut state = self.cache.lock();
        let file = state.file(self.key);
        (file.is_bypassed, file.is_mapped) = (true, file.is_mapped || is_mapped);
        let (mut state, _) = self.drain(state);
        self.cache.drop_clean(&mut state, self.key);
        state.file(self.key).devices.clear();
    }

    /// Stores the dirty data and drops the device. The clean data stays for a later open.
    ///
    /// # Errors
    /// As for [`Self::flush`].
    pub fn close(&self) -> Result<()> {
        let (mut state, result) = self.drain(self.cache.lock());
        let file = state.file(self.key);
        file.devices.retain(|(device, _)| Some(address(device)) != self.device);
        file.handles -= 1;
        if file.handles == 0 {
            (file.error, file.is_bypassed) = (None, file.is_mapped);
        }
        state.forget_if_unused(self.key);
        result
    }
}
