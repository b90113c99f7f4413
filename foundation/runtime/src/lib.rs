//! The async runtime: local tasks, timers, polled sources, mailboxes between reactors, and aligned
//! buffers. It runs in real time on `io_uring` or epoll, or in virtual time from one seed.
//!
//! All decision-making code is written against [`Rt`] and never gets time, randomness or threads
//! from the operating system, so the same code runs unchanged in the simulator.

mod backoff;
mod buf;
pub mod cores;
mod destination;
mod driver;
mod errno;
mod executor;
pub mod journal;
pub mod limiter;
pub mod log_level;
pub mod log_limit;
pub mod mailbox;
mod memory_limit;
mod memory_region;
pub mod mount_table;
mod open_files;
pub mod private_fd;
pub mod reactor;
mod scheduling;
mod shortage;
mod signals;
pub mod sync;
mod thread_pool;
mod time;
pub mod uring;
mod virtual_time;

pub use backoff::Backoff;
pub use buf::{Buf, BufMut, BufPool, Pinner, PoolStats, SLAB_BYTES_MAX, SLAB_BYTES_MIN};
pub use destination::{Destination, Exposure, Redirect, RegisteredMemory};
pub use driver::{Demand, Driver, PollSource, Sleeper, Unpark};
pub use errno::errno_name;
pub use executor::{
    Aborted, DomainId, Elapsed, Executor, FrozenTasks, JoinHandle, Order, Rt, SourceId, Step,
    Timeout, boxed,
};
pub use memory_limit::{memlock_limit_bytes, memory_limit_bytes};
pub use memory_region::Pages;
pub use open_files::allow_many_open_files;
pub use scheduling::wake_without_preempting;
pub use shortage::{probe_shortage, shortage_errno};
pub use signals::without_signals;
pub use thread_pool::{PoolError, ThreadPool, ThreadPoolStats};
pub use time::{Instant, WallTime};
pub use virtual_time::VirtualTime;
