//! Requests to the servers of an instance.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_client::config::{Config, Overrides, instance};
use bb_client::{ClusterView, Observer};
use bb_cluster::{
    AnnexChange, AnnexSettings, Change, ClusterMap, Command, PlanInput, PlanLimits, Policy,
};
use bb_proto::lease::LEASE;
use bb_proto::tree::{TreeAction, TreeReply, TreeRequest};
use bb_proto::{Kind, NodeId};
use bb_runtime::Executor;
use bb_staging::connection::{ConnectOptions, ConnectionSettings};
use bb_staging::error::{Error, Result, invalid};

use crate::admin::health;
use crate::directory::{self, Instance};
use crate::options::Placement;
use crate::process::Progress;
use crate::state::State;

/// How long a command waits without progress, unless `--timeout` is given.
const TIMEOUT_SECONDS: u64 = 120;
/// A server replies from memory.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// An instance has no other users whom its rebuild could disturb.
const REBUILD_PERCENT: u32 = 50;

/// See [`TIMEOUT_SECONDS`].
pub fn timeout(options: &ConnectOptions) -> u64 {
    options.timeout.unwrap_or(TIMEOUT_SECONDS)
}

/// Whether the planner will move no more partitions.
fn is_balanced(map: &ClusterMap) -> bool {
    let input = PlanInput {
        // The leader matters only for the choice of voters.
        leader: NodeId(0),
        time_in_state: &BTreeMap::new(),
        backfilled: &BTreeSet::new(),
        load: &BTreeMap::new(),
        impaired: &BTreeSet::new(),
        domains: &bb_cluster::Domains::default(),
    };
    let plan = bb_cluster::plan(map, &input, &PlanLimits::default());
    map.partitions.iter().all(|entry| entry.filling.is_empty())
        && plan.handovers.is_empty()
        && !plan.commands.iter().any(|it| matches!(it.change, Some(Change::Reconfigure(_))))
}

/// Writes the clients' settings.
pub fn configure_clients(instance: &Instance, state: &State) -> Result<()> {
    let (spec, mut client) = (&state.spec, toml::Table::new());
    let mut set = |key: &str, value: &str| client.insert(key.to_owned(), value.into());
    set("servers", &instance.seeds(state).join(","));
    set("key_file", "key");
    set("auth", "key");
    set("encryption", spec.encryption());
    for (key, value) in &spec.verbs_settings {
        set(key, value);
    }
    // No administrator will bring a lost server back.
    set("init_timeout", "60");
    set("command_timeout", "300");
    match &spec.backing {
        Some(backing) => set("mount_point", &backing.to_string_lossy()),
        // No sync will make room. The wait covers the blocks of files that were just removed,
        // also if a killed program had them open.
        None => set("space_timeout", "8"),
    };
    if let Some(mount_point) = &spec.mount_point {
        set("fuse_mount_point", &mount_point.to_string_lossy());
    }
    if spec.placement == Placement::Local {
        set("data_placement_type", "LOCAL");
    }
    let text = format!("[client]\n{client}");
    directory::replace(&instance.path.join(instance::CLIENT_FILE), text.as_bytes())
}

/// A connection to an instance.
pub struct Cluster {
    pub connection: ConnectionSettings,
    pub observer: Observer,
    pub executor: Executor,
}

impl Cluster {
    /// Works before the clients' settings exist.
    pub fn new(instance: &Instance, state: &State, options: &ConnectOptions) -> Result<Self> {
        let (seeds, key) = (instance.seeds(state).join(","), instance.key());
        if seeds.is_empty() {
            return Err(Error::new(libc::ENOTCONN, "no server has started"));
        }
        let mut overrides = Overrides::new();
        let key = ("key_file", &*key.to_string_lossy());
        for (name, value) in [
            ("config_file", "/dev/null"),
            ("servers", &seeds),
            ("auth", "key"),
            key,
            ("encryption", state.spec.encryption()),
        ] {
            overrides.set(name, Some(value)).map_err(invalid)?;
        }
        let options = ConnectOptions {
            servers: vec![seeds],
            timeout: Some(timeout(options)),
            interfaces: None,
        };
        let connection = ConnectionSettings::from_config(&Config::load(&overrides), &options)?;
        let (executor, observer) = connection.observer()?;
        Ok(Self { connection, observer, executor })
    }

    pub fn view(&self) -> Result<ClusterView> {
        let view = self.executor.block_on(self.observer.poll(REQUEST_TIMEOUT));
        view.map_err(|error| Error::from(error).context("no server replies"))
    }

    /// Repeats `attempt` until it succeeds or the timeout has passed.
    pub fn retry<T>(&self, attempt: impl Fn(ClusterView) -> Result<T>) -> Result<T> {
        let mut progress = Progress::new();
        loop {
            match self.view().and_then(&attempt) {
                Err(error) if progress.seconds() < self.connection.timeout => {
                    progress.pause(&format!("waiting: {error}"));
                }
                result => return result,
            }
        }
    }

    fn propose_once(&self, view: &ClusterView, command: &Command) -> Result<()> {
        let proposal = self.observer.propose_command(&view.map, command, REQUEST_TIMEOUT);
        match self.executor.block_on(proposal)?.rejection {
            why if why.is_empty() => Ok(()),
            why => Err(invalid(why)),
        }
    }

    pub fn propose(&self, command: &Command) -> Result<()> {
        self.retry(|view| self.propose_once(&view, command))
    }

    /// Applies the settings that a format cannot.
    pub fn configure(&self, state: &State) -> Result<()> {
        let policy = Policy { rebuild_percent: Some(REBUILD_PERCENT), ..Policy::default() };
        self.propose(&Change::Policy(policy).into())?;
        if state.spec.backing.is_none() {
            self.propose(&Command::annex(AnnexChange::SyncAge(-1)))?;
        }
        if state.spec.rebalances {
            return Ok(());
        }
        self.propose(&Command::annex(AnnexChange::Settings(AnnexSettings {
            rebalance: Some(false),
        })))
    }

    /// Makes the whole namespace a write-back tree. Its changes pause for a lease whenever its owner
    /// moves, so this first waits up to that long for the new cluster to balance its partitions.
    pub fn keep_names(&self) -> Result<()> {
        let mut progress = Progress::new();
        while progress.seconds() < LEASE.as_secs()
            && !self.view().is_ok_and(|view| is_balanced(&view.map))
        {
            progress.pause("waiting: the servers are still distributing metadata");
        }
        self.retry(|view| self.start_tree(&view))
    }

    fn start_tree(&self, view: &ClusterView) -> Result<()> {
        let credentials = self.connection.options.credentials.clone();
        let request = TreeRequest {
            credentials,
            action: Some(TreeAction::WriteBack(b"/".to_vec())),
            ..TreeRequest::default()
        };
        let node = view.map.data_nodes().next().ok_or_else(|| invalid("no server has joined"))?;
        let call = self.observer.request(&node.address, Kind::Tree, &request, REQUEST_TIMEOUT * 5);
        match self.executor.block_on(call)? {
            TreeReply { errno: 0, .. } => Ok(()),
            TreeReply { errno, refusal, .. } => Err(Error::new(errno, refusal)),
        }
    }

    /// Makes the servers sync all dirty data from now on, so that little is left at the end.
    pub fn sync_early(&self) -> Result<ClusterView> {
        let (view, policy) = (self.view()?, Policy { sync_percent: Some(0), ..Policy::default() });
        if view.map.policy().sync_percent() != 0 {
            self.propose_once(&view, &Change::Policy(policy).into())?;
        }
        Ok(view)
    }

    /// Waits until the metadata has its replicas and the voters are in place.
    pub fn settle(&self) -> Result<()> {
        self.retry(|view| {
            let health = health(&view);
            let is_spread = health.redundancy.is_full() && health.redundancy.filling == 0;
            if is_spread && bb_health::voters::are_settled(&health) {
                return Ok(());
            }
            Err(Error::new(libc::ETIMEDOUT, "the servers are still distributing metadata"))
        })
    }
}
