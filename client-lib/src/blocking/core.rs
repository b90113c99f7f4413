//! The state that one thread at a time may access: the executor, the async client and its open
//! files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::thread::{self, Thread};

use bb_runtime::uring::IoDriver;
use bb_runtime::{BufPool, Executor};
use bb_transport::{Address, Caller};
use rustc_hash::FxHashMap;

use crate::error::{Error, Result};
use crate::options::ClientOptions;

/// An executor and a transport on it, both owned exclusively.
pub struct Platform {
    executor: Executor,
    pool: BufPool,
    caller: Rc<dyn Caller>,
    addresses: Vec<Address>,
}

impl Platform {
    /// TCP and verbs. The default driver is epoll, because the program's own threads drive it, and
    /// `io_uring` would interrupt their later system calls (decision 31).
    pub(crate) fn system(
        addresses: &[&str],
        options: &ClientOptions,
        pool_bytes: usize,
        network: crate::config::NetworkSettings,
    ) -> Result<Self> {
        let (executor, ring) = crate::connection::network::executor_with_default(IoDriver::Epoll)?;
        let pool = crate::connection::network::buffer_pool(pool_bytes)?;
        let transport =
            crate::connection::network::transport(&executor, &ring, &pool, options, network)?;
        Ok(Self {
            executor,
            pool,
            caller: transport,
            addresses: addresses.iter().map(|a| Address::from(*a)).collect(),
        })
    }

    /// Wraps an executor and a transport that the caller provides.
    ///
    /// # Safety
    /// The caller must not keep any reference to the executor, its handles or its tasks, or to any
    /// part of the transport that is not thread-safe. All of it moves to whichever thread leads.
    pub unsafe fn own(
        executor: Executor,
        pool: BufPool,
        caller: Rc<dyn Caller>,
        addresses: Vec<Address>,
    ) -> Self {
        Self { executor, pool, caller, addresses }
    }
}

/// The executor and everything that runs on it.
pub(crate) struct Core {
    // Declared before the executor: tasks that are being dropped must see the client either intact
    // or gone.
    pub state: Rc<ClientState>,
    pub executor: Executor,
}

// SAFETY: a `Core` contains `Rc`s and `Cell`s and moves between threads. That is sound because no
// two threads access them at the same time, and each access happens before the next:
//
// - `Core::connect` creates everything reachable from a `Core` on one thread, from a `Platform`
//   that nothing else references. The caller guarantees that for `Platform::own`, and
//   `Platform::system` ensures it. No `Rc` escapes: calls reach the state through `Job`s, which run
//   under the `Core`'s lock and take and return only `Send` values (`Shared::call`).
// - The `Core` is in a `Mutex`, which orders the accesses. It is never accessed without the lock.
//   The sleeping leader uses only the executor's `Sleeper`.
// - Everything that reaches in from outside the lock is thread-safe: wakers (`Arc`, atomics and a
//   locked queue), buffers (`Arc` and a locked pool), `Unpark`, and `Sleeper`, which shares only
//   the kernel object with the ring.
// - Nothing in it is bound to a thread. There are no thread-locals, and the driver is epoll or a
//   ring with `RingOwner::Process`.
unsafe impl Send for Core {}

/// The async client, and the files and operations that callers refer to by id because they cannot
/// hold them.
pub(crate) struct ClientState {
    pub client: crate::Client,
    files: RefCell<FxHashMap<u64, Rc<crate::File>>>,
    operations: RefCell<BTreeMap<u64, crate::Operation>>,
    next: Cell<u64>,
    /// Callers whose calls have completed. The thread that holds the executor unparks them after it
    /// releases the lock.
    completed: RefCell<Vec<Thread>>,
    /// Set at shutdown, when no thread will do that: callers are unparked immediately.
    notify_immediately: Cell<bool>,
}

impl Core {
    pub fn connect(platform: Platform, options: ClientOptions) -> Result<Self> {
        let Platform { executor, pool, caller, addresses } = platform;
        let rt = executor.rt();
        let connect = crate::Client::connect(rt, pool, caller, addresses, options);
        let client = executor.block_on(connect)?.with_process_ids();
        client.inner.rpc.helpers().count.set(crate::config::NetworkSettings::default().helpers);
        let state = Rc::new(ClientState {
            client,
            files: RefCell::default(),
            operations: RefCell::default(),
            next: Cell::new(1),
            completed: RefCell::default(),
            notify_immediately: Cell::new(false),
        });
        Ok(Self { state, executor })
    }
}

impl ClientState {
    fn next_id(&self) -> u64 {
        let number = self.next.get();
        self.next.set(number + 1);
        number
    }

    /// Records that the call of `caller` has completed.
    pub fn notify_caller(&self, caller: &Thread) {
        if self.notify_immediately.get() {
            caller.unpark();
        } else if caller.id() != thread::current().id() {
            self.completed.borrow_mut().push(caller.clone());
        }
    }

    /// Takes the threads to unpark. The current thread is never among them.
    pub fn take_completed(&self) -> Vec<Thread> {
        self.completed.take()
    }

    pub fn notify_immediately(&self) {
        self.notify_immediately.set(true);
        self.take_completed().iter().for_each(Thread::unpark);
    }

    pub fn insert_file(&self, file: crate::File) -> u64 {
        let id = self.next_id();
        self.files.borrow_mut().insert(id, Rc::new(file));
        id
    }

    pub fn file(&self, id: u64) -> Result<Rc<crate::File>> {
        let file = self.files.borrow().get(&id).cloned();
        file.ok_or_else(|| Error::errno_of(libc::EBADF, "the file is closed"))
    }

    pub fn remove_file(&self, id: u64) -> Option<Rc<crate::File>> {
        self.files.borrow_mut().remove(&id)
    }

    pub fn insert_operation(&self, operation: crate::Operation) -> u64 {
        let id = self.next_id();
        self.operations.borrow_mut().insert(id, operation);
        id
    }

    pub fn operation(&self, id: u64) -> Result<crate::Operation> {
        let operation = self.operations.borrow().get(&id).cloned();
        operation.ok_or_else(|| Error::errno_of(libc::EINVAL, "no such operation"))
    }

    pub fn remove_operation(&self, id: u64) {
        self.operations.borrow_mut().remove(&id);
    }
}
