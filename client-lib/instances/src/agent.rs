//! The agent of one slot. It runs the server, and ends the instance if no command is left to do so.

use std::net::IpAddr;
use std::process::ExitStatus;
use std::thread::JoinHandle;
use std::time::Duration;

use bb_hosted::host_file::own_name;
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Result, invalid};
use bb_staging::events;
use bb_staging::text::shown;

use crate::admin::flush::dirty_bytes;
use crate::cluster::Cluster;
use crate::directory::Instance;
use crate::duty::{Duty, Observed, duty};
use crate::end::{self, FinishTransfers};
use crate::hosts;
use crate::lock::Lock;
use crate::options::Agent as Arguments;
use crate::process::{self, Caught, Progress};
use crate::server::{Process, Server};
use crate::state::{Member, Phase, State};

const RUN: [&str; 3] = ["run", "--no-restart", "--in-job"];
/// The exit status of a `bbd` that has been ejected, or whose stores are unusable.
const CANNOT_RESTART: i32 = 3;
/// All agents together read the shared directory at about this interval, within the limits below.
const INTERVAL_PER_AGENT: Duration = Duration::from_millis(10);
const INTERVAL_MIN: Duration = Duration::from_millis(200);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time between two signs of life, and between two attempts to end the instance.
const REPEAT_SECONDS: u64 = 10;

enum Stage {
    AwaitingSeeds,
    Formatting(Process),
    /// With the time of its start.
    Running(Process, u64),
}

struct Agent {
    instance: Instance,
    slot: u32,
    state: State,
    member: Member,
    /// The servers through which this one joins.
    seeds: Vec<String>,
    /// The addresses of the server's verbs rails.
    rails: Vec<IpAddr>,
    terminated_at: Option<u64>,
    /// The thread that ends the instance, and the time of its start.
    ending: Option<(JoinHandle<()>, u64)>,
    /// Prepared early, because it needs files that the user could remove.
    cluster: Option<Cluster>,
    syncs_early: bool,
    transfers: FinishTransfers,
}

/// Fills a slot until the instance ends.
pub fn run(arguments: &Arguments, transfers: FinishTransfers) -> Result<()> {
    let instance = Instance { path: arguments.directory.clone() };
    let state = instance.state().map_err(|error| match error.errno() {
        Some(libc::ENOENT) => invalid(format!(
            "{} does not see {}; set BB_INSTANCE_HOME to a shared directory",
            own_name(),
            shown(&instance.path)
        )),
        _ => error,
    })?;
    let node = std::env::var("SLURMD_NODENAME").ok();
    let is_own = |host: &String| arguments.slots.len() == 1 || Some(host) == node.as_ref();
    let slot = arguments.slots.iter().find(|slot| state.slots.get(slot).is_some_and(is_own));
    let slot = *slot.ok_or_else(|| invalid("the instance has no slot for this host"))?;
    if arguments.background {
        let mut agent = process::in_new_session(std::env::current_exe()?);
        agent.args(["adhoc", "agent"]).arg(&instance.path).arg(slot.to_string());
        return Ok(agent.stderr(instance.log(slot, "log")?).spawn().map(drop)?);
    }
    let terminated = Caught::watch(&[libc::SIGTERM, libc::SIGINT])?;
    // A batch system sends the job's own signals to all its steps. `bbd` inherits this.
    for signal in [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2, libc::SIGXFSZ] {
        // SAFETY: ignoring a signal runs no code.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // Every process of a Hercules program offers to fill the slots of its host.
    let lock = Lock::exclusive(&instance.slot_file(slot, "lock"))?;
    let Some(lock) = lock.filter(|_| instance.member(slot).is_none()) else { return Ok(()) };
    rustix::stdio::dup2_stderr(instance.log(slot, "log")?).map_err(std::io::Error::from)?;
    let member = Member { machine: own_name(), agent_pid: std::process::id(), ..Member::default() };
    let mut agent = Agent {
        instance,
        slot,
        state,
        member,
        seeds: Vec::new(),
        rails: Vec::new(),
        terminated_at: None,
        ending: None,
        cluster: None,
        syncs_early: false,
        transfers,
    };
    let served = agent.serve(&lock, &terminated);
    if let Err(error) = &served {
        agent.member.error = Some(error.to_string());
        agent.report().unwrap_or_else(events::warning);
    }
    drop(lock);
    agent.finish();
    served
}

impl Agent {
    fn report(&self) -> Result<()> {
        self.instance.save_member(self.slot, &self.member)
    }

    /// Returns when the server and its stores are gone.
    fn serve(&mut self, lock: &Lock, terminated: &Caught) -> Result<()> {
        if !self.instance.is_controlled() {
            return Err(invalid(format!(
                "file locks in {} are not shared between hosts; set BB_INSTANCE_HOME to a \
                 directory where they are",
                shown(&self.instance.path)
            )));
        }
        if let Some(backing) = &self.state.spec.backing {
            self.instance.check_claim(backing)?;
        }
        let server = Server::new(&self.instance, &self.state, self.slot)?;
        self.member.address = server.address.to_string();
        for name in &self.state.spec.verbs_interfaces {
            match hosts::address_on(Some(name), &self.state.slots[&self.slot]) {
                Ok(address) => self.rails.push(address),
                Err(error) => self.member.verbs_error = Some(error.to_string()),
            }
        }
        self.report()?;
        let (mut stage, mut starting, mut touched_at) = (Stage::AwaitingSeeds, Progress::new(), 0);
        loop {
            if terminated.take() && self.terminated_at.is_none() {
                self.set_terminated(Some(process::now()));
            }
            if !self.follow_state() {
                return Ok(());
            }
            stage = self.advance(&server, stage)?;
            if process::now() >= touched_at + REPEAT_SECONDS {
                touched_at = process::now();
                lock.touch();
            }
            if self.member.has_served {
                let agents = u32::try_from(self.state.slots.len()).unwrap_or(u32::MAX);
                process::sleep((INTERVAL_PER_AGENT * agents).clamp(INTERVAL_MIN, INTERVAL_MAX));
            } else {
                starting.pause("");
            }
        }
    }

    fn set_terminated(&mut self, at: Option<u64>) {
        (self.terminated_at, self.member.is_terminating) = (at, at.is_some());
        self.report().unwrap_or_else(events::warning);
    }

    /// Formats, starts and restarts the server, without waiting.
    fn advance(&mut self, server: &Server, stage: Stage) -> Result<Stage> {
        match stage {
            Stage::AwaitingSeeds => {
                let awaits_first = self.state.phase == Phase::Starting
                    && !self.instance.member(1).is_some_and(|first| first.has_served);
                let seeds =
                    if awaits_first { Vec::new() } else { self.instance.seeds(&self.state) };
                if seeds.is_empty() && self.slot != 1 {
                    return Ok(stage);
                }
                server.configure(&self.instance, &self.state, &seeds, &self.rails)?;
                self.seeds = seeds;
                server.spawn(&["format", "--sparse"]).map(Stage::Formatting)
            }
            Stage::Formatting(mut format) => match format.child.try_wait()? {
                None => Ok(Stage::Formatting(format)),
                Some(status) if status.success() => {
                    self.member.node =
                        format.printed("node").and_then(|it| it.as_u64()?.try_into().ok());
                    self.start(server)
                }
                Some(status) => Err(self.explain(&mut format, status).into()),
            },
            Stage::Running(mut running, since) => match running.child.try_wait()? {
                // A site may export IM_CLIENT_NET_IF also to hosts that lack an adapter or enough
                // locked memory. If the failure has another cause, the next start reports it.
                Some(status) if !self.member.has_served && !self.rails.is_empty() => {
                    self.member.verbs_error = Some(self.explain(&mut running, status));
                    self.rails.clear();
                    server.configure(&self.instance, &self.state, &self.seeds, &self.rails)?;
                    self.start(server)
                }
                Some(status)
                    if status.code() == Some(CANNOT_RESTART) || !self.member.has_served =>
                {
                    Err(self.explain(&mut running, status).into())
                }
                Some(status) if process::now() > since + 1 => {
                    events::warning(format_args!("restarting bbd ({status})"));
                    // The stores must outlast a shortage of processes or memory.
                    self.start(server)
                        .inspect_err(|error| events::warning(error))
                        .or(Ok(Stage::Running(running, process::now())))
                }
                _ => {
                    if !self.member.has_served
                        && running.printed("state").is_some_and(|it| it == "serving")
                    {
                        self.member.has_served = true;
                        self.report()?;
                    }
                    Ok(Stage::Running(running, since))
                }
            },
        }
    }

    fn start(&mut self, server: &Server) -> Result<Stage> {
        let running = server.spawn(&RUN)?;
        self.member.server_pid = Some(running.child.id());
        self.report().unwrap_or_else(events::warning);
        Ok(Stage::Running(running, process::now()))
    }

    fn explain(&self, exited: &mut Process, status: ExitStatus) -> String {
        let message =
            exited.printed("error").and_then(|it| Some(it["message"].as_str()?.to_owned()));
        message.unwrap_or_else(|| {
            format!("bbd ended ({status}): {}", self.instance.log_tail(self.slot, "log", 1))
        })
    }

    /// Reads the state again. Returns false if the instance's directory is gone. After another
    /// error, the last state holds.
    fn refresh(&mut self) -> bool {
        match self.instance.state() {
            Ok(state) if state.id == self.state.id => self.state = state,
            Err(error) if error.errno() != Some(libc::ENOENT) => {}
            _ => return false,
        }
        true
    }

    fn duty(&self) -> Duty {
        let Self { instance, state, terminated_at, .. } = self;
        let is_failing = |slot: &&u32| {
            **slot == self.slot
                || !instance.is_alive(**slot)
                || instance.member(**slot).is_some_and(|it| it.is_terminating)
        };
        let failing =
            |_| state.slots.keys().filter(is_failing).take(state.spare_servers() + 1).count();
        let seen = Observed {
            now: process::now(),
            has_owner: state.is_attached && instance.has_owner(),
            terminated_at: *terminated_at,
            failing: terminated_at.map_or(0, failing),
        };
        duty(state, self.slot, seen)
    }

    /// Returns false if the agent must exit.
    fn follow_state(&mut self) -> bool {
        if !self.refresh() {
            // The user has removed the directory. The servers can still save the dirty data.
            let view = self.cluster.as_ref().and_then(|cluster| cluster.sync_early().ok());
            return view.is_some_and(|view| dirty_bytes(&view) > 0);
        }
        if self.cluster.is_none() && self.state.spec.backing.is_some() && self.member.has_served {
            self.cluster =
                Cluster::new(&self.instance, &self.state, &ConnectOptions::default()).ok();
        }
        let is_over = |(thread, since): &mut (JoinHandle<()>, u64)| {
            thread.is_finished() && process::now() >= *since + REPEAT_SECONDS
        };
        if self.ending.take_if(is_over).is_some() {
            // The sync has failed, so the instance stays.
            self.set_terminated(None);
        }
        match self.duty() {
            Duty::Exit => return false,
            Duty::End if self.ending.is_none() => self.begin_end(),
            Duty::SyncEarly if !self.syncs_early && self.is_first_alive() => {
                self.syncs_early = self.cluster.as_ref().is_some_and(|it| it.sync_early().is_ok());
            }
            _ => {}
        }
        true
    }

    fn is_first_alive(&self) -> bool {
        !self.state.slots.range(..self.slot).any(|(slot, _)| self.instance.is_alive(*slot))
    }

    /// The sync needs this agent's server, which may have to restart meanwhile, so a thread runs it.
    fn begin_end(&mut self) {
        let Ok(Some(control)) = self.instance.try_control() else { return };
        let Ok(state) = self.instance.state() else { return };
        if !self.refresh() || self.duty() != Duty::End {
            return;
        }
        let instance = self.instance.clone();
        let transfers = self.transfers;
        let thread = std::thread::Builder::new().spawn(move || {
            let ended =
                end::end(&instance, state, &control, false, &ConnectOptions::default(), transfers);
            ended.map_or_else(events::warning, drop);
        });
        self.ending = thread.map_err(events::warning).ok().map(|thread| (thread, process::now()));
    }

    /// Removes the instance's files, if the process that began to do so has died.
    fn finish(mut self) {
        if let Some((thread, _)) = self.ending.take() {
            let _ = thread.join();
        } else if self.state.phase == Phase::Stopping
            && let Ok(Some(control)) = self.instance.try_control()
            && self.refresh()
        {
            end::tear_down(&self.instance, self.state, &control).unwrap_or_else(events::warning);
        }
    }
}
