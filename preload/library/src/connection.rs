//! The process's settings and its connection to the cluster, which is made on first use.

use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Once, PoisonError};

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides};
use bb_hosted::{credentials, log};
use bb_intercept::{Ending, Errno, Result};

use crate::stat_ahead::StatAhead;

/// The settings at the start of the program.
pub static CONFIG: LazyLock<Config> = LazyLock::new(|| Config::load(&Overrides::new()));

/// Null until the first use, and again in a forked child. The values are never freed.
static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());

/// The state that a forked child must not use, because another thread may have held its locks.
#[derive(Default)]
pub struct Process {
    connection: Mutex<Option<Arc<Connection>>>,
    /// Held while a thread connects.
    connecting: Mutex<()>,
    pub stat_ahead: Mutex<StatAhead>,
}

pub struct Connection {
    pub client: Client,
    has_ended: AtomicBool,
    /// The number of files that are open.
    pub files: AtomicUsize,
    /// Set once the end of the session could release a lock or delete an open file.
    pub is_irreplaceable: AtomicBool,
}

impl Connection {
    pub fn is_usable(&self) -> bool {
        !self.has_ended.load(Ordering::Acquire) && !self.client.is_broken()
    }
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The errno of a failed call. The log has the details at the debug level.
pub fn errno(error: impl Into<bb_hosted::ffi_boundary::Errno>) -> Errno {
    Errno(error.into().0)
}

fn existing_process() -> Option<&'static Process> {
    // SAFETY: the pointer is null or lives forever.
    unsafe { PROCESS.load(Ordering::Acquire).as_ref() }
}

pub fn process() -> &'static Process {
    loop {
        if let Some(process) = existing_process() {
            return process;
        }
        // The loser of a race leaks a few bytes.
        let (none, new) = (std::ptr::null_mut(), Box::into_raw(Box::default()));
        let _ = PROCESS.compare_exchange(none, new, Ordering::AcqRel, Ordering::Acquire);
    }
}

/// True if this process has used the buffer.
pub fn is_in_use() -> bool {
    existing_process().is_some()
}

/// Abandons the parent's connection, which the child must not use even to close it.
pub fn reset_after_fork() {
    PROCESS.store(std::ptr::null_mut(), Ordering::Release);
}

fn current() -> Option<Arc<Connection>> {
    lock(&existing_process()?.connection).clone().filter(|connection| connection.is_usable())
}

/// Returns the connection, and connects first if there is no usable one.
pub fn connection() -> Result<Arc<Connection>> {
    if let Some(connection) = current() {
        return Ok(connection);
    }
    let _alone = lock(&process().connecting);
    if let Some(connection) = current() {
        return Ok(connection);
    }
    let connection = Arc::new(Connection {
        client: connect()?,
        has_ended: AtomicBool::new(false),
        files: AtomicUsize::new(0),
        is_irreplaceable: AtomicBool::new(false),
    });
    let _previous = lock(&process().connection).replace(connection.clone());
    Ok(connection)
}

fn connect() -> Result<Client> {
    static LOG: Once = Once::new();
    let settings = CONFIG.settings().map_err(|error| {
        log::error(&format!("invalid settings: {error}"));
        Errno(error.errno())
    })?;
    let settings = settings.tracking_jobs_by_default();
    LOG.call_once(|| {
        log::start(&settings.log);
        for warning in CONFIG.warnings() {
            tracing::warn!(target: bb_client::NOTICE_TARGET, "{warning}");
        }
    });
    let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
    let options = ClientOptions { credentials: credentials::current(), ..settings.options() };
    Client::connect(&servers, options, settings.pool_bytes()).map_err(|error| {
        log::error(&format!("cannot connect to {}: {error}", servers.join(", ")));
        errno(error)
    })
}

/// Ends the session. Before an exec, an irreplaceable one is left to expire instead: the exec may
/// fail, and the next program may need an unlinked file.
pub fn end(ending: Ending) {
    let Some(connection) = current() else { return };
    let is_needed = connection.is_irreplaceable.load(Ordering::Acquire)
        && connection.files.load(Ordering::Acquire) > 0;
    if ending == Ending::Exec && is_needed {
        return connection.client.report_usage();
    }
    if connection.has_ended.swap(true, Ordering::AcqRel) {
        return;
    }
    if let Err(error) = connection.client.shut_down() {
        log::error(&format!("failed to close the session cleanly: {error}"));
    }
}
