//! `./x deploy-test`: runs the playbooks against four systemd containers.

mod acceptance;
mod faults;
pub mod hosts;
mod image;
mod installation;
mod maintenance;
mod monitoring;
mod playbook;
mod security;
pub mod site;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::clock;

pub use self::image::Debian;
use self::site::Site;
use crate::cargo::{quoted, run as start, target_directory};
use crate::install::{Binaries, Parts};
use crate::vm::at;
use crate::{Outcome, dist};

/// A step's description, and the function that performs and checks it.
pub type Step = (&'static str, fn(&mut Site) -> Outcome);

/// The steps that prepare the hosts for others start with these words. `--only` keeps them.
const PREPARING: [&str; 3] = ["boot", "deploy, ", "start the verifying workload"];

/// Each step starts from the state that the previous one has left.
const STEPS: &[Step] = &[
    ("accept tests fresh hosts, and refuses unsafe runs", acceptance::accept),
    ("boot four hosts", installation::boot),
    ("--check on fresh hosts changes nothing", installation::check_fresh_hosts),
    ("unsafe first deployments are refused", installation::refusals),
    ("deploy, without keys in the output", installation::deploy),
    ("a second run and --check report no change", installation::deploy_again),
    ("a user runs an IME job script through the mount", installation::job),
    ("security: a client refuses a server with another cluster key", security::pin),
    ("security: the metrics need the token of Prometheus", security::token),
    ("security: unsafe upgrades are refused", security::upgrade_refusals),
    ("security: a new cluster key changes the pin and the token", security::change_cluster_key),
    ("start the verifying workload", Site::start_workload),
    ("every dashboard query returns data", monitoring::dashboard),
    ("the log level reloads, and the journal has priorities", faults::reload),
    ("the watchdog restarts a frozen server", faults::watchdog),
    ("a changed setting restarts one server at a time", maintenance::change_setting),
    ("the inventory sets slices and quotas", maintenance::slices_and_quotas),
    ("the inventory sets QoS rules", maintenance::qos_rules),
    ("a rolling upgrade stops at a failure, and resumes", maintenance::upgrade),
    ("an alert fires when the first node dies", monitoring::alert),
    ("replace the first node", maintenance::replace_node),
    ("add a node", maintenance::add_node),
    ("replace a working and a failed device", maintenance::replace_devices),
    ("a shutdown spares a mount that is in use", maintenance::busy_shutdown),
    ("the workload has read back all its data", Site::finish_workload),
    ("shut down with a flush, and start", maintenance::shutdown_and_start),
    ("deploy starts a stopped cluster with dirty data", maintenance::deploy_stopped),
    ("purging the packages leaves data and configuration", installation::purge),
];

/// Arguments of `./x deploy-test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Deploy the packages in this directory [default: build release 1 with `./x dist`]
    #[arg(long, value_name = "DIRECTORY", requires = "upgrade_packages")]
    packages: Option<PathBuf>,
    /// Upgrade to the packages in this directory [default: build release 2]
    #[arg(long, value_name = "DIRECTORY", requires = "packages")]
    upgrade_packages: Option<PathBuf>,
    /// Package the programs and libraries that cargo has built in this directory, such as
    /// target/debug
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "packages")]
    programs: Option<PathBuf>,
    /// Run only the steps whose title contains this text, and those that prepare the hosts
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// After a failure or the last step, keep the hosts running until Ctrl-C
    #[arg(long)]
    keep: bool,
}

/// Runs all steps up to the first failure.
pub fn run(arguments: &Arguments) -> Outcome {
    let steps = select(STEPS, arguments.only.as_deref(), &PREPARING)?;
    let (directory, _lock) = lock_directory()?;
    let programs = arguments.programs.as_deref();
    let old = packages(arguments.packages.as_deref(), programs, 1, &directory)?;
    let new = if steps.iter().any(|(title, _)| title.starts_with("a rolling upgrade")) {
        packages(arguments.upgrade_packages.as_deref(), programs, 2, &directory)?
    } else {
        old.clone()
    };
    run_on_site(&directory, Debian::Bookworm, [old, new], &steps, arguments.keep)
}

/// Returns the steps with `only` in their title, and the earlier ones that start with a word of
/// `preparing`.
pub fn select(steps: &[Step], only: Option<&str>, preparing: &[&str]) -> Result<Vec<Step>, String> {
    let text = only.unwrap_or_default();
    let last = steps.iter().rposition(|(title, _)| title.contains(text));
    let mut steps = steps[..=last.ok_or(format!("no step has '{text}' in its title"))?].to_vec();
    steps.retain(|(title, _)| {
        title.contains(text) || preparing.iter().any(|word| title.starts_with(word))
    });
    Ok(steps)
}

/// Returns the directory for the image, the hosts and the logs, and the lock on it.
pub fn lock_directory() -> Result<(PathBuf, File), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("this test boots containers, so it needs root".to_owned());
    }
    let directory = target_directory()?.join("deploy-test");
    std::fs::create_dir_all(&directory).map_err(at(&directory))?;
    let lock = File::create(directory.join("lock")).map_err(at(&directory))?;
    lock.try_lock()
        .map_err(|_| "a deploy-test or slurm-test is running in this tree".to_owned())?;
    Ok((directory, lock))
}

/// Runs `steps` on a new site, which has packages to deploy and packages to upgrade to.
pub fn run_on_site(
    directory: &Path,
    debian: Debian,
    [old, new]: [PathBuf; 2],
    steps: &[Step],
    keep: bool,
) -> Outcome {
    let image = image::get(directory, debian)?;
    clock::watch_signals();
    let mut site = Site::new(directory, &image, old, new)?;
    let outcome = run_steps(&mut site, steps);
    if keep && !clock::interrupted() {
        outcome.iter().for_each(|()| println!("All steps passed."));
        outcome.as_ref().err().inspect(|error| println!("{error}"));
        let (pid, config) = (std::process::id(), quoted(&site.hosts.ssh_config()));
        println!("To log in: nsenter --target {pid} --net --mount ssh -F {config} bb1");
        println!("Ctrl-C stops and removes the hosts.");
        while !clock::interrupted() {
            clock::pause(200);
        }
    }
    outcome.map_err(|error| format!("{error}\nx: the logs are in {}", site.logs.display()))
}

fn run_steps(site: &mut Site, steps: &[Step]) -> Outcome {
    let start = clock::now();
    for (number, (about, step)) in (1..).zip(steps) {
        println!("[{number:>2}/{}] {about}", steps.len());
        let step_start = clock::now();
        if let Err(error) = clock::check().and_then(|()| step(site)) {
            site.save_journals();
            return Err(format!("step '{about}' failed: {error}"));
        }
        println!("        ok in {:.0} s", step_start.elapsed().as_secs_f64());
    }
    println!("steps: {} passed in {:.0} s", steps.len(), start.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the absolute path of the given packages, or makes that release from `programs` or from
/// the source.
pub fn packages(
    given: Option<&Path>,
    programs: Option<&Path>,
    release: u32,
    directory: &Path,
) -> Result<PathBuf, String> {
    if let Some(given) = given {
        return given.canonicalize().map_err(at(given));
    }
    let output = directory.join(format!("release-{release}"));
    remove(&output)?;
    if let Some(programs) = programs {
        let programs = programs.canonicalize().map_err(at(programs))?;
        dist::build(&Binaries::built(Parts::All, &programs, &programs), &[], release, &output)?;
    } else {
        let mut x = crate::cargo::command("./x");
        start(x.args(["dist", "--release", &release.to_string(), "--output"]).arg(&output))?;
    }
    Ok(output)
}

/// Removes a directory tree, if it exists.
pub fn remove(path: &Path) -> Outcome {
    crate::cargo::output(Command::new("rm").args(["-rf", "--one-file-system"]).arg(path)).map(drop)
}

/// Fails with `problem` unless `condition` holds.
fn ensure(condition: bool, problem: impl Into<String>) -> Outcome {
    if condition { Ok(()) } else { Err(problem.into()) }
}
