//! Parses the rates, times and job ids that users type.

use bb_proto::accounting::{JOB_BYTES_MAX, clipped};
use bb_proto::bb_conf::{parse_duration_ms, parse_size};
use bb_proto::qos::UNLIMITED;

const BARE_BYTES_MIN: u64 = 4_096;

fn rate(text: &str, parse: impl Fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    let text = text.trim();
    let (amount, per) = text.split_once('/').unwrap_or((text, "s"));
    match (&*text.to_ascii_lowercase(), &*per.trim().to_ascii_lowercase()) {
        ("none", _) => Ok(0),
        ("unlimited", _) => Ok(UNLIMITED),
        (_, "s" | "sec" | "second") => match parse(amount.trim())? {
            0 => Err("a limit must not be 0; \"none\" clears it".to_owned()),
            rate => Ok(rate),
        },
        _ => Err("a rate is per second".to_owned()),
    }
}

/// Bytes per second, such as 200MiB. "none" is 0.
pub fn byte_rate(text: &str) -> Result<u64, String> {
    if ["Kb", "Mb", "Gb", "Tb"].iter().any(|bits| text.contains(bits)) {
        return Err("rates count bytes, not bits; write a unit such as MB or GiB".to_owned());
    }
    rate(text, parse_size)
}

/// Like [`byte_rate`], for a rate that no server checks.
pub fn plausible_byte_rate(text: &str) -> Result<u64, String> {
    byte_rate(text).and_then(|_| rate(text, plausible_size))
}

/// A size. A small number without a unit is refused, because it hardly means bytes.
fn plausible_size(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        1..BARE_BYTES_MIN if !text.contains(char::is_alphabetic) => {
            Err(format!("give a unit, such as {text}MiB"))
        }
        bytes => Ok(bytes),
    }
}

/// k and M are powers of 1000.
pub fn operation_rate(text: &str) -> Result<u64, String> {
    let expected = "expected a whole number such as 500 or 20k";
    rate(text, |count| parse_size(&format!("{count}B")).map_err(|_| expected.to_owned()))
}

/// A job id, cut to the length that the servers keep.
pub fn parse_job(text: &str) -> Result<String, &'static str> {
    match clipped(text.trim(), JOB_BYTES_MAX) {
        "" => Err("expected a job id"),
        id => Ok(id.to_owned()),
    }
}

/// A bare number is refused, because Slurm reads it as minutes and most programs as seconds.
pub fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let ms = parse_duration_ms(text).filter(|ms| *ms > 0 && text.contains(char::is_alphabetic));
    ms.map(|ms| ms.div_ceil(1000)).ok_or("expected a time with a unit, such as 45s, 90m or 2h30m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_mean_something_else_are_refused() {
        assert!(operation_rate("20.000").is_err());
        assert!(plausible_byte_rate("200").is_err());
        assert_eq!(["200B", "1000000"].map(plausible_byte_rate), [Ok(200), Ok(1_000_000)]);
    }
}
