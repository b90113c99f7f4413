//! The log level and the `[metrics]` table.

use bb_transport::host_port;
use serde::Deserialize;
use toml::{Spanned, Value};
use tracing_subscriber::EnvFilter;

use super::check::Validator;
use super::values::{optional_flag, scalar_text};

/// The port of the metrics and the status page, unless `listen` names another.
const METRICS_PORT: u16 = 9740;
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// `[metrics]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsConfig {
    /// The address of the HTTP server, `host:port`.
    pub listen: String,
    /// Whether the status page names jobs, users and groups.
    pub show_names: bool,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawMetrics {
    #[serde(deserialize_with = "optional_flag")]
    enabled: Option<bool>,
    listen: Option<Spanned<Value>>,
    #[serde(deserialize_with = "optional_flag")]
    show_names: Option<bool>,
}

impl Validator<'_> {
    /// Returns `None` if the server serves no metrics.
    pub(super) fn metrics(&mut self, raw: &RawMetrics, node_listen: &str) -> Option<MetricsConfig> {
        let listen = match &raw.listen {
            Some(listen) => self.metrics_address(listen, node_listen),
            None => format!("127.0.0.1:{METRICS_PORT}"),
        };
        let show_names = raw.show_names.unwrap_or(false);
        raw.enabled.unwrap_or(raw.listen.is_some()).then_some(MetricsConfig { listen, show_names })
    }

    fn metrics_address(&mut self, raw: &Spanned<Value>, node_listen: &str) -> String {
        let text = scalar_text(raw.get_ref());
        let text = match text.strip_prefix('*').unwrap_or(&text) {
            _ if text.parse::<i64>().is_ok() => format!("127.0.0.1:{text}"),
            "" if !text.is_empty() => "0.0.0.0".to_owned(),
            port if port.starts_with(':') && !port[1..].contains(':') => format!("0.0.0.0{port}"),
            _ => text,
        };
        let is_text = raw.get_ref().is_str() || raw.get_ref().is_integer();
        self.require(raw, is_text, "listen must be an address or a port");
        let parsed = host_port::parse_with_default(&text, METRICS_PORT);
        if let Err(error) = &parsed {
            self.require(raw, !is_text, format!("listen: {error}"));
        }
        let address = parsed.unwrap_or(text);
        let text = "the metrics need another port than `listen` in [node]";
        self.require(raw, address != node_listen, text);
        address
    }

    /// Returns a filter in the syntax of `BB_LOG`.
    pub(super) fn log_level(&mut self, raw: Option<&Spanned<Value>>) -> String {
        let Some(raw) = raw else { return "info".to_owned() };
        let filter = log_filter(&scalar_text(raw.get_ref()));
        let text = "log_level must be error, warn, info, debug or trace, optionally followed by \
                    levels for modules, as in \"info,bb_server::membership=debug\"";
        self.require(raw, filter.is_some(), text);
        filter.unwrap_or_default()
    }
}

/// `EnvFilter` alone would take a misspelt level for a module, and log nothing else.
fn log_filter(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let directive = |part: &str| {
        let (module, level) = part.split_once('=').unwrap_or(("", part));
        let (module, level) = (module.trim(), level.trim());
        let level = if level == "warning" { "warn" } else { level };
        let is_path =
            module.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte));
        let separator = if module.is_empty() { "" } else { "=" };
        (is_path && LEVELS.contains(&level)).then(|| format!("{module}{separator}{level}"))
    };
    let parts = text.split(',').filter(|part| !part.trim().is_empty());
    let mut directives =
        parts.map(directive).collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())?;
    if directives.iter().all(|directive| directive.contains('=')) {
        directives.insert(0, "info".to_owned());
    }
    Some(directives.join(",")).filter(|filter| EnvFilter::try_new(filter).is_ok())
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    fn parse(node: &str, metrics: &str) -> Result<Config, Vec<(usize, String)>> {
        Config::parse(&format!(
            "[node]\nlisten = \"127.0.0.1:7400\"\n{node}\n[log]\npath = \"/l\"\n[[device]]\n\
             path = \"/d\"\n[bfs]\npath = \"/b\"\n[metrics]\n{metrics}\n"
        ))
    }

    #[test]
    fn metrics_are_off_and_on_loopback_unless_configured_otherwise() {
        for (table, listen) in [
            ("", None),
            ("enabled = yes", Some("127.0.0.1:9740")),
            ("listen = 9100", Some("127.0.0.1:9100")),
            ("listen = \"node1\"", Some("node1:9740")),
            ("listen = \":9100\"", Some("0.0.0.0:9100")),
            ("listen = \"*\"", Some("0.0.0.0:9740")),
            ("listen = \"*:9100\"", Some("0.0.0.0:9100")),
            ("listen = \"::\"", Some("[::]:9740")),
            ("enabled = false\nlisten = \"node1\"", None),
        ] {
            let found = parse("", table).unwrap().metrics.map(|metrics| metrics.listen);
            assert_eq!(found.as_deref(), listen, "{table}");
        }
        for value in ["0", "70000", "\"\"", "true", "\"http://node1\"", "\"127.0.0.1:7400\""] {
            let errors = parse("", &format!("listen = {value}")).unwrap_err();
            assert_eq!((errors.len(), errors[0].0), (1, 11), "{value}: {errors:?}");
        }
    }

    #[test]
    fn log_level_is_validated_and_always_has_a_default_level() {
        for (text, filter) in [
            ("Warning", Some("warn")),
            ("debug, bb_transport = OFF,", Some("debug,bb_transport=off")),
            ("bb_server::membership=debug", Some("info,bb_server::membership=debug")),
            ("debgu", None),
            ("2", None),
            ("", None),
            ("info,a b=debug", None),
        ] {
            assert_eq!(log_filter(text).as_deref(), filter, "{text}");
        }
        assert_eq!(parse("log_level = loud", "").unwrap_err()[0].0, 3);
    }
}
