//! `bbadm top --by`: the applications' I/O by job, user or client node.

use std::collections::BTreeMap;

use bb_client::{ClusterView, Observer};
use bb_health::rates::Rates;
use bb_proto::accounting::{Account, AccountingQuery, Call, Usage};
use bb_proto::activity::ActivityRequest;
use bb_runtime::{Instant, Rt, WallTime};
use clap::ValueEnum;
use futures_util::future::join;
use serde_json::{Value, json};

use super::cells::{self, Cell, TIMING_COLUMNS, rate, throughput};
use super::json::{add_timing, number};
use super::table::{Page, Row, Table};
use super::{activity, throttled};
use crate::output;
use crate::usage::ClusterUsage;

/// A row that has been idle for longer is left out.
const IDLE_MS_MAX: u64 = 300_000;

/// What the rows of the view stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Grouping {
    /// A row for each batch job
    Job,
    /// A row for each user
    User,
    /// A row for each client node
    Client,
}

impl Grouping {
    /// The key of the row that `account` belongs to.
    fn key(self, account: &Account) -> Account {
        let (uid, none) = (account.uid, Account::default());
        match self {
            Self::Job => Account { uid, job: account.job.clone(), ..none },
            Self::User => Account { uid, ..none },
            Self::Client => Account { host: account.host.clone(), ..none },
        }
    }
}

/// Bytes read, bytes written, reads, writes and metadata calls.
type Figures<T> = [T; 5];

fn figures(usage: &Usage) -> Figures<u64> {
    let (reads, writes) = (usage.count(Call::Read), usage.count(Call::Write));
    [usage.read_bytes, usage.written_bytes, reads, writes, usage.metadata_calls()]
}

#[derive(Default)]
struct Line {
    total: Usage,
    /// Per second. `None` if no node of this line has replied twice.
    rates: Option<Figures<f64>>,
    /// The last seconds, for the latencies and the cache hits.
    recent: Rates,
    /// `None` if this machine does not know the user.
    user: Option<String>,
}

/// The figures of one interval.
pub struct Activity {
    grouping: Grouping,
    time: WallTime,
    cluster: String,
    warnings: Vec<String>,
    is_restricted: bool,
    /// The busiest first.
    lines: Vec<(Account, Line)>,
    throttled: Vec<bb_proto::qos::Throttled>,
}

/// A node's last reply.
struct Sample {
    at: Instant,
    rows: BTreeMap<Account, Figures<u64>>,
}

/// Computes rates for each node separately, so that a node that fails or returns distorts none.
pub struct Accounts {
    grouping: Grouping,
    samples: BTreeMap<u32, Sample>,
    /// The partitions that each node has last reported.
    partitions: BTreeMap<u32, Vec<u32>>,
}

impl Accounts {
    pub const fn new(grouping: Grouping) -> Self {
        Self { grouping, samples: BTreeMap::new(), partitions: BTreeMap::new() }
    }

    pub async fn poll(&mut self, rt: &Rt, observer: &Observer, view: &ClusterView) -> Activity {
        let by_host = self.grouping != Grouping::Job;
        let (query, at) = (AccountingQuery { by_host, ..AccountingQuery::default() }, rt.now());
        let request = ActivityRequest { accounts: u32::MAX, by_host, history: false };
        let usage = ClusterUsage::fetch(observer, &view.map, &query);
        let (usage, nodes) = join(usage, activity::fetch(observer, view, request)).await;
        let usage = usage.without_needless_failures(&view.map);
        for (node, reply) in usage.replies() {
            // A partition takes its rows to its new primary, where they would look like traffic.
            if self.partitions.insert(node, reply.partitions.clone()).as_ref()
                != Some(&reply.partitions)
            {
                self.samples.remove(&node);
            }
        }
        let mut recent = BTreeMap::<Account, Rates>::new();
        for node in nodes.values() {
            for row in &node.accounts {
                let rates = recent.entry(self.grouping.key(&row.account)).or_default();
                rates.add(&row.counters, node.accounts_ms as f64 / 1e3);
            }
        }
        let mut lines = self.advance(&usage, at);
        for (account, line) in &mut lines {
            line.recent = recent.remove(&*account).unwrap_or_default();
            line.user = output::user_name(account.uid);
        }
        Activity {
            grouping: self.grouping,
            time: rt.wall(),
            cluster: output::uuid(&view.map.cluster),
            warnings: usage.missing(),
            is_restricted: usage.is_restricted(),
            lines,
            throttled: throttled::collect(nodes.values()),
        }
    }

    fn advance(&mut self, usage: &ClusterUsage, at: Instant) -> Vec<(Account, Line)> {
        let mut lines = BTreeMap::<Account, Line>::new();
        for (node, reply) in usage.replies() {
            let rows = reply.rows.iter().map(|row| (row.account.clone(), figures(&row.usage)));
            let previous = self.samples.insert(node, Sample { at, rows: rows.collect() });
            for row in &reply.rows {
                let line = lines.entry(self.grouping.key(&row.account)).or_default();
                line.total.add(&row.usage);
                let Some(previous) = previous.as_ref().filter(|it| it.at < at) else { continue };
                let elapsed = at.since(previous.at);
                let has_restarted = u128::from(reply.uptime_ms) < elapsed.as_millis();
                let before = previous.rows.get(&row.account).filter(|_| !has_restarted);
                let pairs =
                    figures(&row.usage).into_iter().zip(before.copied().unwrap_or_default());
                for (rate, (now, before)) in
                    line.rates.get_or_insert_default().iter_mut().zip(pairs)
                {
                    *rate += now.saturating_sub(before) as f64 / elapsed.as_secs_f64();
                }
            }
        }
        let mut lines: Vec<_> = lines.into_iter().collect();
        lines.retain(|(_, line)| line.total.last_age_ms <= IDLE_MS_MAX);
        let load = |line: &Line| {
            let [read, written, _, _, metadata] = line.rates.unwrap_or_default();
            (read + written, metadata)
        };
        lines.sort_by(|(_, a), (_, b)| {
            let ((a_bytes, a_calls), (b_bytes, b_calls)) = (load(a), load(b));
            b_bytes.total_cmp(&a_bytes).then(b_calls.total_cmp(&a_calls))
        });
        lines
    }
}

impl Activity {
    const fn noun(&self) -> &'static str {
        match self.grouping {
            Grouping::Job => "job",
            Grouping::User => "user",
            Grouping::Client => "client",
        }
    }

    pub fn page(&self) -> Page {
        let keys: &[_] = match self.grouping {
            Grouping::Job => &[("job", 8), ("user", 8)],
            Grouping::User => &[("user", 8)],
            Grouping::Client => &[("client", 8)],
        };
        let rates = [("read", 5), ("write", 5), ("r/s", 5), ("w/s", 5), ("meta/s", 6)];
        let totals = [("all-read", 8), ("all-write", 9), ("all-meta", 8), ("idle", 4)];
        let row = |(account, Line { total, rates, recent, user }): &(Account, Line)| {
            let escaped = |name: &str| Cell::from(output::line(name));
            let user = escaped(&user.clone().unwrap_or_else(|| account.uid.to_string()));
            let mut cells = match self.grouping {
                Grouping::Job => vec![escaped(&account.job), user],
                Grouping::User => vec![user],
                Grouping::Client => vec![escaped(&account.host)],
            };
            cells.extend([0, 1].map(|at| throughput(rates.map(|all| all[at]))));
            cells.extend([2, 3, 4].map(|at| rate(rates.map(|all| all[at]))));
            cells.extend(cells::timing(recent));
            cells.extend([total.read_bytes, total.written_bytes].map(Some).map(cells::bytes));
            cells.push(cells::count(Some(total.metadata_calls())));
            cells.push(cells::seconds(total.last_age_ms));
            Row { cells, is_alarming: false }
        };
        let table =
            Table::new(1, &[keys, &rates, &TIMING_COLUMNS, &totals], self.lines.iter().map(row));
        Page {
            title: format!(
                "{}  {} with I/O in the last {} minutes{}",
                output::time(self.time.0),
                output::counted(self.lines.len() as u64, self.noun()),
                IDLE_MS_MAX / 60_000,
                if self.is_restricted { " (only your own I/O)" } else { "" }
            ),
            problems: self.warnings.iter().map(|warning| format!("! {warning}")).collect(),
            progress: Vec::new(),
            tables: std::iter::once(table).chain(throttled::table(&self.throttled)).collect(),
        }
    }

    /// Scripts depend on the keys, which `docs/reference/top.md` lists.
    pub fn object(&self) -> Value {
        let line = |(account, line): &(Account, Line)| {
            let mut object = match self.grouping {
                Grouping::Job => {
                    json!({ "job_id": account.job, "uid": account.uid, "user": line.user })
                }
                Grouping::User => json!({ "uid": account.uid, "user": line.user }),
                Grouping::Client => json!({ "host": account.host }),
            };
            let names = ["read_bytes", "written_bytes", "reads", "writes", "metadata_ops"];
            for (at, (name, total)) in names.into_iter().zip(figures(&line.total)).enumerate() {
                object[name] = json!(total);
                object[format!("{name}_per_s")] = number(line.rates.map(|all| all[at]));
            }
            object["hit_bytes"] = json!(line.total.hit_bytes);
            object["miss_bytes"] = json!(line.total.miss_bytes);
            add_timing(&mut object, &line.recent);
            object["idle_ms"] = json!(line.total.last_age_ms);
            object
        };
        let (time_ns, warnings) = (self.time.0, &self.warnings);
        let mut object =
            json!({ "time_ns": time_ns, "cluster": self.cluster, "warnings": warnings });
        object["throttled"] = throttled::objects(&self.throttled);
        object[format!("{}s", self.noun())] = self.lines.iter().map(line).collect();
        object
    }
}

#[cfg(test)]
mod tests {
    use bb_client::{Error, NodeUsage};
    use bb_proto::accounting::{self, AccountingReply};

    use super::*;

    /// The replies of nodes, each with its uptime in seconds and the bytes that one host wrote.
    fn usage(nodes: [Option<(u64, u64)>; 2]) -> ClusterUsage {
        let reply = |(seconds, written_bytes): (u64, u64)| {
            let account = Account { host: "a\x1b[2J".to_owned(), ..Account::default() };
            let usage = Usage { written_bytes, ..Usage::default() };
            let rows = vec![accounting::Row { account, usage }];
            AccountingReply { rows, uptime_ms: seconds * 1_000, ..AccountingReply::default() }
        };
        let node = |(node, figures): (u32, Option<_>)| {
            let reply = figures.map(reply).ok_or(Error::TimedOut { seconds: 2 });
            NodeUsage { node, has_restarted: false, reply }
        };
        ClusterUsage((1..).zip(nodes).map(node).collect())
    }

    #[test]
    fn rates_are_right_while_a_node_fails_returns_and_restarts() {
        let mut accounts = Accounts::new(Grouping::Client);
        let mut written = |seconds: u64, nodes| {
            let at = Instant::from_nanos(seconds * 1_000_000_000);
            accounts.advance(&usage(nodes), at)[0].1.rates.map(|rates| rates[1])
        };
        assert_eq!(written(10, [Some((10, 100)), Some((10, 900))]), None);
        assert_eq!(written(12, [Some((12, 120)), None]), Some(10.0));
        assert_eq!(written(14, [Some((14, 120)), Some((14, 904))]), Some(1.0));
        assert_eq!(written(16, [Some((1, 6)), Some((16, 904))]), Some(3.0));
    }

    #[test]
    fn host_names_are_escaped() {
        let (grouping, usage) = (Grouping::Client, usage([Some((1, 1)), None]));
        let lines = Accounts::new(grouping).advance(&usage, Instant::ZERO);
        let (time, cluster, warnings) = (WallTime(0), String::new(), usage.missing());
        let activity = Activity {
            grouping,
            time,
            cluster,
            warnings,
            is_restricted: false,
            lines,
            throttled: Vec::new(),
        };
        let text = activity.page().text();
        assert!(text.contains(r"a\u{1b}[2J") && text.contains("partial: node 2"), "{text}");
    }
}
