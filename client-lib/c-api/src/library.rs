//! The library's global state: the settings and the connection to the cluster.
//!
//! `init` reads the settings. The library connects when a buffer path is first used. After a fork,
//! or after the client has failed, the process gets a new connection (a new *generation*) and
//! reopens each file on first use.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bb_client::TreeCache;
use bb_client::blocking::Client;
use bb_hosted::heirs::KeptFiles;

use crate::config::{self, Config, ConfigError, Settings};
use crate::ffi_boundary::{Errno, Result, fail, set_error_text};
use crate::{crash, fd_table, fork, log, monitor};

/// Increases in the child after each fork, and after each failure of the client.
static GENERATION: AtomicU64 = AtomicU64::new(1);
static STATE: Mutex<State> = Mutex::new(State::new());
static CONNECTED: Condvar = Condvar::new();

/// The settings as last read.
#[derive(Clone)]
pub struct LoadedSettings {
    /// The value and source of each setting.
    pub config: Arc<Config>,
    /// The validated settings, or the error.
    pub settings: std::result::Result<Arc<Settings>, Arc<ConfigError>>,
}

/// The global state. Its lock is held only briefly, never across a system call or a request.
pub struct State {
    loaded_settings: Option<LoadedSettings>,
    initialized: bool,
    connecting: bool,
    connection: Option<Arc<Connection>>,
    /// Number of asynchronous closes in flight.
    pub closes: usize,
    /// The first error of an asynchronous close.
    pub close_error: Option<Errno>,
    /// The automatic sync and purge ratios set with `config_ctl`, by type.
    pub ratios: [Option<i32>; 2],
}

/// A connection to the cluster. Dropping the last reference ends its session.
pub struct Connection {
    /// The client.
    pub client: Client,
    /// The generation in which it was created.
    pub generation: u64,
    /// The files that the program has closed and its children still have.
    pub kept: Arc<KeptFiles>,
    /// The settings for their keeper.
    pub config: Arc<Config>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.kept.hand_over(&self.config);
        monitor::ended(&self.client);
        if let Err(error) = self.client.shut_down() {
            log::error(&format!("failed to close the session cleanly: {error}"));
        }
    }
}

impl State {
    const fn new() -> Self {
        Self {
            loaded_settings: None,
            initialized: false,
            connecting: false,
            connection: None,
            closes: 0,
            close_error: None,
            ratios: [None; 2],
        }
    }
}

/// Locks the state.
pub fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The current generation.
pub fn generation() -> u64 {
    GENERATION.load(Ordering::Acquire)
}

/// Resets the state in a forked child. The parent's connection is leaked, because the child must
/// not use it even to close it.
pub fn reset_after_fork(state: &mut State) {
    GENERATION.fetch_add(1, Ordering::AcqRel);
    state.connecting = false;
    (state.closes, state.close_error) = (0, None);
    let _never_dropped = state.connection.take().map(ManuallyDrop::new);
}

/// Reads the settings and applies those for logging and crash handling.
fn read_settings() -> LoadedSettings {
    let config = config::load();
    let settings = Settings::new(&config).map(Arc::new).map_err(Arc::new);
    match &settings {
        Ok(settings) => {
            log::start(&settings.log);
            if settings.catch_sigsegv {
                crash::install();
            }
            tracing::info!("settings:\n{}", config.show());
            config.unused_lines().iter().for_each(|message| tracing::info!("{message}"));
            config::warn(&config);
        }
        Err(error) if error.is_shortage() => {}
        Err(error) => log::error(&format!("invalid settings: {error}")),
    }
    LoadedSettings { config: Arc::new(config), settings }
}

/// Reads the settings, unless that has been done.
pub fn init() {
    // After a shortage, the next call that needs the settings reads them again.
    let _ = try_init();
}

/// Returns the result of reading the settings if a shortage prevented it. That result is not kept.
fn try_init() -> Option<LoadedSettings> {
    fork::register_handlers();
    let done = {
        let state = state();
        state.initialized && state.loaded_settings.is_some()
    };
    if !done {
        // Do not hold the lock: a preloaded shim may route file reads back into this library.
        let loaded_settings = read_settings();
        if loaded_settings.settings.as_ref().is_err_and(|error| error.is_shortage()) {
            return Some(loaded_settings);
        }
        let mut state = state();
        if !(state.initialized && state.loaded_settings.is_some()) {
            state.loaded_settings = Some(loaded_settings);
            state.initialized = true;
        }
    }
    None
}

/// Returns the settings, and reads them first if `init` has not been called.
pub fn loaded_settings() -> LoadedSettings {
    loop {
        if let Some(loaded_settings) = &state().loaded_settings {
            return loaded_settings.clone();
        }
        if let Some(failed) = try_init() {
            return failed;
        }
    }
}

/// Returns the validated settings.
pub fn settings() -> Result<Arc<Settings>> {
    match loaded_settings().settings {
        Ok(settings) => Ok(settings),
        Err(error) => fail(error.errno(), &error.message),
    }
}

/// Marks the settings as changed. They are read again at the next `init`, or on next use if there
/// is no connection.
pub fn settings_changed() {
    let mut state = state();
    if state.connection.is_none() {
        state.loaded_settings = None;
    }
}

/// The current connection, if there is a working one.
pub fn connected() -> Option<Arc<Connection>> {
    state().connection.clone().filter(|c| c.generation == generation() && !c.client.is_broken())
}

/// The files that the current connection keeps. The background thread must not hold the connection
/// itself, because it could not wait for the end of the session.
pub fn kept_files() -> Option<Arc<KeptFiles>> {
    state().connection.as_ref().map(|connection| connection.kept.clone())
}

/// Returns the connection, and connects first if necessary.
pub fn connection() -> Result<Arc<Connection>> {
    fork::register_handlers();
    let settings = settings()?;
    let mut state = state();
    loop {
        if let Some(connection) = &state.connection {
            if !connection.client.is_broken() {
                return Ok(connection.clone());
            }
            GENERATION.fetch_add(1, Ordering::AcqRel);
            let broken = state.connection.take();
            drop(state);
            drop(broken);
            state = self::state();
            continue;
        }
        if !state.connecting {
            break;
        }
        state = CONNECTED.wait(state).unwrap_or_else(PoisonError::into_inner);
    }
    state.connecting = true;
    drop(state);
    let (connected_client, generation) = (connect(&settings), generation());
    let (kept, config) = (Arc::default(), loaded_settings().config);
    let mut state = self::state();
    state.connecting = false;
    CONNECTED.notify_all();
    let connection = Arc::new(Connection { client: connected_client?, generation, kept, config });
    state.connection = Some(connection.clone());
    state.initialized = true;
    Ok(connection)
}

fn connect(settings: &Settings) -> Result<Client> {
    fd_table::load_size_limit();
    crate::closing::watch_exit();
    let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
    Client::connect_with(&servers, settings.options(), settings.pool_bytes(), settings.network)
        .inspect(|client| client.set_tree_cache(TreeCache::new(settings.tree_cache_bytes)))
        .map_err(|error| {
            let text = format!("cannot connect to {}: {error}", settings.servers.join(", "));
            log::error(&text);
            let Errno(errno) = error.into();
            set_error_text(&text);
            Errno(errno)
        })
}

/// Writes back all buffered data, and ends the session if no file is open.
///
/// # Errors
/// The first write-back error, including those of asynchronous closes.
pub fn finalize() -> Result<()> {
    let mut result = fd_table::wait_for_closes();
    let (connection, loaded_settings) = {
        let mut state = state();
        state.initialized = false;
        (state.connection.clone(), state.loaded_settings.clone())
    };
    if let Some(connection) = connection.filter(|c| c.generation == generation()) {
        let flushed = connection.client.flush().map_err(Errno::from);
        result = result.and(flushed);
        drop(connection);
        disconnect_unused();
    }
    if let Some(LoadedSettings { settings: Ok(settings), .. }) = loaded_settings
        && !settings.monitor_file.is_empty()
    {
        let present = connected();
        monitor::write(
            &settings.monitor_file,
            present.as_ref().map(|connection| &connection.client),
        );
    }
    result
}

/// After `finalize`, ends the session once the last file is closed.
pub fn disconnect_unused() {
    if !fd_table::is_empty() {
        return;
    }
    let mut state = state();
    if state.initialized {
        return;
    }
    // A call on another thread may still hold the connection. That call then ends the session.
    let unused = state.connection.take();
    state.loaded_settings = None;
    drop(state);
    drop(unused);
}
