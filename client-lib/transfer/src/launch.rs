//! Starts movers.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command};
use std::time::Duration;

use bb_instances::launch::{LAUNCHES_MAX, through_srun, through_ssh};
use bb_instances::{hosts, process};
use bb_proto::transfer::Part;
use bb_staging::error::{Error, Result, invalid};
use bb_staging::events;
use bb_staging::text::line;
use futures_util::stream::{self, StreamExt};
use siphasher::sip::SipHasher24;

use crate::options::{Launch, Launcher, job_or_own};
use crate::plan::ClusterName;
use crate::queue::Queue;
use crate::resolve::own_host;

/// The variables that decide what a mover can run or reach, besides those that select S3's files.
const VARIABLES: [&str; 11] = [
    "PATH",
    "LD_LIBRARY_PATH",
    "HOME",
    "TMPDIR",
    "AWS_ACCESS_KEY_ID",
    "AWS_MAX_ATTEMPTS",
    "BB_SERVERS",
    "IM_CLIENT_CFG_FILE",
    "BB_IDLE_BANDWIDTH",
    "BB_MOVER_MEMORY",
    SIGTERM_VARIABLE,
];
/// Makes the movers of a job outlast the SIGTERM at its end.
pub const SIGTERM_VARIABLE: &str = "BB_MOVER_IGNORE_SIGTERM";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// ssh has a shorter timeout for the connection, but none for the login.
const SSH_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies this host, job and environment. Submissions with equal values share a mover.
pub fn own_context() -> u64 {
    let mut hasher = SipHasher24::new();
    (own_host(), job_or_own(None)).hash(&mut hasher);
    // A container or a job can have a /tmp of its own.
    std::fs::read_link("/proc/self/ns/mnt").ok().hash(&mut hasher);
    let groups = rustix::process::getgroups().unwrap_or_default();
    for group in groups.iter().chain([&rustix::process::getegid()]) {
        group.as_raw().hash(&mut hasher);
    }
    for name in VARIABLES.iter().chain(bb_s3::VARIABLES) {
        std::env::var_os(name).hash(&mut hasher);
    }
    // The servers see the result. Some bits tell a corrected secret apart, and cannot reveal it.
    let secret = std::env::var_os("AWS_SECRET_ACCESS_KEY").unwrap_or_default();
    (SipHasher24::new().hash(secret.as_encoded_bytes()) % 4_096).hash(&mut hasher);
    hasher.finish().max(1)
}

/// A mover, or the program that starts it.
pub struct Started {
    child: Child,
    errors: File,
    hosts: String,
}

impl Started {
    fn spawn(mut command: Command, hosts: String) -> Result<Self> {
        let errors = File::from(
            rustix::fs::memfd_create("mover", rustix::fs::MemfdFlags::CLOEXEC)
                .map_err(std::io::Error::from)?,
        );
        let child = command.stderr(errors.try_clone()?).spawn().map_err(|error| {
            let program = command.get_program().display();
            Error::from(error).context(format_args!("cannot run {program} for {hosts}"))
        })?;
        Ok(Self { child, errors, hosts })
    }

    /// Returns false once the process has exited, after a warning if it has failed.
    pub fn is_running(&mut self) -> bool {
        let Ok(Some(status)) = self.child.try_wait() else { return true };
        if !status.success() {
            let mut said = [0; 1024];
            let start = self.errors.metadata().map_or(0, |it| it.len().saturating_sub(1024));
            let count = self.errors.read_at(&mut said, start).unwrap_or(0);
            let said = line(String::from_utf8_lossy(&said[..count]).trim());
            events::warning(format_args!(
                "the mover on {} has failed ({status}): {said}",
                self.hosts
            ));
        }
        false
    }
}

/// The command line of a mover for this queue.
fn words(queue: &Queue<'_>, context: u64) -> Result<Vec<String>> {
    let options = &queue.clusters.options;
    let own = std::env::current_exe()?.to_string_lossy().into_owned();
    let mut words = vec![own, "mover".to_owned(), format!("--context={context}")];
    words.extend(options.servers.iter().map(|list| format!("--server={list}")));
    words.extend(options.timeout.map(|seconds| format!("--timeout={seconds}")));
    Ok(words)
}

fn instance<'a>(queue: &'a Queue<'_>) -> &'a str {
    if let ClusterName::Instance(directory) = &queue.name { directory } else { "" }
}

async fn over_ssh(queue: &Queue<'_>, host: &str, context: u64) -> Result<()> {
    let mut words = words(queue, context)?;
    // The login has none of this process's variables.
    words.push(format!("--background-on={}", instance(queue)));
    let servers = std::env::var("BB_SERVERS").ok().filter(|list| !list.trim().is_empty());
    if queue.name == ClusterName::Site && queue.clusters.options.servers.is_empty() {
        words.extend(servers.map(|list| format!("--server={list}")));
    }
    let mut started = Started::spawn(through_ssh(host, &words)?, host.to_owned())?;
    let rt = &queue.session().rt;
    let deadline = rt.now() + SSH_TIMEOUT;
    while started.is_running() {
        if rt.now() > deadline {
            let _ = started.child.kill();
        }
        rt.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts the movers that `parts` need. A mover exits at once if its host has one already. A failure
/// is only a warning, because the transfer is queued. Returns the processes that still run.
pub async fn start<'a>(
    queue: &Queue<'_>,
    launch: Launch,
    parts: impl IntoIterator<Item = &'a Part>,
) -> Vec<Started> {
    if launch.launcher == Some(Launcher::None) || queue.uid != rustix::process::geteuid().as_raw() {
        return Vec::new();
    }
    let (own, nodes) = (own_host(), hosts::job_nodes().unwrap_or_default());
    let (mut local, mut in_job, mut others) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for Part { host, context, .. } in parts {
        let node = nodes.iter().find(|node| bb_hosted::host_file::comparable(node) == *host);
        match node.filter(|_| launch.launcher != Some(Launcher::Ssh) && *context == 0) {
            _ if host.is_empty() || *host == own => _ = local.insert(*context),
            Some(node) => _ = in_job.insert(node.as_str()),
            None => _ = others.insert((host.as_str(), *context)),
        }
    }
    let spawn = |mut command: Command, hosts| {
        command.env("BB_INSTANCE", instance(queue));
        Started::spawn(command, hosts)
    };
    let here = local.into_iter().map(|context| {
        let words = words(queue, if context == 0 { own_context() } else { context })?;
        let mut command = process::in_new_session(&words[0]);
        command.args(&words[1..]);
        spawn(command, own.clone())
    });
    let in_job = Vec::from_iter(in_job);
    let step = in_job.first().map(|first| {
        let hosts =
            if in_job.len() > 1 { format!("{first} or another node") } else { (*first).to_owned() };
        spawn(through_srun(&in_job, &words(queue, own_context())?), hosts)
    });
    let started = here.chain(step).filter_map(|it| it.map_err(events::warning).ok()).collect();
    let remote = async |(host, context): (&str, u64)| {
        let result = match launch.launcher {
            Some(Launcher::Srun) => {
                Err(invalid(format!("srun cannot reach {host}: it is not in this Slurm job")))
            }
            _ => over_ssh(queue, host, if context == 0 { own_context() } else { context }).await,
        };
        result.unwrap_or_else(events::warning);
    };
    stream::iter(others).for_each_concurrent(LAUNCHES_MAX, remote).await;
    started
}
