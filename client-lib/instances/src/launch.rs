//! Starts agents, and waits until their servers serve.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use bb_staging::error::{Error, Result, invalid};
use bb_staging::events;

use crate::directory::Instance;
use crate::hosts;
use crate::options::Launcher;
use crate::process::{self, Progress};
use crate::state::State;

/// How many launchers may be waiting for their servers. sshd and the Raft leader both prefer a
/// steady stream to a burst.
pub const LAUNCHES_MAX: usize = 64;
/// The other servers get this long after the first failure, so that one run names all bad hosts.
const FAILURE_PATIENCE_SECONDS: u64 = 2;
const FAILURES_SHOWN_MAX: usize = 10;

/// The step runs beside the job's other steps, on all its cores and memory, and outlives the loss
/// of a task or a node. Without `--gres=none` it would inherit the job's total of GPUs, which a part
/// of the job's nodes cannot provide.
const SRUN_OPTIONS: &str = "--job-name=burstbay --overlap --whole --mem=0 --ntasks-per-node=1 \
                            --cpu-bind=none --mpi=none --export=ALL --input=none --no-kill \
                            --kill-on-bad-exit=0 --wait=0 --gres=none";
/// srun reads options from variables that are meant for the job's own steps (`env_vars` in Slurm's
/// `src/srun/opt.c`). These are the starts of their names after `SLURM_` or `SRUN_`, which also match
/// the forms for heterogeneous jobs. The other variables select the job or its container, apply only
/// to a new job, or yield to [`SRUN_OPTIONS`].
const SRUN_VARIABLES: &str = "\
    ACCTG_FREQ BCAST BURST_BUFFER COMPRESS CONSTRAINT CORE_SPEC CPU_ CPUS_PER_ DEPENDENCY \
    DISTRIBUTION EPILOG ERROR EXACT EXCLUSIVE EXTERNAL_LAUNCHER GPU GRES HINT HOSTFILE LABELIO \
    MEM_ NCORES_PER_ NETWORK NSOCKETS_PER_ NTASKS_PER_ OOM_KILL_STEP OPEN_MODE OUTPUT OVERCOMMIT \
    OVERLAP PROFILE PROLOG REMOTE_CWD RESV_PORTS SEND_LIBS SIGNAL SRUN_MULTI STDERRMODE \
    STDOUTMODE TASK_EPILOG TASK_PROLOG THREAD TIMELIMIT TRES_ UNBUFFEREDIO WORKING_DIR";

/// One command, and the slots that it fills. Without a launcher, it runs on this host.
#[derive(Debug, PartialEq, Eq)]
pub struct Launch {
    /// The program that reaches the hosts.
    pub launcher: Option<Launcher>,
    /// The slots, each on another host.
    pub slots: Vec<u32>,
}

/// The launches that fill `slots`. A step of srun has one task on each of its nodes.
pub fn plan(state: &State, slots: &[u32], chosen: Option<Launcher>) -> Result<Vec<Launch>> {
    let job = hosts::job_nodes().unwrap_or_default();
    let lacks = |program: &str| crate::programs::find(program.as_ref()).is_none();
    let remote = if lacks("ssh") && !lacks("mpirun") { Launcher::Mpirun } else { Launcher::Ssh };
    let (mut launches, mut steps) = (Vec::new(), BTreeMap::<usize, Vec<u32>>::new());
    let mut tasks = BTreeMap::<&str, usize>::new();
    for &slot in slots {
        let host = &state.slots[&slot];
        match chosen {
            None | Some(Launcher::Srun) if job.contains(host) => {
                let step = tasks.entry(host).and_modify(|step| *step += 1).or_default();
                steps.entry(*step).or_default().push(slot);
            }
            Some(Launcher::Srun) => {
                return Err(invalid(format!(
                    "srun cannot reach {host}: it is not in this Slurm job"
                )));
            }
            _ => {
                let launcher = chosen.or_else(|| (!hosts::is_own(host)).then_some(remote));
                launches.push(Launch { launcher, slots: vec![slot] });
            }
        }
    }
    launches
        .extend(steps.into_values().map(|slots| Launch { launcher: Some(Launcher::Srun), slots }));
    // The others wait for the first slot.
    launches.sort_by_key(|launch| launch.slots[0]);
    Ok(launches)
}

/// Runs `words` on another host, without a password.
pub fn through_ssh(host: &str, words: &[String]) -> Result<Command> {
    let line = shlex::try_join(words.iter().map(String::as_str));
    let mut command = process::in_new_session("ssh");
    command.args(["-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=15", "--", host]);
    command.arg(line.map_err(|error| invalid(error.to_string()))?);
    Ok(command)
}

/// Runs `words` once on each of these nodes of the Slurm job.
pub fn through_srun(hosts: &[&str], words: &[String]) -> Command {
    step(hosts, words, false)
}

/// srun, without the options that `environment` would give it.
fn srun(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Command {
    let mut command = process::in_new_session("srun");
    for (name, _) in environment {
        if let Some(("SLURM" | "SRUN", option)) =
            name.to_str().and_then(|name| name.split_once('_'))
            && SRUN_VARIABLES.split_whitespace().any(|start| option.starts_with(start))
        {
            command.env_remove(&name);
        }
    }
    command
}

/// A Slingshot node has room for only a few steps with a virtual network (VNI), and TCP needs none.
/// Other networks ignore the option, but the Slingshot plugin rejects it before Slurm 23.02.1.
/// `version` is the output of `srun --version`.
fn network_option(version: &str) -> Option<&'static str> {
    let parts = version.split_whitespace().nth(1)?.split(['.', '-']);
    let numbers: Vec<u32> = parts.map_while(|part| part.parse().ok()).collect();
    (numbers >= vec![23, 2, 1]).then_some("--network=no_vni")
}

/// Slurm keeps other steps off the nodes of a dedicated one.
fn step(hosts: &[&str], words: &[String], is_dedicated: bool) -> Command {
    static NETWORK: LazyLock<Option<&str>> = LazyLock::new(|| {
        let output =
            srun(std::env::vars_os()).arg("--version").stdout(Stdio::piped()).output().ok()?;
        network_option(&String::from_utf8_lossy(&output.stdout))
    });
    let mut command = srun(std::env::vars_os());
    command.args(*NETWORK);
    command.args(SRUN_OPTIONS.split_whitespace().filter(|it| !is_dedicated || *it != "--overlap"));
    command.args(["nodes", "ntasks"].map(|option| format!("--{option}={}", hosts.len())));
    command.arg(format!("--nodelist={}", hosts.join(","))).args(words);
    command
}

impl Launch {
    fn command(&self, instance: &Instance, state: &State) -> Result<Command> {
        let hosts: Vec<&str> = self.slots.iter().map(|slot| &*state.slots[slot]).collect();
        let own = std::env::current_exe()?.to_string_lossy().into_owned();
        let directory = instance.path.to_string_lossy().into_owned();
        let mut agent = vec![own, "adhoc".into(), "agent".into(), directory];
        agent.extend(self.slots.iter().map(u32::to_string));
        let mut command;
        match self.launcher {
            None => {
                command = process::in_new_session(&agent[0]);
                command.args(&agent[1..]).arg("--background");
            }
            Some(Launcher::Ssh) => {
                agent.push("--background".into());
                command = through_ssh(hosts[0], &agent)?;
            }
            // One mpirun for all hosts would kill all agents when one dies.
            Some(Launcher::Mpirun) => {
                command = process::in_new_session("mpirun");
                command.args(["-n", "1", "-host", hosts[0]]).args(agent);
                command.env("OMPI_MCA_hwloc_base_binding_policy", "none");
                command.env("PRTE_MCA_hwloc_default_binding_policy", "none");
            }
            Some(Launcher::Srun) => command = step(&hosts, &agent, state.spec.is_dedicated),
        }
        Ok(command)
    }

    /// Starts the command, with its output in the log of the first slot.
    pub fn spawn(&self, instance: &Instance, state: &State) -> Result<Child> {
        let (mut command, log) =
            (self.command(instance, state)?, instance.log(self.slots[0], "launch")?);
        command.stdout(log.try_clone()?).stderr(log).spawn().map_err(|error| {
            let (program, host) = (command.get_program().display(), &state.slots[&self.slots[0]]);
            Error::from(error).context(format_args!("cannot run {program} for {host}"))
        })
    }
}

/// Runs `launches`, and waits until all `slots` serve. Fails if none is added for `timeout` seconds.
pub fn run(
    instance: &Instance,
    state: &State,
    slots: &[u32],
    launches: Vec<Launch>,
    timeout: u64,
) -> Result<()> {
    let (mut queue, mut running) = (VecDeque::from(launches), Vec::new());
    let (mut waiting, mut failures) = (slots.to_vec(), BTreeMap::new());
    let (mut progress, mut deadline) = (Progress::new(), timeout);
    while !waiting.is_empty() && progress.seconds() <= deadline {
        while running.len() < LAUNCHES_MAX
            && let Some(launch) = queue.pop_front()
        {
            running.push((launch.spawn(instance, state)?, launch));
        }
        let (count, had_failed) = (waiting.len(), !failures.is_empty());
        waiting.retain(|slot| {
            let launch = running.iter_mut().find(|(_, launch)| launch.slots.contains(slot));
            let outcome = outcome(instance, *slot, launch);
            failures
                .extend(outcome.clone().and_then(std::result::Result::err).map(|why| (*slot, why)));
            outcome.is_none()
        });
        running.retain(|(_, launch)| launch.slots.iter().any(|slot| waiting.contains(slot)));
        if waiting.len() < count && !had_failed {
            let patience = if failures.is_empty() { timeout } else { FAILURE_PATIENCE_SECONDS };
            deadline = progress.seconds().saturating_add(patience);
        }
        if let Some(next) = waiting.first() {
            let (left, all, host) = (waiting.len(), slots.len(), &state.slots[next]);
            progress.pause(&format!("waiting for {left} of {all} servers, the first on {host}"));
        }
    }
    let (silent, begun): (Vec<u32>, Vec<u32>) =
        waiting.iter().partition(|it| !instance.is_alive(**it));
    // No state file reaches a launcher that still tries to connect.
    for (child, _) in
        running.iter_mut().filter(|(_, it)| it.slots.iter().all(|it| silent.contains(it)))
    {
        if matches!(child.try_wait(), Ok(None)) {
            let group = rustix::process::Pid::from_child(child);
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
    if failures.is_empty() {
        for slot in if silent.is_empty() { begun } else { silent } {
            let launch = running.iter().find(|(_, launch)| launch.slots.contains(&slot));
            let said = launch.map(|(_, launch)| instance.log_tail(launch.slots[0], "launch", 3));
            let said = said.filter(|text| !text.is_empty()).map(|text| format!(": {text}"));
            failures
                .insert(slot, format!("no server within {timeout} s{}", said.unwrap_or_default()));
        }
    }
    summarize(state, &failures)?;
    if !state.spec.verbs_interfaces.is_empty() {
        warn_of_missing_rails(instance, state, slots);
    }
    Ok(())
}

fn warn_of_missing_rails(instance: &Instance, state: &State, slots: &[u32]) {
    let mut errors = slots
        .iter()
        .filter_map(|slot| Some((&state.slots[slot], instance.member(*slot)?.verbs_error?)));
    if let Some((host, why)) = errors.next() {
        let count = 1 + errors.count();
        let all = slots.len();
        events::warning(format_args!(
            "a verbs rail is missing on {count} of {all} servers, the first on {host}: {why}"
        ));
    }
}

/// `None` while the slot's server is starting.
fn outcome(
    instance: &Instance,
    slot: u32,
    launch: Option<&mut (Child, Launch)>,
) -> Option<std::result::Result<(), String>> {
    let exited =
        launch.and_then(|(child, launch)| Some((child.try_wait().ok()??, launch.slots[0])));
    if instance.member(slot).is_none() {
        let (status, first) = exited.filter(|(status, _)| !status.success())?;
        return Some(Err(format!("{} ({status})", instance.log_tail(first, "launch", 3))));
    }
    // An agent reports its error before it releases its lock.
    let (is_alive, member) = (instance.is_alive(slot), instance.member(slot)?);
    match member.error {
        Some(error) => Some(Err(error)),
        None if !is_alive => Some(Err("its agent was killed".to_owned())),
        None => member.has_served.then_some(Ok(())),
    }
}

fn summarize(state: &State, failures: &BTreeMap<u32, String>) -> Result<()> {
    let line = |(slot, why)| format!("cannot start a server on {}: {why}", state.slots[slot]);
    let mut lines: Vec<String> = failures.iter().map(line).collect();
    lines.dedup();
    if lines.len() > FAILURES_SHOWN_MAX {
        let more = lines.split_off(FAILURES_SHOWN_MAX).len();
        lines.push(format!("and {more} more"));
    }
    if lines.is_empty() { Ok(()) } else { Err(Error::new(libc::EHOSTDOWN, lines.join("\n"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_inherits_the_job_but_not_its_requests() {
        let is_removed = |name: &str| {
            let command = srun([(OsString::from(name), OsString::from("1"))]);
            command.get_envs().any(|(found, value)| found == name && value.is_none())
        };
        for name in [
            "SLURM_GPUS",
            "SLURM_EXACT",
            "SLURM_MEM_PER_GPU",
            "SLURM_CPUS_PER_TASK_HET_GROUP_0",
            "SLURM_TIMELIMIT",
            "SRUN_CPUS_PER_TASK",
        ] {
            assert!(is_removed(name), "{name}");
        }
        for name in ["SLURM_JOB_ID", "SLURM_CONF", "SLURM_HET_SIZE", "SRUN_CONTAINER", "MY_GPUS"] {
            assert!(!is_removed(name), "{name}");
        }
        assert!(through_srun(&["node1"], &[]).get_args().any(|word| word == "--gres=none"));
    }

    #[test]
    fn step_declines_a_vni_only_if_slurm_knows_the_option() {
        assert_eq!(network_option("slurm 23.02.1\n"), Some("--network=no_vni"));
        assert_eq!(network_option("slurm 23.02.0\n"), None);
        assert_eq!(network_option("slurm-wlm 22.05.8\n"), None);
        assert_eq!(network_option(""), None);
    }
}
