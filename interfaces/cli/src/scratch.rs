//! `bbctl scratch`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bb_client::TreeInfo;
use bb_health::table::{Table, left, right};
use bb_proto::scratch::{BYTES_MIN, Scratch};
use bb_staging::error::{Result, explain};
use bb_staging::paths::{self, Effect, Resolver};
use bb_staging::session::Session;
use bb_staging::store::tree::NAMESPACE_REQUESTS_MAX;
use bb_staging::values::parse_seconds;
use clap::{ArgGroup, Args};
use futures_util::stream::{self, StreamExt};
use serde_json::{Value, json};

use crate::admin::qos::show::user_label;
use crate::output::{self, bytes};
use crate::{confirm, console, report};

const TABLE: Table<5> = Table([
    left("user", 10),
    right("size", 11),
    right("used", 11),
    left("evict", 8).after("  "),
    left("path", 0),
]);

/// `scratch`
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("action").args(["size", "off"]).requires("directories")))]
pub struct ScratchArgs {
    /// The most data that each directory holds, such as 500G
    #[arg(long, value_parser = parse_size)]
    pub size: Option<u64>,
    /// Remove the least recently used files to make room: "lru", or a time such as 6h, which also
    /// removes the files that have been unused for that long
    #[arg(long, value_name = "POLICY", value_parser = parse_eviction, requires = "size", conflicts_with = "off")]
    pub evict: Option<Eviction>,
    /// End the scratch directories, and discard their files
    #[arg(long)]
    pub off: bool,
    /// Do not ask for a confirmation
    #[arg(long, short, requires = "off", conflicts_with = "size")]
    pub yes: bool,
    /// Directories in the buffer [default: only list your scratch directories]
    #[arg(value_name = "DIRECTORY", requires = "action")]
    pub directories: Vec<OsString>,
}

/// The value of `--evict`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    idle_seconds: Option<u64>,
}

fn parse_eviction(text: &str) -> std::result::Result<Eviction, &'static str> {
    if text.trim().eq_ignore_ascii_case("lru") {
        return Ok(Eviction { idle_seconds: None });
    }
    let seconds =
        parse_seconds(text).map_err(|_| "expected lru, or a time with a unit, such as 6h")?;
    Ok(Eviction { idle_seconds: Some(seconds) })
}

/// The size of a scratch directory, in bytes.
pub fn parse_size(text: &str) -> std::result::Result<u64, String> {
    let size = bb_proto::bb_conf::parse_size(text)?;
    if size < BYTES_MIN {
        return Err(format!(
            "the size must be at least {}; give a unit, such as G",
            bytes(BYTES_MIN)
        ));
    }
    Ok(size)
}

/// A scratch directory, and the size of its data if that is known.
struct Row {
    tree: TreeInfo,
    used_bytes: Option<u64>,
}

/// Runs the command, and returns the number of failures.
pub async fn run(session: &Session, what: &ScratchArgs) -> u64 {
    let (operation, trees) = match what.size {
        Some(size_bytes) => {
            let idle_seconds = what.evict.and_then(|eviction| eviction.idle_seconds);
            let settings = Scratch { size_bytes, evicts: what.evict.is_some(), idle_seconds };
            ("scratch", start_all(session, &what.directories, settings).await)
        }
        None if what.off => ("off", end_all(session, what).await),
        None => ("list", list(session).await),
    };
    let measure = async |tree: TreeInfo| {
        let used_bytes = if what.off { None } else { used_bytes(session, &tree).await };
        Row { tree, used_bytes }
    };
    let rows: Vec<Row> =
        stream::iter(trees).map(measure).buffered(NAMESPACE_REQUESTS_MAX).collect().await;
    if !report::is_json() && !what.off && !rows.is_empty() {
        console::print(TABLE.heading());
        rows.iter().map(Row::text).for_each(console::print);
    }
    let directories: Vec<Value> = rows.iter().map(Row::object).collect();
    let failed = session.failures();
    console::print_summary(
        json!({ "operation": operation, "directories": directories, "failed": failed }),
    );
    failed
}

async fn list(session: &Session) -> Vec<TreeInfo> {
    report::hold_errors();
    let report =
        |error| session.report_error(explain(error).context("cannot list the scratch directories"));
    session.client.scratch_directories().await.map_err(report).unwrap_or_default()
}

async fn start_all(
    session: &Session,
    directories: &[OsString],
    settings: Scratch,
) -> Vec<TreeInfo> {
    report::hold_errors();
    let resolver = Resolver::new(session, Effect::Harmless);
    let mut trees = Vec::new();
    for text in directories {
        let started = async {
            start(session, &resolver.single(text.as_bytes(), false).await?.path(), settings).await
        };
        match started.await {
            Ok(tree) => trees.push(tree),
            Err(error) => {
                session.report_error(error.cannot("set up the scratch directory", text.as_bytes()));
            }
        }
    }
    trees
}

/// Starts a scratch directory, or changes its settings. A missing directory is created for the
/// caller alone.
pub async fn start(session: &Session, path: &[u8], settings: Scratch) -> Result<TreeInfo> {
    let client = &session.client;
    let is_new = match client.mkdir(path, 0o700).await {
        Err(error) if error.errno() == libc::EEXIST => false,
        created => created.map(|()| true).map_err(explain)?,
    };
    let started = client.start_scratch(path, settings).await;
    if is_new && started.is_err() {
        // A job must not take an ordinary directory for its scratch directory.
        let _ = client.rmdir(path).await;
    }
    started.map_err(explain)
}

async fn end_all(session: &Session, what: &ScratchArgs) -> Vec<TreeInfo> {
    if what.yes {
        report::hold_errors();
    }
    let mut trees = Vec::new();
    for path in paths::existing(session, &what.directories, Effect::Harmless).await {
        match end(session, &path, what.yes).await {
            Ok(tree) => trees.push(tree),
            Err(error) => session.report_error(error.cannot("discard", &path)),
        }
    }
    trees
}

async fn end(session: &Session, path: &[u8], is_confirmed: bool) -> Result<TreeInfo> {
    let tree = session.client.scratch_at(path).await.map_err(explain)?;
    if !is_confirmed {
        confirm::require_terminal()?;
        let amount = used_bytes(session, &tree).await.map_or_else(|| "all data".to_owned(), bytes);
        let shown = output::path(&session.shown(&tree.path));
        confirm::ask(&format!("Discard the files in '{shown}', with {amount}?"))?;
    }
    session.client.discard_scratch(tree).await.map_err(explain)
}

/// `None` if the caller cannot reach the directory, whose figures are then the file system's.
async fn used_bytes(session: &Session, tree: &TreeInfo) -> Option<u64> {
    let space = session.client.statvfs(&tree.path).await.ok()?;
    let is_own = space.blocks == tree.scratch?.size_bytes / space.block_bytes.max(1);
    is_own.then(|| space.blocks.saturating_sub(space.free) * space.block_bytes)
}

fn eviction_text(settings: Scratch) -> String {
    match settings.idle_seconds {
        None if settings.evicts => "lru".to_owned(),
        None => "no".to_owned(),
        Some(seconds) if seconds % 3_600 == 0 => format!("{}h", seconds / 3_600),
        Some(seconds) if seconds % 60 == 0 => format!("{}m", seconds / 60),
        Some(seconds) => format!("{seconds}s"),
    }
}

impl Row {
    fn text(&self) -> String {
        let tree = &self.tree;
        let settings = tree.scratch.unwrap_or_default();
        TABLE.row([
            &user_label(tree.uid),
            &bytes(settings.size_bytes),
            &self.used_bytes.map_or_else(|| "-".to_owned(), bytes),
            &eviction_text(settings),
            &output::path(&tree.path),
        ])
    }

    fn object(&self) -> Value {
        let settings = self.tree.scratch.unwrap_or_default();
        json!({
            "path": output::json_path(&self.tree.path),
            "uid": self.tree.uid,
            "size_bytes": settings.size_bytes,
            "used_bytes": self.used_bytes,
            "evicts": settings.evicts,
            "idle_seconds": settings.idle_seconds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_is_lru_or_a_time_with_a_unit() {
        assert_eq!(parse_eviction(" LRU"), Ok(Eviction { idle_seconds: None }));
        assert_eq!(parse_eviction("6h"), Ok(Eviction { idle_seconds: Some(21_600) }));
        for text in ["", "6", "0h", "fifo"] {
            assert!(parse_eviction(text).is_err(), "{text}");
        }
    }

    #[test]
    fn size_without_a_unit_is_refused() {
        assert_eq!(parse_size("500G"), Ok(500 << 30));
        assert!(parse_size("500").is_err());
    }
}
