//! `bbadm cluster get` and `bbadm cluster set`.

use std::sync::LazyLock;
use std::time::Duration;

use bb_client::admin::{Change, Settings};
use bb_client::{
    ClusterMap, DeviceState, Error, FailureDomain, Observer, candidates, layout_over, redundancy,
};
use bb_cluster::{Annex, Command, SETTINGS, Setting, Unit, setting_named};
use bb_health::table::{Table, left};
use bb_runtime::Rt;
use bb_staging::error::explain_refusal;
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use serde_json::json;

use super::health::try_annex;
use super::setting_value::{Value, parse};
use super::{POLL_TIMEOUT, first_reply, print_result};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::{FAILED, report};

/// Upper limit on `--timeout` for a change. It outlasts a Raft election.
pub(super) const CHANGE_TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// How long one node may take to have a change committed.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `get`
#[derive(Args, Debug)]
pub struct Get {
    /// The setting [default: all]
    #[arg(ignore_case = true, value_parser = name_parser())]
    pub name: Option<&'static Setting>,
}

/// `set`
#[derive(Args, Debug)]
pub struct Set {
    /// The setting
    #[arg(ignore_case = true, value_parser = name_parser())]
    pub name: &'static Setting,
    /// The new value, such as 8+2, 10m, 20%, 200MiB/s or never; a plain number counts seconds,
    /// percent or MiB/s
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Set a geometry even if the cluster has too few devices to write it
    #[arg(long)]
    pub force: bool,
}

/// Accepts the names of the table, and lists them in the help and the shell completions.
fn name_parser() -> impl TypedValueParser<Value = &'static Setting> {
    static UNDERSCORED: LazyLock<Vec<String>> =
        LazyLock::new(|| SETTINGS.iter().map(|setting| setting.name.replace('-', "_")).collect());
    let names = SETTINGS.iter().zip(UNDERSCORED.iter()).map(|(setting, underscored)| {
        PossibleValue::new(setting.name).help(setting.help).alias(underscored.as_str())
    });
    PossibleValuesParser::new(names).try_map(|name| setting_named(&name).ok_or("unknown setting"))
}

/// The change that gives `setting` the value `text`, or the message for a usage error.
fn parse_change(setting: &Setting, text: &str) -> Result<Command, String> {
    let name = setting.name;
    if setting.is_fixed() {
        return Err(format!("{name} is fixed when the cluster is formatted"));
    }
    let value = parse(setting.unit, text)
        .map_err(|expected| format!("{name} must be {expected}, not {text:?}"))?;
    setting.command(value).ok_or_else(|| format!("{text:?} is out of range for {name}"))
}

/// The map and its annex. Reports the failure if no server replies.
async fn current(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
) -> Option<(ClusterMap, Annex)> {
    let query = async || {
        let view = observer.poll(POLL_TIMEOUT).await?;
        let annex = try_annex(observer, &view).await;
        Ok((view.map, annex.ok_or(Error::TimedOut { seconds: POLL_TIMEOUT.as_secs() })?))
    };
    first_reply(rt, observer, connection, query).await
}

/// Prints one setting or all. Returns the exit status.
pub(super) async fn get(rt: &Rt, observer: &Observer, connection: &Connection, what: &Get) -> u8 {
    let Some((map, annex)) = current(rt, observer, connection).await else { return FAILED };
    let settings = what.name.map_or(SETTINGS, std::slice::from_ref);
    let values = settings.iter().map(|row| (row.name.to_owned(), Value::of(row, &map, &annex)));
    if connection.json {
        let object = values.map(|(name, value)| (name, value.json())).collect();
        return print_result(serde_json::Value::Object(object));
    }
    let table = Table([left("", 0).fit(SETTINGS.iter().map(|row| row.name)), left("", 0)]);
    let line = |(name, value): (String, Value)| match what.name {
        Some(_) => value.to_string(),
        None => table.row([&name, &value]),
    };
    print_result(values.map(line).collect::<Vec<_>>().join("\n"))
}

/// Changes one setting. Returns the exit status.
pub(super) async fn set(rt: &Rt, observer: &Observer, connection: &Connection, what: &Set) -> u8 {
    let name = what.name.name;
    let mut change = match parse_change(what.name, &what.value) {
        Ok(change) => change,
        Err(text) => return report::usage_error(CommandError::new(libc::EINVAL, text)),
    };
    let Some((old, old_annex)) = current(rt, observer, connection).await else { return FAILED };
    let result = async {
        if let Some(Change::Settings(settings)) = &mut change.change {
            prepare_geometry(&old, settings, what.force)?;
        }
        apply(rt, observer, connection, &old, change).await
    };
    if let Err(error) = result.await {
        report::error(error.context(format_args!("cannot set {name}")));
        return FAILED;
    }
    // The node that took the command has the new map, and a poll returns the newest one.
    let Some((new, new_annex)) = current(rt, observer, connection).await else { return FAILED };
    let warnings = warnings(what.name, &old, &new);
    warnings.iter().for_each(report::warning);
    let (before, now) =
        (Value::of(what.name, &old, &old_annex), Value::of(what.name, &new, &new_annex));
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
fn warnings(setting: &Setting, old: &ClusterMap, new: &ClusterMap) -> Vec<String> {
    let (mut warnings, parity) = (Vec::new(), new.parity);
    if setting.unit == Unit::Geometry {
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
    if setting.name == "eject-after" && new.policy().eject_after_s() == 0 {
        let text = "a server that is down is now ejected at once, even for a restart; use `never` to \
                    turn automatic ejection off";
        warnings.push(text.to_owned());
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
    change: Command,
) -> Result<(), CommandError> {
    let deadline = rt.now() + Duration::from_secs(connection.timeout).min(CHANGE_TIMEOUT_MAX);
    loop {
        match observer.propose_command(map, &change, REQUEST_TIMEOUT).await {
            Ok(result) if result.rejection.is_empty() => return Ok(()),
            Ok(result) => return Err(CommandError::new(libc::EINVAL, result.rejection)),
            Err(error)
                if matches!(error.errno(), libc::EACCES | libc::EINVAL | libc::EOPNOTSUPP) =>
            {
                return Err(explain_refusal(&error));
            }
            Err(error) if rt.now() >= deadline => {
                let text = format!(
                    "the cluster did not confirm the change ({}); it needs a Raft leader, and may \
                     still apply it; see `bbadm cluster status`",
                    explain_refusal(&error)
                );
                return Err(CommandError::new(libc::ETIMEDOUT, text));
            }
            Err(_) => rt.sleep(Duration::from_secs(1)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_accepts_both_forms_that_get_prints() {
        let map = ClusterMap { data: 8, parity: 2, drift_ms: 130, ..ClusterMap::default() };
        for setting in SETTINGS.iter().filter(|setting| !setting.is_fixed()) {
            let expected = setting.command(setting.read(&map, &Annex::default())).expect("fits");
            let value = Value::of(setting, &map, &Annex::default());
            for text in [value.to_string(), value.json().to_string().replace('"', "")] {
                assert_eq!(
                    parse_change(setting, &text).as_ref(),
                    Ok(&expected),
                    "{}",
                    setting.name
                );
            }
        }
    }

    #[test]
    fn names_accept_underscores_and_any_letter_case() {
        for name in ["metadata-backups", "Metadata_Backups"] {
            let matches =
                Get::augment_args(clap::Command::new("get")).try_get_matches_from(["get", name]);
            let setting = matches.expect("valid").remove_one::<&Setting>("name");
            assert_eq!(setting.map(|setting| setting.name), Some("metadata-backups"));
        }
    }
}
