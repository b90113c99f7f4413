//! `./x adhoc-test`: runs ad hoc instances as an unprivileged user, in the containers of
//! `./x slurm-test`. No site's cluster exists. cases.sh has the checks.

use crate::Outcome;
use crate::cargo::{command, output, root};
use crate::deploy_test::Step;
use crate::deploy_test::hosts::NAMES;
use crate::deploy_test::site::Site;
use crate::slurm_test::{self, Arguments, call};

const LOGIN: &str = "bb2";

/// Copies the packages and the scripts, and builds the MPI program. The hosts have no compiler.
const PREPARE: &str = r#"
cp "$1"/burstbay-client_*.deb "$1"/burstbay-server_*.deb xtask/src/adhoc_test/*.sh \
    testing/system/tests/real_server/adhoc/common.sh "$2"
for package in client dev; do dpkg --extract "$1/burstbay-$package"_*.deb "$2/root"; done
mpicc -o "$2/calls" client-lib/hercules/tests/calls.c -I "$2/root/usr/include" \
    -L "$2/root/usr/lib" -limss_shared
sed -i 's/bb\[3-4\]/bb[1-4]/' "$2/slurm.conf""#;

const STEPS: &[Step] = &[
    ("install the packages and Slurm", install),
    ("ssh: a bad host is named, and the others are cleaned up", |site| alice(site, "bad_hosts")),
    ("ssh: local placement keeps the payload on its host", |site| alice(site, "local_placement")),
    ("another user is refused", |site| as_user(site, "bob", "refused")),
    ("a later job joins the instance by name", |site| alice(site, "later_job")),
    ("ssh: fio verifies while the instance grows and shrinks", |site| alice(site, "elastic")),
    ("mpirun: an attached instance ends after SIGKILL", |site| alice(site, "killed mpirun")),
    ("Slurm: the one-line form, with tasks on all nodes", |site| alice(site, "in_job one_line")),
    ("Slurm: fio verifies while the instance grows and shrinks", |site| {
        alice(site, "in_job elastic")
    }),
    ("Slurm: fio verifies while a server is killed", |site| alice(site, "in_job killed_server")),
    ("Slurm: a cancelled job syncs first", |site| alice(site, "cancelled run; cancelled start")),
    ("Slurm: a job that ends without `stop` syncs first", |site| alice(site, "forgotten")),
    ("Slurm: a job that reaches its time limit syncs first", |site| alice(site, "timed_out")),
    ("Slurm: a job joins the instance of another job", |site| alice(site, "two_jobs")),
    ("Slurm: a trace has the ranks of all hosts", |site| alice(site, "in_job traced")),
    ("ssh: a job uses the disks of two hosts through proxies", |site| alice(site, "proxies")),
    ("imss-server runs on three hosts", |site| alice(site, "hercules_servers")),
    ("each call of Hercules has its effect", |site| alice(site, "hercules")),
    ("ssh: fio verifies while a host is killed", lost_host),
];

/// Runs all steps up to the first failure.
pub fn run(arguments: &Arguments) -> Outcome {
    slurm_test::run_steps(arguments, STEPS)
}

fn install(site: &mut Site) -> Outcome {
    slurm_test::boot(site)?;
    let mut shell = command("sh");
    shell.args(["-ec", PREPARE, "sh"]).arg(&site.new_packages).current_dir(root());
    output(shell.arg(site.hosts.directory.join("repository")))?;
    NAMES.iter().try_for_each(|name| call(site, name, "source /srv/burstbay/host.sh"))?;
    call(site, LOGIN, "install_slurm slurmctld")?;
    NAMES.iter().try_for_each(|name| call(site, name, "install_slurm slurmd"))
}

fn as_user(site: &Site, user: &str, cases: &str) -> Outcome {
    call(site, LOGIN, &format!("{user} bash /srv/burstbay/cases.sh '{cases}'"))
}

fn alice(site: &Site, cases: &str) -> Outcome {
    as_user(site, "alice", cases)
}

fn lost_host(site: &mut Site) -> Outcome {
    alice(site, "before_lost_host")?;
    site.hosts.destroy("bb1")?;
    alice(site, "after_lost_host")
}
