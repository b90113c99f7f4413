//! Connections to the site's cluster and to instances, which are made on first use.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::Path;
use std::rc::Rc;

use bb_client::config::{Config, Overrides};
use bb_client::{BatchJob, Observer};
use bb_instances::directory::Instance;
use bb_runtime::uring::Uring;
use bb_runtime::{Executor, ThreadPool};
use bb_staging::connection::{ConnectOptions, ConnectionSettings};
use bb_staging::error::{Result, invalid};
use bb_staging::paths::mounts;
use bb_staging::session::Session;
use futures_util::future::LocalBoxFuture;

use crate::plan::ClusterName;

/// Each local file of a transfer is synced, and a disk merges concurrent syncs.
const FILE_THREADS: usize = 32;

/// A connected cluster.
pub struct Cluster {
    /// The name in plans.
    pub name: ClusterName,
    /// The connection.
    pub session: Session,
    /// It is an instance whose backing file system holds only names.
    pub is_scratch: bool,
}

/// Makes the connections to clusters. The simulator has its own.
pub trait Network {
    /// Opens a session.
    fn connect<'a>(
        &'a self,
        settings: &'a ConnectionSettings,
    ) -> LocalBoxFuture<'a, Result<Session>>;
    /// Creates an observer, which needs no session.
    fn observer(&self, settings: &ConnectionSettings) -> Result<Observer>;
}

/// The network of this host, with the executor that drives it.
pub struct HostNetwork {
    pub(crate) executor: Executor,
    ring: Uring,
}

impl HostNetwork {
    /// Creates this thread's executor.
    pub fn new() -> Result<Self> {
        let (executor, ring) = bb_staging::session::executor()?;
        Ok(Self { executor, ring })
    }
}

impl Network for HostNetwork {
    fn connect<'a>(
        &'a self,
        settings: &'a ConnectionSettings,
    ) -> LocalBoxFuture<'a, Result<Session>> {
        Box::pin(Session::connect(&self.executor, &self.ring, settings))
    }

    fn observer(&self, settings: &ConnectionSettings) -> Result<Observer> {
        let ConnectionSettings { servers, options, network, .. } = settings;
        Ok(Observer::with_settings(
            &self.executor,
            &self.ring,
            servers,
            &options.host,
            &options.auth,
            network,
        )?)
    }
}

/// The connections of one command, or of one part of a transfer.
pub struct Clusters<'a> {
    pub(crate) options: &'a ConnectOptions,
    network: &'a dyn Network,
    /// The job that the traffic counts for, if that is not this process's.
    job: Option<String>,
    open: RefCell<BTreeMap<ClusterName, Rc<Cluster>>>,
}

/// The name of an instance in plans.
pub fn name_of(instance: &Instance) -> ClusterName {
    ClusterName::Instance(instance.path.to_string_lossy().into_owned())
}

/// Whether the cluster is an instance without a backing directory.
pub fn is_scratch(name: &ClusterName) -> Result<bool> {
    let ClusterName::Instance(directory) = name else { return Ok(false) };
    Ok(Instance::named(directory)?.state()?.spec.backing.is_none())
}

impl<'a> Clusters<'a> {
    /// No connections yet.
    pub fn new(options: &'a ConnectOptions, network: &'a dyn Network) -> Self {
        Self { options, network, job: None, open: RefCell::default() }
    }

    /// Connections of their own, whose traffic counts for `job`.
    pub fn for_job(&self, job: &str) -> Self {
        Self { job: Some(job.to_owned()), ..Self::new(self.options, self.network) }
    }

    fn config(&self, name: &ClusterName) -> Result<Config> {
        let (mut overrides, servers) = (Overrides::new(), &self.options.servers);
        let set = match name {
            ClusterName::Instance(directory) => overrides.set("instance", Some(directory)),
            ClusterName::Site if servers.is_empty() => overrides.set("instance", Some("")),
            ClusterName::Site => overrides.set("servers", Some(&servers.join(","))),
        };
        set.map_err(invalid)?;
        Ok(Config::load(&overrides))
    }

    fn connection(&self, name: &ClusterName) -> Result<ConnectionSettings> {
        let mut options = self.options.clone();
        options.interfaces.take_if(|_| *name != ClusterName::Site);
        let mut connection = ConnectionSettings::from_config(&self.config(name)?, &options)?;
        if let Some(job) = &self.job {
            let job = (!job.is_empty()).then(|| BatchJob { id: job.clone(), step: None });
            (connection.options.job, connection.options.batch_job) = (0, job);
        }
        Ok(connection)
    }

    /// Whether a site's cluster is configured, or runs at the default address as `bbd dev` does.
    pub fn has_site(&self) -> bool {
        self.config(&ClusterName::Site).is_ok_and(|config| {
            let is_up = |address: &String| TcpStream::connect(address).is_ok();
            config.is_set("servers")
                || !config.errors().is_empty()
                || config.valid_settings().servers.iter().any(is_up)
        })
    }

    /// The cluster that may buffer a local path. This makes no connection, so that other paths work
    /// while the site's cluster is down.
    pub(crate) fn owner_of(&self, local: &Path) -> Option<ClusterName> {
        let real = mounts::existing_ancestor(local.as_os_str())?;
        let backing = real.ancestors().find(|directory| mounts::is_buffered(directory));
        if let Some(instance) = backing.and_then(Instance::buffering) {
            return Some(name_of(&instance));
        }
        let settings = self.config(&ClusterName::Site).ok()?.valid_settings();
        let is_configured = [&settings.mount_point, &settings.fuse_mount_point]
            .into_iter()
            .any(|point| !point.is_empty() && local.starts_with(point));
        ((backing.is_some() || is_configured) && self.has_site()).then_some(ClusterName::Site)
    }

    /// The cluster that the other commands use. Without a site, it is the user's instance.
    pub fn selected(&self) -> Result<ClusterName> {
        if !self.options.servers.is_empty() {
            return Ok(ClusterName::Site);
        }
        if std::env::var("BB_INSTANCE").is_ok_and(|name| !name.trim().is_empty()) {
            return Ok(name_of(&Instance::find(None)?));
        }
        let instance = if self.has_site() { None } else { Instance::find(None).ok() };
        Ok(instance.as_ref().map_or(ClusterName::Site, name_of))
    }

    /// Connects to a cluster, unless it is connected.
    pub async fn get(&self, name: &ClusterName) -> Result<Rc<Cluster>> {
        if let Some(cluster) = self.open.borrow().get(name) {
            return Ok(cluster.clone());
        }
        let (is_scratch, connection) = (is_scratch(name)?, self.connection(name)?);
        let mut session = self.network.connect(&connection).await?;
        session.threads = ThreadPool::new("files", FILE_THREADS, usize::MAX);
        let cluster = Rc::new(Cluster { name: name.clone(), session, is_scratch });
        self.open.borrow_mut().insert(name.clone(), cluster.clone());
        Ok(cluster)
    }

    pub(crate) fn observer(&self, name: &ClusterName) -> Result<Observer> {
        self.network.observer(&self.connection(name)?)
    }

    /// Ends all sessions. Finished files were closed before, so an error loses nothing.
    pub async fn disconnect(&self) {
        for cluster in self.open.take().into_values() {
            let _ = cluster.session.client.clone().disconnect().await;
        }
    }
}
