//! A shared value that can be replaced, and that a forked child can take over.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, Ordering};

/// An `Option<Arc<T>>`. The pointer's lowest bit locks it while a reader clones the `Arc`.
///
/// Unlike a mutex, this lock can be broken in a forked child, where its holder does not exist.
pub struct Slot<T>(AtomicPtr<T>, PhantomData<Arc<T>>);

const LOCKED: usize = 1;

impl<T> Slot<T> {
    /// An empty slot.
    #[expect(clippy::new_without_default, reason = "slots are only created in constants")]
    pub const fn new() -> Self {
        assert!(align_of::<T>() > LOCKED);
        Self(AtomicPtr::new(std::ptr::null_mut()), PhantomData)
    }

    /// True if the slot has no value. This takes no lock.
    pub fn is_empty(&self) -> bool {
        self.0.load(Ordering::Acquire).addr() & !LOCKED == 0
    }

    fn lock(&self) -> *mut T {
        loop {
            let value = self.0.fetch_or(LOCKED, Ordering::Acquire);
            if value.addr() & LOCKED == 0 {
                return value;
            }
            std::thread::yield_now();
        }
    }

    /// The value.
    pub fn get(&self) -> Option<Arc<T>> {
        if self.is_empty() {
            return None;
        }
        let value = self.lock();
        // SAFETY: the slot owns one count of the `Arc`, and the lock keeps it there.
        let clone = (!value.is_null()).then(|| unsafe {
            Arc::increment_strong_count(value);
            Arc::from_raw(value)
        });
        self.0.store(value, Ordering::Release);
        clone
    }

    /// Sets the value, and returns the old one.
    pub fn replace(&self, new: Option<Arc<T>>) -> Option<Arc<T>> {
        let new = new.map_or(std::ptr::null(), Arc::into_raw);
        let old = self.lock();
        self.0.store(new.cast_mut(), Ordering::Release);
        // SAFETY: the slot owned this count.
        (!old.is_null()).then(|| unsafe { Arc::from_raw(old) })
    }

    /// Sets the value, if it is still `old`.
    pub fn replace_if_same(&self, old: &Arc<T>, new: Arc<T>) {
        let value = self.lock();
        if !std::ptr::eq(value, Arc::as_ptr(old)) {
            return self.0.store(value, Ordering::Release);
        }
        self.0.store(Arc::into_raw(new).cast_mut(), Ordering::Release);
        // SAFETY: the slot owned this count.
        drop(unsafe { Arc::from_raw(value) });
    }

    /// Replaces the value by a function of it. Other threads spin meanwhile.
    pub fn update(&self, change: impl FnOnce(Option<&T>) -> Option<Arc<T>>) {
        let old = self.lock();
        // SAFETY: the slot owns one count of the `Arc`, and the lock keeps it there.
        let new = change(unsafe { old.as_ref() }).map_or(std::ptr::null(), Arc::into_raw);
        self.0.store(new.cast_mut(), Ordering::Release);
        // SAFETY: the slot owned this count.
        drop((!old.is_null()).then(|| unsafe { Arc::from_raw(old) }));
    }

    /// Call this only while the process has one thread.
    pub fn break_lock(&self) {
        if self.0.load(Ordering::Relaxed).addr() & LOCKED != 0 {
            self.0.fetch_and(!LOCKED, Ordering::Relaxed);
        }
    }
}
