//! Changes of the cluster map that an administrator requests.

use std::rc::Rc;

use bb_cluster::{Change, Command, Policy, Quota, Settings};
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{Code, Failure};
use bb_transport::Incoming;

use super::Membership;
use crate::authorize::check_admin;

impl Membership {
    /// Forwards an administrator's command to the leader. This node has the resulting map when it
    /// replies.
    pub(super) async fn handle_admin_propose(
        self: &Rc<Self>,
        request: &Incoming,
    ) -> Result<ProposeReply, Failure> {
        let propose: Propose = decode(&request.body)?;
        let command = Command::decode_command(&propose.command)
            .map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
        let described = command.change.as_ref().and_then(|c| Some((c, describe(c)?)));
        let Some((change, action)) = described else {
            return Err(Failure::new(Code::Denied, "only servers may propose this change"));
        };
        check_admin(&self.shared, &request.peer, &action).await?;
        self.check_supported(change).await?;
        let executed = self.propose_once(&command).await?;
        if !executed.rejection.is_empty() {
            tracing::info!(action, reason = executed.rejection, "the cluster rejected the command");
        }
        self.fetch_map(None).await;
        Ok(ProposeReply { epoch: self.shared.map().epoch, outcome: encode(&executed) })
    }
}

/// Describes a change for the log. Returns `None` if an administrator may not propose it directly.
fn describe(change: &Change) -> Option<String> {
    match change {
        Change::Settings(settings) => Some(describe_settings(settings)),
        Change::Policy(policy) => Some(describe_policy(policy)),
        Change::AutoPrestage(new) => {
            let state = if new.on { "on" } else { "off" };
            Some(format!("switch auto-prestage {state} for {}", new.directory.escape_ascii()))
        }
        Change::Quota(Quota { gid, limit_bytes }) => Some(match limit_bytes {
            Some(bytes) => format!("set the quota of group {gid} to {bytes} bytes"),
            None => format!("remove the quota of group {gid}"),
        }),
        Change::Drain(drain) => {
            let verb = if drain.draining { "drain" } else { "stop draining" };
            let device = drain.device.map(|id| format!("device {id} of ")).unwrap_or_default();
            Some(format!("{verb} {device}node {}", drain.node))
        }
        Change::RetireDevice(name) => Some(format!("retire device {}", name.device)),
        Change::Recover(wanted) if wanted.recovery() == bb_cluster::Recovery::Accepted => {
            Some(format!("accept the loss of {} abandoned partitions", wanted.partitions.len()))
        }
        _ => None,
    }
}

/// The names are those of `bbadm cluster set`.
fn describe_settings(new: &Settings) -> String {
    let count = |count: Option<u32>| count.map_or("(unchanged)".to_owned(), |n| n.to_string());
    let geometry = new.data.or(new.parity);
    let placement = |is_hashed| if is_hashed { "deterministic" } else { "least-loaded" };
    let time = |ms: Option<u32>| ms.map(|ms| format!("{ms} ms"));
    assignments([
        ("geometry", geometry.map(|_| format!("{}+{}", count(new.data), count(new.parity)))),
        ("placement", new.deterministic.map(|is_hashed| placement(is_hashed).to_owned())),
        ("metadata-backups", new.backups.map(|count| count.to_string())),
        ("lease", time(new.lease_ms)),
        ("lease-drift", time(new.drift_ms)),
        ("heartbeat", time(new.heartbeat_ms)),
        ("suspect-after", time(new.suspect_ms)),
    ])
}

fn describe_policy(new: &Policy) -> String {
    let or_never = |value: Option<i32>, unit: &str| {
        value.map(|value| if value < 0 { "never".to_owned() } else { format!("{value} {unit}") })
    };
    let rate = |mib: Option<u32>| mib.map(|mib| format!("{mib} MiB/s"));
    assignments([
        ("eject-after", or_never(new.eject_after_s, "s")),
        ("rebuild-after", or_never(new.rebuild_after_s, "s")),
        ("rebuild-share", new.rebuild_percent.map(|share| format!("{share} %"))),
        ("scrub-interval", or_never(new.scrub_interval_s, "s")),
        ("scrub-rate", rate(new.scrub_mib_per_s)),
        ("unmap-threshold", or_never(new.unmap_percent, "%")),
        ("unmap-rate", rate(new.unmap_mib_per_s)),
        ("sync-threshold", or_never(new.sync_percent, "%")),
        ("purge-threshold", or_never(new.purge_percent, "%")),
    ])
}

fn assignments(all: impl IntoIterator<Item = (&'static str, Option<String>)>) -> String {
    let given = all.into_iter().filter_map(|(name, value)| Some(format!("{name} to {}", value?)));
    format!("set {}", given.collect::<Vec<_>>().join(", "))
}
