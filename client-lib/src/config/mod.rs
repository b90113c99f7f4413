//! The settings of the C library and the tools. In order of precedence they come from the program,
//! the environment, the configuration file, and the defaults.

mod definitions;
mod file;
#[doc(hidden)]
pub mod fuse_conf;
#[doc(hidden)]
pub mod instance;
mod job_size;
mod key_files;
mod keys;
mod network;
mod servers;
mod settings;
mod syntax;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;

use definitions::{DEFINITIONS, Definition, Effect, definition};

pub use bb_transport::host_port::{
    AddressError, parse as parse_address, parse_list as parse_addresses,
};
pub use network::NetworkSettings;
pub use servers::usable_servers;
pub use settings::{LogSettings, Settings};

/// A file with more mistakes is probably not a configuration file.
const WARNINGS_MAX: usize = 20;

/// Why a configuration cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct ConfigError {
    /// Names the file or variable, and the cause.
    pub message: String,
    /// The setting whose value is invalid. `None` if the file as a whole is unusable.
    pub setting: Option<&'static str>,
    /// The errno of the system call that failed, if one did.
    pub cause: Option<i32>,
}

impl ConfigError {
    const fn invalid(message: String) -> Self {
        Self { message, setting: None, cause: None }
    }

    fn system(object: &str, error: &io::Error) -> Self {
        Self { message: format!("{object}: {error}"), setting: None, cause: error.raw_os_error() }
    }

    /// True if the process lacked descriptors or memory. A later attempt may succeed.
    pub fn is_shortage(&self) -> bool {
        matches!(self.cause, Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
    }

    /// The errno of a shortage, and `EINVAL` for any other error.
    pub fn errno(&self) -> i32 {
        self.cause.filter(|_| self.is_shortage()).unwrap_or(libc::EINVAL)
    }
}

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Origin {
    Program,
    Environment(&'static str),
    File { path: String, line: usize },
    Default,
}

#[derive(Clone, Debug)]
struct Value {
    /// The canonical text, or the text as written if it is invalid.
    text: String,
    origin: Origin,
    is_valid: bool,
}

/// One setting of a [`Config`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EffectiveSetting {
    /// Its name in the configuration file.
    pub name: &'static str,
    /// The canonical text, or the text as written if it is among [`Config::errors`].
    pub value: String,
    /// Where the value comes from, such as `default` or `environment BB_SERVERS`.
    pub source: String,
    /// False for a setting of IME that is accepted, but whose feature does not exist.
    pub has_effect: bool,
}

/// Values that a program sets, typically from its command line.
#[derive(Clone, Debug, Default)]
pub struct Overrides(BTreeMap<&'static str, String>);

impl Overrides {
    /// No overrides.
    pub const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Overrides a setting, given its name or that of its environment variable. `None` removes the
    /// override.
    ///
    /// # Errors
    /// A message if the name is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), String> {
        let unknown = || format!("unknown setting '{name}'{}", keys::client_hint(name));
        let definition = definition(name).ok_or_else(unknown)?;
        match value {
            Some(value) => {
                let parsed = definition.canonical(value);
                let text = parsed.map_err(|reason| format!("{name}: '{value}' {reason}"))?;
                self.0.insert(definition.name, text);
            }
            None => drop(self.0.remove(definition.name)),
        }
        Ok(())
    }
}

/// The value and source of every setting, and the mistakes that were found.
#[derive(Clone, Debug, Default)]
pub struct Config {
    values: BTreeMap<&'static str, Value>,
    errors: Vec<ConfigError>,
    warnings: Vec<String>,
    unused_lines: Vec<String>,
    /// The size of the job according to its launcher.
    launched: job_size::JobSize,
    key_file: Option<key_files::KeyFile>,
    keys: bb_transport::auth::ClientKeys,
}

type Environment = BTreeMap<String, String>;

impl Config {
    /// Reads this process's environment and the configuration file. It calls no function of the C
    /// library that a preloaded shim may replace.
    pub fn load(overrides: &Overrides) -> Self {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let environment = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        Self::gather(overrides, &environment.collect(), &file::DEFAULT_PATHS)
    }

    fn gather(overrides: &Overrides, environment: &Environment, default_files: &[&str]) -> Self {
        let launched = job_size::JobSize::from_variables(|name| environment.get(name).cloned());
        let mut config = Self { launched, ..Self::default() };
        let mut contents = file::Contents::default();
        let names_cluster =
            ["servers", "config_file"].iter().any(|it| overrides.0.contains_key(it));
        let mut is_instance = false;
        for definition in DEFINITIONS {
            let variables = match definition.name {
                "instance" if names_cluster => &[],
                _ if is_instance => instance::variables(definition),
                _ => definition.variables,
            };
            let variable = |name: &&'static str| {
                let text = environment.get(*name)?;
                // `BB_SERVERS= program` is the usual way to unset a variable for one command.
                let is_unset = text.trim().is_empty() && !definition.default.is_empty();
                (!is_unset).then(|| (text.clone(), Origin::Environment(name)))
            };
            let (text, origin) = (overrides.0.get(definition.name))
                .map(|text| (text.clone(), Origin::Program))
                .or_else(|| variables.iter().find_map(variable))
                .or_else(|| contents.values.remove(definition.name))
                .unwrap_or_else(|| (definition.default.to_owned(), Origin::Default));
            config.add(definition, text, origin);
            is_instance |= definition.name == "instance" && !config.text("instance").is_empty();
            // The settings that select the file come first.
            if definition.name == "config_file" && config.errors.is_empty() {
                let read = if is_instance {
                    instance::read(config.text("instance"), environment)
                } else {
                    file::read(config.text(definition.name), default_files)
                };
                match read {
                    Ok(read) => contents = read,
                    Err(error) => config.errors.push(error),
                }
            }
        }
        if let Err(error) = config.read_keys() {
            config.errors.push(error);
        }
        let is_set = |name: &str| {
            matches!(config.values[name].origin, Origin::Program | Origin::Environment(_))
        };
        let misspelt = environment.keys().filter_map(|name| keys::variable_warning(name, is_set));
        contents.warnings.extend(misspelt);
        Self { warnings: contents.warnings, unused_lines: contents.unused_lines, ..config }
    }

    fn add(&mut self, definition: &Definition, text: String, origin: Origin) {
        let name = definition.name;
        let source = || match &origin {
            Origin::Environment(variable) => (*variable).to_owned(),
            Origin::File { path, line } => format!("{path}: line {line}: {name}"),
            Origin::Program | Origin::Default => name.to_owned(),
        };
        let invalid =
            |reason| ConfigError::invalid(format!("{}: '{}' {reason}", source(), excerpt(&text)));
        let parsed = definition.canonical(&text).map_err(invalid).and_then(|parsed| {
            if !definition.is_path || parsed.is_empty() {
                return Ok(parsed);
            }
            absolute(&parsed, &origin).map_err(|error| ConfigError::system(&source(), &error))
        });
        let value = match parsed {
            Ok(text) => Value { text, origin, is_valid: true },
            Err(error) => {
                let setting = Some(name).filter(|name| *name != "config_file");
                self.errors.push(ConfigError { setting, ..error });
                Value { text, origin, is_valid: false }
            }
        };
        self.values.insert(name, value);
    }

    /// The canonical text of a setting, or its default if it is invalid.
    fn text(&self, name: &str) -> &str {
        match self.values.get(name).filter(|value| value.is_valid) {
            Some(value) => &value.text,
            None => definition(name).map_or("", |definition| definition.default),
        }
    }

    /// True if the named setting has a valid value from a source other than the defaults.
    pub fn is_set(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value.is_valid && value.origin != Origin::Default)
    }

    /// The name and the text of each setting for which [`Self::is_set`] is true. [`Overrides`]
    /// accepts them.
    pub fn set_values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.keys().filter(|name| self.is_set(name)).map(|name| (*name, self.text(name)))
    }

    /// Invalid values, and the reason why the file could not be used.
    pub fn errors(&self) -> &[ConfigError] {
        &self.errors
    }

    /// Messages about names that seem to be misspelt, and about lines that have no effect.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// A message for each line that is valid for IME and has no effect here. An unchanged ime.conf
    /// has many, so they are not among the warnings that every process of a job prints.
    pub fn unused_lines(&self) -> &[String] {
        &self.unused_lines
    }

    /// The validated settings.
    ///
    /// # Errors
    /// A shortage, or else all of [`Self::errors`] in one message.
    pub fn settings(&self) -> Result<Settings, ConfigError> {
        if let Some(shortage) = self.errors.iter().find(|error| error.is_shortage()) {
            return Err(shortage.clone());
        }
        let Some(first) = self.errors.first() else { return Ok(self.valid_settings()) };
        let messages: Vec<&str> = self.errors.iter().map(|error| &*error.message).collect();
        Err(ConfigError { message: messages.join("; "), ..first.clone() })
    }

    /// Every setting with its value and source, in the order of the manual.
    pub fn effective(&self) -> impl Iterator<Item = EffectiveSetting> {
        DEFINITIONS.iter().filter_map(|definition| {
            let value = self.values.get(definition.name)?;
            let source = match &value.origin {
                Origin::Program => "set by the program".to_owned(),
                Origin::Environment(name) => format!("environment {name}"),
                Origin::File { path, .. } => format!("file {path}"),
                Origin::Default => "default".to_owned(),
            };
            Some(EffectiveSetting {
                name: definition.name,
                value: self.derived_default(definition.name).unwrap_or_else(|| value.text.clone()),
                source,
                has_effect: definition.effect == Effect::Works,
            })
        })
    }

    /// The value of a setting that is not set, if its default depends on other settings.
    fn derived_default(&self, name: &str) -> Option<String> {
        let seconds = |time: std::time::Duration| time.as_secs_f64().to_string();
        match name {
            _ if self.is_set(name) => None,
            "connect_timeout" => Some(seconds(self.network().connect_timeout)),
            "encryption" if self.text("auth") == "none" => Some("preferred".to_owned()),
            "encryption" => Some("required".to_owned()),
            "space_timeout" => Some(seconds(self.valid_settings().command_timeout)),
            _ => None,
        }
    }

    /// Formats one line per setting: `name = value (source; effect)`.
    pub fn show(&self) -> String {
        let mut out = String::new();
        for EffectiveSetting { name, value, source, has_effect } in self.effective() {
            let effect = if has_effect { "" } else { "; has no effect" };
            let _ = writeln!(out, "{name} = {value} ({source}{effect})");
        }
        out
    }
}

/// A relative path starts at the directory of its file, or else at the working directory.
fn absolute(path: &str, origin: &Origin) -> io::Result<String> {
    if path.starts_with('/') {
        return Ok(path.to_owned());
    }
    let base = match origin {
        Origin::File { path, .. } => directory_of(path).to_owned(),
        _ => crate::connection::process::working_directory()?,
    };
    Ok(format!("{}/{}", base.trim_end_matches('/'), path.strip_prefix("./").unwrap_or(path)))
}

/// The directory of an absolute path, without a trailing slash.
fn directory_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// The environment variable of a setting, if it has one.
#[doc(hidden)]
pub fn variable_of(name: &str) -> Option<&'static str> {
    definition(name)?.variables.first().copied()
}

/// Shortens input for a message, and escapes its control characters.
#[doc(hidden)]
pub fn excerpt(text: &str) -> String {
    const CHARACTERS_MAX: usize = 80;
    let escape =
        |c: char| if c.is_control() { c.escape_default().collect() } else { c.to_string() };
    let start: String = text.chars().take(CHARACTERS_MAX).map(escape).collect();
    if text.chars().nth(CHARACTERS_MAX).is_some() { start + "..." } else { start }
}

/// Replaces all but the first warnings about the file `path` with their number.
#[doc(hidden)]
pub fn abridged(path: &str, mut warnings: Vec<String>) -> Vec<String> {
    if warnings.len() > WARNINGS_MAX + 1 {
        let more = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(format!("{path}: {more} more warnings"));
    }
    warnings
}
