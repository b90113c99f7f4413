//! Formats a figure for a table. An unknown figure is `-`.

use bb_health::rates::Rates;
use bb_proto::activity::{Counter, Timed};

use crate::admin::table::short;

/// The columns of [`timing`].
pub const TIMING_COLUMNS: [(&str, usize); 7] = [
    ("r-lat", 5),
    ("w-lat", 5),
    ("f-lat", 5),
    ("m-lat", 5),
    ("hit%", 4),
    ("miss", 5),
    ("local%", 6),
];

/// A text, and the figure by which it is sorted.
pub struct Cell {
    pub text: String,
    pub value: Option<f64>,
}

impl From<String> for Cell {
    /// An id is sorted as a number.
    fn from(text: String) -> Self {
        Self { value: text.parse::<u64>().ok().map(|id| id as f64), text }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

fn cell(value: Option<f64>, format: impl FnOnce(f64) -> String) -> Cell {
    Cell { text: value.map_or_else(|| "-".to_owned(), format), value }
}

pub fn count(value: Option<u64>) -> Cell {
    value.map_or_else(|| Cell::from("-"), |value| value.to_string().into())
}

pub fn bytes(value: Option<u64>) -> Cell {
    throughput(value.map(|value| value as f64))
}

pub fn percent(value: Option<f64>) -> Cell {
    cell(value, |value| format!("{value:.0}"))
}

pub fn seconds(ms: u64) -> Cell {
    Cell { text: format!("{}s", ms / 1_000), value: Some(ms as f64) }
}

/// Formats seconds in the largest unit of which there are at least two: `90s`, `5m`, `36h`, `14d`.
pub fn age(seconds: Option<u64>) -> Cell {
    let text = match seconds {
        None => "-".to_owned(),
        Some(seconds @ ..120) => format!("{seconds}s"),
        Some(seconds @ 120..7_200) => format!("{}m", seconds / 60),
        Some(seconds @ 7_200..172_800) => format!("{}h", seconds / 3_600),
        Some(seconds) => format!("{}d", seconds / 86_400),
    };
    Cell { text, value: seconds.map(|seconds| seconds as f64) }
}

#[expect(clippy::cast_possible_truncation, reason = "the fraction of a byte does not matter")]
pub fn throughput(bytes_per_s: Option<f64>) -> Cell {
    cell(bytes_per_s, |value| short(value as u64))
}

/// Formats a number in at most five characters: `0`, `0.3`, `412`, `37k`, `1.2M`.
pub fn rate(value: Option<f64>) -> Cell {
    cell(value, |value| if value == 0.0 { "0".to_owned() } else { scaled(value, ["", "k", "M"]) })
}

/// Formats microseconds in at most five characters: `87us`, `1.5ms`, `12s`.
pub fn latency(us: Option<f64>) -> Cell {
    cell(us, |us| scaled(us, ["us", "ms", "s"]))
}

/// The latencies of applications, and the sources of their reads.
pub fn timing(rates: &Rates) -> impl Iterator<Item = Cell> + use<> {
    let latencies = Timed::ALL.map(|class| latency(rates.latency_us(class)));
    let hits = rates.hit_percent();
    let misses = throughput(hits.map(|_| rates.get(Counter::MissBytes)));
    latencies.into_iter().chain([percent(hits), misses, percent(rates.local_percent())])
}

/// Each unit is a thousand times the one before. The limits allow for rounding.
fn scaled(mut value: f64, units: [&str; 3]) -> String {
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }
    let decimals = usize::from(value < 9.95);
    format!("{value:.decimals$}{}", units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_latencies_fit_five_characters() {
        let rates = [0.0, 0.31, 9.96, 999.4, 999.6, 37_400.0, 1.24e6].map(|n| rate(Some(n)).text);
        assert_eq!(rates, ["0", "0.3", "10", "999", "1.0k", "37k", "1.2M"]);
        let latencies =
            [2.0, 87.0, 999.6, 1540.0, 250e3, 12e6, 3600e6].map(|us| latency(Some(us)).text);
        assert_eq!(latencies, ["2.0us", "87us", "1.0ms", "1.5ms", "250ms", "12s", "3600s"]);
    }
}
