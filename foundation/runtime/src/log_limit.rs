//! The rate limit for warnings and errors, shared by the server, the client library and the tools.
//!
//! A subscriber calls [`admit`] from its `event_enabled`. In each interval, a call site may log a
//! line [`REPEATS_MAX`] times, and [`LINES_MAX`] different lines. The other events are counted,
//! and the counts are logged when the interval is over. The simulator does not use the limit.

use std::cell::Cell;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use tracing::callsite::Identifier;
use tracing::field::{Field, Value, Visit};
use tracing::{Event, Level, Metadata};

/// The length of an interval. It starts with the first event of a call site.
pub const INTERVAL: Duration = Duration::from_secs(30);
/// How often one line is logged per interval.
pub const REPEATS_MAX: u64 = 3;
/// How many different lines one call site logs per interval. This limits lines that differ only in
/// an id or an offset, and has room for one line about each device of a node.
pub const LINES_MAX: usize = 32;

/// The events of one call site in its current interval.
struct Site {
    metadata: &'static Metadata<'static>,
    began: Instant,
    /// The lines that were logged, with their numbers of events.
    lines: Vec<(String, u64)>,
    /// The number of events with other lines.
    others: u64,
    last_other: String,
}

impl Site {
    fn admit(&mut self, line: String) -> bool {
        if let Some((_, events)) = self.lines.iter_mut().find(|(known, _)| *known == line) {
            *events += 1;
            return *events <= REPEATS_MAX;
        }
        if self.lines.len() < LINES_MAX {
            self.lines.push((line, 1));
            return true;
        }
        self.others += 1;
        self.last_other = line;
        false
    }

    fn summaries(&self) -> impl Iterator<Item = String> {
        let repeated = self.lines.iter().filter(|(_, events)| *events > REPEATS_MAX);
        let others = (self.others > 0).then(|| {
            format!("suppressed {} similar messages; the last: {}", self.others, self.last_other)
        });
        repeated
            .map(|(line, events)| format!("suppressed {} repeats of: {line}", events - REPEATS_MAX))
            .chain(others)
    }

    /// Logs the counts, with the level and target of the call site.
    fn report(&self) {
        let fields = self.metadata.fields();
        let Some(field) = fields.field("message").or_else(|| fields.iter().next()) else { return };
        for summary in self.summaries() {
            let text = tracing::field::display(&summary);
            let values = [(&field, Some(&text as &dyn Value))];
            IS_REPORTING.set(true);
            Event::dispatch(self.metadata, &fields.value_set(&values));
            IS_REPORTING.set(false);
        }
    }
}

#[derive(Default)]
struct Sites(FxHashMap<Identifier, Site>);

impl Sites {
    fn admit(&mut self, metadata: &'static Metadata<'static>, line: String, now: Instant) -> bool {
        let (lines, last_other) = (Vec::new(), String::new());
        let new = Site { metadata, began: now, lines, others: 0, last_other };
        self.0.entry(metadata.callsite()).or_insert(new).admit(line)
    }

    /// Removes the call sites whose interval is over.
    fn take_due(&mut self, now: Instant) -> Vec<Site> {
        let due = self.0.extract_if(|_, site| now.duration_since(site.began) >= INTERVAL);
        due.map(|(_, site)| site).collect()
    }
}

struct Process {
    id: u32,
    sites: Mutex<Sites>,
}

/// Null, or a leaked box.
static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());

thread_local! {
    /// Set while this thread logs a count, which must not be limited itself.
    static IS_REPORTING: Cell<bool> = const { Cell::new(false) };
}

/// Locks the state of this process. A forked child gets new state, because the lock may have been
/// held at the fork, and the counts are the parent's to report.
fn sites() -> MutexGuard<'static, Sites> {
    let id = std::process::id();
    loop {
        let known = PROCESS.load(Ordering::Acquire);
        // SAFETY: the pointer is null, or comes from a box that is never freed.
        if let Some(process) = unsafe { known.as_ref() }.filter(|process| process.id == id) {
            return process.sites.lock().unwrap_or_else(PoisonError::into_inner);
        }
        // A thread that loses this race leaks a few bytes.
        let new = Box::into_raw(Box::new(Process { id, sites: Mutex::default() }));
        let _ = PROCESS.compare_exchange(known, new, Ordering::AcqRel, Ordering::Acquire);
    }
}

#[expect(clippy::disallowed_methods, reason = "the limit applies only to logs of real processes")]
fn now() -> Instant {
    Instant::now()
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let space = if self.0.is_empty() { "" } else { " " };
        // Writing to a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{space}{value:?}"),
            name => write!(self.0, "{space}{name}={value:?}"),
        };
    }
}

/// An event's message and fields as one line.
pub fn line(event: &Event<'_>) -> String {
    let mut line = Line(String::new());
    event.record(&mut line);
    line.0
}

/// Counts an event, and returns false if it must be suppressed. Only warnings and errors are
/// limited. The caller must be the global subscriber, which also receives the counts.
pub fn admit(event: &Event<'_>) -> bool {
    if *event.metadata().level() > Level::WARN || IS_REPORTING.get() {
        return true;
    }
    let (line, now) = (line(event), now());
    let mut sites = sites();
    let due = sites.take_due(now);
    let is_admitted = sites.admit(event.metadata(), line, now);
    drop(sites);
    due.iter().for_each(Site::report);
    is_admitted
}

/// Logs the counts of the intervals that are over. Call it periodically, or the count of a burst
/// appears only with the next warning.
pub fn report_due() {
    if !PROCESS.load(Ordering::Acquire).is_null() {
        let due = sites().take_due(now());
        due.iter().for_each(Site::report);
    }
}

/// Logs all counts. Call it before the process exits.
pub fn report_all() {
    if !PROCESS.load(Ordering::Acquire).is_null() {
        let all = std::mem::take(&mut *sites());
        all.0.values().for_each(Site::report);
    }
}

#[cfg(test)]
mod tests {
    use tracing::callsite::Callsite;
    use tracing::metadata::Kind;

    use super::*;

    macro_rules! site {
        () => {
            tracing::callsite!(name: "event", kind: Kind::EVENT, level: Level::WARN, fields: message)
                .metadata()
        };
    }

    fn summaries(sites: &mut Sites, now: Instant) -> Vec<String> {
        sites.take_due(now).iter().flat_map(Site::summaries).collect()
    }

    #[test]
    fn repeats_are_counted_and_do_not_hide_another_line() {
        let (mut sites, site, start) = (Sites::default(), site!(), now());
        let admitted = (0..1_000).filter(|_| sites.admit(site, "device 1".into(), start));
        assert_eq!(admitted.count(), 3);
        assert!(sites.admit(site, "device 2".into(), start));
        assert!(summaries(&mut sites, start + INTERVAL / 2).is_empty());
        assert_eq!(
            summaries(&mut sites, start + INTERVAL),
            ["suppressed 997 repeats of: device 1"]
        );
        assert!(sites.admit(site, "device 1".into(), start + INTERVAL));
        assert!(summaries(&mut sites, start + INTERVAL * 2).is_empty());
    }

    #[test]
    fn lines_that_all_differ_are_limited_per_call_site() {
        let (mut sites, site, other, start) = (Sites::default(), site!(), site!(), now());
        let admitted = (0..1_000).filter(|at| sites.admit(site, format!("block {at}"), start));
        assert_eq!(admitted.count(), LINES_MAX);
        assert!(sites.admit(other, "block 999".into(), start));
        assert_eq!(
            summaries(&mut sites, start + INTERVAL),
            ["suppressed 968 similar messages; the last: block 999"]
        );
    }
}
