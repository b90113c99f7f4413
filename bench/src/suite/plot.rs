//! Draws the results as plain SVG: a panel per benchmark, a bar per system, and a line for the
//! lowest limit. The colours follow the viewer's light or dark theme.

use std::fmt::Write;

use super::report::Summary;
use super::shares::Share;
use super::statistic::Spread;
use super::workloads::Unit;

/// The width of every plot.
pub const WIDTH: usize = 1000;
const PANEL: usize = 490;
const NAME: usize = 118;
const VALUE: usize = 112;
/// Width of the longest value. Values have their own column, so that no line crosses them.
const FIGURE: f64 = 70.0;
/// Ranges are clipped at this multiple of the longest bar or limit.
const BEYOND: f64 = 1.08;
const _: () = assert!(BEYOND * ((PANEL - NAME - VALUE) as f64) + FIGURE <= (PANEL - NAME) as f64);
const BAR: usize = 15;
const HEAD: usize = 34;
const TOP: usize = 66;

const STYLE: &str = "text{font:12px sans-serif;fill:#24292f}.t{font-weight:bold}.s{fill:#57606a;font-size:11px}\
.direct,.floor{fill:#8c959f}.ext4{fill:#bf8700}.gluster,.cephfs,.moosefs{fill:#cf222e}.burstbay{fill:#0969da}.three,.slow{fill:#8250df}.mount,.job,.preload,.timeout,.cached,.write{fill:#54aeff}\
.l{stroke:#1a7f37;stroke-width:2}.w{stroke:#57606a;stroke-width:1}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.s{fill:#9198a1}.burstbay{fill:#4493f8}\
.gluster,.cephfs,.moosefs{fill:#f85149}.ext4{fill:#d29922}.l{stroke:#3fb950}.w{stroke:#9198a1}}";

/// The results of one benchmark.
pub struct Panel<'a> {
    /// The benchmark's name.
    pub name: &'a str,
    /// A short description, which may be empty.
    pub about: &'a str,
    /// The unit of the rates.
    pub unit: Unit,
    /// The systems, from top to bottom.
    pub bars: Vec<Bar<'a>>,
    /// The lowest machine limit, if one was measured.
    pub limit: Option<&'a Share>,
}

/// The result of one system.
pub struct Bar<'a> {
    /// The system's name, whose first word selects the colour.
    pub system: &'a str,
    /// MB/s or operations per second.
    pub rate: Spread,
}

/// Groups the summaries by benchmark, and leaves out those without a rate.
pub fn panels(summaries: &[Summary]) -> Vec<Panel<'_>> {
    let mut panels = Vec::new();
    for group in summaries.chunk_by(|one, next| one.benchmark.name == next.benchmark.name) {
        let benchmark = group[0].benchmark;
        let bars = group
            .iter()
            .filter_map(|summary| Some(Bar { system: &summary.system, rate: summary.rate? }));
        let ours = group.iter().find(|summary| summary.system == super::goals::OURS);
        panels.push(Panel {
            name: benchmark.name,
            about: benchmark.about,
            unit: benchmark.unit,
            bars: bars.collect(),
            limit: ours.and_then(|summary| summary.share.as_ref()),
        });
    }
    panels.retain(|panel| !panel.bars.is_empty());
    panels
}

/// Returns the SVG document.
pub fn svg(title: &str, panels: &[Panel<'_>]) -> String {
    let mut legend = "Bars: medians, with the range over the rounds.".to_owned();
    if panels.iter().any(|panel| panel.limit.is_some()) {
        legend += " Green line: the lowest machine limit that applies to burstbay-2+1, from the same run.";
    }
    let mut body = String::new();
    // Each panel goes below the shorter of the two columns.
    let mut columns = [TOP, TOP];
    for panel in panels {
        let column = usize::from(columns[1] < columns[0]);
        let height = HEAD + panel.bars.len() * (BAR + 3) + 18;
        draw(&mut body, column * (WIDTH - PANEL), columns[column], panel);
        columns[column] += height;
    }
    document(title, &legend, columns[0].max(columns[1]) + 8, &body)
}

/// Wraps the elements `body` in a document with the common style, a title and a line below it.
pub fn document(title: &str, legend: &str, height: usize, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\">\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n\
         <text x=\"0\" y=\"20\" class=\"t\" style=\"font-size:16px\">{title}</text>\n\
         <text x=\"0\" y=\"40\" class=\"s\">{legend}</text>\n\
         {body}</svg>\n",
        title = escaped(title)
    )
}

fn draw(out: &mut String, x: usize, y: usize, panel: &Panel<'_>) {
    let _ = writeln!(
        out,
        "<text x=\"{x}\" y=\"{}\"><tspan class=\"t\">{}</tspan> <tspan class=\"s\">{}</tspan></text>",
        y + 14,
        escaped(panel.name),
        escaped(panel.about)
    );
    let limit = panel.limit;
    let largest = panel.bars.iter().map(|bar| bar.rate.median);
    let most = largest.chain(limit.map(|limit| limit.value)).fold(f64::MIN_POSITIVE, f64::max);
    let bar_width = (PANEL - NAME - VALUE) as f64;
    // Clip ranges that extend beyond the panel.
    let at = |value: f64| (x + NAME) as f64 + (value / most).min(BEYOND) * bar_width;
    for (i, Bar { system, rate }) in panel.bars.iter().enumerate() {
        let top = y + HEAD - 10 + i * (BAR + 3);
        let class = system.split('-').next().unwrap_or_default();
        let (start, end, middle) = (x + NAME, at(rate.median), top + BAR / 2);
        let _ = writeln!(
            out,
            "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{}</text>\
             <rect class=\"{class}\" x=\"{start}\" y=\"{top}\" width=\"{:.1}\" height=\"{BAR}\"/>\
             <line class=\"w\" x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{middle}\" y2=\"{middle}\"/>\
             <text x=\"{}\" y=\"{}\" text-anchor=\"end\">{}</text>",
            start - 6,
            top + BAR - 3,
            escaped(system),
            (end - start as f64).max(1.0),
            at(rate.min),
            at(rate.max),
            x + PANEL,
            top + BAR - 3,
            value(rate.median, panel.unit)
        );
    }
    if let Some(limit) = limit {
        let top = y + HEAD - 13;
        let bottom = y + HEAD - 10 + panel.bars.len() * (BAR + 3);
        let _ = writeln!(
            out,
            "<line class=\"l\" x1=\"{0:.1}\" x2=\"{0:.1}\" y1=\"{top}\" y2=\"{bottom}\"><title>{1}</title></line>",
            at(limit.value),
            escaped(limit.limit)
        );
    }
}

fn value(rate: f64, unit: Unit) -> String {
    match unit {
        Unit::Bytes if rate >= 1000.0 => format!("{:.2} GB/s", rate / 1e3),
        Unit::Bytes => format!("{rate:.0} MB/s"),
        Unit::Operations if rate >= 10_000.0 => format!("{:.0} k/s", rate / 1e3),
        Unit::Operations if rate >= 1000.0 => format!("{:.1} k/s", rate / 1e3),
        Unit::Operations if rate >= 10.0 => format!("{rate:.0} /s"),
        Unit::Operations => format!("{rate:.2} /s"),
    }
}

/// Escapes text for an XML element.
pub fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_abbreviated_and_text_is_escaped() {
        assert_eq!(value(1234.0, Unit::Bytes), "1.23 GB/s");
        assert_eq!(value(12_345.0, Unit::Operations), "12 k/s");
        assert_eq!(value(0.4, Unit::Operations), "0.40 /s");
        assert_eq!(escaped("a < b & c"), "a &lt; b &amp; c");
        assert!(svg("nothing", &[]).ends_with("</svg>\n"));
    }
}
