//! The rows of the tables, and the report for programs. docs/reference/json.md lists the keys.

use std::collections::BTreeMap;
use std::io::{self, Write};

use bb_health::text;
use bb_spool::Operation;
use serde::{Serialize, Serializer};

use super::findings::{Finding, findings};
use super::summary::{FileSums, ProcessSums, Summary};
use crate::clock::seconds;
use crate::format::{Access, Count, Extent, Totals};

pub fn as_seconds<S: Serializer>(ns: &u64, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_f64(seconds(*ns))
}

#[derive(Serialize)]
pub struct Sums {
    calls: u64,
    bytes: u64,
    seconds: f64,
    failed: u64,
}

impl From<Count> for Sums {
    fn from(count: Count) -> Self {
        Self {
            calls: count.calls,
            bytes: count.bytes,
            seconds: seconds(count.ns),
            failed: count.failed,
        }
    }
}

/// The sums of each kind of call that occurs.
fn operations(totals: &Totals) -> BTreeMap<&'static str, Sums> {
    let named =
        |count: &Count| Some((Operation::from_number(count.operation)?.name(), (*count).into()));
    totals.counts.iter().filter_map(named).collect()
}

#[derive(Serialize)]
pub struct FileRow {
    pub path: String,
    processes: u32,
    writers: u32,
    end_offset: u64,
    operations: BTreeMap<&'static str, Sums>,
}

impl FileRow {
    pub fn new(file: &FileSums) -> Self {
        let ends = [&file.totals.reads, &file.totals.writes]
            .into_iter()
            .flatten()
            .map(|access| access.end);
        let (path, operations) = (file.shown_name(), operations(&file.totals));
        Self {
            path,
            processes: file.processes,
            writers: file.writers,
            end_offset: ends.max().unwrap_or(0),
            operations,
        }
    }
}

#[derive(Serialize)]
pub struct ProcessRow {
    pub host: String,
    pid: u32,
    parent: u32,
    rank: Option<u32>,
    pub program: String,
    start_seconds: f64,
    seconds: f64,
    ended: bool,
    dropped: u64,
    operations: BTreeMap<&'static str, Sums>,
}

impl ProcessRow {
    pub fn new(summary: &Summary, process: &ProcessSums) -> Self {
        Self {
            host: text::path(&process.host),
            pid: process.pid,
            parent: process.parent,
            rank: process.rank,
            program: text::path(&process.program),
            start_seconds: seconds(process.times.start.saturating_sub(summary.span().start)),
            seconds: seconds(process.times.end - process.times.start),
            ended: process.has_ended,
            dropped: process.dropped,
            operations: operations(&process.totals),
        }
    }
}

#[derive(Serialize)]
pub struct SizeRow {
    from_bytes: u64,
    reads: u64,
    writes: u64,
}

/// The classes from the smallest to the largest that occurs.
pub fn sizes(totals: &Totals) -> Vec<SizeRow> {
    let count = |access: &Option<Box<Access>>, at| {
        access.as_ref().and_then(|access| access.sizes.get(at).copied()).unwrap_or(0)
    };
    let classes = [&totals.reads, &totals.writes]
        .into_iter()
        .flatten()
        .map(|access| access.sizes.len())
        .max();
    let row = |at: usize| SizeRow {
        from_bytes: 1_u64 << at,
        reads: count(&totals.reads, at),
        writes: count(&totals.writes, at),
    };
    (0..classes.unwrap_or(0)).map(row).skip_while(|row| row.reads == 0 && row.writes == 0).collect()
}

#[derive(Serialize)]
pub struct ProbeRow<'a> {
    pub host: &'a str,
    pub probe: &'a str,
    pub name: &'a str,
    pub unit: &'a str,
    samples: u64,
    pub mean: f64,
    pub maximum: f64,
}

pub fn probes(summary: &Summary) -> impl Iterator<Item = ProbeRow<'_>> {
    // Samples of 0 are left out, so the mean is over the time of the host's probe.
    let mut spans = BTreeMap::new();
    for ((host, probe, ..), series) in &summary.series {
        super::summary::include(
            spans.entry((host, probe)).or_insert(0..0),
            series.times.start,
            series.times.end,
        );
    }
    summary.series.iter().map(move |((host, probe, unit, name), series)| {
        let own = if unit == "B" { &spans[&(host, probe)] } else { &summary.span() };
        let mean = series.maximum.min(series.integral / seconds((own.end - own.start).max(1)));
        ProbeRow { host, probe, name, unit, samples: series.samples, mean, maximum: series.maximum }
    })
}

/// The part that the page shares with the report for programs.
#[derive(Serialize)]
pub struct Overview {
    start_ms: u64,
    seconds: f64,
    calls: u64,
    dropped: u64,
    skipped_bytes: u64,
    warnings: Vec<String>,
    findings: Vec<Finding>,
    operations: BTreeMap<&'static str, Sums>,
    sizes: Vec<SizeRow>,
}

impl Overview {
    pub fn new(summary: &Summary) -> Self {
        let span = summary.span();
        Self {
            start_ms: span.start / 1_000_000,
            seconds: seconds(span.end - span.start),
            calls: summary.totals.all().calls,
            dropped: summary.dropped,
            skipped_bytes: summary.skipped_bytes,
            warnings: summary.warnings(),
            findings: findings(summary),
            operations: operations(&summary.totals),
            sizes: sizes(&summary.totals),
        }
    }
}

/// A list whose elements are made while it is written.
struct Lazy<F>(F);

impl<I: Iterator<Item: Serialize>, F: Fn() -> I> Serialize for Lazy<F> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self.0())
    }
}

#[derive(Serialize)]
struct ExtentMap<'a> {
    path: &'a str,
    extents: &'a [Extent],
}

#[derive(Serialize)]
struct Whole<A, B, C, D> {
    #[serde(flatten)]
    overview: Overview,
    processes: A,
    files: B,
    probes: C,
    extent_maps: D,
}

/// Writes the whole summary as one line of JSON.
///
/// # Errors
/// That of `out`.
pub fn json(summary: &Summary, out: &mut dyn Write) -> io::Result<()> {
    let whole = Whole {
        overview: Overview::new(summary),
        processes: Lazy(|| {
            summary.processes_by_time().into_iter().map(|process| ProcessRow::new(summary, process))
        }),
        files: Lazy(|| summary.files_by_time().into_iter().map(FileRow::new)),
        probes: Lazy(|| probes(summary)),
        extent_maps: Lazy(|| {
            summary.extents.iter().map(|(path, extents)| ExtentMap { path, extents })
        }),
    };
    serde_json::to_writer(&mut *out, &whole)?;
    writeln!(out)
}
