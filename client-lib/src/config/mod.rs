//! Settings. In order of precedence they come from `bb_set`, the environment, the configuration
//! file, and the defaults.

mod definitions;
mod file;
mod settings;
mod syntax;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use definitions::{DEFINITIONS, Definition};

pub use definitions::Effect;
pub use settings::{LogSettings, Settings};

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// `bb_set`, typically from a tool's command line.
    Call,
    /// The named environment variable.
    Environment(&'static str),
    /// The named configuration file.
    File(String),
    /// The built-in default.
    Default,
}

/// The value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The unparsed text.
    pub text: String,
    /// Its source.
    pub origin: Origin,
}

/// All settings, by name.
pub type Values = BTreeMap<&'static str, Value>;

/// Values that a program sets, typically from its command line.
#[derive(Clone, Debug, Default)]
pub struct Overrides(BTreeMap<&'static str, String>);

fn definition(name: &str) -> Option<&'static Definition> {
    DEFINITIONS.iter().find(|d| d.name == name || d.variables.contains(&name))
}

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
        let definition = definition(name).ok_or_else(|| format!("unknown setting '{name}'"))?;
        match value {
            Some(value) => {
                (definition.check)(value)
                    .map_err(|reason| format!("{name}: '{value}' {reason}"))?;
                self.0.insert(definition.name, value.to_owned());
            }
            None => {
                self.0.remove(definition.name);
            }
        }
        Ok(())
    }
}

/// Collects the current value of every setting, and an error message for each invalid one.
pub fn gather(
    overrides: &Overrides,
    variable: impl Fn(&str) -> Option<String>,
) -> (Values, Vec<String>) {
    let calls = &overrides.0;
    let mut errors = Vec::new();
    let chosen = calls.get("config_file").cloned().or_else(|| variable("IM_CLIENT_CFG_FILE"));
    let (file_values, path) = match file::read(chosen.as_deref()) {
        Ok(read) => read,
        Err(error) => {
            errors.push(error);
            Default::default()
        }
    };
    let mut values = Values::new();
    for definition in DEFINITIONS {
        let from_environment_variable = |name: &&'static str| Some((*name, variable(name)?));
        let (text, origin) = if let Some(text) = calls.get(definition.name) {
            (text.clone(), Origin::Call)
        } else if let Some((name, text)) =
            definition.variables.iter().find_map(from_environment_variable)
        {
            (text, Origin::Environment(name))
        } else if let Some(text) = file_values.get(definition.name) {
            (text.clone(), Origin::File(path.clone()))
        } else {
            (definition.default.to_owned(), Origin::Default)
        };
        if origin != Origin::Default
            && let Err(reason) = (definition.check)(&text)
        {
            let source = match &origin {
                Origin::Environment(name) => (*name).to_owned(),
                Origin::File(path) => format!("{path}: {}", definition.name),
                _ => definition.name.to_owned(),
            };
            errors.push(format!("{source}: '{text}' {reason}"));
        }
        values.insert(definition.name, Value { text, origin });
    }
    (values, errors)
}

/// Formats one line per setting: `name = value (source; effect)`.
pub fn show(values: &Values) -> String {
    let mut out = String::new();
    for definition in DEFINITIONS {
        let Some(value) = values.get(definition.name) else { continue };
        let origin = match &value.origin {
            Origin::Call => "set by the program".to_owned(),
            Origin::Environment(name) => format!("environment {name}"),
            Origin::File(path) => format!("file {path}"),
            Origin::Default => "default".to_owned(),
        };
        let effect = match definition.effect {
            Effect::Works => "",
            Effect::NotYet => "; not yet in use",
            Effect::None => "; has no effect",
        };
        let _ = writeln!(out, "{} = {} ({origin}{effect})", definition.name, value.text);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gathered(environment: &[(&str, &str)]) -> (Values, Vec<String>) {
        gather(&Overrides::new(), |name| {
            environment.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        })
    }

    /// Writes a configuration file in `directory`, and returns its path.
    fn file(directory: &tempfile::TempDir, name: &str, text: &str) -> String {
        let path = directory.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path.to_str().expect("UTF-8").to_owned()
    }

    #[test]
    fn precedence_is_program_then_environment_then_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for definition in DEFINITIONS.iter().filter(|d| d.name != "config_file") {
            let (from_file, from_environment, from_call) = definition.examples;
            let path = file(
                &directory,
                "client.conf",
                &format!("[client]\n{} = \"{from_file}\"\n", definition.name),
            );
            let ime = file(
                &directory,
                "ime.conf",
                &format!("client {{\n  {}: {from_file};\n}}\n", definition.name),
            );
            for path in [&path, &ime] {
                let mut environment = vec![("IM_CLIENT_CFG_FILE", path.as_str())];
                let (values, errors) = gathered(&environment);
                assert_eq!(errors, Vec::<String>::new(), "{}", definition.name);
                let value = &values[definition.name];
                assert_eq!(value.text, from_file, "{}", definition.name);
                assert_eq!(value.origin, Origin::File(path.clone()));
                for variable in definition.variables {
                    environment.truncate(1);
                    environment.push((variable, from_environment));
                    let (values, errors) = gathered(&environment);
                    assert_eq!(errors, Vec::<String>::new(), "{variable}");
                    assert_eq!(values[definition.name].text, from_environment, "{variable}");
                }
                let mut overrides = Overrides::new();
                overrides.set(definition.name, Some(from_call)).expect("a good value");
                let (values, _) = gather(&overrides, |_| None);
                assert_eq!(values[definition.name].text, from_call);
                assert_eq!(values[definition.name].origin, Origin::Call);
            }
        }
    }

    #[test]
    fn defaults_are_valid() {
        let (values, errors) = gathered(&[]);
        assert!(errors.is_empty(), "{errors:?}");
        Settings::from_values(&values).expect("good");
        for definition in DEFINITIONS.iter().filter(|d| !d.default.is_empty()) {
            (definition.check)(definition.default).expect(definition.name);
        }
    }

    #[test]
    fn invalid_value_error_names_its_variable_or_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = file(&directory, "client.conf", "[client]\ncommand_timeout = \"soon\"\n");
        let (_, errors) = gathered(&[("IM_CLIENT_CFG_FILE", &path), ("IM_CLIENT_PGEOM", "17+9")]);
        let all = errors.join("\n");
        assert!(all.contains("IM_CLIENT_PGEOM: '17+9'"), "{all}");
        assert!(all.contains(&format!("{path}: command_timeout: 'soon'")), "{all}");
        let set = |name, value| Overrides::new().set(name, value);
        assert!(set("pgeom", Some("x")).is_err() && set("no_such", Some("1")).is_err());
    }

    #[test]
    fn missing_explicit_config_file_is_an_error() {
        let (_, errors) = gathered(&[("IM_CLIENT_CFG_FILE", "/nonexistent/ime.conf")]);
        assert!(errors[0].contains("/nonexistent/ime.conf"), "{errors:?}");
    }
}
