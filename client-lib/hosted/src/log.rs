//! The client's log. It writes lines to a file or to standard error, and waits for no lock that a
//! fork could leave held.

use std::ffi::CString;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, Once};

use bb_client::config::LogSettings;
use bb_client::{NOTICE_TARGET, log_limit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};

use crate::{log_descriptor, syscalls};

/// The log level, numbered as in IME: 0 trace, 1 debug, 2 info, 3 warning, 4 error, 5 fatal.
static LEVEL: AtomicU8 = AtomicU8::new(3);
static FD: AtomicI32 = AtomicI32::new(libc::STDERR_FILENO);
static LINES: AtomicU64 = AtomicU64::new(0);
static LINES_MAX: AtomicU64 = AtomicU64::new(0);
/// Whether notices go to standard error.
static NOTICES: AtomicBool = AtomicBool::new(true);
static ROTATING: AtomicBool = AtomicBool::new(false);
static PATH: Mutex<Option<CString>> = Mutex::new(None);

/// The target of errors that are logged at every level.
const ERROR_TARGET: &str = "bb_capi::error";

/// The descriptor of the current log destination. A log file whose descriptor the program has taken
/// is opened again. The result is -1 if that is not possible now.
pub fn fd() -> i32 {
    let fd = FD.load(Ordering::Relaxed);
    if log_descriptor::is_usable(fd) {
        return fd;
    }
    let Ok(path) = PATH.try_lock() else { return -1 };
    let Some(Ok(new)) = path.as_deref().map(log_descriptor::open) else { return -1 };
    // SAFETY: the swap removes the only stored copy of the number.
    unsafe { log_descriptor::close(FD.swap(new, Ordering::Relaxed)) };
    new
}

fn number(level: Level) -> u8 {
    match level {
        Level::TRACE => 0,
        Level::DEBUG => 1,
        Level::INFO => 2,
        Level::WARN => 3,
        Level::ERROR => 4,
    }
}

struct Lines;

/// Whether an event goes to the log.
fn is_logged(metadata: &Metadata<'_>) -> bool {
    match metadata.target() {
        ERROR_TARGET => true,
        // Only the setting for notices decides whether they appear on standard error.
        NOTICE_TARGET => fd() != libc::STDERR_FILENO,
        _ => number(*metadata.level()) >= LEVEL.load(Ordering::Relaxed),
    }
}

/// Whether an event goes to standard error, wherever the log is.
fn is_shown(metadata: &Metadata<'_>) -> bool {
    metadata.target() == NOTICE_TARGET && NOTICES.load(Ordering::Relaxed)
}

impl Subscriber for Lines {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        // The level may change at run time.
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_logged(metadata) || is_shown(metadata)
    }

    fn event_enabled(&self, event: &Event<'_>) -> bool {
        log_limit::admit(event)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let line = format_line(event.metadata().level().as_str(), &log_limit::line(event));
        if is_shown(event.metadata()) {
            syscalls::write_all(libc::STDERR_FILENO, line.as_bytes());
        }
        if is_logged(event.metadata()) {
            append(&line);
        }
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Formats a Unix time as RFC 3339 in UTC with milliseconds: `2026-03-01T12:34:56.789Z`.
///
/// This avoids `gmtime_r` and `localtime_r`. They take the C library's time zone lock, which a fork
/// can leave held in the child.
fn rfc3339(seconds: i64, nanoseconds: i64) -> String {
    let (year, month, day) = civil_date(seconds.div_euclid(86_400));
    let of_day = seconds.rem_euclid(86_400);
    let (hour, minute, second) = (of_day / 3_600, of_day / 60 % 60, of_day % 60);
    let milliseconds = nanoseconds / 1_000_000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milliseconds:03}Z")
}

/// Converts days since 1970-01-01 to a Gregorian (year, month, day).
///
/// This is Howard Hinnant's `civil_from_days`. It counts 400-year eras from 0000-03-01, so that a
/// leap day is the last day of its year.
const fn civil_date(days: i64) -> (i64, i64, i64) {
    const DAYS_PER_ERA: i64 = 146_097;
    const DAYS_BEFORE_1970: i64 = 719_468;
    let days = days + DAYS_BEFORE_1970;
    let (era, day_of_era) = (days.div_euclid(DAYS_PER_ERA), days.rem_euclid(DAYS_PER_ERA));
    let leap_days = day_of_era / 1_460 - day_of_era / 36_524 + day_of_era / (DAYS_PER_ERA - 1);
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let year = era * 400 + year_of_era + (months_since_march + 2) / 12;
    (year, (months_since_march + 2) % 12 + 1, day)
}

fn format_line(level: &str, text: &str) -> String {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a writable timespec.
    unsafe { libc::clock_gettime(libc::CLOCK_REALTIME, &raw mut now) };
    let time = rfc3339(now.tv_sec, now.tv_nsec);
    format!("{time} burstbay[{}] {level} {text}\n", std::process::id())
}

fn append(line: &str) {
    syscalls::write_all(fd(), line.as_bytes());
    let lines_max = LINES_MAX.load(Ordering::Relaxed);
    if lines_max > 0 && LINES.fetch_add(1, Ordering::Relaxed) + 1 >= lines_max {
        rotate();
    }
}

/// Renames the log to `FILE.1` and starts a new file. Other threads keep writing meanwhile.
fn rotate() {
    if ROTATING.swap(true, Ordering::AcqRel) {
        return;
    }
    if let Ok(path) = PATH.try_lock()
        && let Some(path) = &*path
        && let Ok(old) = CString::new([path.to_bytes(), b".1"].concat())
        && syscalls::rename(path, &old).is_ok()
        && log_descriptor::reopen(path, FD.load(Ordering::Relaxed)).is_ok()
    {
        LINES.store(0, Ordering::Relaxed);
    }
    ROTATING.store(false, Ordering::Release);
}

extern "C" fn report_suppressed() {
    log_limit::report_all();
}

/// Installs the subscriber, once. It writes to standard error until [`start`] names a file.
pub fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Another subscriber exists only in tests.
        let _ = tracing::subscriber::set_global_default(Lines);
        // SAFETY: the C library runs the function at exit, or before it unloads this library.
        unsafe { libc::atexit(report_suppressed) };
    });
    NOTICES.store(bb_client::notices_enabled(), Ordering::Relaxed);
}

/// Applies the log settings.
pub fn start(settings: &LogSettings) {
    install();
    LEVEL.store(settings.level, Ordering::Relaxed);
    let rotates = settings.level > settings.no_rotation_level;
    LINES_MAX.store(if rotates { settings.lines_max } else { 0 }, Ordering::Relaxed);
    let Ok(mut path) = PATH.try_lock() else { return };
    let wanted = CString::new(settings.file.as_str()).ok().filter(|name| !name.is_empty());
    if *path == wanted {
        return;
    }
    let opened = wanted.as_deref().map(log_descriptor::open);
    let new = match opened {
        None => libc::STDERR_FILENO,
        Some(Ok(fd)) => fd,
        Some(Err(errno)) => {
            let why = std::io::Error::from_raw_os_error(errno.0);
            error(&format!("cannot open log file {}: {why}", settings.file));
            return;
        }
    };
    // SAFETY: the swap removes the only stored copy of the number.
    unsafe { log_descriptor::close(FD.swap(new, Ordering::Relaxed)) };
    LINES.store(0, Ordering::Relaxed);
    *path = wanted;
}

/// Logs an error regardless of the level, for failures that the program cannot otherwise see.
pub fn error(text: &str) {
    install();
    tracing::error!(target: ERROR_TARGET, "{text}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc_3339_utc_with_milliseconds() {
        for (seconds, nanoseconds, expected) in [
            (0, 0, "1970-01-01T00:00:00.000Z"),
            (-1, 0, "1969-12-31T23:59:59.000Z"),
            (951_782_400, 7_000_000, "2000-02-29T00:00:00.007Z"),
            (1_700_000_000, 123_456_789, "2023-11-14T22:13:20.123Z"),
            (1_735_689_599, 999_999_999, "2024-12-31T23:59:59.999Z"),
            (1 << 31, 0, "2038-01-19T03:14:08.000Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(rfc3339(seconds, nanoseconds), expected);
        }
    }

    #[test]
    fn civil_date_matches_the_calendar_for_a_whole_era() {
        let mut days = 0;
        for year in 1970..=2370 {
            let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
            let lengths = [31, 28 + i64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
            for (month, length) in (1..).zip(lengths) {
                for day in 1..=length {
                    assert_eq!(civil_date(days), (year, month, day));
                    days += 1;
                }
            }
        }
    }
}
