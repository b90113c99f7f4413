//! Applies the common options, starts the log and opens the session.

use std::fs::File;

use bb_client::config::{Config, Overrides};
use bb_staging::paths::mounts;
use bb_staging::session::Session;

use super::arguments::Common;
use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::{console, report};

/// Connects, calls `run` and disconnects. Returns the number of failures.
pub fn with_session(name: &'static str, common: &Common, run: impl AsyncFnOnce(&Session)) -> u64 {
    let Ok((connection, failures)) = configure(common).map_err(report::error) else { return 1 };
    let run = async |session: &Session| {
        tracing::info!("{name} is connected to {}", connection.servers.join(", "));
        run(session).await;
        tracing::info!(failures = session.failures(), "{name} has finished");
        session.failures()
    };
    failures + console::run_on(&connection, run)
}

/// Also returns the number of failures that do not prevent the command.
pub fn configure(common: &Common) -> Result<(Connection, u64), CommandError> {
    let invalid = |message: String| CommandError::new(libc::EINVAL, crate::output::line(&message));
    let (mut overrides, level) = (Overrides::new(), common.log_level.map(|l| l.to_string()));
    for (setting, value) in
        [("config_file", &common.config), ("log_file", &common.log_file), ("debug_level", &level)]
    {
        overrides.set(setting, value.as_deref()).map_err(invalid)?;
    }
    let mut config = Config::load(&overrides);
    if !config.is_set("servers")
        && let Some(mount) = mounts::find(&common.paths)
    {
        overrides.set("servers", Some(&mount.servers().join(","))).map_err(invalid)?;
        config = Config::load(&overrides);
    }
    let failures = u64::from(start_log(&config).map_err(report::error).is_err());
    let arguments = ConnectionArgs { servers: Vec::new(), timeout: None, json: false };
    let mut connection = Connection::from_config(&config, &arguments)?;
    connection.settings.has_posix_paths = true;
    Ok((connection, failures))
}

/// Starts the library's log. It goes to standard error if its file cannot be opened.
fn start_log(config: &Config) -> Result<(), CommandError> {
    let mut log = config.valid_settings().log;
    let mut result = Ok(());
    if !log.file.is_empty()
        && let Err(error) = File::options().append(true).create(true).open(&log.file)
    {
        let path = std::mem::take(&mut log.file);
        result = Err(CommandError::from(error).cannot("open the log", path.as_bytes()));
    }
    bb_hosted::log::start(&log);
    result
}
