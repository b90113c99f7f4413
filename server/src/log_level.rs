//! Starts the server's log, and changes its level at an administrator's request.

use std::sync::OnceLock;

use bb_proto::log_level::{LEVEL_MAX, SetLogLevel};
use bb_proto::meta::decode;
use bb_proto::{Code, Failure};
use bb_transport::{Incoming, Response};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

use crate::authorize::check_admin;
use crate::context::Shared;
use crate::log_limit::RateLimit;

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Sends the process's log to standard error, with the filter in `BB_LOG`. Call it only once.
pub fn start() {
    let filter = EnvFilter::try_from_env("BB_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let (filter, handle) = reload::Layer::new(filter);
    let output = fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(filter).with(output).with(RateLimit).init();
    FILTER.get_or_init(|| handle);
}

/// Handles `SetLogLevel`.
pub(crate) async fn serve(shared: &Shared, request: &Incoming) -> Result<Response, Failure> {
    let SetLogLevel { level } = decode(&request.body)?;
    if level > LEVEL_MAX {
        return Err(Failure::new(Code::Invalid, format!("{level} is not a log level")));
    }
    check_admin(shared, &request.peer, &format!("set the log level to {level}")).await?;
    let filter = EnvFilter::default().add_directive(bb_runtime::log_level::filter(level).into());
    match FILTER.get().map(|handle| handle.reload(filter)) {
        Some(Ok(())) => Ok(Response::default()),
        _ => Err(Failure::new(Code::Unsupported, "the log of this server cannot be changed")),
    }
}
