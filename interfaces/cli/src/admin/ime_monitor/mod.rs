//! `ime-monitor`, a name of `bbadm`: one node's figures in the forms that IME's collectors parse.

mod forms;
#[cfg(test)]
mod tests;

use std::net::{ToSocketAddrs, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

use bb_client::{ClusterMap, ClusterView, NodeEntry, Observer};
use bb_runtime::Rt;
use clap::Parser;

use super::top::activity;
use super::top::figures::History;
use super::top::json::node_object;
use super::{POLL_TIMEOUT, first_reply, node_name, observe_as, print_result};
use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::{FAILED, documents, report};

/// The program's name.
pub const NAME: &str = "ime-monitor";

/// Collectors choose their patterns by the first number, which names the IME release of the forms.
const VERSION: &str = concat!("1.2 (Burstbay ", env!("CARGO_PKG_VERSION"), ")");

/// Print the statistics of one Burstbay server in the formats of IME 1.2.
///
/// Without --frgbs, --bfs or --nvm-stat, all three sections are printed. With --json, the output is
/// the node's object from `bbadm top --json`.
///
/// Exit status: 0 on success, 1 if the node is unknown or does not reply, 2 for a usage error.
#[derive(Parser, Debug)]
#[command(name = NAME, version = VERSION)]
pub struct ImeMonitor {
    /// Print the thresholds, the capacity, and the dirty, clean and pinned data
    #[arg(long, conflicts_with = "json")]
    frgbs: bool,
    /// Print the calls on the backing file system since the server started
    #[arg(long, conflicts_with = "json")]
    bfs: bool,
    /// Print the operations, latency, throughput and free space of each device
    #[arg(long, conflicts_with = "json")]
    nvm_stat: bool,
    /// The node, by number or HOST:PORT [default: the node on this machine, otherwise the only one
    /// in --server]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Time over which rates are measured
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = super::parse_interval)]
    interval: f64,
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Print the man page
    #[arg(long, hide = true)]
    man: bool,
    /// Print a shell completion script
    #[arg(long, hide = true, value_name = "SHELL", ignore_case = true)]
    completions: Option<clap_complete::Shell>,
}

/// Runs the command.
pub fn main(arguments: &ImeMonitor) -> ExitCode {
    if arguments.man {
        return documents::man::<ImeMonitor>();
    }
    if let Some(shell) = arguments.completions {
        return documents::completions::<ImeMonitor>(shell, NAME);
    }
    observe_as(NAME, &arguments.connection, async |rt, observer, connection| {
        let fetch = async || observer.map(POLL_TIMEOUT).await;
        let Some(map) = first_reply(rt, observer, connection, fetch).await else { return FAILED };
        match measure(rt, observer, connection, map, arguments).await {
            Ok(text) => print_result(text),
            Err(error) => {
                report::error(error);
                FAILED
            }
        }
    })
}

/// Queries only one node, because a collector runs this command on every server.
async fn measure(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    map: ClusterMap,
    what: &ImeMonitor,
) -> Result<String, CommandError> {
    let entry = match &what.node {
        Some(name) => node_name::resolve(&map, name)?,
        None => default_node(&map, &connection.servers, is_local)?,
    }
    .clone();
    let context = format!("cannot query {}", node_name::describe(&entry));
    let has_all = !(what.frgbs || what.bfs || what.nvm_stat);
    let (mut view, mut history) = (ClusterView { map, reports: Vec::new() }, History::default());
    let mut poll = async || {
        let (at, report) = (rt.now(), observer.report(&entry, POLL_TIMEOUT).await);
        let status = report.status.clone().map_err(|e| CommandError::from(e).context(&context))?;
        view.reports = vec![report];
        let activity = activity::fetch(observer, &view, Default::default()).await;
        let nodes = history.advance(&super::health::health(&view), activity, at, rt.wall()).nodes;
        let node = nodes.into_iter().find(|node| node.id == entry.id);
        Ok::<_, CommandError>((status, node.ok_or(format!("{context}: it has left the cluster"))?))
    };
    if has_all || what.nvm_stat {
        poll().await?;
        rt.sleep(Duration::from_secs_f64(what.interval)).await;
    }
    let (status, node) = poll().await?;
    if connection.json {
        return Ok(node_object(&node).to_string());
    }
    let sections = [
        Some(forms::origin(node.id, rt.wall())),
        (has_all || what.frgbs).then(|| forms::utilization(&view.map, &node.usage)),
        (has_all || what.bfs).then(|| forms::bfs(&view.map, &status)),
        (has_all || what.nvm_stat).then(|| forms::devices(&node.devices)),
    ];
    Ok(sections.into_iter().flatten().collect::<Vec<_>>().join("\n\n"))
}

/// The node on this machine comes first, because all servers may share one list of `servers`.
fn default_node<'a>(
    map: &'a ClusterMap,
    servers: &[String],
    is_local: impl Fn(&str) -> bool,
) -> Result<&'a NodeEntry, CommandError> {
    let members: Vec<&NodeEntry> = map.nodes.iter().filter(|node| !node.has_left()).collect();
    let local: Vec<&NodeEntry> = members.iter().copied().filter(|n| is_local(&n.address)).collect();
    let named = match servers {
        [only] => node_name::resolve(map, only).ok(),
        _ => None,
    };
    match (local.as_slice(), members.as_slice(), named) {
        (&[node], _, _) | (_, &[node], _) | (_, _, Some(node)) => Ok(node),
        _ => {
            let found = if local.is_empty() { "no node runs" } else { "several nodes run" };
            let text = format!("{found} on this machine; choose one with --node");
            Err(CommandError::new(libc::EINVAL, text))
        }
    }
}

/// Only an address of this machine can be bound. Nothing is sent.
fn is_local(address: &str) -> bool {
    let mut resolved = address.to_socket_addrs().into_iter().flatten();
    resolved.any(|mut address| {
        address.set_port(0);
        UdpSocket::bind(address).is_ok()
    })
}
