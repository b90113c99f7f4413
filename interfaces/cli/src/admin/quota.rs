//! `bbctl quota` and `bbadm quota`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use bb_client::admin::{Change, Quota};
use bb_client::{ClusterMap, Observer};
use bb_health::table::{Table, left, right};
use bb_proto::quota::{GroupUsage, GroupUsageReply};
use bb_proto::usage::UsageQuery;
use bb_runtime::Rt;
use bb_staging::error::{explain, explain_refusal};
use clap::{Args, Subcommand};
use nix::unistd::{Gid, Group};
use serde_json::json;

use super::{first_view, observe_as, print_result};
use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::output;
use crate::{FAILED, report};

/// A server waits up to a second for its count.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `bbctl quota`, `bbadm quota list`
#[derive(Args, Debug)]
pub struct QuotaArgs {
    /// Names or numbers of Unix groups [default: all that you may see]
    #[arg(value_name = "GROUP", value_parser = group)]
    pub groups: Vec<u32>,
}

/// `bbadm quota`
#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Set or remove the quota of a group.
    ///
    /// Passing the limit blocks no writer. The servers then sync and purge the group's oldest data,
    /// until it holds 90 % of the limit. Pinned, kept and scratch data counts, but stays.
    /// `bbadm usage limit` limits that data.
    Set {
        /// The name or number of a Unix group
        #[arg(value_parser = group)]
        group: u32,
        /// A size such as 500GiB or 20TB, or "none"
        #[arg(value_parser = limit)]
        limit: Limit,
    },
    /// Show the usage and the limit of groups
    List(QuotaArgs),
}

/// A limit in bytes, or none.
#[derive(Clone, Copy, Debug)]
pub struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, String> {
    if ["none", "unlimited"].iter().any(|word| text.trim().eq_ignore_ascii_case(word)) {
        return Ok(Limit(None));
    }
    match bb_proto::bb_conf::parse_size(text)? {
        // Other quota tools read 0 as unlimited, and here it would purge all of the group's data.
        0 => Err("the limit must not be 0; \"none\" removes a quota".to_owned()),
        bytes if bytes < 1 << 20 && !text.contains(char::is_alphabetic) => Err(format!(
            "a quota of {bytes} bytes would purge the group's data; give a unit, such as GiB"
        )),
        bytes => Ok(Limit(Some(bytes))),
    }
}

/// As in chgrp(1), a name wins over a number.
fn group(text: &str) -> Result<u32, String> {
    match (Group::from_name(text), text.parse()) {
        (Ok(Some(group)), _) => Ok(group.gid.as_raw()),
        (_, Ok(gid)) => Ok(gid),
        (Ok(None), _) => Err("this machine knows no such group".to_owned()),
        (Err(errno), _) => Err(format!("cannot look up the group: {}", errno.desc())),
    }
}

pub(super) fn group_name(gid: u32) -> Option<String> {
    Some(Group::from_gid(Gid::from_raw(gid)).ok()??.name)
}

fn label(gid: u32) -> String {
    group_name(gid).map_or_else(|| gid.to_string(), |name| output::path(name.as_bytes()))
}

/// Runs `bbadm quota`.
pub(super) fn run(command: &QuotaCommand, connection: &ConnectionArgs) -> ExitCode {
    match command {
        QuotaCommand::List(what) => show("bbadm", what, connection),
        QuotaCommand::Set { group, limit } => {
            observe_as("bbadm", connection, async |rt, observer, connection| {
                set(rt, observer, connection, Quota { gid: *group, limit_bytes: limit.0 }).await
            })
        }
    }
}

async fn set(rt: &Rt, observer: &Observer, connection: &Connection, quota: Quota) -> u8 {
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let failure = match observer.propose(&view.map, Change::Quota(quota), REQUEST_TIMEOUT).await {
        Ok(result) if result.rejection.is_empty() => None,
        Ok(result) => Some(CommandError::new(libc::EINVAL, result.rejection)),
        Err(error) => Some(explain_refusal(&error)),
    };
    if let Some(failure) = failure {
        report::error(failure);
        return FAILED;
    }
    let Quota { gid, limit_bytes } = quota;
    if connection.json {
        let changed = view.map.quota(gid) != limit_bytes;
        let group = group_name(gid);
        return print_result(
            json!({ "gid": gid, "group": group, "limit_bytes": limit_bytes, "changed": changed }),
        );
    }
    let limit = limit_bytes.map_or_else(
        || "no quota".to_owned(),
        |bytes| format!("a quota of {}", output::bytes(bytes)),
    );
    print_result(format_args!("group {} has {limit}", label(gid)))
}

/// Prints the usage and the limit of groups.
pub fn show(program: &'static str, what: &QuotaArgs, connection: &ConnectionArgs) -> ExitCode {
    observe_as(program, connection, async |rt, observer, connection| {
        let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
        let counted = count(rt, observer, connection, &view.map, None).await;
        match counted.and_then(|usage| Ok((select(&view.map, &usage, what)?, usage))) {
            Ok((groups, usage)) => print(&view.map, &groups, &usage, connection.json),
            Err(error) => {
                report::error(error);
                FAILED
            }
        }
    })
}

/// Waits until all servers have a recent count.
pub(super) async fn count(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    map: &ClusterMap,
    query: Option<UsageQuery>,
) -> Result<GroupUsageReply, CommandError> {
    let (deadline, mut has_told) = (rt.now() + Duration::from_secs(connection.timeout), false);
    loop {
        let usage = observer
            .group_usage(map, query, REQUEST_TIMEOUT)
            .await
            .map_err(|error| explain(error).context("cannot read the usage"))?;
        if !usage.is_counting || rt.now() >= deadline {
            return Ok(usage);
        }
        if !std::mem::replace(&mut has_told, true) {
            report::warning("waiting for the servers to count their files");
        }
        rt.sleep(Duration::from_millis(500)).await;
    }
}

/// The named groups, or else the visible ones that have data or a quota.
fn select(
    map: &ClusterMap,
    usage: &GroupUsageReply,
    what: &QuotaArgs,
) -> Result<Vec<GroupUsage>, CommandError> {
    let is_visible = |gid: &u32| usage.visible.is_empty() || usage.visible.contains(gid);
    if let Some(gid) = what.groups.iter().find(|gid| !is_visible(gid)) {
        let why =
            format!("only members and administrators may see the usage of group {}", label(*gid));
        return Err(CommandError::new(libc::EACCES, why));
    }
    let mut gids: BTreeSet<u32> = what.groups.iter().copied().collect();
    if gids.is_empty() {
        gids.extend(usage.groups.iter().filter(|group| group.bytes() > 0).map(|group| group.gid));
        gids.extend(map.quotas.iter().map(|quota| quota.gid).filter(is_visible));
    }
    let of = |gid| match usage.groups.binary_search_by_key(&gid, |group| group.gid) {
        Ok(at) => usage.groups[at].clone(),
        Err(_) => GroupUsage { gid, ..GroupUsage::default() },
    };
    Ok(gids.into_iter().map(of).collect())
}

fn print(map: &ClusterMap, groups: &[GroupUsage], usage: &GroupUsageReply, json: bool) -> u8 {
    let is_complete = !usage.is_counting && usage.partitions == map.partition_count();
    let is_over = |of: &GroupUsage| map.quota(of.gid).is_some_and(|limit| of.bytes() > limit);
    if json {
        let object = |of: &GroupUsage| {
            json!({
                "gid": of.gid, "group": group_name(of.gid), "used_bytes": of.bytes(),
                "dirty_bytes": of.dirty_bytes, "clean_bytes": of.clean_bytes,
                "limit_bytes": map.quota(of.gid), "over_limit": is_over(of),
            })
        };
        let groups: Vec<_> = groups.iter().map(object).collect();
        let unattributed = usage.unattributed_bytes;
        return print_result(
            json!({ "groups": groups, "complete": is_complete, "unattributed_bytes": unattributed }),
        );
    }
    if !is_complete {
        report::warning("some servers have not reported, so the figures may be too low");
    }
    if usage.unattributed_bytes > 0 {
        let bytes = output::bytes(usage.unattributed_bytes);
        report::warning(format_args!("{bytes} belong to files whose group cannot be read"));
    }
    let labels: Vec<String> = groups.iter().map(|of| label(of.gid)).collect();
    let table = Table([
        left("group", 0).fit(&labels),
        right("used", 11),
        right("limit", 11),
        right("dirty", 11),
        right("clean", 11),
    ]);
    let mut text = table.heading();
    for (of, label) in groups.iter().zip(labels) {
        let [used, dirty, clean] = [of.bytes(), of.dirty_bytes, of.clean_bytes].map(output::bytes);
        let limit = map.quota(of.gid).map_or_else(|| "none".to_owned(), output::bytes);
        let note = if is_over(of) { "  over the limit" } else { "" };
        // Writing to a String cannot fail.
        let _ = write!(text, "\n{}{note}", table.row([&label, &used, &limit, &dirty, &clean]));
    }
    print_result(text)
}
