//! Creates an instance.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bb_client::config::{Config, Overrides};
use bb_hosted::host_file::{is_loopback, own_name};
use bb_proto::RailProtocol;
use bb_staging::connection::{ConnectOptions, Interfaces};
use bb_staging::error::{Result, cannot, invalid};
use bb_staging::events;
use bb_staging::text::{bytes, counted, shown};

use crate::cluster::{self, Cluster};
use crate::directory::{self, Instance};
use crate::launch::{self, Launch};
use crate::lock::Lock;
use crate::options::{Launcher, Placement, Shape, Start};
use crate::sizes::{MEMORY_BYTES_MIN, STORE_BYTES_MIN, Sizes};
use crate::state::{Phase, Spec, State};
use crate::{backing, end, hosts, process};

const MEMORY_BYTES_DEFAULT: u64 = 1 << 30;

/// An instance that has passed its checks, and does not exist yet.
pub struct Plan {
    /// Its future directory.
    pub instance: Instance,
    /// Its first state.
    pub state: State,
    /// The commands that will start its agents.
    pub launches: Vec<Launch>,
    time_limit: Option<u64>,
}

/// Starts an instance that lives until it is stopped, or reaches its time limit.
pub fn detached(start: &Start, options: &ConnectOptions) -> Result<Instance> {
    let name = start.name.clone().unwrap_or_else(directory::default_name);
    let plan = Plan::new(&name, start, options.interfaces.as_ref())?;
    let instance = plan.instance.clone();
    plan.start(options)?;
    Ok(instance)
}

/// A path that configuration files can hold, and that means the same to each agent.
fn absolute(path: &Path) -> Result<PathBuf> {
    let path: PathBuf =
        std::path::absolute(path).map_err(cannot("use", path))?.components().collect();
    match path.to_str() {
        Some(text) if !text.contains(char::is_control) && text.trim() == text => Ok(path),
        _ => Err(invalid(format!(
            "{}: the path must be UTF-8, without control characters or a final space",
            shown(&path)
        ))),
    }
}

/// Fails if the geometry needs more servers, and warns if its parity cannot protect a whole host.
pub fn check_geometry(spec: &Spec, servers: &[String]) -> Result<()> {
    let (Spec { data, parity, .. }, count) = (spec, servers.len());
    if count < data + parity {
        let (needed, count) = (data + parity, counted(count as u64, "server"));
        return Err(invalid(format!(
            "the geometry {data}+{parity} needs {needed} servers, not {count}"
        )));
    }
    if count <= 2 * parity {
        events::warning(format_args!(
            "the instance stops serving if half of its servers are lost; {data}+{parity} needs {} \
             servers for its full protection",
            2 * parity + 1
        ));
    } else if *parity > 0 && servers.iter().collect::<BTreeSet<_>>().len() < count {
        events::warning("servers share a host, so the parity may not cover the loss of that host");
    }
    Ok(())
}

/// Replaces `localhost`, which would mean another machine to a later command.
pub fn named(hosts: Vec<String>) -> Vec<String> {
    hosts.into_iter().map(|host| if is_loopback(&host) { own_name() } else { host }).collect()
}

/// Each block of parity adds a replica of the metadata.
fn file_replicas(shape: &Shape, memory_bytes: u64) -> Result<u64> {
    let (files, parity) = (shape.files.unwrap_or(0), shape.geometry.map_or(0, |it| it.parity()));
    // Without a backing directory, the servers also hold the names, which take a third more.
    let thirds = if shape.scratch { 4 } else { 3 };
    let replicas = (u64::from(files) * thirds).div_ceil(3) * (1 + parity as u64);
    let sizes = match shape.directory {
        Some(_) => Sizes::on_disk(memory_bytes, STORE_BYTES_MIN, replicas),
        None => Sizes::in_memory(memory_bytes, replicas),
    };
    let too_many =
        || invalid(format!("--files {files} needs more --memory than {}", bytes(memory_bytes)));
    sizes.fit(memory_bytes).then_some(replicas).ok_or_else(too_many)
}

/// Fails if a server would be too small.
pub fn check_sizes(shape: &Shape) -> Result<()> {
    for (option, given, least) in [
        ("--memory", shape.memory, MEMORY_BYTES_MIN),
        ("--capacity", shape.capacity, STORE_BYTES_MIN),
    ] {
        if let Some(given) = given.filter(|given| *given < least) {
            let (least, given) = (bytes(least), bytes(given));
            return Err(invalid(format!("{option} must be at least {least}, not {given}")));
        }
    }
    Ok(())
}

fn spec(start: &Start, interfaces: Option<&Interfaces>) -> Result<Spec> {
    let shape = &start.shape;
    check_sizes(shape)?;
    let interface = interfaces.and_then(|all| all.first());
    let config = Config::load(&Overrides::new());
    let has_encryption =
        |value| config.set_values().any(|setting| setting == ("encryption", value));
    let encrypts = shape.encrypt || !has_encryption("off");
    let verbs = interfaces
        .into_iter()
        .flatten()
        .filter(|interface| interface.protocol == RailProtocol::Verbs);
    let mut verbs_interfaces: Vec<String> = verbs.map(|interface| interface.name.clone()).collect();
    // Otherwise, naming a verbs interface states that the user trusts its fabric.
    if (shape.encrypt || has_encryption("required")) && !verbs_interfaces.is_empty() {
        events::warning("the instance uses TCP, because verbs cannot be encrypted");
        verbs_interfaces.clear();
    }
    // The instance's processes do not read the site's configuration, but share its fabric.
    let verbs_settings = config
        .set_values()
        .filter(|(name, _)| matches!(*name, "relaxed_ordering" | "traffic_class" | "ack_timeout"))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let memory_bytes = shape.memory.unwrap_or(MEMORY_BYTES_DEFAULT);
    Ok(Spec {
        memory_bytes,
        file_replicas: file_replicas(shape, memory_bytes)?,
        directory: shape.directory.as_deref().map(absolute).transpose()?,
        capacity_bytes: shape.capacity,
        data: shape.geometry.map_or(1, |geometry| geometry.data()),
        parity: shape.geometry.map_or(0, |geometry| geometry.parity()),
        backing: backing::choose(start)?.as_deref().map(absolute).transpose()?,
        mount_point: start.mount_point.as_deref().map(absolute).transpose()?,
        placement: shape.placement.unwrap_or_default(),
        rebalances: shape.placement != Some(Placement::Local),
        launcher: shape.hosts.launcher,
        interface: interface.map(|it| it.name.clone()),
        is_on_loopback: false,
        site_servers: std::env::var("BB_SERVERS")
            .into_iter()
            .filter(|list| !list.trim().is_empty())
            .collect(),
        outlasts_sigterm: shape.in_hooks,
        is_dedicated: shape.dedicated,
        encrypts,
        verbs_interfaces,
        verbs_settings,
    })
}

impl Plan {
    /// Checks the options, and chooses the hosts.
    pub fn new(name: &str, start: &Start, interfaces: Option<&Interfaces>) -> Result<Self> {
        let instance = Instance { path: absolute(&Instance::named(name)?.path)? };
        let (mut spec, given) = (spec(start, interfaces)?, &start.shape.hosts);
        if spec.mount_point.as_ref().is_some_and(|it| instance.path.starts_with(it)) {
            let own = shown(&instance.path);
            return Err(invalid(format!(
                "the mount point would hide the instance's files in {own}"
            )));
        }
        let hosts = given.listed()?.or_else(hosts::job_nodes).unwrap_or(vec!["localhost".into()]);
        spec.is_on_loopback = hosts.iter().all(|host| is_loopback(host));
        let hosts = if given.launcher.is_some() { hosts } else { named(hosts) };
        let servers = given.spread_over(&hosts)?;
        check_geometry(&spec, &servers)?;
        let mut state = State { spec, hosts, ..State::default() };
        let slots = state.add_slots(servers);
        let launches = launch::plan(&state, &slots, given.launcher)?;
        let is_in_job = launches.iter().any(|it| it.launcher != Some(Launcher::Ssh));
        state.job_end = (is_in_job && state.spec.backing.is_some()).then(hosts::job_end).flatten();
        Ok(Self { instance, state, launches, time_limit: start.shape.time_limit })
    }

    /// Starts the instance, or leaves nothing behind. Returns the lock that keeps an attached
    /// instance alive.
    pub fn start(self, options: &ConnectOptions) -> Result<Lock> {
        let Self { instance, mut state, launches, time_limit } = self;
        let control = instance.create(&mut state)?;
        let bring_up = || {
            let owner = instance.attach()?;
            state.spec.backing.iter().try_for_each(|backing| instance.claim(backing))?;
            let slots: Vec<u32> = state.slots.keys().copied().collect();
            launch::run(&instance, &state, &slots, launches, cluster::timeout(options))?;
            let cluster = Cluster::new(&instance, &state, options)?;
            cluster.configure(&state)?;
            cluster.settle()?;
            if state.spec.backing.is_none() {
                cluster.keep_names()?;
            }
            let deadline = time_limit.map(|seconds| process::now().saturating_add(seconds + 1));
            instance.save(&State { phase: Phase::Running, deadline, ..state.clone() }, &control)?;
            cluster::configure_clients(&instance, &state).map(|()| owner)
        };
        bring_up().inspect_err(|_| {
            end::tear_down(&instance, state.clone(), &control).unwrap_or_else(events::warning);
        })
    }
}
