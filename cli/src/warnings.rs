//! Prints the client library's warnings about rails on standard error.

use std::fmt;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

struct Line(&'static str);

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        write!(out, "{}: warning: ", self.0)?;
        context.format_fields(out.by_ref(), event)?;
        writeln!(out)
    }
}

/// Installs the printer, unless the process already has a tracing subscriber.
pub fn print_as(program: &'static str) {
    let lines = tracing_subscriber::fmt::layer().event_format(Line(program));
    let rails = Targets::new().with_target(bb_client::RAILS_LOG_TARGET, Level::WARN);
    let rails = rails.with_target("bb_notice", Level::WARN);
    let subscriber = tracing_subscriber::registry().with(lines.with_writer(std::io::stderr));
    let _ = subscriber.with(rails).try_init();
}
