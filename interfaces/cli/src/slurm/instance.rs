//! The instance of a job, in the four contexts.
//!
//! The id of a separate context is that of the job that has asked for it, so sbatch prints it. A
//! second job, the *server job*, runs its instance.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bb_instances::directory::Instance;
use bb_instances::options::Start;
use bb_instances::status;
use bb_instances::{end, hosts, process, programs};
use bb_staging::connection::ConnectOptions;
use bb_transfer::instance_end::finish_transfers;

use super::directives::Mode;
use super::jobs::{Job, Jobs};
use super::request::{Request, context_instance};
use super::{Result, commands, print};
use crate::error::CommandError;

const MOUNT_POINT: &str = "/adhoc";
/// Without a walltime, a separate instance gets this much more than its first job's time limit.
const SPARE_MINUTES: u32 = 60;
/// That time limit, if the job has none.
const UNLIMITED_MINUTES: u32 = 23 * 60;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The variables of the controller's hook that a server job needs.
const SERVER_VARIABLES: [&str; 3] = ["PATH", "SLURM_CONF", "SBATCH_"];

/// Variables for the job script.
pub type Variables = Vec<(&'static str, String)>;

/// The home directory of the password database. A server job does not get the environment of a
/// submission, so all jobs of a context must do without it.
pub fn user_home() -> Result<PathBuf> {
    let user = nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten();
    Ok(user.ok_or("the job's owner is not in the password database")?.dir)
}

fn server_name(context: u32) -> String {
    format!("burstbay-{}", context_instance(context))
}

pub fn server_job(jobs: &Jobs, context: u32) -> Option<&Job> {
    jobs.active().find(|job| job.name == server_name(context) && job.state != "COMPLETING")
}

pub fn no_context(context: u32) -> CommandError {
    let why = "has ended, or was never created; its id is that of your job with separate:new";
    format!("the context {context} {why}").into()
}

fn start_options(request: &Request) -> Vec<String> {
    let mut options = request.instance_options.clone();
    if !options.iter().any(|option| option.starts_with("--mount-point")) {
        options.push(format!("--mount-point={MOUNT_POINT}"));
    }
    options.extend(request.placement.map(|placement| format!("--placement={placement}")));
    options
}

/// Submits the server job for `job`, and returns its id.
pub fn submit(job: &Job, request: &Request, conditions: &[String]) -> Result<String> {
    let own = std::env::current_exe()?.to_string_lossy().into_owned();
    let (context, options) = (job.id.to_string(), start_options(request));
    let words = ["exec", &own, "slurm", "serve", &context, "--"];
    let script = shlex::try_join(words.into_iter().chain(options.iter().map(String::as_str)));
    let mut sbatch = Command::new("sbatch");
    let kept = std::env::vars_os().filter(|(name, _)| {
        SERVER_VARIABLES.iter().any(|start| name.as_encoded_bytes().starts_with(start.as_bytes()))
    });
    sbatch.env_clear().envs(job.placement.iter().cloned()).envs(kept).env("HOME", user_home()?);
    sbatch.args(["--parsable", "--exclusive", "--mem=0", "--no-requeue", "--output=%x.out"]);
    sbatch.arg(format!("--job-name={}", server_name(job.id))).arg("--chdir").arg(&job.directory);
    sbatch.arg(format!("--nodes={}", request.nodes.unwrap_or(1)));
    let minutes = job.minutes.unwrap_or(UNLIMITED_MINUTES);
    match request.minutes {
        Some(walltime) => sbatch.arg(format!("--time={walltime}")),
        // The partition may not grant more than the job's own limit.
        None => sbatch
            .arg(format!("--time={}", minutes.saturating_add(SPARE_MINUTES)))
            .arg(format!("--time-min={minutes}")),
    };
    sbatch.args(conditions.first().map(|_| format!("--dependency={}", conditions.join(","))));
    sbatch.arg(format!("--wrap={}", script.map_err(|why| why.to_string())?));
    let printed = commands::text(&mut sbatch).map_err(|why| why.context("separate:new"))?;
    Ok(printed.trim().split(';').next().unwrap_or_default().to_owned())
}

fn start(name: &str, options: &[String]) -> Result<Instance> {
    let mut start: Start = super::parse(options.iter().map(String::as_str))?;
    start.name = Some(name.to_owned());
    start.shape.in_hooks = true;
    // ADMIRE saves only the declared outputs, also if the mount point exists.
    start.shape.scratch = start.shape.backing.is_none();
    bb_instances::start::detached(&start, &ConnectOptions::default())
        .map_err(|why| why.context("cannot start the instance"))
}

/// Stops an instance, if it exists.
pub fn stop(name: &str) -> Result<()> {
    match end::stop(&Instance::named(name)?, false, &ConnectOptions::default(), finish_transfers) {
        Err(why) if why.errno() != Some(libc::ENOENT) => {
            Err(why.context("cannot stop the instance"))
        }
        _ => Ok(()),
    }
}

/// `bbctl slurm serve`
pub fn serve(context: u32, options: &[String]) -> Result<()> {
    let (name, terminated) = (context_instance(context), process::Caught::watch(&[libc::SIGTERM])?);
    start(&name, options)?;
    print(&format!("the instance {name} is running; `bbctl adhoc stop {name}` ends it\n"))?;
    let instance = Instance::named(&name)?;
    let is_gone = || instance.state().is_err_and(|why| why.errno() == Some(libc::ENOENT));
    while !terminated.take() && !is_gone() {
        process::sleep(POLL_INTERVAL);
    }
    stop(&name)
}

/// Waits while the server job starts the instance.
fn join(context: u32) -> Result<Instance> {
    let name = context_instance(context);
    let instance = Instance::named(&name)?;
    loop {
        let state =
            status::polled(&instance, &ConnectOptions::default()).ok().map(|report| report.state);
        // A killed server job leaves the instance's files behind.
        let server = server_job(&Jobs::read()?, context).map(Job::is_pending);
        match (server, state.as_deref()) {
            (None, _) => return Err(no_context(context)),
            (Some(true), _) => {
                return Err(format!("the job of context {context} is pending").into());
            }
            (_, Some("running" | "degraded")) => return Ok(instance),
            (_, None | Some("starting")) => process::sleep(POLL_INTERVAL),
            (_, Some(state)) => return Err(format!("the instance {name} is {state}").into()),
        }
    }
}

/// The tasks of the first `count` nodes, from a list such as `4(x2),3`.
fn tasks_of_first(list: &str, count: usize) -> Option<Vec<u32>> {
    let mut tasks = Vec::new();
    for item in list.split(',') {
        let (each, nodes) = item.trim_end_matches(')').split_once("(x").unwrap_or((item, "1"));
        let nodes = nodes.parse::<usize>().ok()?.min(count - tasks.len());
        tasks.extend(std::iter::repeat_n(each.parse::<u32>().ok()?, nodes));
    }
    Some(tasks)
}

/// Makes srun and mpirun see a job of only these nodes, which are its first.
fn narrowed(nodes: &[String]) -> Variables {
    let (list, count) = (nodes.join(","), nodes.len().to_string());
    let mut variables = vec![("SLURM_JOB_NODELIST", list.clone()), ("SLURM_NODELIST", list)];
    variables.extend([("SLURM_JOB_NUM_NODES", count.clone()), ("SLURM_NNODES", count)]);
    for name in ["SLURM_JOB_CPUS_PER_NODE", "SLURM_TASKS_PER_NODE"] {
        let counts = std::env::var(name).ok().and_then(|it| tasks_of_first(&it, nodes.len()));
        let Some(counts) = counts else { continue };
        variables.push((name, counts.iter().map(u32::to_string).collect::<Vec<_>>().join(",")));
        if name == "SLURM_TASKS_PER_NODE" && std::env::var_os("SLURM_NTASKS").is_some() {
            let sum = counts.iter().sum::<u32>().to_string();
            variables.extend([("SLURM_NTASKS", sum.clone()), ("SLURM_NPROCS", sum)]);
        }
    }
    variables
}

/// Starts or joins the job's instance, and returns the variables through which programs find it.
pub fn provide(job: u32, request: &Request) -> Result<Variables> {
    let (name, mut variables) = (request.instance(job), Variables::new());
    let instance = if let Some(context) = request.context(job) {
        variables.push(("BB_CONTEXT_ID", context.to_string()));
        join(context)?
    } else {
        let nodes = hosts::job_nodes().ok_or("SLURM_JOB_NODELIST does not name the job's nodes")?;
        request.check_nodes(nodes.len())?;
        // The script runs on the first node.
        let (others, servers) = nodes.split_at(nodes.len() - request.nodes.unwrap_or(nodes.len()));
        let mut options = start_options(request);
        options.push(format!("--hosts={}", servers.join(",")));
        if request.mode == Some(Mode::Dedicated) {
            options.push("--dedicated".to_owned());
            variables = narrowed(others);
        }
        // An earlier run of a requeued job may have been killed.
        stop(&name)?;
        start(&name, &options)?
    };
    let mount_point = instance.state()?.spec.mount_point.unwrap_or_default();
    // The translator starts the script and each task again under `bbctl run`, which mounts.
    let mut values = programs::translator_variables()?;
    values.push(("BB_INSTANCE", instance.path.into()));
    values.push((bb_client::config::instance::MOUNT_VARIABLE, mount_point.into()));
    variables
        .extend(values.iter().map(|(name, value)| (*name, value.to_string_lossy().into_owned())));
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedicated_nodes_take_their_tasks_along() {
        assert_eq!(tasks_of_first("4(x2),3,2(x9)", 4), Some(vec![4, 4, 3, 2]));
        assert_eq!(tasks_of_first("four", 1), None);
    }
}
