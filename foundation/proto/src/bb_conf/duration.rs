//! Durations with units.

/// The units of a duration, largest first: milliseconds, and the spellings.
pub const TIME_UNITS: [(u64, &[&str]); 6] = [
    (604_800_000, &["w", "week", "weeks"]),
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hr", "hour", "hours"]),
    (60_000, &["m", "min", "mins", "minute", "minutes"]),
    (1000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "msec"]),
];

/// Seconds, or a sum of numbers with units such as `1h 30m`. Returns whole milliseconds.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let text = if text.chars().all(is_numeric) { text + "s" } else { text };
    let (mut rest, mut sum) = (text.as_str(), 0_u64);
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (unit_ms, _) = TIME_UNITS.iter().find(|(_, names)| names.contains(&unit.trim()))?;
        let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
        let scale = 10_u64.checked_pow(u32::try_from(decimals.len()).ok()?)?;
        let scaled = format!("{whole}{decimals}").parse::<u64>().ok()?.checked_mul(*unit_ms)?;
        sum = sum.checked_add(scaled.is_multiple_of(scale).then_some(scaled / scale)?)?;
        rest = tail;
    }
    Some(sum)
}
