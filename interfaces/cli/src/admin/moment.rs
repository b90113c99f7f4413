//! Parses a point in time on the command line.

use std::ffi::{CStr, CString};

use bb_proto::bb_conf::parse_duration_ms;

/// The accepted spellings of a date, for strptime(3).
const FORMATS: [&CStr; 3] = [c"%Y-%m-%d %H:%M:%S", c"%Y-%m-%d %H:%M", c"%Y-%m-%d"];

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// Milliseconds before the command started.
    Ago(u64),
    /// Unix time in milliseconds.
    At(u64),
}

impl Moment {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let moment = match text.strip_prefix('@') {
            Some(seconds) => parse_duration_ms(seconds).map(Self::At),
            None => date_ms(text).map(Self::At).or_else(|| {
                parse_duration_ms(text.strip_suffix(" ago").unwrap_or(text)).map(Self::Ago)
            }),
        };
        moment.ok_or_else(|| {
            "expected an age such as 2h, a date such as \"2026-03-01 14:30\", or @UNIX_SECONDS"
                .to_owned()
        })
    }

    pub(super) const fn unix_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::Ago(ms) => now_ms.saturating_sub(ms),
            Self::At(ms) => ms,
        }
    }
}

/// A date in the local time zone, or in UTC if it ends with `Z`.
fn date_ms(text: &str) -> Option<u64> {
    let utc = text.strip_suffix('Z');
    let text = CString::new(utc.unwrap_or(text).replacen('T', " ", 1)).ok()?;
    let mut tm = FORMATS.iter().find_map(|format| {
        // SAFETY: all-zero is a valid `tm`, both strings end with a NUL, and strptime returns null
        // or a pointer into `text`.
        unsafe {
            let mut tm: libc::tm = std::mem::zeroed();
            let rest = libc::strptime(text.as_ptr(), format.as_ptr(), &raw mut tm);
            (!rest.is_null() && *rest == 0).then_some(tm)
        }
    })?;
    let month = tm.tm_mon;
    tm.tm_isdst = -1;
    // SAFETY: the pointer is to a local that outlives the call.
    let seconds = unsafe {
        if utc.is_some() { libc::timegm(&raw mut tm) } else { libc::mktime(&raw mut tm) }
    };
    // Both functions turn February 30 into a day of March.
    u64::try_from(seconds).ok().filter(|_| tm.tm_mon == month)?.checked_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_dates_and_unix_times_parse_and_others_do_not() {
        let at = |text: &str| Moment::parse(text).map(|moment| moment.unix_ms(10_000_000)).ok();
        assert_eq!([at("1h"), at("60 min ago"), at("9w")], [6_400_000, 6_400_000, 0].map(Some));
        let printed = crate::output::time(1_772_375_400_000_000_000);
        for text in ["@1772375400", "2026-03-01T14:30:00Z", "2026-03-01 14:30Z", printed.as_str()] {
            assert_eq!(at(text), Some(1_772_375_400_000), "{text}");
        }
        for text in ["", "@", "soon", "-1h", "2026-02-30", "2026-03-01 25:00", "2026-03-01 x"] {
            assert_eq!(at(text), None, "{text}");
        }
    }

    bb_fuzz::parser!(
        fuzz_moments,
        ["60 min ago", "@1772375400", "2026-03-01 14:30Z"],
        |text: text| Moment::parse(text).map(|it| it.unix_ms(10_000)).is_ok()
    );
}
