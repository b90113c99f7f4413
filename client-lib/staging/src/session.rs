//! The connection to the cluster for the duration of one command.

use std::cell::{Cell, RefCell};

use bb_client::Client;
use bb_runtime::uring::Uring;
use bb_runtime::{Executor, Instant, Rt, ThreadPool};

use crate::connection::ConnectionSettings;
use crate::error::Error;
use crate::events;
use crate::paths::mounts::Mounts;
use crate::paths::spellings::Spellings;
use crate::store::stalls::StallTimer;
use crate::text::{client_error, connect_hint};

/// Further failures are only counted.
const FAILURES_KEPT: u64 = 100;

/// A client, with the local state that staging needs.
pub struct Session {
    /// The connection to the cluster.
    pub client: Client,
    /// The runtime handle.
    pub rt: Rt,
    /// Runs blocking calls on local file systems.
    pub threads: ThreadPool,

    /// Timing of the calls that write files.
    pub stalls: StallTimer,
    /// The configured mount points. That of the backing file system defaults to the cluster's.
    pub mounts: Mounts,
    /// In IME's commands, the paths as the user wrote them.
    pub spellings: Spellings,
    failures: Cell<u64>,
    first_failures: RefCell<Vec<Error>>,
    started: Instant,
}

/// Creates this thread's executor.
pub fn executor() -> Result<(Executor, Uring), Error> {
    bb_client::executor().map_err(|error| match error {
        bb_client::Error::Errno { errno, detail } => Error::new(errno, detail),
        error => Error::new(error.errno(), error.to_string()),
    })
}

impl Session {
    /// Connects on an executor that runs already. The caller disconnects.
    pub async fn connect(
        executor: &Executor,
        ring: &Uring,
        connection: &ConnectionSettings,
    ) -> Result<Self, Error> {
        let options = connection.options.clone();
        let servers = &connection.servers;
        let ConnectionSettings { network, pool_bytes, .. } = *connection;

        let connect = Client::connect_with(executor, ring, servers, options, pool_bytes, network);
        let client = match connect.await {
            Ok(client) => client,
            Err(bb_client::Error::Errno { errno: libc::ENODEV, detail }) => {
                return Err(Error::new(libc::ENODEV, detail));
            }
            Err(error) => {
                let servers = servers.join(", ");
                let message = format!(
                    "cannot connect to {servers}: {}{}",
                    client_error(&error),
                    connect_hint(&error)
                );
                return Err(Error::connection(error.errno(), message));
            }
        };
        // A cached open would read and prestage each file that a command examines or purges.
        client.set_tree_cache(bb_client::TreeCache::new(0));
        let mut session = Self::new(client);
        session.mounts = Mounts {
            bfs: connection.bfs_mount_point.clone(),
            fuse: connection.fuse_mount_point.clone(),
            has_posix_paths: connection.has_posix_paths,
            ..Mounts::default()
        };
        session.mounts.discover(&session.client, servers).await;
        Ok(session)
    }

    /// A session of an existing client. It knows no mount points.
    pub fn new(client: Client) -> Self {
        let rt = client.runtime();
        Self {
            client,
            started: rt.now(),
            stalls: StallTimer::new(&rt),
            rt,
            threads: ThreadPool::new("files", 4, usize::MAX),
            mounts: Mounts::default(),
            spellings: Spellings::default(),
            failures: Cell::new(0),
            first_failures: RefCell::default(),
        }
    }

    /// Records the failure of one path, and passes it to the listener.
    pub fn report_error(&self, error: impl Into<Error>) {
        self.failures.set(self.failures.get() + 1);
        let error = error.into();
        if self.failures.get() <= FAILURES_KEPT {
            self.first_failures.borrow_mut().push(error.clone());
        }
        events::listener().failure(error);
    }

    /// The first hundred failures.
    pub fn first_failures(&self) -> Vec<Error> {
        self.first_failures.borrow().clone()
    }

    /// Reports a client error in the form "cannot stat 'x': ...".
    pub fn report_path_error(&self, doing: &str, path: &[u8], error: &bb_client::Error) {
        self.report_error(Error::from(error).cannot(doing, &self.shown(path)));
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
