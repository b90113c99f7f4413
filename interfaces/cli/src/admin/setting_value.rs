//! The values of cluster settings: their spellings, and their forms in text and JSON. `set`
//! accepts both forms that `get` prints.

use std::fmt;

use bb_cluster::{Annex, ClusterMap, Setting, SettingValue, Unit};
use bb_erasure::Geometry;
use bb_proto::bb_conf::{parse_duration_ms, parse_size};
use serde_json::json;

/// The value of a setting, with its unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Value {
    Geometry(u32, u32),
    Placement { deterministic: bool },
    Count(u64),
    Millis(u64),
    Percent(u64),
    MibPerSecond(u64),
    Mib(u64),
    Switch(bool),
    Never,
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Geometry(data, parity) => write!(f, "{data}+{parity}"),
            Self::Placement { deterministic: true } => f.write_str("deterministic"),
            Self::Placement { deterministic: false } => f.write_str("least-loaded"),
            Self::Count(count) => write!(f, "{count}"),
            Self::Millis(ms) => {
                let units =
                    [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];
                let unit = units.into_iter().find(|(size, _)| ms > 0 && ms.is_multiple_of(*size));
                let (size, name) = unit.unwrap_or((1000, "s"));
                write!(f, "{}{name}", ms / size)
            }
            Self::Percent(share) => write!(f, "{share}%"),
            Self::MibPerSecond(rate) => write!(f, "{rate}MiB/s"),
            Self::Mib(size) => write!(f, "{size}MiB"),
            Self::Switch(is_on) => f.write_str(if is_on { "on" } else { "off" }),
            Self::Never => f.write_str("never"),
        }
    }
}

impl Value {
    pub fn of(setting: &Setting, map: &ClusterMap, annex: &Annex) -> Self {
        let number = match setting.read(map, annex) {
            SettingValue::Geometry(data, parity) => return Self::Geometry(data, parity),
            SettingValue::Placement(deterministic) => return Self::Placement { deterministic },
            SettingValue::Number(number) => u64::try_from(number),
        };
        number.map_or(Self::Never, |number| match setting.unit {
            Unit::Geometry | Unit::Placement | Unit::Backups | Unit::Count => Self::Count(number),
            Unit::Mib => Self::Mib(number),
            Unit::Millis => Self::Millis(number),
            Unit::Seconds => Self::Millis(number * 1000),
            Unit::Share | Unit::Threshold => Self::Percent(number),
            Unit::Rate => Self::MibPerSecond(number),
            Unit::Switch => Self::Switch(number != 0),
        })
    }

    pub fn json(self) -> serde_json::Value {
        match self {
            Self::Geometry(..) | Self::Placement { .. } => json!(self.to_string()),
            Self::Count(count) => json!(count),
            Self::Millis(ms) if ms.is_multiple_of(1000) => json!(ms / 1000),
            Self::Millis(ms) => json!(ms as f64 / 1000.0),
            Self::Percent(number) | Self::MibPerSecond(number) => json!(number),
            Self::Mib(size) => json!(size << 20),
            Self::Switch(is_on) => json!(is_on),
            Self::Never => json!(-1),
        }
    }
}

/// A parsed value, or a description of the values that are accepted.
pub type Parsed<T> = Result<T, &'static str>;

pub fn parse(unit: Unit, text: &str) -> Parsed<SettingValue> {
    Ok(SettingValue::Number(match unit {
        Unit::Geometry => return geometry(text).map(|(n, k)| SettingValue::Geometry(n, k)),
        Unit::Placement => return placement(text).map(SettingValue::Placement),
        Unit::Backups => backups(text)?.into(),
        Unit::Count => text.trim().parse::<u32>().map_err(|_| "a number")?.into(),
        Unit::Mib => mib(text).ok_or("a size of at least 1 MiB, such as 64MiB")?.into(),
        Unit::Millis => millis(text)?.into(),
        Unit::Seconds => seconds_or_never(text)?.into(),
        Unit::Share => share(text)?.into(),
        Unit::Threshold => threshold(text)?.into(),
        Unit::Rate => rate(text)?.into(),
        Unit::Switch => switch(text)?.into(),
    }))
}

fn geometry(text: &str) -> Parsed<(u32, u32)> {
    let geometry: Geometry = text.parse().map_err(|_| "N+K from 1+0 to 16+4")?;
    let (data, parity) = <(u8, u8)>::from(geometry);
    Ok((data.into(), parity.into()))
}

/// True for deterministic placement. IME calls the other one nondeterministic.
fn placement(text: &str) -> Parsed<bool> {
    match text.trim().to_ascii_lowercase().replace(['_', ' '], "-").as_str() {
        "deterministic" => Ok(true),
        "least-loaded" | "nondeterministic" => Ok(false),
        _ => Err("least-loaded or deterministic"),
    }
}

fn switch(text: &str) -> Parsed<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "enabled" | "1" => Ok(true),
        "off" | "no" | "false" | "disabled" | "0" => Ok(false),
        _ => Err("on or off"),
    }
}

fn backups(text: &str) -> Parsed<u32> {
    text.trim().parse().ok().filter(|count| *count <= 4).ok_or("a number from 0 to 4")
}

fn millis(text: &str) -> Parsed<u32> {
    let ms = parse_duration_ms(text).and_then(|ms| u32::try_from(ms).ok());
    ms.ok_or("a time such as 3, 1.5s or 500ms; a plain number counts seconds")
}

fn is_never(text: &str) -> bool {
    let text = text.trim().to_ascii_lowercase();
    ["never", "off", "no", "none", "false", "disabled"].contains(&text.as_str())
        || text.trim_end_matches('%').parse::<i64>().is_ok_and(|number| number < 0)
}

/// Whole seconds, or -1 for never.
fn seconds_or_never(text: &str) -> Parsed<i32> {
    if is_never(text) {
        return Ok(-1);
    }
    let ms = parse_duration_ms(text).filter(|ms| ms.is_multiple_of(1000));
    ms.and_then(|ms| i32::try_from(ms / 1000).ok())
        .ok_or("a time in whole seconds, such as 90, 10m, 1h30m or 7d, or never; larger units come first, and days have no fraction")
}

fn percent(text: &str) -> Option<u8> {
    let text = text.trim();
    text.strip_suffix('%').unwrap_or(text).trim().parse().ok().filter(|share| *share <= 100)
}

fn share(text: &str) -> Parsed<u32> {
    percent(text).filter(|share| *share > 0).map(u32::from).ok_or("a percentage from 1 to 100")
}

/// A percentage, or -1 for never.
pub fn threshold(text: &str) -> Parsed<i32> {
    let share = if is_never(text) { Some(-1) } else { percent(text).map(i32::from) };
    share.ok_or("a percentage from 0 to 100, or a negative number or never")
}

fn mib(size: &str) -> Option<u32> {
    u32::try_from(parse_size(size).ok()? >> 20).ok().filter(|mib| *mib > 0)
}

/// A number of MiB per second, or a size with a unit, which is rounded down to MiB.
fn rate(text: &str) -> Parsed<u32> {
    let text = text.trim().to_ascii_lowercase();
    let size = text.strip_suffix("/s").unwrap_or(&text);
    let unit = if size.contains(char::is_alphabetic) { "" } else { "MiB" };
    let mib = mib(&format!("{size}{unit}"));
    mib.ok_or("a rate of at least 1 MiB/s, such as 50, 200MB/s or 1.5GiB/s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_fractions_and_sums() {
        for text in ["5400", "90m", "1.5h", "1h30m", " 1 Hour 30 min ", "5400000ms"] {
            assert_eq!(seconds_or_never(text), Ok(5400), "{text}");
        }
        for text in ["never", "OFF", "-1", "-600"] {
            assert_eq!(seconds_or_never(text), Ok(-1), "{text}");
        }
        for text in ["", ".", "m", "1h30", "0.5", "1e3", "1.2.3", "5x", "-5m", "9999w", "1é"] {
            assert!(seconds_or_never(text).is_err(), "{text}");
        }
        assert_eq!((millis("0.13"), millis("500 ms")), (Ok(130), Ok(500)));
    }

    #[test]
    fn rates_shares_and_geometries_are_range_checked() {
        for (text, mib) in [("50", 50), ("1.5GiB/s", 1536), ("200 MB/S", 190), ("1g", 1024)] {
            assert_eq!(rate(text), Ok(mib), "{text}");
        }
        assert!(["0", "5KiB", "-1", "fast", ""].iter().all(|text| rate(text).is_err()));
        assert_eq!((share("20 %"), threshold("0"), threshold("-5")), (Ok(20), Ok(0), Ok(-1)));
        assert!(share("0").is_err() && threshold("101").is_err());
        assert_eq!(geometry(" 8 + 2 "), Ok((8, 2)));
        assert!(["8++2", "0+1", "17+1", "2+5", "8"].iter().all(|text| geometry(text).is_err()));
    }

    bb_fuzz::parser!(
        fuzz_setting_values,
        ["8+2", "1h30m", "1.5GiB", "20%", "40MB/s"],
        |text: text| {
            use Unit::{
                Backups, Count, Geometry, Mib, Millis, Placement, Rate, Seconds, Share, Switch,
                Threshold,
            };
            let all = [
                Geometry, Placement, Backups, Count, Mib, Millis, Seconds, Share, Threshold, Rate,
                Switch,
            ];
            all.map(|unit| parse(unit, text).is_ok()).contains(&true)
        }
    );
}
