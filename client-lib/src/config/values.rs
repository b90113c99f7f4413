//! The spellings of values. Each parser returns the canonical text of a value, or the end of a
//! sentence that starts with the value and says what is wrong with it.

use std::ops::RangeInclusive;

use bb_erasure::Geometry;
use bb_proto::bb_conf::{parse_duration_ms, parse_size};
use bb_transport::host_port;

use crate::{Consistency, InterfaceName};

/// The canonical text, or the reason for rejecting a value.
pub type Parsed = Result<String, String>;

pub fn any(text: &str) -> Parsed {
    Ok(text.to_owned())
}

fn number_in(text: &str, range: RangeInclusive<u64>, reason: &str) -> Parsed {
    let number = text.trim().parse().ok().filter(|number| range.contains(number));
    number.map(|number| number.to_string()).ok_or_else(|| reason.to_owned())
}

fn position(text: &str, words: &[&str]) -> Option<usize> {
    words.iter().position(|word| word.eq_ignore_ascii_case(text))
}

fn one_of<const N: usize>(text: &str, words: [&str; N]) -> Parsed {
    let word = position(text, &words).map(|at| words[at].to_owned());
    word.ok_or_else(|| format!("is neither {}", words.join(" nor ")))
}

pub fn integer(text: &str) -> Parsed {
    number_in(text, 0..=u64::MAX, "is not a non-negative integer")
}

pub fn count(text: &str) -> Parsed {
    number_in(text, 1..=100_000_000, "is not a number from 1 to 100000000")
}

pub fn traffic_class(text: &str) -> Parsed {
    if text.eq_ignore_ascii_case("auto") {
        return any("auto");
    }
    number_in(text, 0..=255, "is not auto or a number from 0 to 255")
}

pub fn ack_timeout(text: &str) -> Parsed {
    number_in(text, 8..=24, "is not an exponent from 8 to 24")
}

pub fn helper_threads(text: &str) -> Parsed {
    if text.eq_ignore_ascii_case("auto") {
        return any("auto");
    }
    number_in(text, 0..=64, "is not auto or a number from 0 to 64")
}

pub fn timeout(text: &str) -> Parsed {
    let is_valid = |text: &String| text.parse::<f64>().is_ok_and(|s| (0.1..=3600.0).contains(&s));
    seconds(text).ok().filter(is_valid).ok_or_else(|| "is not a time from 100ms to 1h".to_owned())
}

pub fn flag(text: &str) -> Parsed {
    let at = position(text, &["0", "1", "false", "true", "no", "yes", "off", "on"]);
    let flag = at.map(|at| (at % 2).to_string());
    flag.ok_or_else(|| "is not 1, true, yes or on, nor 0, false, no or off".to_owned())
}

pub fn seconds(text: &str) -> Parsed {
    let is_valid = |seconds: &f64| (0.0..1e9).contains(seconds);
    if text.parse().is_ok_and(|seconds| is_valid(&seconds)) {
        return any(text);
    }
    let seconds = parse_duration_ms(text).map(|ms| ms as f64 / 1000.0).filter(is_valid);
    let reason =
        "is not a number of seconds, or a time such as 500ms or 1h30m, with larger units first";
    seconds.map(|seconds| seconds.to_string()).ok_or_else(|| reason.to_owned())
}

pub fn whole_seconds(text: &str) -> Parsed {
    // "1.000" may have a thousands separator.
    let has_unit = text.contains(char::is_alphabetic);
    match parse_duration_ms(text).filter(|ms| has_unit && ms.is_multiple_of(1000)) {
        Some(ms) => Ok((ms / 1000).to_string()),
        None => number_in(text, 0..=u64::MAX, "is not a time in whole seconds, such as 90 or 30m"),
    }
}

pub fn percent(text: &str) -> Parsed {
    let number = text.strip_suffix('%').unwrap_or(text);
    number_in(number, 0..=100, "is not a percentage from 0 to 100")
}

pub fn uid(text: &str) -> Parsed {
    number_in(text, 0..=u64::from(u32::MAX - 1), "is not a numeric user id")
}

pub fn slice(text: &str) -> Parsed {
    bb_cluster::parse_slice(text)
        .map(|_| text.to_owned())
        .map_err(|rule| format!("is invalid: {rule}"))
}

/// A number of MiB, or a size with a unit, which is rounded down to MiB.
pub fn buffers(text: &str) -> Parsed {
    // A number without a unit counts MiB.
    let bytes = parse_size(text).ok().filter(|_| text.contains(char::is_alphabetic));
    // IME's manual gives the minimum as 32MB.
    let bytes = bytes.map(|bytes| if bytes < 32_000_000 { bytes } else { bytes.max(32 << 20) });
    let mib = bytes.map_or_else(|| text.to_owned(), |bytes| (bytes >> 20).to_string());
    number_in(&mib, 32..=8_192, "is not a number of MiB from 32 to 8192, or a size such as 1.5GiB")
}

/// Like [`buffers`], for a cache that 0 turns off.
pub fn cache_size(text: &str) -> Parsed {
    let bytes = parse_size(text).ok().filter(|_| text.contains(char::is_alphabetic));
    let mib = bytes.map_or_else(|| text.to_owned(), |bytes| (bytes >> 20).to_string());
    number_in(&mib, 0..=1 << 20, "is not a number of MiB up to 1048576, or a size such as 1.5GiB")
}

pub fn level(text: &str) -> Parsed {
    match position(text, &["trace", "debug", "info", "warning", "error", "fatal"]) {
        Some(level) => Ok(level.to_string()),
        None => number_in(text, 0..=5, "is not a level from 0 (trace) to 5 (fatal)"),
    }
}

/// A path, which may be relative.
pub fn path(text: &str) -> Parsed {
    if text.starts_with(['~', '$']) {
        return Err("is not expanded as in a shell; write the path in full".to_owned());
    }
    if text.starts_with(['"', '\'']) {
        return Err("has a quotation mark that does not enclose the whole path".to_owned());
    }
    any(text)
}

/// The name of an ad hoc instance, or the absolute path of its directory.
pub fn instance(text: &str) -> Parsed {
    if text.starts_with('/') { any(text) } else { super::instance::parse_name(text) }
}

pub fn geometry(text: &str) -> Parsed {
    let geometry = text.parse::<Geometry>().ok().map(|geometry| geometry.to_string());
    geometry.ok_or_else(|| "is not a geometry N+K from 1+0 to 16+4".to_owned())
}

pub fn placement(text: &str) -> Parsed {
    one_of(text, ["DETERMINISTIC", "NONDETERMINISTIC", "LOCAL"])
}

pub fn stack(text: &str) -> Parsed {
    one_of(text, ["CCI", "OFI"])
}

pub fn authentication(text: &str) -> Parsed {
    one_of(text, ["auto", "munge", "key", "none"])
}

pub fn encryption(text: &str) -> Parsed {
    one_of(text, bb_transport::encryption::Encryption::NAMES)
}

pub fn consistency(text: &str) -> Parsed {
    Ok(text.parse::<Consistency>()?.name().to_owned())
}

pub fn servers(text: &str) -> Parsed {
    let list = host_port::parse_list(text).map(|list| list.join(","));
    list.map_err(|error| format!("is not a list of servers: {error}"))
}

/// A list of interfaces in IME's syntax, such as `ib0-verbs,ib1-verbs`.
pub fn interfaces(text: &str) -> Parsed {
    match InterfaceName::parse_list(text) {
        Ok(_) => any(text),
        Err(_) => Err("is not DEVICE-PROTOCOL,... with the protocols verbs and tcp".to_owned()),
    }
}

pub fn minimum_maximum(text: &str) -> Parsed {
    let numbers = || text.split([',', ':', '-', ' ']).filter(|part| !part.is_empty());
    if numbers().all(|part| part.parse::<u64>().is_ok()) && numbers().count() <= 2 {
        any(text)
    } else {
        Err("is not a number or a MIN,MAX pair".to_owned())
    }
}
