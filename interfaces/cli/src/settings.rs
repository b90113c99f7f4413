//! `bbctl settings`: the client's settings in this environment. It contacts no server.

use std::io::Write;
use std::process::ExitCode;

use bb_client::config::{Config, EffectiveSetting};
use serde_json::{Value, json};

use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::{output, report};

/// Prints the settings, and then the mistakes in them.
pub fn run(arguments: &ConnectionArgs) -> ExitCode {
    report::status_of(show(arguments))
}

fn show(arguments: &ConnectionArgs) -> Result<(), CommandError> {
    let config = arguments.options(None).load_config()?;
    let text = if arguments.json {
        format!("{}\n", object(&config))
    } else {
        config.show().lines().flat_map(|line| [output::line(line), "\n".to_owned()]).collect()
    };
    std::io::stdout().write_all(text.as_bytes())?;
    config.warnings().iter().chain(config.unused_lines()).for_each(report::warning);
    let settings = config.settings();
    settings.map(drop).map_err(|error| CommandError::new(error.errno(), error.to_string()))
}

fn object(config: &Config) -> Value {
    let describe = |setting: EffectiveSetting| {
        json!({
            "name": setting.name, "value": setting.value, "source": setting.source,
            "has_effect": setting.has_effect,
        })
    };
    json!({ "settings": Vec::from_iter(config.effective().map(describe)) })
}
