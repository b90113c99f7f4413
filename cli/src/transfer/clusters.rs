//! Connections to the site's cluster and to instances, which are made on first use.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::TcpStream;
use std::rc::Rc;

use bb_client::config::{Config, Overrides};
use bb_client::{BatchJob, Observer};
use bb_runtime::uring::Uring;
use bb_runtime::{Executor, ThreadPool};

use super::plan::ClusterName;
use super::{Result, invalid};
use crate::adhoc::directory::Instance;
use crate::arguments::Bbctl;
use crate::connection::Connection;
use crate::error::CommandError;
use crate::session::Session;

/// Each local file of a transfer is synced, and a disk merges concurrent syncs.
const FILE_THREADS: usize = 32;

/// A connected cluster.
pub struct Cluster {
    pub name: ClusterName,
    pub session: Session,
    /// It is an instance whose backing file system holds only names.
    pub is_scratch: bool,
}

pub struct Clusters<'a> {
    pub arguments: &'a Bbctl,
    executor: &'a Executor,
    ring: &'a Uring,
    /// The job that the traffic counts for, if that is not this process's.
    job: Option<String>,
    open: RefCell<BTreeMap<ClusterName, Rc<Cluster>>>,
}

pub fn name_of(instance: &Instance) -> ClusterName {
    ClusterName::Instance(instance.path.to_string_lossy().into_owned())
}

/// Whether the cluster is an instance without a backing directory.
pub fn is_scratch(name: &ClusterName) -> Result<bool> {
    let ClusterName::Instance(directory) = name else { return Ok(false) };
    Ok(Instance::named(directory)?.state()?.spec.backing.is_none())
}

impl<'a> Clusters<'a> {
    pub fn new(arguments: &'a Bbctl, executor: &'a Executor, ring: &'a Uring) -> Self {
        Self { arguments, executor, ring, job: None, open: RefCell::default() }
    }

    /// Connections of their own, whose traffic counts for `job`.
    pub fn for_job(&self, job: &str) -> Self {
        Self { job: Some(job.to_owned()), ..Self::new(self.arguments, self.executor, self.ring) }
    }

    fn config(&self, name: &ClusterName) -> Result<Config> {
        let (mut overrides, servers) = (Overrides::new(), &self.arguments.connection.servers);
        let set = match name {
            ClusterName::Instance(directory) => overrides.set("instance", Some(directory)),
            ClusterName::Site if servers.is_empty() => overrides.set("instance", Some("")),
            ClusterName::Site => overrides.set("servers", Some(&servers.join(","))),
        };
        set.map_err(invalid)?;
        Ok(Config::load(&overrides))
    }

    fn connection(&self, name: &ClusterName) -> Result<Connection> {
        let mut connection =
            Connection::from_config(&self.config(name)?, &self.arguments.connection)?;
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

    /// The cluster that the other commands use. Without a site, it is the user's instance.
    pub fn selected(&self) -> Result<ClusterName> {
        if !self.arguments.connection.servers.is_empty() {
            return Ok(ClusterName::Site);
        }
        if std::env::var("BB_INSTANCE").is_ok_and(|name| !name.trim().is_empty()) {
            return Ok(name_of(&Instance::find(None)?));
        }
        let instance = if self.has_site() { None } else { Instance::find(None).ok() };
        Ok(instance.as_ref().map_or(ClusterName::Site, name_of))
    }

    pub async fn get(&self, name: &ClusterName) -> Result<Rc<Cluster>> {
        if let Some(cluster) = self.open.borrow().get(name) {
            return Ok(cluster.clone());
        }
        let (is_scratch, connection) = (is_scratch(name)?, self.connection(name)?);
        let interfaces = self.arguments.net_if.clone().filter(|_| *name == ClusterName::Site);
        let connect = Session::connect(self.executor, self.ring, "bbctl", &connection, interfaces);
        let mut session = Box::pin(connect).await?;
        session.threads = ThreadPool::new("files", FILE_THREADS, usize::MAX);
        let cluster = Rc::new(Cluster { name: name.clone(), session, is_scratch });
        self.open.borrow_mut().insert(name.clone(), cluster.clone());
        Ok(cluster)
    }

    pub fn observer(&self, name: &ClusterName) -> Result<Observer> {
        let Connection { servers, options, network, .. } = self.connection(name)?;
        let (host, auth) = (&options.host, &options.auth);
        Observer::with_settings(self.executor, self.ring, &servers, host, auth, &network)
            .map_err(CommandError::from)
    }

    /// Ends all sessions. Finished files were closed before, so an error loses nothing.
    pub async fn disconnect(&self) {
        for cluster in self.open.take().into_values() {
            let _ = cluster.session.client.clone().disconnect().await;
        }
    }
}
