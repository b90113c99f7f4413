//! Finds the settings of an ad hoc instance.

use super::definitions::Definition;
use super::file::{self, Contents};
use super::{ConfigError, Environment};

/// The clients' configuration in an instance's directory. It appears when the instance is ready.
pub const CLIENT_FILE: &str = "client.conf";
/// Replaces `BB_FUSE_MOUNT` for an instance, which must not hide the site's mount by accident.
pub const MOUNT_VARIABLE: &str = "BB_INSTANCE_MOUNT";
const NAME_BYTES_MAX: usize = 128;

/// The settings that describe a site's cluster. Their variables do not apply to an instance.
const OF_CLUSTER: [&str; 10] = [
    "config_file",
    "servers",
    "mount_point",
    "auth",
    "key_file",
    "server_key_file",
    "slice",
    "net_if",
    "pgeom",
    "data_placement_type",
];

/// Checks the name of an instance.
///
/// # Errors
/// The end of a sentence that starts with the name.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    let starts_well = text.starts_with(|first: char| first.is_ascii_alphanumeric());
    if is_plain && starts_well && text.len() <= NAME_BYTES_MAX {
        return Ok(text.to_owned());
    }
    Err(format!(
        "is not a name: use up to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-', and begin \
         with a letter or digit"
    ))
}

/// The directory of this user's instances.
///
/// # Errors
/// A message if the environment names no absolute path.
pub fn home() -> Result<String, String> {
    home_in(|name| std::env::var(name).ok())
}

fn home_in(variable: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let given = variable("BB_INSTANCE_HOME").filter(|path| !path.is_empty());
    let home = given.or_else(|| Some(variable("HOME")? + "/.local/state/burstbay"));
    home.filter(|path| path.starts_with('/'))
        .ok_or_else(|| "set BB_INSTANCE_HOME or HOME to an absolute path".to_owned())
}

/// The variables of a setting that apply to an instance.
pub(super) fn variables(definition: &Definition) -> &'static [&'static str] {
    match definition.name {
        "fuse_mount_point" => &[MOUNT_VARIABLE],
        name if OF_CLUSTER.contains(&name) => &[],
        _ => definition.variables,
    }
}

/// Reads the settings of the instance with this name or directory.
pub(super) fn read(instance: &str, environment: &Environment) -> Result<Contents, ConfigError> {
    let read = || {
        let path = if instance.starts_with('/') {
            format!("{instance}/{CLIENT_FILE}")
        } else {
            let home = home_in(|name| environment.get(name).cloned());
            format!("{}/{instance}/{CLIENT_FILE}", home.map_err(ConfigError::invalid)?)
        };
        let missing = format!("instance {instance} is not running; see `bbctl adhoc list`");
        file::contents(&path, &file::text(&path)?.ok_or(ConfigError::invalid(missing))?)
    };
    read().map_err(|error| ConfigError { setting: Some("instance"), ..error })
}
