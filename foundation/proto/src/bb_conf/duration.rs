//! Durations with units.

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

/// Seconds, or numbers with units from the largest on, such as `1h 30m`. Returns whole milliseconds.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    // jiff reads a comma as a decimal point, so `1,000s` would be one second.
    if text.contains(',') {
        return None;
    }
    let mut text = text.trim().to_ascii_lowercase();
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        text.push('s');
    }
    let span = SpanParser::new().parse_span(&text).ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    u64::try_from(duration.as_millis()).ok().filter(|_| duration.subsec_nanos() % 1_000_000 == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_spellings_are_read() {
        for (text, ms) in [
            ("0", 0),
            ("90", 90_000),
            ("1.2", 1_200),
            ("500ms", 500),
            ("1.5h", 5_400_000),
            (" 1 Hour 30 min ", 5_400_000),
            ("30M", 1_800_000),
            ("2 days", 172_800_000),
            ("2w", 1_209_600_000),
        ] {
            assert_eq!(parse_duration_ms(text), Some(ms), "{text}");
        }
    }

    #[test]
    fn negative_ambiguous_and_inexact_times_are_refused() {
        for text in ["", "-1", "-5m", "1h ago", "1,000s", "1:30", "1h30", "1mo", "1y", "0.5ms"] {
            assert_eq!(parse_duration_ms(text), None, "{text}");
        }
    }
}
