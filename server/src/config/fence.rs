//! `[fence]`: the command that powers a frozen host off.

use std::time::Duration;

use bb_proto::bb_conf::parse_duration_ms;
use serde::Deserialize;
use toml::{Spanned, Value};

use super::check::Validator;
use super::values::scalar_text;

/// Long enough for an isolated server to fence itself. With the failover and a command of a few
/// seconds, service still resumes within 30 s.
const DELAY: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(60);
const PLACEHOLDERS: [&str; 2] = ["{node}", "{host}"];

/// `[fence]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceConfig {
    /// The program's absolute path, and its arguments with their placeholders.
    pub command: Vec<String>,
    /// How long a process that is marked down may keep its lock.
    pub delay: Duration,
    /// The command is killed after this time.
    pub timeout: Duration,
}

impl FenceConfig {
    /// The command for the node that listens at `address`.
    ///
    /// # Errors
    /// The address, which another server has chosen, could be mistaken for an option or for code.
    pub fn command_for(&self, node: u32, address: &str) -> Result<Vec<String>, String> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".:-_%".contains(c);
        if host.is_empty() || host.starts_with(['-', '.']) || !host.chars().all(is_plain) {
            return Err(format!("the node's address {address:?} has no valid host"));
        }
        let fill =
            |word: &String| word.replace("{node}", &node.to_string()).replace("{host}", host);
        Ok(self.command.iter().map(fill).collect())
    }
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawFence {
    command: Option<Spanned<Value>>,
    delay: Option<Spanned<Value>>,
    timeout: Option<Spanned<Value>>,
}

impl Validator<'_> {
    /// Returns `None` if there is no fence command.
    pub(super) fn fence(&mut self, raw: &RawFence) -> Option<FenceConfig> {
        let delay = self.fence_time(raw.delay.as_ref()).unwrap_or(DELAY);
        let timeout = self.fence_time(raw.timeout.as_ref()).unwrap_or(TIMEOUT);
        let value = raw.command.as_ref()?;
        let command = words(value.get_ref()).map_err(|why| self.require(value, false, why)).ok()?;
        (!command.is_empty()).then_some(FenceConfig { command, delay, timeout })
    }

    fn fence_time(&mut self, raw: Option<&Spanned<Value>>) -> Option<Duration> {
        let raw = raw?;
        let ms = parse_duration_ms(&scalar_text(raw.get_ref()));
        let ms = ms.filter(|ms| (1_000..=3_600_000).contains(ms));
        self.require(raw, ms.is_some(), "the time must be from 1s to 1h, such as \"30s\"");
        ms.map(Duration::from_millis)
    }
}

fn words(value: &Value) -> Result<Vec<String>, &'static str> {
    let words: Option<Vec<String>> = match value {
        Value::String(line) => shlex::split(line),
        Value::Array(items) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        _ => None,
    };
    let words = words.filter(|words| words.iter().all(|word| !word.contains('\0')));
    let words =
        words.ok_or("command must be a list of strings, such as [\"/sbin/off\", \"{host}\"]")?;
    let Some((program, arguments)) = words.split_first() else { return Ok(words) };
    let text = arguments.join(" ");
    let rest = PLACEHOLDERS.iter().fold(text.clone(), |rest, name| rest.replace(name, ""));
    if !program.starts_with('/') || program.contains('{') {
        Err("command must start with the absolute path of a program")
    } else if rest.contains(['{', '}']) {
        Err("the placeholders of command are {node} and {host}")
    } else if rest == text {
        Err("an argument of command must name the target with {node} or {host}")
    } else if arguments.iter().any(|word| ["|", "||", "&&", ";", ">", "<"].contains(&&**word)) {
        Err("no shell runs command; put pipes and redirections into a script")
    } else {
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn parse(keys: &str) -> Result<Option<FenceConfig>, String> {
        let text = format!(
            "[node]\nlisten = '127.0.0.1:1'\nwitness = true\n[log]\npath = '/l'\nsize = '64MiB'\n\
             [bfs]\npath = '/b'\n[cluster]\njoin = ['127.0.0.1:2']\n[fence]\n{keys}"
        );
        Config::parse(&text).map(|config| config.fence).map_err(|errors| errors[0].1.clone())
    }

    #[test]
    fn fence_command_is_off_by_default_and_validated() {
        assert_eq!((parse(""), parse("command = []")), (Ok(None), Ok(None)));
        for (keys, error) in [
            ("command = 'off {host}'", "absolute path"),
            ("command = '/off'", "must name the target"),
            ("command = '/off {node} {name}'", "placeholders"),
            ("command = '/off {node} && /on'", "no shell"),
            ("command = ['/off', 1]", "list of strings"),
            ("timeout = 0", "from 1s to 1h"),
        ] {
            assert!(parse(keys).is_err_and(|text| text.contains(error)), "{keys}");
        }
    }

    #[test]
    fn fence_command_gets_only_plain_hosts() {
        let fence = parse("command = \"/off '{node} x' {host}-bmc\"").unwrap().unwrap();
        assert_eq!(fence.command_for(4, "bb4:7400").unwrap(), ["/off", "4 x", "bb4-bmc"]);
        assert_eq!(fence.command_for(4, "[::1]:7400").unwrap()[2], "::1-bmc");
        for address in ["-a:1", "a b:1", "$(a):1", "a/b:1", ":1"] {
            assert!(fence.command_for(4, address).is_err(), "{address}");
        }
    }
}
