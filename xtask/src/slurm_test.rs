//! `./x slurm-test`: runs jobs under Debian's Slurm, in the containers of `./x deploy-test`.
//!
//! bb1 is the server. bb2 is the controller, which sees neither the buffer nor the backing file
//! system. bb3 and bb4 are compute nodes with mounts. jobs.sh and admire.sh have the jobs and their
//! checks.

use std::fs;
use std::path::PathBuf;

use serde_json::json;

use crate::Outcome;
use crate::cargo::{command, output, root};
use crate::deploy_test::hosts::{NAMES, address};
use crate::deploy_test::site::{CLIENT, Site};
use crate::deploy_test::{self, Debian, Step};
use crate::vm::at;

const SERVER: &str = "bb1";
const CONTROLLER: &str = "bb2";
const NODES: [&str; 2] = ["bb3", CLIENT];

/// The steps that prepare the hosts for others start with these words. `--only` keeps them.
const PREPARING: [&str; 5] = ["deploy", "install", "the role", "ADMIRE: the role", "switch"];

/// Each step starts from the state that the previous one has left.
const STEPS: &[Step] = &[
    ("deploy a server and three clients", deploy),
    ("install Slurm", install_slurm),
    ("a job inherits its submitter's memlock limit", |site| jobs(site, "inherited_memlock")),
    ("the role supports --check, and is idempotent", apply_role),
    ("a job now gets slurmd's memlock limit", |site| jobs(site, "raised_memlock")),
    ("a licence follows its slice", |site| jobs(site, "slice_licences")),
    ("wrong directives are rejected at submission", |site| jobs(site, "wrong_directives")),
    ("a job is staged in and out", |site| jobs(site, "completed")),
    ("a failed job is staged out", |site| jobs(site, "failed")),
    ("a cancelled job is staged out after its checkpoint", |site| jobs(site, "cancelled")),
    ("DISCARD spares the files of a requeued job", requeued),
    ("the tasks of an array, and srun --bb", |site| jobs(site, "array; interactive")),
    ("a job's output is a write-back tree", |site| jobs(site, "write_back_tree")),
    ("a job's scratch directory ends with the job", scratch),
    ("a job is held until its input exists", |site| jobs(site, "missing_input")),
    ("a failed stage-out holds the next job", |site| jobs(site, "held_successor afterburstbuffer")),
    ("another user's private file is neither staged nor discarded", private_file),
    ("the controller restarts while a job runs", restart_while_running),
    ("jobs wait while the buffer is down, and across a restart", outage),
    ("many jobs that wait put a bounded load on the controller", backlog),
    ("one path for a job", one_path_for_a_job),
    ("one path for a node, across a restart of its mount", one_path_for_a_node),
    ("ADMIRE: the role enables the hooks, and builds the plugin", enable_admire),
    ("ADMIRE: wrong options are refused", |site| jobs(site, "wrong_options")),
    ("ADMIRE: the manual's workflow", |site| jobs(site, "workflow")),
    ("ADMIRE: input, output, inout and access", |site| {
        jobs(site, "input_and_output; inout_and_access")
    }),
    ("ADMIRE: dedicated nodes, and the distributions", |site| {
        jobs(site, "dedicated; distribution")
    }),
    ("ADMIRE: background flush, and data operations", |site| {
        jobs(site, "background_flush; operations")
    }),
    ("ADMIRE: a second job uses the first job's instance", |site| jobs(site, "separate")),
    ("ADMIRE: a separate instance ends at its walltime", |site| jobs(site, "walltime")),
    ("ADMIRE: consumers wait for a job, and for an array", |site| {
        jobs(site, "producer_and_consumer; array_of_producers")
    }),
    ("ADMIRE: a failed stage-in, and a failed stage-out", |site| {
        jobs(site, "failed_stage_in; failed_stage_out")
    }),
    ("ADMIRE: a cancelled job saves its output, or names it", |site| {
        jobs(site, "cancelled_job; killed_job")
    }),
    ("ADMIRE: a job saves its output at its time limit", |site| jobs(site, "timed_out_job")),
    ("ADMIRE: the hooks leave other jobs alone", |site| {
        jobs(site, "completed; failed; cancelled; array; interactive")
    }),
    ("switch to the prolog and epilog", switch_to_prolog),
    ("prolog: completed, failed and cancelled jobs", |site| {
        jobs(site, "completed; failed; cancelled; array")
    }),
    ("prolog: a requeued job", requeued),
    ("prolog: a write-back tree", |site| jobs(site, "write_back_tree")),
    ("prolog: a failed stage-out", |site| jobs(site, "held_successor afterok")),
    ("prolog: a wrong directive and a private file", |site| {
        jobs(site, "refused_by_prolog; refused_without_lua")
    }),
    ("prolog: the controller restarts while a job runs", restart_while_running),
];

/// Arguments of `./x slurm-test` and `./x adhoc-test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The hosts' release, which determines the version of Slurm
    #[arg(long, value_name = "RELEASE", default_value = "12")]
    debian: Debian,
    /// Install the packages in this directory [default: build them with `./x dist`]
    #[arg(long, value_name = "DIRECTORY")]
    packages: Option<PathBuf>,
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
    run_steps(arguments, STEPS)
}

/// Like [`run`], with other steps.
pub fn run_steps(arguments: &Arguments, steps: &[Step]) -> Outcome {
    let steps = deploy_test::select(steps, arguments.only.as_deref(), &PREPARING)?;
    let (directory, _lock) = deploy_test::lock_directory()?;
    let (given, programs) = (arguments.packages.as_deref(), arguments.programs.as_deref());
    let packages = deploy_test::packages(given, programs, 1, &directory)?;
    let packages = [packages.clone(), packages];
    deploy_test::run_on_site(&directory, arguments.debian, packages, &steps, arguments.keep)
}

/// Calls functions of jobs.sh on a host.
pub fn call(site: &Site, host: &str, functions: &str) -> Outcome {
    site.hosts.run(host, &format!("source /srv/burstbay/jobs.sh; {functions}")).map(drop)
}

/// Calls them on a compute node, which also serves as the login node.
fn jobs(site: &Site, functions: &str) -> Outcome {
    call(site, CLIENT, &format!("source /srv/burstbay/admire.sh; {functions}"))
}

fn scratch(site: &mut Site) -> Outcome {
    jobs(site, "scratch_is_refused")?;
    call(site, CONTROLLER, "echo BB_SLURM_SCRATCH=/mnt/bb/job-scratch >>/etc/burstbay/slurm.env")?;
    jobs(site, "scratch")
}

/// Boots all hosts, and adds their names and users.
pub fn boot(site: &mut Site) -> Outcome {
    let own = ["admire.sh", "jobs.sh", "slurm.conf"].map(|name| ("xtask/src/slurm_test", name));
    for (directory, name) in own.into_iter().chain([("docs/users", "slurm-admire.md")]) {
        let source = root().join(directory).join(name);
        fs::copy(&source, site.hosts.directory.join("repository").join(name))
            .map_err(at(&source))?;
    }
    let hosts = NAMES.map(|name| format!("{} {name}\n", address(name))).concat();
    for name in NAMES {
        site.hosts.boot(name)?;
        call(site, name, &format!("printf '{hosts}' >>/etc/hosts; add_users"))?;
    }
    Ok(())
}

fn deploy(site: &mut Site) -> Outcome {
    boot(site)?;
    site.hosts.run(CONTROLLER, "umount /scratch")?;
    site.inventory["burstbay_servers"]["hosts"] = json!({});
    site.list_server(SERVER);
    site.inventory["burstbay_servers"]["vars"]["burstbay_geometry"] = json!("1+0");
    site.inventory["all"]["vars"]["burstbay_slice"] = json!(1);
    site.inventory["burstbay_monitoring"]["hosts"] = json!({});
    site.inventory["burstbay_clients"] = json!({ "hosts": {
        CONTROLLER: { "burstbay_mount_point": "", "burstbay_ime_compat": false },
        NODES[0]: {},
        NODES[1]: {},
    } });
    site.play("deploy")?.changed()
}

fn install_slurm(site: &mut Site) -> Outcome {
    call(site, CONTROLLER, "install_slurm slurmctld")?;
    NODES.iter().try_for_each(|name| call(site, name, "install_slurm slurmd"))
}

fn apply_role(site: &mut Site) -> Outcome {
    site.inventory["burstbay_slurm"] = json!({ "hosts": {
        CONTROLLER: { "burstbay_slurm_controller": true },
        NODES[0]: {},
        NODES[1]: {},
    } });
    site.inventory["burstbay_slurm"]["vars"] = json!({ "burstbay_slurm_licences": [
        { "name": "burstbay" },
        { "name": "slice0", "slice": 0 },
        { "name": "slice1", "slice": 1 },
    ] });
    site.play("slurm --check --diff")?.changed()?;
    let untouched = "cmp /{etc/slurm,srv/burstbay}/slurm.conf; test ! -e /etc/burstbay/slurm.env";
    site.hosts.run(CONTROLLER, untouched)?;
    site.play("slurm")?.changed()?;
    site.play("deploy")?.unchanged()?;
    site.play("slurm --check")?.unchanged()?;
    jobs(site, "available")
}

fn one_path_for_a_job(site: &mut Site) -> Outcome {
    for name in NODES {
        call(site, name, "source /srv/burstbay/admire.sh; install_compiler")?;
    }
    site.inventory["burstbay_slurm"]["hosts"][NODES[0]] =
        json!({ "burstbay_slurm_one_path": true });
    site.inventory["burstbay_slurm"]["hosts"][CLIENT] = json!({ "burstbay_slurm_one_path": true });
    site.play("slurm")?.changed()?;
    site.play("slurm")?.unchanged()?;
    jobs(site, "available; job_with_one_path")
}

/// The node keeps its other mount, which the later steps use.
fn one_path_for_a_node(site: &mut Site) -> Outcome {
    let clients = site.inventory["burstbay_clients"].clone();
    site.inventory["burstbay_clients"]["hosts"][CLIENT] =
        json!({ "burstbay_mount_point": "/scratch" });
    site.play("deploy")?.changed()?;
    site.play("deploy")?.unchanged()?;
    jobs(site, "node_with_one_path")?;
    site.hosts.run(
        SERVER,
        "! systemctl start bbfs@scratch; journalctl -u bbfs@scratch | grep 'would see'",
    )?;
    site.inventory["burstbay_clients"] = clients;
    site.play("deploy")?.changed()
}

/// This follows the outages, during which Slurm cannot start a task epilog in the mount.
fn enable_admire(site: &mut Site) -> Outcome {
    jobs(site, "not_enabled; install_compiler")?;
    let mut copy = command("sh");
    copy.args(["-c", r#"cp "$0"/burstbay-server_*.deb "$1""#]).arg(&site.new_packages);
    output(copy.arg(site.hosts.directory.join("repository")))?;
    for name in NODES {
        call(site, name, "source /srv/burstbay/admire.sh; prepare_node")?;
    }
    site.inventory["burstbay_slurm"]["vars"]["burstbay_slurm_admire"] = json!(true);
    site.inventory["burstbay_slurm"]["hosts"][CLIENT] =
        json!({ "burstbay_slurm_admire_options": true });
    site.play("slurm")?.changed()?;
    site.play("slurm")?.unchanged()?;
    jobs(site, "available")
}

fn requeued(site: &mut Site) -> Outcome {
    jobs(site, "requeued; requeued_by_status")
}

fn private_file(site: &mut Site) -> Outcome {
    jobs(site, "private_file")?;
    call(site, CONTROLLER, "sudo_rule")
}

fn restart_controller(site: &Site) -> Outcome {
    site.hosts.run(CONTROLLER, "systemctl restart slurmctld").map(drop)
}

fn restart_while_running(site: &mut Site) -> Outcome {
    jobs(site, "start_job restart")?;
    restart_controller(site)?;
    jobs(site, "end_job restart; staged_out restart")
}

/// The restart interrupts a stage-in and a stage-out that wait for the server.
fn outage(site: &mut Site) -> Outcome {
    jobs(site, "before_outage")?;
    site.hosts.run(SERVER, "systemctl stop bbd")?;
    jobs(site, "during_outage")?;
    call(site, CONTROLLER, "staging_commands 3")?;
    jobs(site, "hurry")?;
    call(site, CONTROLLER, "staging_commands 2")?;
    restart_controller(site)?;
    jobs(site, "still_waiting")?;
    site.hosts.run(SERVER, "systemctl start bbd")?;
    jobs(site, "after_outage")?;
    call(site, CONTROLLER, "staging_commands 0")
}

/// More jobs stage than the controller has slots and places to wait.
fn backlog(site: &mut Site) -> Outcome {
    jobs(site, "before_backlog")?;
    call(site, CONTROLLER, "echo BB_SLURM_STAGING_JOBS=1 >>/etc/burstbay/slurm.env")?;
    site.hosts.run(SERVER, "systemctl stop bbd")?;
    jobs(site, "during_backlog")?;
    call(site, CONTROLLER, "bounded_load")?;
    jobs(site, "cancel_in_backlog")?;
    call(site, CONTROLLER, "reconfigure_while_polling")?;
    restart_controller(site)?;
    site.hosts.run(SERVER, "systemctl start bbd")?;
    jobs(site, "after_backlog")?;
    call(site, CONTROLLER, "staging_commands 0")
}

fn switch_to_prolog(site: &mut Site) -> Outcome {
    site.inventory["burstbay_slurm"]["vars"]["burstbay_slurm_staging"] = json!("prolog");
    site.inventory["burstbay_slurm"]["vars"]["burstbay_slurm_admire"] = json!(false);
    site.inventory["burstbay_slurm"]["hosts"][CLIENT] = json!({});
    site.play("slurm")?.changed()?;
    jobs(site, "no_hooks_for_admire")?;
    site.hosts.run(CONTROLLER, "test ! -e /etc/sudoers.d/burstbay-slurm").map(drop)
}
