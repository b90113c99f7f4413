//! Starts the server's log, and changes its level from the configuration or at an administrator's
//! request.

use std::sync::OnceLock;

use bb_proto::log_level::{LEVEL_MAX, SetLogLevel};
use bb_proto::meta::decode;
use bb_proto::{Code, Failure};
use bb_runtime::journal;
use bb_transport::{Incoming, Response};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use crate::log_limit::RateLimit;
use crate::log_targets::expand;

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Sends the process's log to standard error, with the filter in `BB_LOG`. Call it only once.
pub fn start() {
    let (filter, handle) = reload::Layer::new(from_environment().unwrap_or_else(|| "info".into()));
    // The journal has its own fields for the time and the priority.
    let output = if journal::is_stderr() {
        fmt::layer().without_time().with_level(false).with_writer(Journal).boxed()
    } else {
        fmt::layer().with_writer(std::io::stderr).boxed()
    };
    tracing_subscriber::registry().with(filter).with(output).with(RateLimit).init();
    FILTER.get_or_init(|| handle);
}

struct Journal;

impl MakeWriter<'_> for Journal {
    type Writer = journal::Writer;

    fn make_writer(&self) -> Self::Writer {
        journal::Writer(Level::INFO)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        journal::Writer(*event.level())
    }
}

fn from_environment() -> Option<EnvFilter> {
    EnvFilter::try_new(expand(&std::env::var("BB_LOG").ok()?)).ok()
}

/// Applies the configuration's `log_level`, or else `BB_LOG`. Returns false in the latter case.
pub fn configure(log_level: &str) -> bool {
    let overriding = from_environment();
    let is_applied = overriding.is_none();
    set(overriding.unwrap_or_else(|| expand(log_level).into()));
    is_applied
}

/// Returns false if [`start`] was not called.
fn set(filter: EnvFilter) -> bool {
    FILTER.get().is_some_and(|handle| handle.reload(filter).is_ok())
}

/// Handles `SetLogLevel`.
pub(crate) fn serve(request: &Incoming) -> Result<Response, Failure> {
    let SetLogLevel { level } = decode(&request.body)?;
    if level > LEVEL_MAX {
        return Err(Failure::new(Code::Invalid, format!("{level} is not a log level")));
    }
    let filter = EnvFilter::default().add_directive(bb_runtime::log_level::filter(level).into());
    let refusal = || Failure::new(Code::Unsupported, "the log of this server cannot be changed");
    set(filter).then(Response::default).ok_or_else(refusal)
}
