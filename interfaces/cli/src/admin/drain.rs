//! `bbadm cluster drain`.

use std::io::Write;
use std::time::Duration;

use bb_client::admin::{Change, Drain};
use bb_client::{ClusterMap, Observer};
use bb_instances::admin::rebuild::Goal;
use bb_proto::rebuild::RiskReply;
use bb_runtime::Rt;
use clap::Args;
use serde_json::json;

use super::node_name::{describe, resolve};
use super::{POLL_TIMEOUT, rebuild_wait, report_unreachable};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{bytes, counted};
use crate::{FAILED, report};

/// How long a server may take to scan its groups.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a failed step is repeated. It covers a failover or an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// `drain`
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// The node's number in `bbadm cluster status`, or its HOST:PORT
    pub node: String,
    /// Show the progress until the node is empty
    #[arg(long)]
    pub wait: bool,
    /// Stop the drain, and let the node receive data again
    #[arg(long, conflicts_with = "wait")]
    pub cancel: bool,
}

/// Starts or cancels a drain. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &DrainArgs) -> u8 {
    let map = match observer.poll(POLL_TIMEOUT).await {
        Ok(view) => view.map,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    drain(rt, observer, connection, &map, what).await.unwrap_or_else(|error| {
        report::error(error);
        FAILED
    })
}

async fn drain(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    map: &ClusterMap,
    what: &DrainArgs,
) -> Result<u8, CommandError> {
    let node = resolve(map, &what.node)?;
    let (id, draining) = (node.id, !what.cancel);
    let verb = if draining { "drain" } else { "cancel the drain of" };
    let cannot = |error: CommandError| error.context(format_args!("cannot {verb} node {id}"));
    if node.has_left() {
        return Err(cannot(CommandError::new(libc::EINVAL, "it has been ejected")));
    }
    let devices: Vec<u32> = map.devices.iter().filter(|d| d.node == id).map(|d| d.id).collect();
    let risk = if draining && !node.draining && !devices.is_empty() {
        Some(check_placement(rt, observer, &devices).await.map_err(cannot)?)
    } else {
        None
    };
    propose(rt, observer, map, Drain { node: id, device: None, draining }).await.map_err(cannot)?;
    let text = match (connection.json, draining, &risk) {
        (true, ..) => {
            json!({ "node": id, "address": node.address, "draining": draining }).to_string()
        }
        (_, false, _) => format!("{} is not draining", describe(node)),
        (_, true, None) => format!("draining {}", describe(node)),
        (_, true, Some(risk)) => {
            let (blocks, size) = (counted(risk.blocks, "block"), bytes(risk.bytes));
            format!("draining {}: {blocks} ({size}) to move", describe(node))
        }
    };
    // The drain runs even if the output is closed.
    let _ = writeln!(std::io::stdout(), "{text}");
    if draining && node.voter != 0 && !map.vote_can_move(node) {
        report::warning(format_args!("node {id} keeps its Raft vote: no other node can take it"));
    }
    if !what.wait {
        return Ok(0);
    }
    // The node that forwarded the change has the new map.
    let epoch = observer.poll(POLL_TIMEOUT).await?.map.epoch;
    let goal = Goal::Emptied { devices: &devices, node: Some(id) };
    Ok(rebuild_wait::wait(rt, observer, connection, epoch, goal).await)
}

/// Fails unless all blocks on `devices` have a place to go. The servers never put two blocks of a
/// group on one node for a drain, so it would not finish.
async fn check_placement(
    rt: &Rt,
    observer: &Observer,
    devices: &[u32],
) -> Result<RiskReply, CommandError> {
    let deadline = rt.now() + SETTLE_TIMEOUT;
    loop {
        let map = observer.poll(POLL_TIMEOUT).await?.map;
        let risk = observer.risk(&map, devices, REQUEST_TIMEOUT).await;
        if risk.unplaceable_groups > 0 {
            let groups = counted(risk.unplaceable_groups, "parity group");
            let text = format!(
                "too few nodes would remain to keep the redundancy of {groups}; first {}",
                map.how_to_gain_a_node()
            );
            return Err(CommandError::new(libc::EBUSY, text));
        }
        match map.partitions.len().saturating_sub(risk.partitions.len()) {
            0 => return Ok(risk),
            missing if rt.now() >= deadline => {
                let partitions = counted(missing as u64, "metadata partition");
                let text =
                    format!("{partitions} could not be examined; see `bbadm cluster status`");
                return Err(CommandError::new(libc::EBUSY, text));
            }
            _ => rt.sleep(RETRY_DELAY).await,
        }
    }
}

async fn propose(
    rt: &Rt,
    observer: &Observer,
    map: &ClusterMap,
    drain: Drain,
) -> Result<(), CommandError> {
    let deadline = rt.now() + SETTLE_TIMEOUT;
    loop {
        match observer.propose(map, Change::Drain(drain), POLL_TIMEOUT).await {
            Ok(result) if result.rejection.is_empty() => return Ok(()),
            Ok(result) => return Err(CommandError::new(libc::EBUSY, result.rejection)),
            Err(error) if error.errno() == libc::EACCES || rt.now() >= deadline => {
                return Err(error.into());
            }
            Err(_) => rt.sleep(RETRY_DELAY).await,
        }
    }
}
