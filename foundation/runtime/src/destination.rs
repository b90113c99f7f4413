//! Lends a program's memory to the transport, so that a reply needs no copy (decision 27).
//!
//! The request keeps its pool buffer, and a [`Redirect`] travels with that. A provider that cannot
//! use the redirect fills the pool buffer. The CPU accesses the lent memory only under a lock, so
//! the owner can end that access at once. An adapter's access ends with its [`Exposure`].

use std::any::Any;
use std::marker::PhantomData;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A long-lived buffer of the program, which adapters may register.
pub struct RegisteredMemory {
    address: usize,
    len: usize,
    registrations: Mutex<Vec<Box<dyn Any + Send>>>,
    exposures: Mutex<usize>,
    unexposed: Condvar,
}

impl RegisteredMemory {
    /// Describes `len` bytes at `start`. An adapter registers them when it first needs to.
    pub fn new(start: *mut u8, len: usize) -> Arc<Self> {
        Arc::new(Self {
            address: start.expose_provenance(),
            len,
            registrations: Mutex::default(),
            exposures: Mutex::new(0),
            unexposed: Condvar::new(),
        })
    }

    /// The start, and the length in bytes.
    pub const fn region(&self) -> (*mut u8, usize) {
        (std::ptr::with_exposed_provenance_mut(self.address), self.len)
    }

    /// Whether `len` bytes at `start` lie within this memory.
    pub fn contains(&self, start: *const u8, len: usize) -> bool {
        let offset = start.addr().checked_sub(self.address);
        offset.and_then(|offset| offset.checked_add(len)).is_some_and(|end| end <= self.len)
    }

    /// The adapters' objects, which are dropped with this one.
    pub fn registrations(&self) -> MutexGuard<'_, Vec<Box<dyn Any + Send>>> {
        lock(&self.registrations)
    }

    /// Blocks the thread until no peer can write to the memory. Returns false after `limit`.
    pub fn wait_until_unexposed(&self, limit: Duration) -> bool {
        let waited =
            self.unexposed.wait_timeout_while(lock(&self.exposures), limit, |count| *count > 0);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

#[derive(Default)]
struct State {
    is_withdrawn: bool,
    is_exposed: bool,
    /// Once the memory has the payload: the bytes of it that came without a copy.
    uncopied_bytes: Option<usize>,
    is_verified: bool,
    owner: Option<Waker>,
}

struct Loan {
    address: usize,
    len: usize,
    registered: Option<Arc<RegisteredMemory>>,
    state: Mutex<State>,
}

/// The owner's side of lent memory.
pub struct Destination<'a> {
    loan: Arc<Loan>,
    borrow: PhantomData<&'a mut [u8]>,
}

impl<'a> Destination<'a> {
    /// Lends `bytes`. Adapters use them only if they are a part of `registered`.
    ///
    /// # Safety
    /// The value must not be leaked. With `registered`, the memory must also stay allocated and
    /// unused until [`Self::withdraw`] or [`RegisteredMemory::wait_until_unexposed`] has completed.
    pub unsafe fn new(bytes: &'a mut [u8], registered: Option<Arc<RegisteredMemory>>) -> Self {
        let loan = Loan {
            registered: registered.filter(|memory| memory.contains(bytes.as_ptr(), bytes.len())),
            len: bytes.len(),
            address: bytes.as_mut_ptr().expose_provenance(),
            state: Mutex::default(),
        };
        Self { loan: Arc::new(loan), borrow: PhantomData }
    }

    /// The handle for one request.
    pub fn redirect(&self) -> Redirect {
        Redirect(self.loan.clone())
    }

    /// Waits until no transfer can touch the memory. If that holds a verified payload, returns the
    /// number of bytes that came without a copy.
    pub async fn withdraw(self) -> Option<usize> {
        std::future::poll_fn(|context| {
            let mut state = lock(&self.loan.state);
            state.is_withdrawn = true;
            if state.is_exposed {
                state.owner = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(state.uncopied_bytes.filter(|_| state.is_verified))
        })
        .await
    }
}

impl Drop for Destination<'_> {
    fn drop(&mut self) {
        lock(&self.loan.state).is_withdrawn = true;
    }
}

/// The borrower's side of lent memory.
#[derive(Clone)]
pub struct Redirect(Arc<Loan>);

impl Redirect {
    /// The size of the memory in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len
    }

    /// The buffer that contains the memory, if adapters may use it.
    pub fn registered(&self) -> Option<&Arc<RegisteredMemory>> {
        self.0.registered.as_ref()
    }

    /// Runs `access` on the memory, unless that is withdrawn or exposed. It must not block.
    pub fn with_bytes<R>(&self, access: impl FnOnce(&mut [u8]) -> R) -> Option<R> {
        let state = lock(&self.0.state);
        if state.is_withdrawn || state.is_exposed {
            return None;
        }
        let start = std::ptr::with_exposed_provenance_mut(self.0.address);
        // SAFETY: the destination still borrows the memory, and needs the lock to end that.
        Some(access(unsafe { std::slice::from_raw_parts_mut(start, self.0.len) }))
    }

    /// Records that the payload is in this memory, and not in the pool buffer.
    pub fn mark_filled(&self, uncopied_bytes: usize) {
        lock(&self.0.state).uncopied_bytes = Some(uncopied_bytes);
    }

    /// See [`Self::mark_filled`].
    pub fn is_filled(&self) -> bool {
        lock(&self.0.state).uncopied_bytes.is_some()
    }

    /// Records that the payload matches its checksums.
    pub fn mark_verified(&self) {
        lock(&self.0.state).is_verified = true;
    }

    /// Reserves registered memory for an adapter, unless it is withdrawn.
    pub fn expose(&self) -> Option<Exposure> {
        let memory = self.registered()?.clone();
        let mut state = lock(&self.0.state);
        if state.is_withdrawn || state.is_exposed {
            return None;
        }
        state.is_exposed = true;
        *lock(&memory.exposures) += 1;
        Some(Exposure { redirect: self.clone(), memory })
    }

    /// Whether an [`Exposure`] exists.
    pub fn is_exposed(&self) -> bool {
        lock(&self.0.state).is_exposed
    }
}

/// Keeps the owner from using its memory while a peer can write to it.
pub struct Exposure {
    redirect: Redirect,
    memory: Arc<RegisteredMemory>,
}

impl Exposure {
    /// The first byte.
    pub fn start(&self) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut(self.redirect.0.address)
    }

    /// The buffer that contains the exposed bytes.
    pub const fn memory(&self) -> &Arc<RegisteredMemory> {
        &self.memory
    }

    /// Ends the exposure after the peer's reply.
    pub fn finish(self) {
        self.redirect.mark_filled(self.redirect.bytes());
    }
}

impl Drop for Exposure {
    fn drop(&mut self) {
        let mut exposures = lock(&self.memory.exposures);
        *exposures -= 1;
        if *exposures == 0 {
            self.memory.unexposed.notify_all();
        }
        drop(exposures);
        let mut state = lock(&self.redirect.0.state);
        state.is_exposed = false;
        let owner = state.owner.take();
        drop(state);
        owner.into_iter().for_each(Waker::wake);
    }
}
