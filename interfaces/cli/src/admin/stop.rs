//! `bbadm cluster stop`: stops all servers, and leaves their roles where they are.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use bb_client::{ClusterView, NodeEntry, Observer};
use bb_cluster::{AnnexChange, Command};
use bb_proto::Kind;
use bb_proto::meta::{NodeStatus, StatusRequest};
use bb_runtime::{Rt, ThreadPool};
use clap::Args;
use futures_util::future::join_all;
use serde_json::json;

use super::domain::propose;
use super::{POLL_TIMEOUT, first_view, health, print_result};
use crate::confirm;
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{bytes, counted};
use crate::{FAILED, report};

/// Covers the spread of the order, and the requests in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of silent nodes that are tried at once.
const CONNECTS_MAX: usize = 16;

/// `stop`
#[derive(Args, Debug)]
pub struct StopArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// Runs the command. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &StopArgs) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let counts = health::health(&view).bytes;
    let unsynced_bytes = counts.dirty + counts.pending;
    let replied = view.reports.iter().flat_map(|report| &report.status);
    let nodes: Vec<u32> = replied.map(|status| status.node).collect();
    if let Err(error) = stop(rt, observer, &view, what).await {
        report::error(error.context("cannot stop the cluster"));
        return FAILED;
    }
    if connection.json {
        return print_result(json!({ "nodes": nodes, "unsynced_bytes": unsynced_bytes }));
    }
    let stopped = format!("stopped {}", counted(nodes.len() as u64, "server"));
    match unsynced_bytes {
        0 => print_result(stopped),
        _ => print_result(format!(
            "{stopped}; the buffer keeps {} of unsynced data",
            bytes(unsynced_bytes)
        )),
    }
}

async fn stop(
    rt: &Rt,
    observer: &Observer,
    view: &ClusterView,
    what: &StopArgs,
) -> Result<(), CommandError> {
    if !what.yes {
        confirm::require_terminal()?;
        confirm::ask("Stop all servers? Clients then wait until the servers start again.")?;
    }
    propose(observer, view, &Command::annex(AnnexChange::StopCluster(()))).await?;
    let deadline = rt.now() + STOP_TIMEOUT;
    let threads = ThreadPool::new("connect", CONNECTS_MAX, view.map.nodes.len());
    loop {
        // A poll would fail as soon as the servers of --server have stopped.
        let members = view.map.nodes.iter().filter(|node| !node.has_left());
        let doubts = join_all(members.map(|node| unless_stopped(observer, &threads, node))).await;
        let doubts: Vec<String> = doubts.into_iter().flatten().collect();
        if doubts.is_empty() {
            return Ok(());
        }
        if rt.now() >= deadline {
            let text = format!("{}; stop or check each such server on its host", doubts.join("; "));
            return Err(CommandError::new(libc::ETIMEDOUT, text));
        }
        rt.sleep(POLL_INTERVAL).await;
    }
}

/// Says why a node may still be running. Only a refused connection proves that it is not, because
/// a paused or unreachable server would continue later.
async fn unless_stopped(
    observer: &Observer,
    threads: &ThreadPool,
    node: &NodeEntry,
) -> Option<String> {
    let request = StatusRequest { passive: true };
    let reply: Result<NodeStatus, _> =
        observer.request(&node.address, Kind::NodeStatus, &request, POLL_TIMEOUT).await;
    if reply.is_ok() {
        return Some(format!("node {} at {} still runs", node.id, node.address));
    }
    let address = node.address.clone();
    let is_refused = threads.run(move || refuses_connections(&address)).await.unwrap_or(false);
    let doubt = format!("node {} at {} does not reply, and may still run", node.id, node.address);
    (!is_refused).then_some(doubt)
}

fn refuses_connections(address: &str) -> bool {
    let is_refused = |target: SocketAddr| {
        let connected = TcpStream::connect_timeout(&target, POLL_TIMEOUT);
        connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    address.to_socket_addrs().is_ok_and(|mut targets| targets.all(is_refused))
}
