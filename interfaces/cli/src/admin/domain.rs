//! `bbadm cluster domain`: the maintenance of a failure domain.

use std::time::Duration;

use bb_client::{ClusterView, Observer};
use bb_cluster::{AnnexChange, Command, StopDomain, devices_in_use};
use bb_proto::bb_conf::parse_duration_ms;
use bb_runtime::Rt;
use bb_staging::error::explain_refusal;
use clap::Subcommand;
use serde_json::json;

use super::setting_value::Value;
use super::{POLL_TIMEOUT, first_view, health, print_result};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::counted;
use crate::{FAILED, report};

/// Covers a scan of all groups, a proposal, or the shutdown of the servers.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const SECONDS_MAX: u32 = 30 * 86_400;

/// Commands of `bbadm cluster domain`.
#[derive(Subcommand, Debug)]
pub enum DomainCommand {
    /// Shut down the servers of a domain, and suspend their rebuild and ejection for a time.
    ///
    /// The command refuses if the cluster could not serve all data without the domain. Start the
    /// servers as usual afterwards, which ends their maintenance. To change the time, repeat the
    /// command. With munge, it needs root or the administrators' group.
    ///
    /// Exit status: 0 if the servers have stopped, 1 if the command is refused or fails.
    Stop {
        /// The domain, as in `bbadm cluster status`
        name: String,
        /// How long to suspend the rebuild, such as 90m or 2h; at most 30 days
        #[arg(long = "for", value_name = "TIME", value_parser = parse_time)]
        seconds: u32,
        /// Stop the servers even if clients must then wait for their return
        #[arg(long)]
        force: bool,
    },
    /// End the maintenance of a domain whose servers stay down, so that the rebuild can begin
    Resume {
        /// The domain, as in `bbadm cluster status`
        name: String,
    },
}

/// A unit is required, because `--for 2` is unlikely to mean seconds.
fn parse_time(text: &str) -> Result<u32, &'static str> {
    parse_duration_ms(text)
        .filter(|_| text.contains(char::is_alphabetic))
        .and_then(|ms| u32::try_from(ms / 1000).ok())
        .filter(|seconds| (1..=SECONDS_MAX).contains(seconds))
        .ok_or("expected a time with a unit from 1s to 30d, such as 90m or 2h")
}

/// Runs the command. Returns the exit status.
pub async fn run(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    what: &DomainCommand,
) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let (name, seconds, verb) = match what {
        DomainCommand::Stop { name, seconds, .. } => (name, *seconds, "stop"),
        DomainCommand::Resume { name } => (name, 0, "resume"),
    };
    let apply = async {
        let nodes = members(observer, &view, name).await?;
        let is_checked = matches!(what, DomainCommand::Stop { force: false, .. });
        if is_checked && nodes.iter().any(|node| view.map.is_active(*node)) {
            check_dispensable(observer, &view, name, &nodes).await?;
        }
        let order = StopDomain { domain: name.clone(), seconds };
        propose(observer, &view, &Command::annex(AnnexChange::StopDomain(order))).await?;
        if seconds > 0 {
            wait_until_stopped(rt, observer, &nodes).await?;
        }
        Ok::<_, CommandError>(nodes)
    };
    match apply.await {
        Ok(nodes) if connection.json => {
            print_result(json!({ "name": name, "nodes": nodes, "maintenance_seconds": seconds }))
        }
        Ok(_) if seconds == 0 => print_result(format!("domain {name} is now out of maintenance")),
        Ok(nodes) => print_result(format!(
            "stopped {} in domain {name}; its rebuild is suspended for {}",
            counted(nodes.len() as u64, "server"),
            Value::Millis(u64::from(seconds) * 1000)
        )),
        Err(error) => {
            report::error(error.context(format!("cannot {verb} domain '{}'", name.escape_debug())));
            FAILED
        }
    }
}

async fn members(
    observer: &Observer,
    view: &ClusterView,
    name: &str,
) -> Result<Vec<u32>, CommandError> {
    let annex = health::try_annex(observer, view).await;
    let annex = annex.ok_or_else(|| CommandError::new(libc::ETIMEDOUT, "no server replied"))?;
    let mut members = annex.domains().members();
    if members.is_empty() {
        return Err(CommandError::new(libc::ENOENT, "no server has set `domain` under [node]"));
    }
    members.remove(name).ok_or_else(|| {
        let names = Vec::from_iter(members.into_keys()).join(", ");
        CommandError::new(libc::ENOENT, format!("no such domain; the domains are {names}"))
    })
}

/// Checks that the cluster can serve everything without `nodes`.
async fn check_dispensable(
    observer: &Observer,
    view: &ClusterView,
    name: &str,
    nodes: &[u32],
) -> Result<(), CommandError> {
    let map = &view.map;
    let health = health::health(view);
    let mut obstacles = bb_health::domains::metadata_obstacles(map, name, nodes);
    let stopped =
        bb_health::stopped_devices(map, health.nodes.iter().filter_map(|node| node.status));
    let mut devices: Vec<u32> = stopped.iter().map(|device| device.id).collect();
    for node in &health.nodes {
        if nodes.contains(&node.entry.id) {
            devices.extend(devices_in_use(map, node.entry));
        } else if node.entry.is_active() && node.status.is_none() {
            obstacles.push(format!("node {} does not reply", node.entry.id));
        }
    }
    let risk = observer.risk(map, &devices, STEP_TIMEOUT).await;
    if risk.lost_groups > 0 {
        obstacles
            .push(format!("{} would be unreadable", counted(risk.lost_groups, "parity group")));
    } else if risk.partitions.len() < map.partitions.len() {
        obstacles.push("some partitions could not be examined".to_owned());
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    let advice = "see `bbadm cluster status`, or accept an outage with --force";
    Err(CommandError::new(libc::EBUSY, format!("{}; {advice}", obstacles.join("; "))))
}

/// Proposes an order to stop.
pub(super) async fn propose(
    observer: &Observer,
    view: &ClusterView,
    command: &Command,
) -> Result<(), CommandError> {
    if health::health(view).leader.is_none() {
        let text = "the cluster has no Raft leader; start the voters that are down";
        return Err(CommandError::new(libc::EBUSY, text));
    }
    let result = observer.propose_command(&view.map, command, STEP_TIMEOUT).await;
    let rejection = result.map_err(|error| explain_refusal(&error))?.rejection;
    if rejection.is_empty() { Ok(()) } else { Err(CommandError::new(libc::EINVAL, rejection)) }
}

async fn wait_until_stopped(
    rt: &Rt,
    observer: &Observer,
    nodes: &[u32],
) -> Result<(), CommandError> {
    let deadline = rt.now() + STEP_TIMEOUT;
    // The poll fails if the domain was the whole cluster.
    while let Ok(view) = observer.poll(POLL_TIMEOUT).await {
        let mut replies = view.reports.iter().flat_map(|report| &report.status);
        let Some(running) = replies.find(|status| nodes.contains(&status.node)) else { break };
        if rt.now() >= deadline {
            let text = format!("node {} still runs; stop it on its host", running.node);
            return Err(CommandError::new(libc::ETIMEDOUT, text));
        }
        rt.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
