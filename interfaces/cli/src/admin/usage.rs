//! `bbadm usage`: the buffered data by user, group or directory, and the limits of users.

use bb_client::{ClusterMap, Observer};
use bb_cluster::{AnnexChange, Command, UserLimit};
use bb_health::table::{Table, left, right};
use bb_proto::pins::Released;
use bb_proto::usage::{DEPTH_MAX, UsageBy, UsageQuery, UsageRow};
use bb_runtime::Rt;
use bb_staging::error::explain_refusal;
use bb_staging::events::{self, Total};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::qos::arguments::user;
use super::qos::show::user_label;
use super::quota::{REQUEST_TIMEOUT, count, group_name};
use super::{first_view, print_result};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::output::{self, bytes, counted};
use crate::{FAILED, report};

/// `bbadm usage`
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct UsageArgs {
    /// The subject of the rows
    #[arg(long, value_enum, default_value_t = Subject::User, ignore_case = true)]
    by: Subject,
    /// With --by directory: the number of a path's components, from 1 to 4 [default: 2]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(DEPTH_MAX)))]
    depth: Option<u32>,
    #[command(subcommand)]
    command: Option<UsageCommand>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Subject {
    User,
    Group,
    Directory,
}

#[derive(Subcommand, Debug)]
enum UsageCommand {
    /// Set a user's limit on pinned, kept and scratch data.
    ///
    /// The default is a quarter of the cluster setting keep-share, which limits all users together.
    /// Pinned files beyond the limit are synced and purged. Keeps and scratch directories that exist
    /// stay until their ends.
    Limit {
        /// The name or number of a user
        #[arg(value_parser = user)]
        user: u32,
        /// A size such as 500GiB, 0, or "default"
        #[arg(value_parser = limit)]
        limit: Limit,
    },
    /// Unpin all files that a user owns, so that they are synced and purged like any other
    Release {
        /// The name or number of a user
        #[arg(value_parser = user)]
        user: u32,
    },
}

/// A limit in bytes, or the default.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, String> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(Limit(None));
    }
    match bb_proto::bb_conf::parse_size(text).map_err(|why| format!("{why}, or \"default\""))? {
        size @ 1..0x10_0000 if !text.contains(char::is_alphabetic) => {
            Err(format!("the limit would be {size} bytes; give a unit, such as GiB"))
        }
        size => Ok(Limit(Some(size))),
    }
}

/// Runs the command, and returns the exit status.
pub(super) async fn run(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    what: &UsageArgs,
) -> u8 {
    if what.depth.is_some() && what.by != Subject::Directory {
        report::error("--depth needs --by directory");
        return FAILED;
    }
    let Some(view) = first_view(rt, observer, connection).await else { return FAILED };
    let map = &view.map;
    let result = match what.command {
        None => show(rt, observer, connection, map, what).await,
        Some(UsageCommand::Limit { user, limit }) => {
            set_limit(observer, map, UserLimit { uid: user, bytes: limit.0 }, connection.json).await
        }
        Some(UsageCommand::Release { user }) => release(observer, map, user, connection.json).await,
    };
    match result {
        Ok(text) => print_result(text),
        Err(error) => {
            report::error(error);
            FAILED
        }
    }
}

async fn set_limit(
    observer: &Observer,
    map: &ClusterMap,
    limit: UserLimit,
    as_json: bool,
) -> Result<String, CommandError> {
    let command = Command::annex(AnnexChange::UserLimit(limit));
    let result = observer.propose_command(map, &command, REQUEST_TIMEOUT).await;
    let rejection = result.map_err(|error| explain_refusal(&error))?.rejection;
    if !rejection.is_empty() {
        return Err(CommandError::new(libc::EINVAL, rejection));
    }
    if as_json {
        let name = output::user_name(limit.uid);
        return Ok(
            json!({ "uid": limit.uid, "user": name, "limit_bytes": limit.bytes }).to_string()
        );
    }
    let text = limit.bytes.map_or_else(
        || "the default limit".to_owned(),
        |size| format!("a limit of {}", bytes(size)),
    );
    Ok(format!("user {} has {text}", user_label(limit.uid)))
}

async fn release(
    observer: &Observer,
    map: &ClusterMap,
    uid: u32,
    as_json: bool,
) -> Result<String, CommandError> {
    let meter = events::listener().meter("release");
    meter.start(Total::Bytes(0));
    let mut all = Released::default();
    let result = loop {
        let round = match observer.release_pins(map, uid, 6 * REQUEST_TIMEOUT).await {
            Ok(round) => round,
            Err(error) => break Err(explain_refusal(&error)),
        };
        all = Released::sum(vec![all, round]);
        meter.set(all.bytes, all.bytes);
        meter.set_files(all.files);
        if round.finished_partitions == map.partition_count() {
            break Ok(());
        } else if round.files == 0 {
            break Err(CommandError::new(
                libc::EAGAIN,
                "some partitions are not served; repeat the command",
            ));
        }
    };
    meter.finish();
    let files = counted(all.files, "file");
    result.map_err(|error| error.context(format!("cannot release the pins, after {files}")))?;
    if as_json {
        let name = output::user_name(uid);
        return Ok(
            json!({ "uid": uid, "user": name, "files": all.files, "bytes": all.bytes }).to_string()
        );
    }
    Ok(format!("unpinned {files} of user {}, with {}", user_label(uid), bytes(all.bytes)))
}

async fn show(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    map: &ClusterMap,
    what: &UsageArgs,
) -> Result<String, CommandError> {
    let by = match what.by {
        Subject::User => UsageBy::User,
        Subject::Group => UsageBy::Group,
        Subject::Directory => UsageBy::Directory,
    };
    let query =
        UsageQuery { by: by.into(), depth: what.depth.unwrap_or(UsageQuery::DEPTH_DEFAULT) };
    let usage = count(rt, observer, connection, map, Some(query)).await?;
    let is_complete = !usage.is_counting && usage.queried_partitions == map.partition_count();
    if connection.json {
        let rows: Vec<Value> = usage.rows.iter().map(|row| object(row, by)).collect();
        return Ok(json!({ "by": by.name(), "rows": rows, "complete": is_complete }).to_string());
    }
    if !is_complete {
        report::warning("some servers have not reported, so the figures may be too low");
    }
    Ok(table(&usage.rows, by))
}

/// `None` for the row of all other data, and for an id without a name.
fn name_of(row: &UsageRow, by: UsageBy) -> Option<String> {
    match by {
        UsageBy::User => output::user_name(row.id?),
        UsageBy::Group => group_name(row.id?),
        UsageBy::Directory => (!row.path.is_empty()).then(|| output::path(&row.path)),
    }
}

fn object(row: &UsageRow, by: UsageBy) -> Value {
    let of_user = |size: u64| row.id.filter(|_| by == UsageBy::User).map(|_| size);
    json!({
        "id": row.id,
        "name": name_of(row, by),
        "dirty_bytes": row.bytes.dirty,
        "clean_bytes": row.bytes.clean,
        "kept_bytes": row.bytes.kept,
        "reserved_bytes": of_user(row.reserved_bytes),
        "limit_bytes": of_user(row.limit_bytes),
    })
}

fn table(rows: &[UsageRow], by: UsageBy) -> String {
    let label = |row: &UsageRow| {
        let name = name_of(row, by).map(|name| output::line(&name));
        name.or_else(|| row.id.map(|id| id.to_string())).unwrap_or_else(|| "(other)".to_owned())
    };
    let labels: Vec<String> = rows.iter().map(label).collect();
    let has_limits = by == UsageBy::User;
    let table = Table([
        left(by.name(), 0).fit(&labels),
        right("dirty", 11),
        right("clean", 11),
        right("kept", 11),
        right(if has_limits { "reserved" } else { "" }, 11),
        right(if has_limits { "limit" } else { "" }, 11),
    ]);
    let mut lines = vec![table.heading()];
    for (row, label) in rows.iter().zip(labels) {
        let [dirty, clean, kept] = [row.bytes.dirty, row.bytes.clean, row.bytes.kept].map(bytes);
        let of_user =
            |size| if has_limits && row.id.is_some() { bytes(size) } else { String::new() };
        let [reserved, limit] = [row.reserved_bytes, row.limit_bytes].map(of_user);
        lines.push(table.row([&label, &dirty, &clean, &kept, &reserved, &limit]));
    }
    Vec::from_iter(lines.iter().map(|line| line.trim_end())).join("\n")
}
