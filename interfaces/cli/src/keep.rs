//! `bbctl keep`.

use std::ffi::OsString;

use bb_health::table::{Table, left, right};
use bb_proto::keep::{DEFAULT_SECONDS, KeepInfo, SECONDS_MAX};
use bb_staging::error::{Result, explain};
use bb_staging::events::{self, Total};
use bb_staging::paths::{self, Effect};
use bb_staging::session::Session;
use bb_staging::values::parse_seconds;
use clap::Args;
use serde_json::{Value, json};

use crate::interrupt::unless_interrupted;
use crate::output::{self, bytes, counted};
use crate::{console, report};

const TABLE: Table<6> = Table([
    left("user", 10),
    right("size", 11),
    right("buffered", 8),
    right("hits", 5),
    left("expires", 19).after("  "),
    left("path", 0).after("  "),
]);

/// `keep`
#[derive(Args, Debug)]
pub struct KeepArgs {
    /// How long to keep the directories, such as 12h or 30d, and at most 365d [default: 14d]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration, requires = "directories")]
    pub seconds: Option<u64>,
    /// End your keep of the directories; an administrator ends those of all users
    #[arg(long, requires = "directories", conflicts_with = "seconds")]
    pub off: bool,
    /// Directories in the buffer [default: only list the kept ones]
    #[arg(value_name = "DIRECTORY")]
    pub directories: Vec<OsString>,
}

/// The duration of a keep, in seconds.
pub fn parse_duration(text: &str) -> std::result::Result<u64, &'static str> {
    let seconds = parse_seconds(text).ok().filter(|seconds| *seconds <= SECONDS_MAX);
    seconds.ok_or("expected a time with a unit, such as 12h or 14d, and at most 365d")
}

/// Runs the command, and returns the number of failures.
pub async fn run(session: &Session, what: &KeepArgs) -> u64 {
    report::hold_errors();
    let mut keeps = Vec::new();
    let operation = if what.directories.is_empty() {
        match session.client.keeps().await {
            Ok(all) => keeps = all,
            Err(error) => session.report_error(explain(error).context("cannot list the keeps")),
        }
        "list"
    } else if what.off {
        for path in paths::existing(session, &what.directories, Effect::Harmless).await {
            match session.client.end_keep(&path).await {
                Ok(ended) => keeps.extend(ended),
                Err(error) => session.report_error(explain(error).cannot("stop keeping", &path)),
            }
        }
        "off"
    } else {
        let report_interruption = || {
            report::warning(
                "the servers continue with the directory that they have started; see `bbctl keep`",
            );
        };
        keeps = unless_interrupted(session, start_all(session, what), report_interruption).await;
        "keep"
    };
    if !report::is_json() && !what.off && !keeps.is_empty() {
        console::print(TABLE.heading());
        keeps.iter().map(row).for_each(console::print);
    }
    let keeps: Vec<Value> = keeps.iter().map(object).collect();
    let failed = session.failures();
    console::print_summary(json!({ "operation": operation, "keeps": keeps, "failed": failed }));
    failed
}

async fn start_all(session: &Session, what: &KeepArgs) -> Vec<KeepInfo> {
    let mut keeps = Vec::new();
    let paths = paths::existing(session, &what.directories, Effect::Harmless).await;
    // `keep off DIR` or `keep DIR 30d` must not start a keep of 14 days.
    if session.failures() > 0 {
        report::warning("nothing was kept; the options are --for TIME and --off");
        return keeps;
    }
    for path in paths {
        match start(session, &path, what.seconds.unwrap_or(DEFAULT_SECONDS)).await {
            Ok(keep) => keeps.push(keep),
            Err(error) => session.report_error(error.cannot("keep", &path)),
        }
    }
    keeps
}

/// Starts or renews a keep, and waits until the directory is loaded.
pub async fn start(session: &Session, path: &[u8], seconds: u64) -> Result<KeepInfo> {
    let mut keep = session.client.keep(path, seconds).await.map_err(explain)?;
    let meter = events::listener().meter("keep");
    meter.start(Total::Bytes(0));
    // The first walk finds the total, and the second loads it.
    let mut total = 0;
    let loaded = session.client.wait_for_keep(&keep, |walk| {
        total = walk.bytes.max(total);
        meter.set(walk.buffered_bytes, total);
        meter.set_files(walk.files);
    });
    let loaded = loaded.await;
    meter.finish();
    let loaded = loaded.map_err(explain)?;
    if let Some(failure) = loaded.failure {
        return Err(explain(failure.into()));
    }
    let shown = output::path(&session.shown(path));
    if loaded.unreadable > 0 {
        let names = counted(loaded.unreadable, "name");
        report::warning(format_args!("skipped {names} in '{shown}' that you may not read"));
    }
    if loaded.symbolic_links > 0 {
        let links = counted(loaded.symbolic_links, "symbolic link");
        report::warning(format_args!(
            "skipped {links} in '{shown}'; targets outside it need their own keep"
        ));
    }
    if let Some(why) = &keep.tree_refusal {
        let why = output::line(why);
        report::warning(format_args!("'{shown}' is kept, but not as a cached tree: {why}"));
    }
    keep.figures.loaded = Some(loaded);
    Ok(keep)
}

/// Rounds down, so that 100% means all.
fn percent(part: u64, whole: u64) -> String {
    let percent = (u128::from(part) * 100).checked_div(whole.into());
    percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"))
}

fn row(keep: &KeepInfo) -> String {
    let figures = &keep.figures;
    let walk = figures.loaded.as_ref().or(figures.latest.as_ref());
    TABLE.row([
        &output::user_name(keep.uid).unwrap_or_else(|| keep.uid.to_string()),
        &walk.map_or_else(|| "-".to_owned(), |walk| bytes(walk.bytes)),
        &match &figures.loaded {
            Some(loaded) => percent(loaded.buffered_bytes, loaded.bytes),
            None => "loading".to_owned(),
        },
        &percent(figures.reads.buffer, figures.reads.buffer.saturating_add(figures.reads.backing)),
        &output::time_ms(keep.expires_ms),
        &output::path(&keep.path),
    ])
}

fn object(keep: &KeepInfo) -> Value {
    let loaded = keep.figures.loaded.as_ref();
    json!({
        "path": output::json_path(&keep.path),
        "uid": keep.uid,
        "expires_ms": keep.expires_ms,
        "files": loaded.map(|walk| walk.files),
        "bytes": loaded.map(|walk| walk.bytes),
        "buffered_bytes": loaded.map(|walk| walk.buffered_bytes),
        "buffer_read_bytes": keep.figures.reads.buffer,
        "backing_read_bytes": keep.figures.reads.backing,
        "problem": loaded.and_then(|walk| walk.failure.as_ref()).map(|failure| &failure.detail),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_needs_a_unit_and_is_at_most_a_year() {
        for text in ["14d", "14D", "2w", " 14 days ", "336h"] {
            assert_eq!(parse_duration(text), Ok(DEFAULT_SECONDS), "{text}");
        }
        for text in ["", "14", "0d", "-1d", "366d", "1y", "1mo", "1,5d", "14-00:00:00"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
