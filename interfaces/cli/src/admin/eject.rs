//! `bbadm cluster eject`. The Raft leader makes every decision; this command shows and confirms it.

use std::io::{IsTerminal, Write};

use bb_client::{ClusterView, NodeEntry, Observer};
use bb_cluster::RebuildSpace;
use bb_instances::admin::eject::send;
use bb_instances::admin::rebuild::Goal;
use bb_proto::eject::{Eject, EjectReply};
use bb_runtime::Rt;
use clap::Args;
use serde_json::json;

use super::node_name::{describe, resolve};
use super::{POLL_TIMEOUT, rebuild_space, rebuild_wait, report_loss, report_unreachable};
use crate::confirm;
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{bytes, counted, time_ms};
use crate::{FAILED, report};

/// `eject`
#[derive(Args, Debug)]
pub struct EjectArgs {
    /// The node's number in `bbadm cluster status`, or its HOST:PORT
    pub node: String,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Eject the node even if data is lost, or if the risk cannot be determined
    #[arg(long)]
    pub force: bool,
    /// Show the progress of the rebuild until it ends
    #[arg(long)]
    pub wait: bool,
    /// Only show the effect; the exit status is 1 if the cluster would refuse
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
}

/// Previews, confirms and ejects. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &EjectArgs) -> u8 {
    let view = match observer.poll(POLL_TIMEOUT).await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    let ejection = match eject(observer, &view, what, connection.json).await {
        Ok(ejection) => ejection,
        Err(error) => {
            report::error(error);
            return FAILED;
        }
    };
    let loss_status = describe_loss(&ejection).map(|loss| report_loss(&loss));
    let mut status = 0;
    if what.wait {
        status = rebuild_wait::wait(rt, observer, connection, ejection.epoch, Goal::Rebuilt).await;
    }
    loss_status.unwrap_or(status)
}

/// The partitions that start again empty.
const fn emptied(ejection: &EjectReply) -> u32 {
    ejection.last_replicas.saturating_sub(ejection.rolled_back)
}

/// Describes what an ejection has cost, if it has cost data or may have.
fn describe_loss(ejection: &EjectReply) -> Option<String> {
    let partitions = |count: u32| counted(count.into(), "metadata partition");
    let mut losses = Vec::new();
    if let count @ 1.. = emptied(ejection) {
        losses.push(format!("{} lost the last replica", partitions(count)));
    }
    if ejection.rolled_back > 0 {
        let count = partitions(ejection.rolled_back);
        let since = time_ms(ejection.complete_until_ms());
        losses.push(format!(
            "{count} fell back to an outdated replica, which lacks changes since {since}"
        ));
    }
    if ejection.risk.lost_groups > 0 {
        let groups = counted(ejection.risk.lost_groups, "parity group");
        losses.push(format!("{groups} cannot be reconstructed"));
    }
    if losses.is_empty() && ejection.unknown_partitions > 0 {
        let unknown = partitions(ejection.unknown_partitions);
        losses.push(format!("data may be lost, because {unknown} could not be examined"));
    }
    (!losses.is_empty()).then(|| losses.join(", and "))
}

/// Returns the leader's reply to the ejection. If this command has ejected no node, the reply has
/// only the epoch of the map.
async fn eject(
    observer: &Observer,
    view: &ClusterView,
    what: &EjectArgs,
    as_json: bool,
) -> Result<EjectReply, CommandError> {
    let node = resolve(&view.map, &what.node)?;
    let cannot = |error: CommandError| error.context(format_args!("cannot eject node {}", node.id));
    let ask = async |preview| {
        let request = Eject { node: node.id, force: what.force, preview, automatic: false };
        send(observer, view, request).await.map_err(cannot)
    };
    let check = |reply: &EjectReply| match reply.refusal.as_str() {
        "" => Ok(()),
        why => Err(cannot(CommandError::new(libc::EBUSY, why))),
    };
    let preview = if node.has_left() {
        EjectReply { ejected: true, epoch: view.map.epoch, ..EjectReply::default() }
    } else {
        ask(true).await?
    };
    let mut ejection = EjectReply { epoch: preview.epoch, ..EjectReply::default() };
    let mut space = RebuildSpace::default();
    if !preview.ejected {
        if preview.risk.bytes > 0 {
            space = rebuild_space::query(observer, view, node, preview.risk.bytes).await;
        }
        let mut text = preview_text(view, node, &preview) + &rebuild_space::text(space);
        let stopped = bb_health::stopped_devices(
            &view.map,
            view.reports.iter().flat_map(|report| &report.status),
        );
        if !stopped.is_empty() {
            let list = bb_health::device_list(&stopped);
            text.extend([
                "  stopped devices count as missing, so restore them first: ",
                &list,
                "\n",
            ]);
        }
        // The preview belongs to the question, so it must be visible even if the output is not.
        let asks = !what.yes && !what.dry_run;
        if asks && (as_json || std::io::stdin().is_terminal()) {
            let _ = write!(std::io::stderr(), "{text}");
        } else if !as_json {
            let _ = write!(std::io::stdout(), "{text}");
        }
        if !(what.dry_run && as_json) {
            check(&preview)?;
        }
        if asks {
            let question =
                format!("Eject node {}? It can return only as a new, empty node.", node.id);
            confirm::require_terminal().and_then(|()| confirm::ask(&question)).map_err(cannot)?;
        }
        if !what.dry_run {
            ejection = ask(false).await?;
            check(&ejection)?;
            // A forced ejection does not wait for the failover that it causes, so its own survey
            // may be less complete than the preview's.
            ejection.unknown_partitions =
                preview.unknown_partitions.min(ejection.unknown_partitions);
            ejection.risk.lost_groups = preview.risk.lost_groups.max(ejection.risk.lost_groups);
        }
    }
    let result = if as_json {
        let risk = &preview.risk;
        json!({
            "node": node.id,
            "address": node.address,
            "ejected": preview.ejected || !what.dry_run,
            "already_ejected": preview.ejected,
            "blocks": risk.blocks,
            "bytes": risk.bytes,
            "exposed_groups": risk.exposed_groups,
            "lost_groups": risk.lost_groups,
            "lost_bytes": risk.lost_bytes,
            "unplaceable_groups": risk.unplaceable_groups,
            "lost_partitions": preview.last_replicas,
            "rolled_back_partitions": preview.rolled_back,
            "complete_until_ms": preview.complete_until_ms,
            "unknown_partitions": preview.unknown_partitions,
            "shortfall_bytes": space.shortfall_bytes,
            "fills_buffer": space.fills_buffer,
        })
        .to_string()
    } else if preview.ejected {
        format!("node {} is already ejected", node.id)
    } else if what.dry_run {
        format!("node {} can be ejected; nothing was changed", node.id)
    } else {
        format!("ejected node {}", node.id)
    };
    // The node is ejected even if the output is closed.
    let _ = writeln!(std::io::stdout(), "{result}");
    check(&preview)?;
    Ok(ejection)
}

fn preview_text(view: &ClusterView, node: &NodeEntry, reply: &EjectReply) -> String {
    let risk = &reply.risk;
    // Only the partitions that are served can count their blocks.
    let is_counted = reply.unknown_partitions == 0 && reply.last_replicas == 0;
    let mut text = format!(
        "{} holds {}{} ({})\n",
        describe(node),
        if is_counted { "" } else { "at least " },
        counted(risk.blocks, "block"),
        bytes(risk.bytes)
    );
    let lost = format!("would be LOST, with up to {} of data", bytes(risk.lost_bytes));
    let since = time_ms(reply.complete_until_ms());
    let rolled_back =
        format!("would fall back to an outdated replica, and LOSE changes since {since}");
    let (group, partition) = ("parity group", "metadata partition");
    for (count, noun, effect) in [
        (risk.lost_groups, group, lost.as_str()),
        (emptied(reply).into(), partition, "would be LOST, and recreated empty"),
        (reply.rolled_back.into(), partition, rolled_back.as_str()),
        (reply.unknown_partitions.into(), partition, "could not be examined"),
        (risk.exposed_groups, group, "would not survive another failure before the rebuild"),
        (risk.unplaceable_groups, group, "could not regain full redundancy without a new node"),
    ] {
        if count > 0 {
            text.extend(["  ", &counted(count, noun), " ", effect, "\n"]);
        }
    }
    if node.voter != 0 && !view.map.vote_can_move(node) {
        text.push_str("  no other node can take over its Raft vote\n");
    }
    let replies = view.reports.iter().any(|report| report.node == node.id && report.status.is_ok());
    if replies && node.holds_data() && !node.draining && risk.blocks > 0 {
        let id = node.id;
        let drain = format!("`bbadm cluster drain {id}`");
        text.extend(["  it is running, so ", &drain, " can copy its data first\n"]);
    }
    text
}
