//! Adds servers, and then drains and ejects others. After an interruption, the
//! same command continues.

use std::collections::BTreeMap;

use bb_client::ClusterView;
use bb_cluster::{Change, Drain};
use bb_runtime::Instant;
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::events;
use bb_staging::text::bytes;

use crate::admin::eject;
use crate::admin::rebuild::{self, Goal, Unreached, Work};
use crate::cluster::{self, Cluster};
use crate::directory::Instance;
use crate::lock::Lock;
use crate::options::HostArgs;
use crate::state::{Phase, State};
use crate::{end, hosts, launch, start};

struct Resize<'a> {
    instance: &'a Instance,
    state: State,
    control: Lock,
    watcher: Watcher<'a>,
    options: &'a ConnectOptions,
}

/// Gets the work that remains while data moves, and whether it is done.
pub type Watcher<'a> = &'a dyn Fn(Goal<'_>, Instant, &Work, bool);

/// Changes the servers of an instance to the `given` ones.
pub fn run(
    instance: &Instance,
    given: &HostArgs,
    options: &ConnectOptions,
    watcher: Watcher<'_>,
) -> Result<()> {
    let listed = given.listed()?.map(start::named);
    if listed.is_none() && given.count.is_none() {
        return Err(invalid("describe the new servers with --hostfile, --hosts or --servers"));
    }
    let (control, mut state) = (instance.control()?, instance.state()?);
    state.hosts = listed.unwrap_or(state.hosts);
    let mut wanted = given.spread_over(&state.hosts)?;
    check(instance, &state, &wanted)?;
    let mut leaving = state.slots.clone();
    leaving.retain(|slot, host| {
        let kept =
            wanted.iter().position(|other| other == host).filter(|_| instance.is_alive(*slot));
        kept.map(|at| wanted.remove(at)).is_none()
    });
    let mut resize = Resize { instance, state, control, options, watcher };
    resize.grow(wanted, given)?;
    resize.shrink(&leaving)
}

fn check(instance: &Instance, state: &State, wanted: &[String]) -> Result<()> {
    let is_lost = |slot: &&u32| {
        !instance.is_alive(**slot) && instance.member(**slot).is_some_and(|it| it.has_served)
    };
    if state.phase != Phase::Running {
        return Err(invalid("the instance is ending"));
    }
    if state.slots.keys().filter(is_lost).count() > state.spare_servers() {
        return Err(invalid("the instance has lost more servers than its parity covers; stop it"));
    }
    if state.spec.is_on_loopback
        && !wanted.iter().chain(state.slots.values()).all(|it| hosts::is_own(it))
    {
        return Err(invalid(
            "the instance was started without hosts, so no other host can reach it",
        ));
    }
    if wanted.len() == 1 && !state.slots.values().eq(wanted) {
        return Err(invalid(
            "an instance cannot shrink below two servers, which Raft needs for a removal",
        ));
    }
    start::check_geometry(&state.spec, wanted)
}

impl Resize<'_> {
    fn cluster(&self) -> Result<Cluster> {
        Cluster::new(self.instance, &self.state, self.options)
    }

    fn save(&self) -> Result<()> {
        self.instance.save(&self.state, &self.control)?;
        cluster::configure_clients(self.instance, &self.state)
    }

    /// Starts a server on each host, or on none.
    fn grow(&mut self, hosts: Vec<String>, given: &HostArgs) -> Result<()> {
        let slots = self.state.add_slots(hosts);
        let launches =
            launch::plan(&self.state, &slots, given.launcher.or(self.state.spec.launcher))?;
        self.save()?;
        let launched = launch::run(
            self.instance,
            &self.state,
            &slots,
            launches,
            cluster::timeout(self.options),
        );
        if launched.is_err() {
            let mut added = self.state.slots.clone();
            added.retain(|slot, _| slots.contains(slot));
            // A server that has joined may already hold data, so it is drained.
            self.shrink(&added).unwrap_or_else(events::warning);
        }
        launched.and(self.save())
    }

    fn shrink(&mut self, leaving: &BTreeMap<u32, String>) -> Result<()> {
        let (instance, cluster) = (self.instance, self.cluster()?);
        let node_of = |slot: &u32| instance.member(*slot)?.node;
        let (alive, dead): (Vec<u32>, Vec<u32>) =
            leaving.keys().partition(|it| instance.is_alive(**it));
        let nodes: Vec<u32> = alive.iter().filter_map(node_of).collect();
        for slot in &dead {
            self.remove(&cluster, *slot, node_of(slot))?;
        }
        if dead.iter().any(|slot| node_of(slot).is_some()) {
            wait(&cluster, Goal::Rebuilt, self.watcher)?;
        }
        if let Err(error) = drain(&cluster, &nodes, self.watcher) {
            set_draining(&cluster, &[])?;
            return Err(error);
        }
        for slot in &alive {
            cluster.settle()?;
            self.remove(&cluster, *slot, node_of(slot))?;
        }
        end::await_exits(instance, leaving.iter());
        cluster.settle()
    }

    /// The leader refuses an ejection that would lose data.
    fn remove(&mut self, cluster: &Cluster, slot: u32, node: Option<u32>) -> Result<()> {
        if let Some(node) = node {
            let ejected = cluster.retry(|view| {
                cluster.executor.block_on(eject::without_loss(&cluster.observer, &view, node))
            });
            let host = &self.state.slots[&slot];
            ejected.map_err(|it| it.context(format_args!("cannot remove the server on {host}")))?;
        }
        self.state.slots.remove(&slot);
        self.save()
    }
}

/// Makes exactly these nodes drain.
fn set_draining(cluster: &Cluster, nodes: &[u32]) -> Result<()> {
    let map = cluster.retry(Ok)?.map;
    for draining in [false, true] {
        for node in map
            .data_nodes()
            .filter(|it| it.draining != draining && nodes.contains(&it.id) == draining)
        {
            cluster
                .propose(&Change::Drain(Drain { node: node.id, device: None, draining }).into())?;
        }
    }
    Ok(())
}

fn drain(cluster: &Cluster, nodes: &[u32], watcher: Watcher<'_>) -> Result<()> {
    let view = cluster.retry(Ok)?;
    check_room(&view, nodes)?;
    set_draining(cluster, nodes)?;
    for &node in nodes {
        let own = view.map.devices.iter().filter(|device| device.node == node);
        let devices: Vec<u32> = own.map(|device| device.id).collect();
        wait(cluster, Goal::Emptied { devices: &devices, node: Some(node) }, watcher)?;
    }
    Ok(())
}

fn wait(cluster: &Cluster, goal: Goal<'_>, watcher: Watcher<'_>) -> Result<()> {
    let Cluster { connection, observer, executor } = cluster;
    let epoch = cluster.retry(Ok)?.map.epoch;
    let rt = executor.rt();
    let show = |work: &Work, is_done| watcher(goal, rt.now(), work, is_done);
    let why = match executor.block_on(rebuild::wait(&rt, observer, connection, epoch, goal, show)) {
        Ok(()) => return Ok(()),
        Err(Unreached::Stuck(why)) => why,
        Err(Unreached::NoReply(error)) => error.into(),
    };
    Err(Error::new(libc::EBUSY, format!("the data could not be moved, so the servers stay: {why}")))
}

/// Fails unless the data and the metadata of `leaving` fit on the other nodes.
fn check_room(view: &ClusterView, leaving: &[u32]) -> Result<()> {
    let (mut used, mut free) = ([0; 2], [0; 2]);
    for status in view.reports.iter().filter_map(|report| report.status.as_ref().ok()) {
        if leaving.contains(&status.node) {
            used[0] += status.devices.iter().map(|device| device.used_bytes).sum::<u64>();
            used[1] += status.metadata_bytes;
        } else {
            free[0] += status.devices.iter().filter_map(|device| device.free_bytes).sum::<u64>();
            free[1] += status.metadata_bytes_max.saturating_sub(status.metadata_bytes);
        }
    }
    let Some(at) = (0..2).find(|at| used[*at] > free[*at]) else { return Ok(()) };
    let (kind, used, free) = (["data", "metadata"][at], bytes(used[at]), bytes(free[at]));
    let text = format!(
        "the servers to remove hold {used} of {kind}, but the others have room for {free}; remove \
         or purge files first"
    );
    Err(Error::new(libc::ENOSPC, text))
}
