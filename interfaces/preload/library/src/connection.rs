//! The process's connections to its clusters, which are made on first use.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::Duration;

use bb_client::blocking::Client;
use bb_client::{ClientOptions, TreeCache};
use bb_hosted::heirs::KeptFiles;
use bb_hosted::{credentials, log, monitor_file};
use bb_intercept::{Ending, Errno, Result};
use bb_proto::Fid;

use crate::buffer::report_loss;
use crate::listed::Listed;
use crate::mount::Mount;

/// The interval at which the files that are kept for other processes are checked.
const HEIR_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a dying process waits for the end of its session, which would otherwise expire.
const SESSION_END_PATIENCE: Duration = Duration::from_secs(1);

/// Null until the first use, and again in a forked child. The values are never freed.
static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());

/// The state that a forked child must not use, because another thread may have held its locks.
#[derive(Default)]
pub struct Process {
    /// By the number of the mount.
    connections: Mutex<Vec<Option<Arc<Connection>>>>,
    /// Held while a thread connects.
    connecting: Mutex<()>,
    /// Held while a thread changes the set of mapped files.
    pub mappings: Mutex<()>,
}

pub struct Connection {
    pub mount: &'static Mount,
    pub client: Client,
    pub listed: Listed,
    pub tree_cache: TreeCache,
    has_ended: AtomicBool,
    /// The number of files that are open.
    pub files: AtomicUsize,
    /// The strict opens that the monitor file does not show yet.
    pub strict_opens: AtomicUsize,
    /// Set once the end of the session could release a lock or delete an open file.
    pub is_irreplaceable: AtomicBool,
    /// The open files that were written: the absolute path of each, and the number of its opens.
    pub written: Mutex<BTreeMap<Fid, (Vec<u8>, usize)>>,
    kept: OnceLock<KeptFiles>,
}

impl Connection {
    /// The files that stay open for other processes.
    pub fn kept(&self) -> &KeptFiles {
        self.kept.get_or_init(|| {
            let check =
                || all().iter().filter_map(|it| it.kept.get()).for_each(KeptFiles::close_unused);
            self.client.call_periodically(HEIR_CHECK_INTERVAL, check);
            KeptFiles::default()
        })
    }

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

/// The connection, if there is a usable one.
pub fn current(mount: &Mount) -> Option<Arc<Connection>> {
    let found = lock(&existing_process()?.connections).get(mount.number as usize)?.clone();
    found.filter(|connection| connection.is_usable())
}

fn all() -> Vec<Arc<Connection>> {
    let known = existing_process().map(|process| lock(&process.connections).clone());
    known.into_iter().flatten().flatten().filter(|connection| connection.is_usable()).collect()
}

/// Returns the connection, and connects first if there is no usable one.
pub fn connection(mount: &'static Mount) -> Result<Arc<Connection>> {
    if let Some(connection) = current(mount) {
        return Ok(connection);
    }
    let _alone = lock(&process().connecting);
    if let Some(connection) = current(mount) {
        return Ok(connection);
    }
    let (client, tree_cache) =
        (connect(mount)?, TreeCache::new(mount.config.valid_settings().tree_cache_bytes));
    client.set_tree_cache(tree_cache.clone());
    let connection = Arc::new(Connection {
        mount,
        client,
        listed: Listed::default(),
        tree_cache,
        has_ended: AtomicBool::new(false),
        files: AtomicUsize::new(0),
        strict_opens: AtomicUsize::new(0),
        is_irreplaceable: AtomicBool::new(false),
        written: Mutex::default(),
        kept: OnceLock::new(),
    });
    let (mut all, at) = (lock(&process().connections), mount.number as usize);
    let len = all.len().max(at + 1);
    all.resize(len, None);
    let _previous = all[at].replace(connection.clone());
    drop(all);
    Ok(connection)
}

fn connect(mount: &Mount) -> Result<Client> {
    static LOG: Once = Once::new();
    let settings = mount.config.settings().map_err(|error| {
        log::error(&format!("invalid settings: {error}"));
        Errno(error.errno())
    })?;
    let settings = settings.tracking_jobs_by_default();
    LOG.call_once(|| {
        log::start(&settings.log);
        for warning in mount.config.warnings() {
            tracing::warn!(target: bb_client::NOTICE_TARGET, "{warning}");
        }
    });
    let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
    let options = ClientOptions { credentials: credentials::current(), ..settings.options() };
    Client::connect_with(&servers, options, settings.pool_bytes(), settings.network).map_err(
        |error| {
            log::error(&format!("cannot connect to {}: {error}", servers.join(", ")));
            errno(error)
        },
    )
}

pub fn written_files() -> Vec<Vec<u8>> {
    let paths = |it: &Arc<Connection>| -> Vec<_> {
        lock(&it.written).values().map(|it| it.0.clone()).collect()
    };
    all().iter().flat_map(paths).collect()
}

/// Writes back all files for a dying process. Returns false after it has reported a loss.
pub fn save(patience: Duration, note_progress: fn()) -> bool {
    all().iter().filter(|connection| !save_one(connection, patience, note_progress)).count() == 0
}

fn save_one(connection: &Connection, patience: Duration, note_progress: fn()) -> bool {
    let names = lock(&connection.written).clone();
    // If the client has stopped, each file reports its own state afterwards.
    let failed = connection.client.write_back_all(patience, note_progress).unwrap_or_default();
    for (fid, error) in &failed {
        let name = names.get(fid).map_or_else(|| fid.to_string().into(), |it| it.0.clone());
        report_loss(&name, error.errno());
    }
    failed.is_empty()
}

pub fn end(ending: Ending) {
    all().iter().for_each(|connection| end_one(connection, ending));
}

/// Appends to the monitor file, because the C API and other processes may use the same one.
fn report_strict_opens(connection: &Connection) {
    let count = connection.strict_opens.swap(0, Ordering::Relaxed);
    if count == 0 {
        return;
    }
    let path = connection.mount.config.valid_settings().monitor_file;
    if !path.is_empty() {
        monitor_file::write(&path, &format!("strict_opens {count}\n"), libc::O_APPEND);
    }
}

/// Ends the session. Before an exec, an irreplaceable one is left to expire instead: the exec may
/// fail. So is one whose inherited files no keeper has taken.
fn end_one(connection: &Connection, ending: Ending) {
    report_strict_opens(connection);
    let is_needed = connection.is_irreplaceable.load(Ordering::Acquire)
        && connection.files.load(Ordering::Acquire) > 0;
    let has_heirs =
        connection.kept.get().is_some_and(|kept| !kept.hand_over(&connection.mount.config));
    if has_heirs || matches!(ending, Ending::Exec | Ending::Daemon) && is_needed {
        connection.client.return_leases();
        return connection.client.report_usage();
    }
    if connection.has_ended.swap(true, Ordering::AcqRel) {
        return;
    }
    if ending == Ending::Signal {
        // The exit of the client's thread could wait for the program's heap.
        connection.client.abandon_session(SESSION_END_PATIENCE);
    } else if let Err(error) = connection.client.shut_down() {
        log::error(&format!("failed to close the session cleanly: {error}"));
    }
}
