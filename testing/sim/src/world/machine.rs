//! A simulated machine: its disks, and its server process, which can be started, killed and
//! restarted.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_nvme::{FaultRates, Location, SimDisk, SimDiskOptions};
use bb_proto::{Rail, RailProtocol};
use bb_runtime::sync::Notify;
use bb_runtime::{FrozenTasks, Instant, Rt};
use bb_server::membership::FenceCommand;
use bb_server::node::shards::ShardPlan;
use bb_transport::{Address, Client};

use super::process::Started;
use super::{Mailboxes, Node, Site};
use crate::bfs::SimProcess;

/// The buffer pool size of a server process, for each shard.
pub(super) const POOL_BYTES: usize = 64 << 20;
/// The delay before a restart.
const RESTART_DELAY: Duration = Duration::from_millis(300);

/// A server process.
pub struct ServerProcess {
    /// The runtime handle for the process's task domain.
    rt: Rt,
    bfs: RefCell<Option<Rc<SimProcess>>>,
    node: RefCell<Option<Rc<Node>>>,
    frozen: RefCell<Option<FrozenTasks>>,
    serving: Cell<bool>,
    ended: Cell<bool>,
    stop: Notify,
    changed: Notify,
}

/// A failure to start the server.
#[derive(Clone, Debug)]
pub struct StartFailure {
    /// When the starts began to fail.
    pub since: Instant,
    /// The error of the last start.
    pub why: String,
}

/// A machine with one server.
pub struct Machine {
    pub(super) site: Rc<Site>,
    number: usize,
    /// The number of shards that a format creates.
    pub shards: u32,
    /// The mailboxes between the shards.
    pub mailboxes: Rc<Mailboxes>,
    /// The data devices.
    pub disks: Vec<SimDisk>,
    /// The commit log device.
    pub log_disk: SimDisk,
    /// The server's listen address.
    pub address: Address,
    /// If set, future server processes listen here instead.
    pub moved_to: RefCell<Option<Address>>,
    /// The server process, if one runs.
    process: RefCell<Option<Rc<ServerProcess>>>,
    /// Set while the server fails to start.
    failure: RefCell<Option<StartFailure>>,
    /// Whether the machine has joined the cluster.
    pub has_joined: Cell<bool>,
    /// Whether the server is restarted automatically after it exits.
    pub auto_restart: Cell<bool>,
    /// The id of the device on each data disk, once it is recorded.
    pub devices: RefCell<Vec<u32>>,
    /// Creates the fence command of future server processes.
    pub fence_command: RefCell<Option<Box<dyn Fn() -> FenceCommand>>>,
    /// The clock drift of future server processes, in parts per million.
    pub drift_ppm: Cell<i32>,
}

impl Machine {
    /// Creates machine `number`, with blank disks.
    pub(super) fn new(site: &Rc<Site>, number: usize) -> Rc<Self> {
        let (setup, rt) = (&site.setup, &site.rt);
        // The first machine's names have no suffix.
        let name = |what: &str| match number {
            0 => what.to_owned(),
            _ => format!("{what}-{}", number + 1),
        };
        let disk = |what: &str, bytes| SimDisk::new(rt, &SimDiskOptions::new(&name(what), bytes));
        let disks = (0..setup.devices).map(|n| disk(&format!("disk{n}"), setup.device_bytes));
        let (fewest, most) = setup.shards.clone().into_inner();
        let shards = fewest + u32::try_from(site.draw(u64::from(most - fewest) + 1)).unwrap_or(0);
        site.tally.borrow_mut().sharded += u64::from(shards > 1);
        Rc::new(Self {
            site: site.clone(),
            number,
            shards,
            mailboxes: Mailboxes::new(site),
            disks: disks.collect(),
            log_disk: disk("log", setup.log_bytes * u64::from(shards)),
            address: Address::from(name("server").as_str()),
            moved_to: RefCell::default(),
            process: RefCell::default(),
            failure: RefCell::default(),
            has_joined: Cell::new(false),
            auto_restart: Cell::new(false),
            devices: RefCell::default(),
            fence_command: RefCell::default(),
            drift_ppm: Cell::new(0),
        })
    }

    /// The size of the commit log device, in bytes.
    pub fn log_bytes(&self) -> usize {
        usize::try_from(self.site.setup.log_bytes * u64::from(self.shards)).unwrap_or(0)
    }

    /// The shard of each data disk.
    pub fn shard_plan(&self) -> ShardPlan {
        ShardPlan::new(
            self.shards,
            &Location::default(),
            &vec![Location::default(); self.disks.len()],
        )
    }

    /// All its disks, with the log device last.
    pub fn all_disks(&self) -> impl Iterator<Item = &SimDisk> {
        self.disks.iter().chain([&self.log_disk])
    }

    /// Its position among the machines, which is also its host number on the backing file system.
    pub const fn number(&self) -> usize {
        self.number
    }

    /// The rails that its server offers.
    pub fn rails(&self) -> Vec<Rail> {
        let rail = |(number, traffic): (usize, &_)| {
            Rail::new(format!("{}/rail{number}", self.address.0), RailProtocol::Verbs, *traffic)
        };
        self.site.setup.rails.iter().enumerate().map(rail).collect()
    }

    /// Starts a server process in the background. A failed start is recorded, not returned.
    pub fn start(self: &Rc<Self>) {
        let process = Rc::new(ServerProcess {
            rt: self.site.rt.new_domain_with_drift(self.drift_ppm.get()),
            bfs: RefCell::default(),
            node: RefCell::default(),
            frozen: RefCell::default(),
            serving: Cell::new(false),
            ended: Cell::new(false),
            stop: Notify::new(),
            changed: Notify::new(),
        });
        *self.process.borrow_mut() = Some(process.clone());
        let machine = self.clone();
        self.site.tally.borrow_mut().starts += 1;
        process.rt.clone().spawn(async move {
            let result = machine.serve(&process).await;
            process.serving.set(false);
            process.ended.set(true);
            if let Err(why) = &result {
                machine.site.tally.borrow_mut().failed_starts += 1;
                tracing::warn!(why, "the server failed to start or exited");
                let since = machine.site.rt.now();
                let mut failure = machine.failure.borrow_mut();
                let since = failure.as_ref().map_or(since, |failure| failure.since);
                *failure = Some(StartFailure { since, why: why.clone() });
            }
            process.changed.notify_all();
        });
    }

    async fn serve(&self, process: &Rc<ServerProcess>) -> Result<(), String> {
        let rt = &process.rt;
        let bfs = self.site.bfs.process_on(self.number);
        *process.bfs.borrow_mut() = Some(bfs.clone());
        let Started { node, server, callers } = self.start_shards(rt, bfs).await?;
        *process.node.borrow_mut() = Some(node.clone());
        let fence = self.fence_command.borrow().as_ref().map(|create| create());
        rt.spawn(node.membership().clone().fence_down_nodes(node.context().bfs.clone(), fence));
        let stop = std::pin::pin!(process.stop.notified());
        let failed = async { format!("the commit log failed: {}", node.log_failed().await) };
        let (failed, ends) =
            (std::pin::pin!(failed), std::pin::pin!(node.membership().wait_for_exit()));
        let ends = futures_util::future::select(failed, ends);
        // The node can be told to exit before it starts serving.
        let joined = async {
            node.membership().joined().await;
            *self.failure.borrow_mut() = None;
            process.serving.set(true);
            process.changed.notify_all();
            stop.await;
        };
        let stop = std::pin::pin!(joined);
        if let futures_util::future::Either::Right((why, _)) =
            futures_util::future::select(stop, ends).await
        {
            process.serving.set(false);
            server.stop(Duration::ZERO).await;
            callers.iter().for_each(Client::close);
            bb_server::fencing::quiesce(rt, &*node.context().bfs).await;
            return Err(why.factor_first().0);
        }
        node.membership().shut_down_gracefully().await;
        server.stop(Duration::from_secs(2)).await;
        callers.iter().for_each(Client::close);
        node.stop().await.map_err(|error| error.to_string())
    }

    /// Restarts the server after it exits, as a service manager does, while auto-restart is
    /// enabled.
    pub async fn supervise(self: Rc<Self>) {
        loop {
            self.site.rt.sleep(RESTART_DELAY).await;
            let ended = self.process.borrow().as_ref().is_none_or(|process| process.ended.get());
            if self.auto_restart.get() && ended {
                if self.process.borrow().is_some() {
                    self.site.tally.borrow_mut().self_exits += 1;
                    self.reap();
                }
                self.start();
            }
        }
    }

    /// Whether a server process is serving.
    pub fn is_serving(&self) -> bool {
        self.process.borrow().as_ref().is_some_and(|process| process.serving.get())
    }

    /// The running node, for inspection.
    pub fn node(&self) -> Option<Rc<Node>> {
        self.process.borrow().as_ref().and_then(|process| process.node.borrow().clone())
    }

    /// The map entry of the running node.
    pub fn entry(&self) -> Option<NodeEntry> {
        let node = self.node()?;
        let shared = &node.context().shared;
        shared.map().node(shared.node).cloned()
    }

    /// Records the ids of its devices, unless they are known.
    pub fn record_device_ids(&self) {
        let Some(node) = self.node().filter(|_| self.devices.borrow().is_empty()) else { return };
        let shared = &node.context().shared;
        let map = shared.map();
        let own = map.devices.iter().filter(|device| device.node == shared.node.0);
        *self.devices.borrow_mut() = own.map(|device| device.id).collect();
    }

    /// Kills the server process immediately.
    pub fn kill(&self) {
        self.terminate(false);
    }

    /// Suspends the server process, which keeps its lock on the backing file system.
    pub fn freeze(&self) {
        if let Some(process) = self.process.borrow().as_ref() {
            process.frozen.borrow_mut().get_or_insert_with(|| process.rt.freeze());
        }
    }

    /// Resumes a frozen server process.
    pub fn thaw(&self) {
        if let Some(process) = self.process.borrow().as_ref() {
            drop(process.frozen.take());
        }
    }

    /// Kills the server and keeps it down. The machine no longer counts as a part of the cluster.
    pub fn take_out(&self) {
        self.record_device_ids();
        self.has_joined.set(false);
        self.auto_restart.set(false);
        self.kill();
    }

    /// Lets a machine that was taken out start again.
    pub fn bring_back(&self) {
        self.has_joined.set(true);
        self.auto_restart.set(true);
    }

    /// Replaces all disks of a stopped machine with blank ones.
    pub fn wipe(&self) {
        self.all_disks().for_each(|disk| self.wipe_disk(disk));
        *self.failure.borrow_mut() = None;
    }

    /// Replaces one disk with a blank one that has no faults.
    pub fn wipe_disk(&self, disk: &SimDisk) {
        disk.restore(&SimDisk::new(&self.site.rt, &SimDiskOptions::new("blank", 0)).image());
        disk.set_removed(false);
        disk.set_rates(FaultRates::default());
    }

    /// Cuts the machine's power.
    pub fn cut_power(&self) {
        self.terminate(true);
    }

    fn terminate(&self, power: bool) {
        let Some(process) = self.process.borrow_mut().take() else { return };
        let mut tally = self.site.tally.borrow_mut();
        if power {
            tally.power_cuts += 1;
        } else {
            tally.kills += 1;
        }
        if !process.serving.get() {
            tally.killed_in_recovery += 1;
        }
        drop(tally);
        // A process that waits for its hung calls before it exits no longer serves.
        let uses_bfs = process.serving.get() || self.site.bfs.hung_calls(self.number) > 0;
        if let Some(bfs) = process.bfs.borrow().as_ref().filter(|_| power && uses_bfs) {
            bfs.lose_power();
        }
        self.kill_tasks(&process);
        for disk in self.all_disks() {
            if power {
                disk.power_loss();
            } else {
                disk.process_crash();
            }
        }
    }

    /// Cleans up after a process that has exited.
    fn reap(&self) {
        let Some(process) = self.process.borrow_mut().take() else { return };
        self.kill_tasks(&process);
        self.all_disks().for_each(SimDisk::process_crash);
    }

    fn kill_tasks(&self, process: &ServerProcess) {
        *process.node.borrow_mut() = None;
        drop(process.frozen.take());
        self.site.rt.kill(process.rt.domain());
        if let Some(bfs) = process.bfs.borrow_mut().take() {
            bfs.kill();
        }
    }

    /// Shuts the server down gracefully, and kills it if that takes longer than `limit`.
    pub async fn stop(&self, limit: Duration) {
        let Some(process) = self.process.borrow().clone() else { return };
        if process.serving.get() {
            self.site.tally.borrow_mut().stops += 1;
            process.stop.notify_all();
            let ended = async {
                while !process.ended.get() {
                    process.changed.notified().await;
                }
            };
            let _ = self.site.rt.timeout(limit, ended).await;
        }
        let kills = self.site.tally.borrow().kills;
        self.kill();
        self.site.tally.borrow_mut().kills = kills;
    }

    /// Restarts the server until it serves. Returns false if it does not serve within `limit`.
    pub async fn start_until_serving(self: &Rc<Self>, limit: Duration) -> bool {
        let deadline = self.site.rt.now() + limit;
        loop {
            let process = self.process.borrow().clone();
            match process {
                Some(process) if process.serving.get() => return true,
                Some(process) if process.ended.get() => {
                    self.kill();
                    self.site.rt.sleep(RESTART_DELAY).await;
                }
                Some(process) => {
                    let changed = process.changed.notified();
                    let _ = self.site.rt.timeout(Duration::from_secs(5), changed).await;
                }
                None => self.start(),
            }
            if self.site.rt.now() >= deadline {
                return self.is_serving();
            }
        }
    }

    /// The current failure to start, if any.
    pub fn start_failure(&self) -> Option<StartFailure> {
        self.failure.borrow().clone()
    }
}
