//! The view with the whole text of all problems, and the latest events.

use bb_client::{ClusterView, Observer};
use bb_cluster::{Event, EventLog, EventQuery};
use bb_proto::Kind;

use super::figures::Snapshot;
use super::screen::wrap;
use super::table::{Page, Row, Table};
use super::tables::title;
use crate::admin::POLL_TIMEOUT;
use crate::output;

const EVENTS_SHOWN: u32 = 200;

/// Asks the voter with the newest map. Returns the events oldest first.
pub async fn fetch(observer: &Observer, view: &ClusterView) -> Option<Vec<Event>> {
    let replied = view.reports.iter().filter_map(|report| {
        let status = report.status.as_ref().ok()?;
        Some((status.term > 0, status.epoch, &report.address))
    });
    let (_, _, address) = replied.max()?;
    let query = EventQuery { limit: EVENTS_SHOWN, ..EventQuery::default() };
    let log: EventLog = observer.request(address, Kind::Events, &query, POLL_TIMEOUT).await.ok()?;
    Some(log.events)
}

pub fn page(snapshot: &Snapshot, events: Option<&[Event]>, width: usize) -> Page {
    let table = |heading: &'static str, messages: &[String], is_alarming: bool| {
        let lines = messages.iter().flat_map(|message| wrap(&output::line(message), width));
        let rows = lines.map(|line| Row { cells: vec![line.into()], is_alarming });
        let table = Table::new(0, &[&[(heading, 0)]], rows);
        let all = table.rows.len();
        (all > 0).then(|| table.with_fixed(all))
    };
    let events: Vec<String> = match events {
        Some(all) => all.iter().rev().map(line).collect(),
        None => vec!["no Raft voter has sent its events".to_owned()],
    };
    let tables = [table("problems", &snapshot.problems, true), table("events", &events, false)];
    Page {
        title: title(snapshot),
        problems: Vec::new(),
        progress: Vec::new(),
        tables: tables.into_iter().flatten().collect(),
    }
}

/// Formats a Unix time in milliseconds.
pub fn time(ms: u64) -> String {
    output::time(i64::try_from(ms).unwrap_or(0).saturating_mul(1_000_000))
}

fn line(event: &Event) -> String {
    let node = if event.node == 0 { String::new() } else { format!("node {}: ", event.node) };
    let cause = if event.cause.is_empty() { String::new() } else { format!(" ({})", event.cause) };
    format!("{}  {:<10} {node}{}{cause}", time(event.time_ms), event.kind, event.text)
}
