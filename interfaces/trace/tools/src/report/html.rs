//! The report as one HTML file. All that comes from the trace is in one JSON document, which the
//! script puts into the page as text.

use std::sync::LazyLock;

use serde::Serialize;

use super::plots::{Drawn, Plots};
use super::rows::{FileRow, Overview, ProcessRow};
use super::summary::Summary;
use super::{Source, text};
use crate::Result;

/// The most rows of a table, and the most bytes of their JSON.
const ROWS_MAX: usize = 3_000;
const TABLE_BYTES_MAX: usize = 1_200_000;
const NAME_CHARS_MAX: usize = 300;
const EXTENTS_MAX: usize = 10_000;
const EXTENT_MAPS_MAX: usize = 50;

/// The page without its data. Its modules become one script.
static FRAME: LazyLock<String> = LazyLock::new(|| {
    let modules = [
        include_str!("page/format.js"),
        include_str!("page/plot.js"),
        include_str!("page/report.js"),
    ];
    let lines = modules
        .iter()
        .flat_map(|module| module.split_inclusive('\n'))
        .filter(|line| !line.starts_with("import "));
    let script: String = lines.map(|line| line.trim_start_matches("export ")).collect();
    let page = include_str!("page/report.html");
    page.replace("/*STYLE*/", include_str!("page/report.css")).replace("/*SCRIPT*/", &script)
});

#[derive(Serialize)]
struct ExtentPlot {
    path: String,
    count: usize,
    /// The number, the physical offset, the length and the device of some extents.
    points: Vec<(usize, u64, u64, u32)>,
}

#[derive(Serialize)]
struct Page<'a> {
    headline: String,
    #[serde(flatten)]
    overview: Overview,
    has_only_sums: bool,
    processes: Vec<ProcessRow>,
    process_count: usize,
    files: Vec<FileRow>,
    file_count: usize,
    plots: Drawn<'a>,
    extents: Vec<ExtentPlot>,
}

/// Leaves out the middle of a very long name.
pub fn shorten(name: String) -> String {
    let (count, half) = (name.chars().count(), NAME_CHARS_MAX / 2);
    if count <= NAME_CHARS_MAX {
        return name;
    }
    name.chars().take(half).chain(['…']).chain(name.chars().skip(count - half)).collect()
}

/// No text in it can end the element that holds it.
fn embedded(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default().replace('<', "\\u003c")
}

fn table<T: Serialize>(rows: impl Iterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let fits = |row: &T| {
        bytes += embedded(row).len();
        bytes <= TABLE_BYTES_MAX
    };
    rows.take(ROWS_MAX).take_while(fits).collect()
}

fn extents(summary: &Summary) -> Vec<ExtentPlot> {
    let maps = summary.extents.iter().take(EXTENT_MAPS_MAX);
    let step =
        maps.clone().map(|(_, extents)| extents.len()).sum::<usize>().div_ceil(EXTENTS_MAX).max(1);
    let plots = maps.map(|(path, all)| {
        let points = all
            .iter()
            .enumerate()
            .step_by(step)
            .map(|(at, extent)| (at, extent.physical, extent.bytes, extent.device));
        ExtentPlot { path: shorten(path.clone()), count: all.len(), points: points.collect() }
    });
    plots.collect()
}

/// The page. This reads the traces a second time.
///
/// # Errors
/// A message that names a file that cannot be read.
pub fn html(source: &Source<'_>, summary: &Summary) -> Result<String> {
    let mut plots = Plots::new(summary);
    source.read(|chunk| {
        plots.add(chunk, &source.filter);
        Ok(())
    })?;
    let process = |sums| {
        let mut row = ProcessRow::new(summary, sums);
        (row.host, row.program) = (shorten(row.host), shorten(row.program));
        row
    };
    let file = |sums| {
        let mut row = FileRow::new(sums);
        row.path = shorten(row.path);
        row
    };
    let page = Page {
        headline: text::headline(summary),
        overview: Overview::new(summary),
        has_only_sums: summary.has_only_sums,
        processes: table(summary.processes_by_time().into_iter().map(process)),
        process_count: summary.processes.len(),
        files: table(summary.files_by_time().into_iter().map(file)),
        file_count: summary.files.len(),
        plots: plots.finish(),
        extents: extents(summary),
    };
    let (before, after) = FRAME.split_once("\"DATA\"").unwrap_or_default();
    Ok([before, &embedded(&page), after].concat())
}
