//! A session with a cluster, and the calls on paths.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::mpsc::{RecvTimeoutError, channel};

use bb_client::blocking::{Client, Scope};
use bb_client::config::{self, Config, Overrides};
use bb_client::walk::{BufferTree, Source};
use bb_client::{ClientOptions, Place, TreeCache};
use bb_hosted::{credentials, log};
use bb_proto::meta::Attributes;
use bb_staging::paths::mounts::Mounts;
use futures_util::{StreamExt, stream};
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;

use crate::errors::{errno, message, os_error, staging_error};
use crate::file::{self, File, Open, REQUESTS_IN_FLIGHT};
use crate::instance;
use crate::lifetime::{self, Local};
use crate::residency::{self, Operation, Request};
use crate::waiting::{SLICE, finish, task, until};

type Settings = BTreeMap<String, String>;
/// The fields of `os.stat_result`, with the times in nanoseconds.
type Status = (u32, u64, u32, u32, u32, u64, i64, i64, i64);

const fn status(of: &Attributes) -> Status {
    (of.mode, of.inode, of.links, of.uid, of.gid, of.size, of.atime_ns, of.mtime_ns, of.ctime_ns)
}

fn overrides(settings: &Settings) -> PyResult<Overrides> {
    let mut overrides = Overrides::new();
    for (name, value) in settings {
        overrides.set(name, Some(value)).map_err(PyValueError::new_err)?;
    }
    Ok(overrides)
}

/// Checks the settings, and returns the variables that pass them to `bbctl`.
#[pyfunction]
pub fn environment(settings: Settings) -> PyResult<BTreeMap<&'static str, String>> {
    overrides(&settings)?;
    let named = |(name, value): (String, _)| Some((config::variable_of(&name)?, value));
    Ok(settings.into_iter().filter_map(named).collect())
}

/// A client.
#[pyclass(frozen, module = "burstbay._native")]
pub struct Connection {
    client: Local<Client>,
    mounts: Mounts,
    instance: Option<instance::Run>,
}

impl Connection {
    /// The client, with the calling thread's credentials. Reading the umask is slow.
    pub fn client(&self, creates: bool) -> PyResult<Client> {
        let inherited = || PyOSError::new_err((libc::EBADF, "the connection was inherited"));
        let client = self.client.get().ok_or_else(inherited)?;
        let identity = if creates { credentials::for_create() } else { Ok(credentials::current()) };
        let failed = |errno| PyOSError::new_err((errno, "cannot read the umask"));
        Ok(client.acting_as(identity.map_err(|error| failed(error.0))?))
    }

    fn call<R, F>(
        &self,
        py: Python<'_>,
        (path, creates): (&[u8], bool),
        job: impl FnOnce(Scope, Vec<u8>) -> F + Send + Sync + 'static,
    ) -> PyResult<R>
    where
        R: Send + 'static,
        F: Future<Output = bb_client::Result<R>> + 'static,
    {
        let owned = path.to_vec();
        finish(py, path, task(&self.client(creates)?, move |scope| job(scope, owned)))
    }
}

#[pymethods]
impl Connection {
    #[new]
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 converts the dictionary")]
    fn new(py: Python<'_>, settings: Settings) -> PyResult<Self> {
        let config = Config::load(&overrides(&settings)?);
        let invalid = |error: config::ConfigError| {
            PyOSError::new_err((error.errno(), format!("invalid settings: {error}")))
        };
        let settings = config.settings().map_err(invalid)?;
        log::start(&settings.log);
        let instance = instance::Run::of(&config);
        for warning in config.warnings().iter().chain(&instance::unselected(&config)) {
            tracing::warn!(target: bb_client::NOTICE_TARGET, "{warning}");
        }
        let (servers, command_timeout) = (settings.servers.join(", "), settings.command_timeout);
        let point = |text: &str| (!text.is_empty()).then(|| text.into());
        let mounts = Mounts {
            bfs: point(&settings.mount_point),
            fuse: point(&settings.fuse_mount_point),
            ..Mounts::default()
        };
        let (sender, receiver) = channel();
        // The client has no executor yet that could run this wait in slices.
        let connect = move || {
            let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
            let options =
                ClientOptions { credentials: credentials::current(), ..settings.options() };
            let client =
                Client::connect_with(&servers, options, settings.pool_bytes(), settings.network)
                    .inspect(|client| {
                        client.set_tree_cache(TreeCache::new(settings.tree_cache_bytes));
                    });
            drop(sender.send(client));
        };
        bb_client::without_signals(|| std::thread::Builder::new().spawn(connect))?;
        let connected = until(py, move || match receiver.recv_timeout(SLICE) {
            Err(RecvTimeoutError::Timeout) => None,
            received => Some(received.unwrap_or_else(|_| Err(errno(libc::EIO, "internal error")))),
        })?;
        let client = connected.map_err(|error| {
            let text = format!("cannot connect to {servers}: {}", message(&error));
            PyOSError::new_err((error.errno(), text))
        })?;
        lifetime::keep(py, &client, command_timeout);
        Ok(Self { client: Local::new(client), mounts, instance })
    }

    #[getter]
    fn is_usable(&self) -> bool {
        self.client.get().is_some_and(|client| !client.is_broken())
            && !self.instance.as_ref().is_some_and(instance::Run::was_replaced)
    }

    fn stat(&self, py: Python<'_>, path: &[u8], follows: bool) -> PyResult<Status> {
        let found =
            self.call(py, (path, false), async move |Scope { client, .. }, path| match follows {
                true => client.stat(&path).await,
                false => client.lstat(&path).await,
            });
        found.map(|attributes| status(&attributes))
    }

    fn aliases(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<(u64, i64)>> {
        self.call(py, (path, false), async |Scope { client, .. }, path| {
            let (shown, place) = (client.stat(&path).await?, Place::Path(&path));
            let backing = match client.backing_in_tree(place).await? {
                Some(backing) => (backing.inode, backing.ctime_ns),
                None => (shown.inode, client.backing_ctime_ns(&path).await?),
            };
            Ok(vec![backing, (shown.inode, shown.ctime_ns)])
        })
    }

    fn listdir(
        &self,
        py: Python<'_>,
        path: &[u8],
        detailed: bool,
    ) -> PyResult<Vec<(Vec<u8>, Option<Status>)>> {
        self.call(py, (path, false), async move |Scope { client, .. }, path| {
            let (tree, mut all) = (BufferTree::new(&client, detailed), Vec::new());
            let mut cursor = (path, bb_client::DirectoryCursor::default());
            while let Some(page) = tree.read(&mut cursor).await {
                for node in page.map_err(|failure| failure.error)? {
                    match node {
                        Ok(node) => all.push((node.path, node.attributes.as_ref().map(status))),
                        Err(failure) if failure.error.errno() == libc::ENOENT => {}
                        Err(failure) => return Err(failure.error),
                    }
                }
            }
            Ok(all)
        })
    }

    fn mkdir(&self, py: Python<'_>, path: &[u8], mode: u32) -> PyResult<()> {
        self.call(py, (path, true), async move |scope, path| scope.client.mkdir(&path, mode).await)
    }

    fn rmdir(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.call(py, (path, false), async |scope, path| scope.client.rmdir(&path).await)
    }

    fn unlink(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.call(py, (path, false), async |scope, path| scope.client.unlink(&path).await)
    }

    fn rename(&self, py: Python<'_>, path: &[u8], target: Vec<u8>) -> PyResult<()> {
        self.call(py, (path, false), async move |scope, path| {
            scope.client.rename(&path, &target, 0).await
        })
    }

    fn link(&self, py: Python<'_>, source: Vec<u8>, path: &[u8]) -> PyResult<()> {
        self.call(py, (path, false), async move |scope, path| {
            scope.client.link(Place::NoFollow(&source), Place::NoFollow(&path)).await.map(drop)
        })
    }

    fn readlink(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<u8>> {
        self.call(py, (path, false), async |scope, path| {
            scope.client.readlink(Place::NoFollow(&path)).await
        })
    }

    fn parent_of(&self, py: Python<'_>, path: &[u8]) -> PyResult<Vec<u8>> {
        self.call(py, (path, false), async |scope, path| scope.client.parent_of(&path).await)
    }

    fn chmod(&self, py: Python<'_>, path: &[u8], mode: u32) -> PyResult<()> {
        self.call(py, (path, false), async move |scope, path| scope.client.chmod(&path, mode).await)
    }

    fn touch(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.call(py, (path, false), async |scope, path| {
            let now = Some(bb_client::SetTime::Now);
            let changes =
                bb_client::AttributeChanges { atime: now, mtime: now, ..Default::default() };
            scope.client.set_attributes(Place::Path(&path), changes).await.map(drop)
        })
    }

    fn fsync_directory(&self, py: Python<'_>, path: &[u8]) -> PyResult<()> {
        self.call(py, (path, false), async |scope, path| {
            scope.client.sync_directory(Place::Path(&path)).await
        })
    }

    fn open(&self, py: Python<'_>, path: &[u8], flags: i32) -> PyResult<File> {
        let creates = flags & libc::O_CREAT != 0;
        let open = self.call(py, (path, creates), async move |scope, path| {
            Ok(Open::keep(&scope, scope.client.open(&path, flags, 0o666).await?))
        })?;
        Ok(File::new(self.client(false)?, open, path))
    }

    fn reopen(&self, py: Python<'_>, file: &File) -> PyResult<File> {
        let (identity, flags) = (file.identity.clone(), file.flags);
        let open = self.call(py, (&file.path, false), async move |scope, _| {
            Ok(Open::keep(&scope, scope.client.reopen(&identity, flags).await?))
        })?;
        Ok(File::new(self.client(false)?, open, &file.path))
    }

    fn open_many(&self, py: Python<'_>, paths: Vec<Vec<u8>>) -> PyResult<Vec<Py<PyAny>>> {
        let (client, wanted) = (self.client(false)?, paths.clone());
        let opened: Vec<_> = self.call(py, (b"/", false), async move |scope, _| {
            let open = async |path: &Vec<u8>| {
                Ok(Open::keep(&scope, scope.client.open(path, libc::O_RDONLY, 0).await?))
            };
            Ok(stream::iter(&wanted).map(open).buffered(REQUESTS_IN_FLIGHT).collect().await)
        })?;
        let object = |(open, path): (bb_client::Result<Open>, Vec<u8>)| match open {
            Ok(open) => Ok(Py::new(py, File::new(client.clone(), open, &path))?.into_any()),
            Err(error) => Ok(os_error(&error, &path).into_value(py).into_any()),
        };
        opened.into_iter().zip(paths).map(object).collect()
    }

    #[expect(clippy::needless_pass_by_value, reason = "PyO3 converts the list")]
    fn read_many(
        &self,
        py: Python<'_>,
        ranges: Vec<(Py<File>, u64, usize)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        let ranges: Vec<_> = ranges.iter().map(|(file, at, len)| (file.get(), *at, *len)).collect();
        let read = file::read_ranges(py, &self.client(false)?, &ranges)?;
        let object = |bytes: PyResult<Py<PyAny>>| {
            bytes.unwrap_or_else(|error| error.into_value(py).into_any())
        };
        Ok(read.into_iter().map(object).collect())
    }

    fn resolve(
        &self,
        py: Python<'_>,
        text: &[u8],
        action: &str,
        force: u32,
    ) -> PyResult<Vec<Vec<u8>>> {
        let request = Request::new(Vec::new(), action, force)?;
        let mounts = self.mounts.clone();
        let resolved = self.call(py, (text, false), async move |scope, text| {
            Ok(Box::pin(residency::resolve(scope.client, mounts, &text, &request)).await)
        })?;
        resolved.map_err(|error| staging_error(&error))
    }

    fn start(
        &self,
        py: Python<'_>,
        paths: Vec<Vec<u8>>,
        action: &str,
        force: u32,
    ) -> PyResult<Operation> {
        Ok(Operation::start(py, &self.client(false)?, Request::new(paths, action, force)?))
    }
}
