//! `bbadm cluster restore-quorum`.

use std::io::Write;
use std::time::Duration;

use bb_client::{ClusterMap, ClusterView, Error, Observer};
use bb_proto::quorum::{RestorePlan, RestoreQuorum};
use bb_proto::{Code, Kind, NodeId};
use bb_runtime::Rt;
use serde_json::json;

use super::{POLL_TIMEOUT, node_name, report_unreachable};
use crate::confirm;
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::counted;
use crate::{FAILED, report};

/// Exit status if the restore was made, but the survivors did not serve within the timeout.
const NOT_SERVING: u8 = 3;
/// How long to wait for the lost leader's leases to expire. The longest lease is 20 s.
const LEASE_WAIT: Duration = Duration::from_secs(30);
/// The server surveys all nodes, and may wait for a lease, before it replies.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Last resort: continue without a majority of the Raft voters.
///
/// Use this command only if the missing voters cannot be started again. Start every other node
/// first, and power off the lost ones. The survivors restart and form a new Raft group from the
/// newest cluster map that any of them has. The lost nodes are marked down, and their partitions
/// fail over if a replica survives. Changes that reached only the lost nodes are gone.
///
/// The command shows its plan and asks for confirmation. It refuses while the cluster has a leader
/// or a majority, or while a lost node replies or holds its lock on the backing file system.
///
/// Exit status: 0 if the survivors serve again, 1 if the restore was refused or failed, 3 if it was
/// made but they do not serve within --timeout.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    /// The lost nodes, by number or HOST:PORT [default: all that do not reply]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show the plan and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

/// Runs the command, and returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Arguments) -> u8 {
    let view = match observer.poll(POLL_TIMEOUT).await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    let plan = match restore(rt, observer, &view, connection.json, what).await {
        Ok(plan) => plan,
        Err(error) => {
            report::error(error);
            return FAILED;
        }
    };
    let is_restored = !what.dry_run;
    let is_serving = is_restored && wait_until_serving(rt, observer, connection, &plan).await;
    if connection.json {
        print(&format!("{}\n", object(&plan, is_restored, is_serving)));
    } else if is_serving {
        print(
            "The Raft majority is restored. Run `bbadm cluster eject NODE` for each node that \
             will not return.\n",
        );
    }
    if is_restored && !is_serving {
        report::warning(format_args!(
            "the restore was made, but not all survivors serve yet; check that they are running. \
             If node {} is lost too, run this command again",
            plan.founder
        ));
        return NOT_SERVING;
    }
    0
}

/// Previews the restore, and makes it unless this is a dry run.
async fn restore(
    rt: &Rt,
    observer: &Observer,
    view: &ClusterView,
    json: bool,
    what: &Arguments,
) -> Result<RestorePlan, CommandError> {
    let named = what.nodes.iter().map(|name| Ok(node_name::resolve(&view.map, name)?.id));
    let lost = named.collect::<Result<_, CommandError>>()?;
    let running = view.reports.iter().find(|report| report.status.is_ok());
    let address = &running.ok_or("no node replies at its address in the cluster map")?.address;
    let send = async |request: &RestoreQuorum| -> Result<RestorePlan, Error> {
        observer.request(address, Kind::RestoreQuorum, request, REQUEST_TIMEOUT).await
    };
    let (preview, began) = (RestoreQuorum { lost, confirmed: false }, rt.now());
    let mut is_waiting = false;
    let plan = loop {
        match send(&preview).await {
            Err(error) if error.is(Code::Busy) && rt.now().since(began) < LEASE_WAIT => {
                if !std::mem::replace(&mut is_waiting, true) {
                    report::to_stderr(format_args!("waiting: {}\n", refusal(&error)));
                }
                rt.sleep(4 * RETRY_DELAY).await;
            }
            reply => break reply.map_err(|error| refusal(&error))?,
        }
    };
    if !json {
        print(&describe(&view.map, &plan));
    } else if !what.yes && !what.dry_run {
        report::to_stderr(describe(&view.map, &plan));
    }
    if what.dry_run {
        return Ok(plan);
    }
    if !what.yes && confirm::ask("Restore the Raft majority? This cannot be undone.").is_err() {
        let why = "nothing was changed; confirm with y, or use --yes";
        return Err(CommandError::new(libc::ECANCELED, why));
    }
    let request = RestoreQuorum { lost: plan.lost, confirmed: true };
    send(&request).await.map_err(|error| match error {
        Error::Refused(_) => refusal(&error),
        _ => refusal(&error).context("the restore may have been made; check the cluster's status"),
    })
}

fn refusal(error: &Error) -> CommandError {
    match error {
        Error::Refused(failure) if failure.kind() == Code::Busy => {
            CommandError::new(libc::EBUSY, &failure.detail)
        }
        Error::Refused(failure) => CommandError::new(error.errno(), &failure.detail),
        _ => error.into(),
    }
}

/// A closed standard output must not interrupt the restore.
fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

async fn wait_until_serving(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    plan: &RestorePlan,
) -> bool {
    if !connection.json {
        print("Waiting for the survivors to restart, and for the old leases to expire.\n");
    }
    let began = rt.now();
    while rt.now().since(began).as_secs() < connection.timeout {
        rt.sleep(RETRY_DELAY).await;
        let Ok(view) = observer.poll(POLL_TIMEOUT).await else { continue };
        let statuses = view.reports.iter().filter_map(|report| report.status.as_ref().ok());
        let serving: Vec<u32> = statuses
            .filter(|s| s.epoch > plan.epoch && s.has_lease && s.replicas.changing == 0)
            .map(|status| status.node)
            .collect();
        if plan.survivors.iter().all(|node| serving.contains(node)) {
            return true;
        }
    }
    false
}

fn describe(map: &ClusterMap, plan: &RestorePlan) -> String {
    let nodes = |ids: &[u32]| {
        let name = |id: &u32| match map.node(NodeId(*id)) {
            Some(node) => format!("{id} ({})", node.address.escape_debug()),
            None => id.to_string(),
        };
        let names: Vec<String> = ids.iter().map(name).collect();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    };
    let mut text = format!(
        "surviving nodes  {}\nlost nodes       {}\nnewest map       epoch {}, on node {}\n\
         partitions       {} with a surviving replica, {} without\n",
        nodes(&plan.survivors),
        nodes(&plan.lost),
        plan.source_epoch,
        plan.source,
        plan.available_partitions,
        plan.down_partitions,
    );
    if plan.down_partitions > 0 {
        text += &format!(
            "! partitions without a replica stay down until these nodes return or are ejected by \
             force: {}\n",
            nodes(&plan.keepers)
        );
    }
    if plan.outdated_partitions > 0 {
        text += &format!(
            "! the newest map is outdated for {}; each continues from its newest replica\n",
            counted(plan.outdated_partitions.into(), "partition")
        );
    }
    text + "! writes and settings that reached only the lost nodes are gone\n"
}

fn object(plan: &RestorePlan, is_restored: bool, is_serving: bool) -> serde_json::Value {
    json!({
        "restored": is_restored,
        "serving": is_serving,
        "survivors": plan.survivors,
        "lost": plan.lost,
        "source": { "node": plan.source, "epoch": plan.source_epoch },
        "epoch": plan.epoch,
        "founder": plan.founder,
        "partitions": {
            "available": plan.available_partitions, "down": plan.down_partitions,
            "outdated": plan.outdated_partitions, "kept_on": plan.keepers,
        },
    })
}
