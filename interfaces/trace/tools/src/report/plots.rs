//! The second pass over a trace: the marks of the page's plots. Their times count from the start.

use std::collections::BTreeMap;

use bb_health::text;
use bb_spool::{Event, Operation};
use serde::Serialize;

use super::marks::{Mark, Marks};
use super::rows::{SizeRow, sizes};
use super::summary::{SeriesKey, Summary, series_key};
use super::{Filter, html};
use crate::format::Chunk;

/// These keep the page below 10 MB: a mark takes at most about 55 bytes.
const FILE_MARKS: u64 = 80_000;
const FILE_MARKS_MIN: u64 = 200;
const FILES_MAX: usize = 100;
const TIMELINE_MARKS: usize = 25_000;
const ROWS_MAX: usize = 128;
const SERIES_MAX: usize = 96;
const SERIES_POINTS: u64 = 400;
/// The pages whose residency is followed at one time.
const RESIDENT_MAX: usize = 1_000_000;

/// The kinds of marks, as the page numbers them.
const READ: u8 = 0;
const WRITE: u8 = 1;
const OTHER: u8 = 2;
const LOAD: u8 = 3;
const STORE: u8 = 4;
const RESIDENT: u8 = 5;

fn kind(operation: Operation) -> u8 {
    match operation {
        Operation::Read => READ,
        Operation::Write => WRITE,
        Operation::CacheLoad | Operation::CachePrefetch => LOAD,
        Operation::CacheStore => STORE,
        _ => OTHER,
    }
}

#[derive(Serialize)]
struct FilePlot {
    path: String,
    marks: Vec<u64>,
    sizes: Vec<SizeRow>,
}

#[derive(Serialize)]
struct SeriesPlot<'a> {
    host: &'a str,
    probe: &'a str,
    unit: &'a str,
    name: &'a str,
    /// The start, the duration and the value of each interval.
    points: Vec<(u64, u64, f32)>,
}

#[derive(Serialize)]
pub struct Drawn<'a> {
    files: Vec<FilePlot>,
    rows: &'a [String],
    timeline: Vec<u64>,
    series: Vec<SeriesPlot<'a>>,
    series_left_out: usize,
}

pub struct Plots<'a> {
    summary: &'a Summary,
    /// By the index of the file: its place in the order of the plots, and its marks.
    files: BTreeMap<usize, (usize, Marks)>,
    /// By process, file and offset: since when the cache has which bytes.
    resident: BTreeMap<(usize, usize, u64), Mark>,
    /// The row of each process, and the label of each row.
    row_of: Vec<u64>,
    rows: Vec<String>,
    timeline: Marks,
    /// By the bin of their end: the bounds of the samples, and their integral.
    series: BTreeMap<&'a SeriesKey, BTreeMap<u64, (u64, u64, f64)>>,
}

/// The files with the most time in transfers. Each gets the marks that it needs, or an equal share.
fn file_marks(summary: &Summary) -> BTreeMap<usize, (usize, Marks)> {
    let moves = |at: usize| summary.files[at].totals.sum(|operation| kind(operation) != OTHER);
    let mut files: Vec<usize> =
        (0..summary.files.len()).filter(|at| summary.files[*at].end > 0).collect();
    files.sort_by_cached_key(|at| {
        std::cmp::Reverse((summary.files[*at].is_stored(), moves(*at).ns))
    });
    let mut files: Vec<(usize, usize)> = files.into_iter().take(FILES_MAX).enumerate().collect();
    files.sort_by_key(|(_, at)| moves(*at).calls);
    let (mut left, mut plots) = (FILE_MARKS, BTreeMap::new());
    for (remaining, (place, at)) in (1..=files.len() as u64).rev().zip(files) {
        let (file, needed) = (&summary.files[at], moves(at).calls.saturating_mul(2));
        let limit = needed.min(left / remaining).max(FILE_MARKS_MIN);
        left = left.saturating_sub(limit);
        let limit = usize::try_from(limit).unwrap_or(0);
        plots.insert(
            at,
            (place, Marks::new(limit, file.times.end - file.times.start, Some(file.end))),
        );
    }
    plots
}

/// One row per rank, and one per process without a rank. Beyond the limit, neighbours share a row.
fn rows(summary: &Summary) -> (Vec<u64>, Vec<String>) {
    let key = |at: usize| match &summary.processes[at] {
        process if process.totals.all().calls == 0 => None,
        process => {
            Some(process.rank.map_or((1, process.times.start, at), |rank| (0, rank.into(), 0)))
        }
    };
    let mut lanes: BTreeMap<_, usize> =
        (0..summary.processes.len()).filter_map(|at| Some((key(at)?, at))).collect();
    let label = |at: &usize| {
        let process = &summary.processes[*at];
        let name = process.program.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        process.rank.map_or_else(
            || html::shorten(format!("{} {}", text::path(name), process.pid)),
            |rank| format!("rank {rank}"),
        )
    };
    let (firsts, per_row) =
        (lanes.values().copied().collect::<Vec<_>>(), lanes.len().div_ceil(ROWS_MAX).max(1));
    let labels = firsts.chunks(per_row).map(|all| {
        label(&all[0]) + &if all.len() > 1 { format!(" +{}", all.len() - 1) } else { String::new() }
    });
    let labels = labels.collect();
    lanes.values_mut().enumerate().for_each(|(lane, row)| *row = lane / per_row);
    (
        (0..summary.processes.len())
            .map(|at| key(at).map_or(0, |key| lanes[&key] as u64))
            .collect(),
        labels,
    )
}

impl<'a> Plots<'a> {
    pub fn new(summary: &'a Summary) -> Self {
        let ((row_of, rows), span) = (rows(summary), summary.span());
        let active =
            summary.series.iter().filter(|(_, series)| series.maximum > 0.0).take(SERIES_MAX);
        Self {
            summary,
            files: file_marks(summary),
            resident: BTreeMap::new(),
            row_of,
            rows,
            timeline: Marks::new(TIMELINE_MARKS, span.end - span.start, None),
            series: active.map(|(key, _)| (key, BTreeMap::new())).collect(),
        }
    }

    fn end_residency(&mut self, range: std::ops::Range<(usize, usize, u64)>, end_ns: u64) {
        for ((_, file, _), mark) in self.resident.extract_if(range, |_, _| true) {
            if let Some((_, marks)) = self.files.get_mut(&file) {
                marks.add(&Mark { end_ns: end_ns.max(mark.start_ns), ..mark });
            }
        }
    }

    fn add_call(&mut self, process: usize, file: Option<usize>, event: &Event) {
        let start_ns = event.start_ns.saturating_sub(self.summary.span().start);
        let (kind, end_ns, row) = (
            kind(event.operation),
            start_ns.saturating_add(event.duration_ns),
            self.row_of[process],
        );
        if !event.operation.is_of_cache() {
            self.timeline.add(&Mark {
                kind,
                start_ns,
                end_ns,
                low: row,
                high: row,
                count: 1,
                amount: event.duration_ns,
            });
        }
        let Some(file) = file.filter(|_| event.bytes > 0) else { return };
        let (low, high) = (event.offset, event.offset.saturating_add(event.bytes));
        let mark = Mark { kind, start_ns, end_ns, low, high, count: 1, amount: event.bytes };
        if event.operation == Operation::CacheEvict {
            return self.end_residency((process, file, low)..(process, file, high), start_ns);
        } else if event.operation.is_of_cache() && self.resident.len() < RESIDENT_MAX {
            self.resident.entry((process, file, low)).or_insert(Mark { kind: RESIDENT, ..mark });
        }
        self.files.entry(file).and_modify(|(_, marks)| marks.add(&mark));
    }

    pub fn add(&mut self, chunk: &Chunk, filter: &Filter) {
        let (summary, span) = (self.summary, self.summary.span());
        let since_start = |time_ns| chunk.wall_ns(time_ns).saturating_sub(span.start);
        for sample in
            chunk.samples.iter().filter(|sample| filter.has_time(chunk.wall_ns(sample.end_ns)))
        {
            let Some(bins) = self.series.get_mut(&series_key(chunk, sample)) else { continue };
            let (start, end) =
                (since_start(sample.start_ns), since_start(sample.end_ns.max(sample.start_ns)));
            let bin = (end / ((span.end - span.start) / SERIES_POINTS + 1)).min(SERIES_POINTS);
            let sum = bins.entry(bin).or_insert((start, end, 0.0));
            *sum = (sum.0.min(start), sum.1.max(end), sum.2 + sample.value * (end - start) as f64);
        }
        // A trace that is still being written may have new processes.
        let Some(process) = summary.process_index(chunk) else { return };
        let plotted =
            |name: &Vec<u8>| summary.file_index(name).filter(|at| self.files.contains_key(at));
        let files: Vec<_> = chunk.names.iter().map(plotted).collect();
        filter
            .events(chunk)
            .for_each(|event| self.add_call(process, files[event.file as usize], &event));
        if chunk.has_ended {
            let end_ns = since_start(chunk.end_ns).min(span.end - span.start);
            self.end_residency((process, 0, 0)..(process + 1, 0, 0), end_ns);
        }
    }

    pub fn finish(&mut self) -> Drawn<'_> {
        let span = self.summary.span();
        self.end_residency((0, 0, 0)..(usize::MAX, 0, 0), span.end - span.start);
        let mut files: Vec<_> = self.files.iter().collect();
        files.sort_by_key(|(_, (place, _))| *place);
        let file = |(at, (_, marks)): (&usize, &(usize, Marks))| {
            let file = &self.summary.files[*at];
            FilePlot {
                path: html::shorten(file.shown_name()),
                marks: marks.numbers(),
                sizes: sizes(&file.totals),
            }
        };
        #[expect(clippy::cast_possible_truncation, reason = "seven digits are enough for a plot")]
        let point = |(start, end, sum): &(u64, u64, f64)| {
            (*start, end - start, (sum / (end - start).max(1) as f64) as f32)
        };
        let series = self.series.iter().map(|((host, probe, unit, name), bins)| SeriesPlot {
            host,
            probe,
            unit,
            name,
            points: bins.values().map(point).collect(),
        });
        let active = self.summary.series.values().filter(|series| series.maximum > 0.0).count();
        Drawn {
            files: files.into_iter().map(file).collect(),
            rows: &self.rows,
            timeline: self.timeline.numbers(),
            series: series.collect(),
            series_left_out: active - self.series.len(),
        }
    }
}
