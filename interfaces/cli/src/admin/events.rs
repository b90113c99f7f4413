//! `bbadm events`.

use std::io::Write;
use std::time::Duration;

use bb_client::{ClusterMap, Observer};
use bb_cluster::{Event, EventKind, EventLog, EventQuery};
use bb_health::table::{Table, left, right};
use bb_health::text::{counted, line};
use bb_proto::Kind;
use bb_proto::meta::{GetMap, GetMapReply};
use bb_runtime::Rt;
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use futures_util::future::join_all;
use serde_json::json;

use super::moment::Moment;
use super::{POLL_TIMEOUT, first_reply, node_name};
use crate::connection::Connection;
use crate::error::CommandError;
use crate::{FAILED, output, report};

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const TABLE: Table<4> = Table([
    left("time", 19),
    left("kind", 10).after("  "),
    right("node", 4),
    left("event", 0).after("  "),
]);

/// `bbadm events`
#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Show only these kinds, separated by commas
    #[arg(long, value_delimiter = ',', ignore_case = true, value_parser = kinds())]
    kind: Vec<String>,
    /// Show only the events of these nodes, by number or HOST:PORT, separated by commas
    #[arg(long, value_delimiter = ',')]
    node: Vec<String>,
    /// Start at this time: an age such as 2h, a local date such as "2026-03-01 14:30" (UTC with a
    /// final Z), or @UNIX_SECONDS
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    since: Option<Moment>,
    /// End before this time
    #[arg(long, value_name = "TIME", value_parser = Moment::parse, conflicts_with = "follow")]
    until: Option<Moment>,
    /// Start after the event with this `sequence` in the JSON output
    #[arg(long, value_name = "SEQUENCE")]
    after: Option<u64>,
    /// Show only the newest COUNT of the matching events
    #[arg(long, short = 'n', value_name = "COUNT")]
    last: Option<usize>,
    /// Then print new events as they happen, until interrupted
    #[arg(long, short)]
    follow: bool,
}

fn kinds() -> PossibleValuesParser {
    let value = |kind: &EventKind| PossibleValue::new(kind.name()).help(kind.help());
    PossibleValuesParser::new(EventKind::ALL.iter().map(value))
}

struct Filter<'a> {
    kinds: &'a [String],
    nodes: Vec<u32>,
    times_ms: std::ops::Range<u64>,
}

impl<'a> Filter<'a> {
    fn new(what: &'a EventsArgs, map: &ClusterMap, now_ms: u64) -> Result<Self, CommandError> {
        let since = what.since.map_or(0, |moment| moment.unix_ms(now_ms));
        let until = what.until.map_or(u64::MAX, |moment| moment.unix_ms(now_ms));
        if since > until {
            return Err(CommandError::new(libc::EINVAL, "--since is later than --until"));
        }
        let nodes = what.node.iter().map(|name| node_name::resolve(map, name).map(|node| node.id));
        Ok(Self {
            kinds: &what.kind,
            nodes: nodes.collect::<Result<_, _>>()?,
            times_ms: since..until,
        })
    }

    fn apply(&self, mut events: Vec<Event>) -> Vec<Event> {
        events.retain(|event| {
            let is_kind = self.kinds.iter().any(|kind| kind.eq_ignore_ascii_case(&event.kind));
            (self.kinds.is_empty() || is_kind)
                && (self.nodes.is_empty() || self.nodes.contains(&event.node))
                && self.times_ms.contains(&event.time_ms)
        });
        events
    }
}

/// Runs the command, and returns its exit status.
pub(super) async fn run(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    what: &EventsArgs,
) -> u8 {
    let query = async || observer.map(POLL_TIMEOUT).await;
    let Some(map) = first_reply(rt, observer, connection, query).await else { return FAILED };
    let reader = Reader { observer, map, after: what.after.unwrap_or(0) };
    show(rt, reader, what, connection.json).await.unwrap_or_else(|error| {
        report::error(error);
        FAILED
    })
}

async fn show(
    rt: &Rt,
    mut reader: Reader<'_>,
    what: &EventsArgs,
    json: bool,
) -> Result<u8, CommandError> {
    let filter =
        Filter::new(what, &reader.map, u64::try_from(rt.wall().0 / 1_000_000).unwrap_or(0))?;
    let log = reader.read().await?;
    let events = filter.apply(log.events);
    let skipped = what.last.map_or(0, |count| events.len().saturating_sub(count));
    if log.dropped > 0 && skipped == 0 && what.since.is_none() && what.after.is_none() {
        let dropped = counted(log.dropped, "older event");
        report::warning(format_args!("the log is full, and has dropped {dropped}"));
    }
    let mut is_open = json || writeln!(std::io::stdout(), "{}", TABLE.heading()).is_ok();
    is_open &= print(&events[skipped..], json);
    let mut has_warned = false;
    while what.follow && is_open {
        rt.sleep(FOLLOW_INTERVAL).await;
        match reader.read().await {
            Ok(log) => (is_open, has_warned) = (print(&filter.apply(log.events), json), false),
            Err(_) if std::mem::replace(&mut has_warned, true) => {}
            Err(error) => report::warning(format_args!("{error}; will retry")),
        }
    }
    Ok(if is_open { 0 } else { FAILED })
}

/// Reads each event once, whichever nodes vote.
struct Reader<'a> {
    observer: &'a Observer,
    map: ClusterMap,
    after: u64,
}

impl Reader<'_> {
    /// The new events of the voter that has the most. An isolated voter's copy is outdated.
    async fn read(&mut self) -> Result<EventLog, CommandError> {
        let query = EventQuery { after: self.after, limit: 0, local: true };
        let voters = self.map.nodes.iter().filter(|node| node.voter != 0 && !node.has_left());
        let calls = voters.map(|node| self.ask(&node.address, query));
        let (maps, logs): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().unzip();
        let log = logs.into_iter().flatten().max_by_key(|log: &EventLog| log.last);
        // After a restore, none of the known voters may be left.
        let seeded = if log.is_none() { self.observer.map(POLL_TIMEOUT).await.ok() } else { None };
        for map in maps.into_iter().flatten().chain(seeded) {
            if map.epoch > self.map.epoch {
                self.map = map;
            }
        }
        let why = "cannot read the events, because no Raft voter replies";
        let log = log.ok_or_else(|| CommandError::new(libc::EAGAIN, why))?;
        self.after = self.after.max(log.last);
        Ok(log)
    }

    /// A voter's map, if it is newer, and its events.
    async fn ask(
        &self,
        address: &str,
        query: EventQuery,
    ) -> (Option<ClusterMap>, Option<EventLog>) {
        let get = GetMap { epoch: self.map.epoch, ..GetMap::default() };
        let reply =
            self.observer.request::<_, GetMapReply>(address, Kind::GetMap, &get, POLL_TIMEOUT);
        let Ok(reply) = reply.await else { return (None, None) };
        let log = self.observer.request(address, Kind::Events, &query, POLL_TIMEOUT).await;
        (ClusterMap::decode_map(&reply.map).ok(), log.ok())
    }
}

/// Returns false if the output is closed.
fn print(events: &[Event], json: bool) -> bool {
    events.iter().all(|event| writeln!(std::io::stdout(), "{}", row(event, json)).is_ok())
}

fn row(event: &Event, json: bool) -> String {
    let node = Some(event.node).filter(|node| *node != 0);
    let cause = Some(&event.cause).filter(|cause| !cause.is_empty());
    if json {
        let object = json!({
            "sequence": event.sequence, "time_ms": event.time_ms, "kind": event.kind,
            "node": node, "text": event.text, "cause": cause,
        });
        return object.to_string();
    }
    let time = output::time_ms(event.time_ms);
    let node = node.map_or_else(|| "-".to_owned(), |node| node.to_string());
    let text = cause.map_or_else(|| event.text.clone(), |cause| format!("{}: {cause}", event.text));
    line(&TABLE.row([&time, &event.kind, &node, &text]))
}
