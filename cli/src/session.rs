//! The connection to the cluster for the duration of one command.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::pin::pin;

use bb_client::{Client, ClientOptions};
use bb_runtime::sync::Notify;
use bb_runtime::uring::Uring;
use bb_runtime::{Executor, Instant, Rt, ThreadPool};
use futures_util::future::{Either, select};

use crate::connection::{Connection, ConnectionArgs, Interfaces};
use crate::error::CommandError;
use crate::location::Mounts;
use crate::output::{client_error, connect_hint};
use crate::paths::spellings::Spellings;
use crate::stalls::StallTimer;
use crate::{mount_table, report};

/// The state that all `bbctl` commands share.
pub struct Session {
    /// The program name, which prefixes error messages.
    pub program: &'static str,
    /// The connection to the cluster.
    pub client: Client,
    /// The runtime handle.
    pub rt: Rt,
    /// Runs blocking calls on local file systems.
    pub threads: ThreadPool,
    /// Whether `--json` was given.
    pub json: bool,
    /// Timing of the calls that write files.
    pub stalls: StallTimer,
    /// The configured mount points. That of the backing file system defaults to the cluster's.
    pub mounts: Mounts,
    /// In IME's commands, the paths as the user wrote them.
    pub spellings: Spellings,
    failures: Cell<u64>,
    /// Set once a write to standard output has failed.
    stdout_closed: Cell<bool>,
    on_stdout_closed: Notify,
    started: Instant,
}

/// Creates this thread's executor.
pub fn executor() -> Result<(Executor, Uring), CommandError> {
    bb_client::executor().map_err(|error| match error {
        bb_client::Error::Errno { errno, detail } => CommandError::new(errno, detail),
        error => CommandError::new(error.errno(), error.to_string()),
    })
}

impl Session {
    /// Connects, calls `run` and disconnects. Returns the number of failures, which have all been
    /// reported.
    pub fn run(
        program: &'static str,
        connection: &ConnectionArgs,
        interfaces: Option<Interfaces>,
        run: impl AsyncFnOnce(&Session) -> u64,
    ) -> u64 {
        let Some(connection) = &Connection::configure(program, connection) else { return 1 };
        Self::run_on(program, connection, interfaces, run)
    }

    /// Like [`Self::run`], with settings that the caller has prepared.
    pub fn run_on(
        program: &'static str,
        connection: &Connection,
        interfaces: Option<Interfaces>,
        run: impl AsyncFnOnce(&Session) -> u64,
    ) -> u64 {
        let Ok((executor, ring)) = executor().map_err(report::error) else { return 1 };
        executor.block_on(async {
            let session = Self::connect(&executor, &ring, program, connection, interfaces).await;
            let Ok(session) = session.map_err(report::error) else { return 1 };
            // Stop as soon as standard output is closed, as in `bbctl ls | head`.
            let muted = pin!(session.on_stdout_closed.notified());
            let failures = match select(pin!(run(&session)), muted).await {
                Either::Left((failures, _)) => failures,
                Either::Right(_) => session.failures(),
            };
            if let Err(error) = session.client.clone().disconnect().await {
                let message = format!(
                    "cannot flush buffered writes to the cluster: {}; recently \
                     written files may be incomplete",
                    client_error(&error)
                );
                report::error(CommandError::new(error.errno(), message));
                return failures + 1;
            }
            failures
        })
    }

    /// Connects on an executor that runs already. The caller disconnects.
    pub async fn connect(
        executor: &Executor,
        ring: &Uring,
        program: &'static str,
        connection: &Connection,
        interfaces: Option<Interfaces>,
    ) -> Result<Self, CommandError> {
        let interfaces = interfaces.unwrap_or_else(|| connection.options.interfaces.clone());
        let options = ClientOptions { interfaces, ..connection.options.clone() };
        let servers = &connection.servers;
        let Connection { network, pool_bytes, .. } = *connection;
        let network = if program == "bbadm" { network.for_administration() } else { network };
        let connect = Client::connect_with(executor, ring, servers, options, pool_bytes, network);
        let client = match connect.await {
            Ok(client) => client,
            Err(bb_client::Error::Errno { errno: libc::ENODEV, detail }) => {
                return Err(CommandError::new(libc::ENODEV, detail));
            }
            Err(error) => {
                let servers = servers.join(", ");
                let message = format!(
                    "cannot connect to {servers}: {}{}",
                    client_error(&error),
                    connect_hint(&error)
                );
                return Err(CommandError::new(error.errno(), message));
            }
        };
        // A cached open would read and prestage each file that a command examines or purges.
        client.set_tree_cache(bb_client::TreeCache::new(0));
        let table = match connection.has_posix_paths {
            true => mount_table::of_cluster(&client, servers).await,
            false => Vec::new(),
        };
        let whole = table.iter().rfind(|mount| mount.is_whole()).map(|mount| mount.path.clone());
        let rt = executor.rt();
        Ok(Self {
            program,
            client: client.clone(),
            started: rt.now(),
            stalls: StallTimer::new(&rt),
            rt,
            threads: ThreadPool::new("files", 4, usize::MAX),
            json: connection.json,
            mounts: Mounts {
                bfs: connection
                    .bfs_mount_point
                    .clone()
                    .or_else(|| client.mount_point().map(PathBuf::from)),
                fuse: connection.fuse_mount_point.clone().or(whole),
                table,
                has_posix_paths: connection.has_posix_paths,
            },
            spellings: Spellings::default(),
            failures: Cell::new(0),
            stdout_closed: Cell::new(false),
            on_stdout_closed: Notify::new(),
        })
    }

    /// Reports a failure in the style of coreutils, and counts it.
    pub fn report_error(&self, error: impl Into<CommandError>) {
        self.failures.set(self.failures.get() + 1);
        report::error(error);
    }

    /// Prints a line.
    pub fn print(&self, line: impl Display) {
        self.write(format!("{line}\n").as_bytes());
    }

    /// With `--json`, prints the object `summary` with the errors that are held.
    pub fn print_summary(&self, summary: serde_json::Value) {
        if self.json {
            report::summarize(summary, |summary| self.print(summary));
        }
    }

    /// Writes to standard output. A failure ends the command, silently for a broken pipe.
    pub fn write(&self, bytes: &[u8]) {
        if self.stdout_closed.get() {
            return;
        }
        let mut out = io::stdout().lock();
        let Err(error) = out.write_all(bytes).and_then(|()| out.flush()) else { return };
        self.stdout_closed.set(true);
        self.on_stdout_closed.notify_all();
        if error.kind() == io::ErrorKind::BrokenPipe {
            self.failures.set(self.failures.get() + 1);
        } else {
            self.report_error(CommandError::from(error).context("standard output"));
        }
    }

    /// Reports a client error in the form "cannot stat 'x': ...".
    pub fn report_path_error(&self, doing: &str, path: &[u8], error: &bb_client::Error) {
        self.report_error(CommandError::from(error).cannot(doing, &self.shown(path)));
    }

    /// A path in the buffer for a message, in a form that this command accepts.
    pub fn shown(&self, path: &[u8]) -> Vec<u8> {
        if !self.mounts.has_posix_paths {
            return path.to_vec();
        }
        self.spellings.of(path).unwrap_or_else(|| self.mounts.full_path(path))
    }

    /// The number of failures so far.
    pub fn failures(&self) -> u64 {
        self.failures.get()
    }

    /// Seconds since the connection was established.
    pub fn seconds(&self) -> f64 {
        self.rt.now().since(self.started).as_secs_f64()
    }

    /// Runs a blocking local call on the thread pool.
    pub async fn local<T, F>(&self, call: F) -> std::io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> std::io::Result<T> + Send + 'static,
    {
        self.threads.run(call).await.unwrap_or_else(|error| Err(std::io::Error::other(error)))
    }
}
