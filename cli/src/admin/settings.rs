//! `bbadm cluster get` and `bbadm cluster set`.

use std::time::Duration;

use bb_client::admin::{Change, Policy, Settings};
use bb_client::{
    ClusterMap, DeviceState, Error, FailureDomain, Observer, candidates, layout_over, redundancy,
};
use bb_runtime::Rt;
use clap::{Args, ValueEnum};
use serde_json::json;

use super::setting_value::{self as parse, Parsed, Value};
use super::{first_view, print_result};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::client_error;
use crate::{FAILED, USAGE, report};

/// Upper limit on `--timeout` for a change. It outlasts a Raft election.
const CHANGE_TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// How long one node may take to have a change committed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A setting of the cluster.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Name {
    /// Data and parity blocks of new parity groups, as N+K
    Geometry,
    /// How devices are chosen for new parity groups: least-loaded or deterministic
    Placement,
    /// Backups of each metadata partition; at least K
    #[value(alias = "metadata_backups", alias = "backups")]
    MetadataBackups,
    /// Share of the buffer that dirty data may take before it is synced, or never
    #[value(alias = "sync_threshold")]
    SyncThreshold,
    /// Share of the buffer that is kept free by purging clean data, or never
    #[value(alias = "purge_threshold")]
    PurgeThreshold,
    /// How long a node may be down before it is ejected, or never
    #[value(alias = "eject_after")]
    EjectAfter,
    /// How long a node may be down before groups without spare parity are rebuilt, or never
    #[value(alias = "rebuild_after")]
    RebuildAfter,
    /// Share of the time that the rebuild may use while clients are active
    #[value(alias = "rebuild_share")]
    RebuildShare,
    /// Time between two background scrub passes, or never
    #[value(alias = "scrub_interval")]
    ScrubInterval,
    /// Rate limit of the background scrub on each device
    #[value(alias = "scrub_rate")]
    ScrubRate,
    /// Share of modified blocks at which a busy device is unmapped, or never
    #[value(alias = "unmap_threshold")]
    UnmapThreshold,
    /// Rate limit of unmap on each device
    #[value(alias = "unmap_rate")]
    UnmapRate,
    /// Length of a node's lease; a failover waits for its end
    Lease,
    /// Allowance for clock drift during one lease
    #[value(alias = "lease_drift")]
    LeaseDrift,
    /// Time between two heartbeats
    Heartbeat,
    /// How long a node may miss heartbeats before it is reported to the leader
    #[value(alias = "suspect_after")]
    SuspectAfter,
    /// Number of metadata partitions; read-only
    Partitions,
    /// Region size of files; read-only
    Region,
}

/// `get`
#[derive(Args, Debug)]
pub struct Get {
    /// The setting [default: all]
    #[arg(ignore_case = true)]
    pub name: Option<Name>,
}

/// `set`
#[derive(Args, Debug)]
pub struct Set {
    /// The setting
    #[arg(ignore_case = true)]
    pub name: Name,
    /// The new value, such as 8+2, 10m, 20%, 200MiB/s or never; a plain number counts seconds,
    /// percent or MiB/s
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Set a geometry even if the cluster has too few devices to write it
    #[arg(long)]
    pub force: bool,
}

impl Name {
    fn text(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn read(self, map: &ClusterMap) -> Value {
        let policy = map.policy();
        let seconds = |s: i32| u64::try_from(s).map_or(Value::Never, |s| Value::Millis(s * 1000));
        let percent = |share: i32| u32::try_from(share).map_or(Value::Never, Value::Percent);
        match self {
            Self::SyncThreshold => percent(policy.sync_percent()),
            Self::PurgeThreshold => percent(policy.purge_percent()),
            Self::Geometry => Value::Geometry(map.data, map.parity),
            Self::Placement => Value::Placement { deterministic: map.deterministic },
            Self::MetadataBackups => Value::Count(map.backups.into()),
            Self::EjectAfter => seconds(policy.eject_after_s()),
            Self::RebuildAfter => seconds(policy.rebuild_after_s()),
            Self::RebuildShare => Value::Percent(policy.rebuild_percent()),
            Self::ScrubInterval => seconds(policy.scrub_interval_s()),
            Self::ScrubRate => Value::MibPerSecond(policy.scrub_mib_per_s()),
            Self::UnmapThreshold => percent(policy.unmap_percent()),
            Self::UnmapRate => Value::MibPerSecond(policy.unmap_mib_per_s()),
            Self::Lease => Value::Millis(map.lease_ms.into()),
            Self::LeaseDrift => Value::Millis(map.drift_ms.into()),
            Self::Heartbeat => Value::Millis(map.heartbeat_ms.into()),
            Self::SuspectAfter => Value::Millis(map.suspect_ms.into()),
            Self::Partitions => Value::Count(map.partition_count().into()),
            Self::Region => Value::Mib((1 << map.region_log2) >> 20),
        }
    }

    /// The change that gives this setting the value `text`, or `None` if it is read-only.
    fn change(self, text: &str) -> Parsed<Option<Change>> {
        let (mut settings, mut policy) = (Settings::default(), Policy::default());
        match self {
            Self::Geometry => {
                (settings.data, settings.parity) = Some(parse::geometry(text)?).unzip();
            }
            Self::Placement => settings.deterministic = Some(parse::placement(text)?),
            Self::MetadataBackups => settings.backups = Some(parse::backups(text)?),
            Self::SyncThreshold => policy.sync_percent = Some(parse::threshold(text)?),
            Self::PurgeThreshold => policy.purge_percent = Some(parse::threshold(text)?),
            Self::EjectAfter => policy.eject_after_s = Some(parse::seconds_or_never(text)?),
            Self::RebuildAfter => policy.rebuild_after_s = Some(parse::seconds_or_never(text)?),
            Self::RebuildShare => policy.rebuild_percent = Some(parse::share(text)?),
            Self::ScrubInterval => policy.scrub_interval_s = Some(parse::seconds_or_never(text)?),
            Self::ScrubRate => policy.scrub_mib_per_s = Some(parse::rate(text)?),
            Self::UnmapThreshold => policy.unmap_percent = Some(parse::threshold(text)?),
            Self::UnmapRate => policy.unmap_mib_per_s = Some(parse::rate(text)?),
            Self::Lease => settings.lease_ms = Some(parse::millis(text)?),
            Self::LeaseDrift => settings.drift_ms = Some(parse::millis(text)?),
            Self::Heartbeat => settings.heartbeat_ms = Some(parse::millis(text)?),
            Self::SuspectAfter => settings.suspect_ms = Some(parse::millis(text)?),
            Self::Partitions | Self::Region => return Ok(None),
        }
        let is_policy = policy != Policy::default();
        Ok(Some(if is_policy { Change::Policy(policy) } else { Change::Settings(settings) }))
    }
}

/// Prints one setting or all. Returns the exit status.
pub(super) async fn get(rt: &Rt, observer: &Observer, connection: &Connection, what: &Get) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let names = what.name.as_ref().map_or(Name::value_variants(), std::slice::from_ref);
    let values = names.iter().map(|name| (name.text(), name.read(&view.map)));
    if connection.json {
        let object = values.map(|(name, value)| (name, value.json())).collect();
        return print_result(serde_json::Value::Object(object));
    }
    let line = |(name, value): (String, Value)| match what.name {
        Some(_) => value.to_string(),
        None => format!("{name:<16} {value}"),
    };
    print_result(values.map(line).collect::<Vec<_>>().join("\n"))
}

/// Changes one setting. Returns the exit status.
pub(super) async fn set(rt: &Rt, observer: &Observer, connection: &Connection, what: &Set) -> u8 {
    let name = what.name.text();
    let usage = |text: String| {
        report::error(CommandError::new(libc::EINVAL, text));
        USAGE
    };
    let mut change = match what.name.change(&what.value) {
        Ok(Some(change)) => change,
        Ok(None) => return usage(format!("{name} is fixed when the cluster is formatted")),
        Err(expected) => return usage(format!("{name} must be {expected}, not {:?}", what.value)),
    };
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let old = view.map;
    let result = async {
        if let Change::Settings(settings) = &mut change {
            prepare_geometry(&old, settings, what.force)?;
        }
        apply(rt, observer, connection, &old, change).await
    };
    if let Err(error) = result.await {
        report::error(error.context(format_args!("cannot set {name}")));
        return FAILED;
    }
    // The node that took the command has the new map, and a poll returns the newest one.
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let new = view.map;
    let warnings = warnings(what.name, &old, &new);
    warnings.iter().for_each(report::warning);
    let (before, now) = (what.name.read(&old), what.name.read(&new));
    if connection.json {
        return print_result(json!({
            "name": name, "value": now.json(), "previous": before.json(), "changed": now != before,
            "warnings": warnings,
        }));
    }
    let was = if now == before { "unchanged".to_owned() } else { format!("was {before}") };
    print_result(format!("{name} is {now} ({was})"))
}

/// The N of new groups and their failure domain once all nodes are up, or `None` if none can be
/// written.
fn layout(map: &ClusterMap, data: u32, parity: u32) -> Option<(u32, FailureDomain)> {
    let mut map = map.clone();
    let is_down = |node: &&mut bb_client::NodeEntry| node.state() == bb_client::NodeState::Down;
    map.nodes.iter_mut().filter(is_down).for_each(|n| n.set_state(bb_client::NodeState::Active));
    let (data, parity) = (u8::try_from(data).ok()?, u8::try_from(parity).ok()?);
    layout_over(data, parity, &candidates(&map, None, |_| 0)).map(|l| (l.data.into(), l.apart))
}

/// Refuses a geometry that would stop all writes. Gives the metadata as many backups as the
/// geometry has parity blocks, as a format does: data is useless without its metadata.
fn prepare_geometry(map: &ClusterMap, new: &mut Settings, force: bool) -> Result<(), CommandError> {
    let (Some(data), Some(parity)) = (new.data, new.parity) else { return Ok(()) };
    if !force && layout(map, data, parity).is_none() {
        let usable = map
            .devices
            .iter()
            .filter(|device| device.state() == DeviceState::Active && !map.is_draining(device));
        let text = format!(
            "{data}+{parity} needs at least {} devices, but the cluster has {}, so all writes \
             would stop; add devices, or use --force",
            parity + 1,
            usable.count()
        );
        return Err(CommandError::new(libc::EINVAL, text));
    }
    new.backups = Some(parity).filter(|parity| *parity > map.backups);
    Ok(())
}

/// The consequences of a change that the administrator may not expect.
fn warnings(name: Name, old: &ClusterMap, new: &ClusterMap) -> Vec<String> {
    let (mut warnings, parity) = (Vec::new(), new.parity);
    if name == Name::Geometry {
        if new.backups > old.backups {
            warnings.push(format!("metadata-backups is raised to {} to match", new.backups));
        }
        if parity > old.parity {
            warnings.push("existing data keeps its geometry, and gains no parity".to_owned());
        }
        warnings.extend(match layout(new, new.data, parity) {
            None => Some("the cluster has too few devices, so all writes wait".to_owned()),
            Some(_) if parity == 0 => Some("a device failure will lose new data".to_owned()),
            Some((_, FailureDomain::Devices)) => Some(format!(
                "with fewer than {} nodes, parity protects only against device failures",
                parity + 1
            )),
            Some((data, _)) if data < new.data => {
                Some(format!("new parity groups are {data}+{parity} until more nodes join"))
            }
            Some(_) => None,
        });
    }
    let replicas = redundancy(new);
    if new.backups > old.backups && replicas.possible < replicas.wanted {
        warnings.push(format!("the cluster is degraded until it has {} nodes", replicas.wanted));
    }
    if new.backups < old.backups {
        let count = new.backups + 1;
        warnings.push(format!("the loss of {count} nodes can now lose files of any geometry"));
    }
    warnings
}

/// Proposes a change of settings until the cluster has applied or refused it.
pub(super) async fn apply(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    map: &ClusterMap,
    change: Change,
) -> Result<(), CommandError> {
    let deadline = rt.now() + Duration::from_secs(connection.timeout).min(CHANGE_TIMEOUT_MAX);
    loop {
        match observer.propose(map, change.clone(), REQUEST_TIMEOUT).await {
            Ok(result) if result.rejection.is_empty() => return Ok(()),
            Ok(result) => return Err(CommandError::new(libc::EINVAL, result.rejection)),
            Err(error)
                if matches!(error.errno(), libc::EACCES | libc::EINVAL | libc::EOPNOTSUPP) =>
            {
                return Err(explain(&error));
            }
            Err(error) if rt.now() >= deadline => {
                let text = format!(
                    "the cluster did not confirm the change ({}); it needs a Raft leader, and may \
                     still apply it; see `bbadm cluster status`",
                    explain(&error)
                );
                return Err(CommandError::new(libc::ETIMEDOUT, text));
            }
            Err(_) => rt.sleep(Duration::from_secs(1)).await,
        }
    }
}

/// The server's own reason for a refusal.
pub(super) fn explain(error: &Error) -> CommandError {
    let text = match error {
        Error::Refused(failure) if !failure.detail.is_empty() => failure.detail.clone(),
        other => client_error(other),
    };
    CommandError::new(error.errno(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_accepts_both_forms_that_get_prints() {
        let map = ClusterMap { data: 8, parity: 2, drift_ms: 130, ..ClusterMap::default() };
        for name in Name::value_variants() {
            let value = name.read(&map);
            let change = name.change(&value.to_string());
            assert!(change.is_ok(), "{name:?} {value}");
            assert_eq!(change, name.change(value.json().to_string().trim_matches('"')), "{name:?}");
        }
    }
}
