//! Reads the files of the settings `key_file` and `server_key_file`.

use std::ffi::CString;

use bb_transport::auth::{ClientKeys, ClusterKey, KEY_BYTES, Mode, OwnerKey};
use bb_transport::encryption::ServerKey;

use super::{Config, ConfigError, file};
use crate::connection::process::read_file;

/// The file from which a client has its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyFile {
    /// The cluster key, for the method `key` alone.
    Owner(&'static str),
    /// The cluster key, which also identifies servers with the method `munge`.
    Cluster(&'static str),
    /// The servers' public key.
    Server(&'static str),
}

pub(super) fn read_cluster_key(path: &str) -> Result<ClusterKey, ConfigError> {
    let invalid = |text: &str| ConfigError::invalid(format!("key_file: {text}"));
    let name = CString::new(path).map_err(|_| invalid("the path contains a NUL byte"))?;
    let bytes =
        read_file(&name, KEY_BYTES + 1).map_err(|error| ConfigError::system(path, &error))?;
    let wrong = |_| invalid(&format!("{path} is not a key of {KEY_BYTES} bytes"));
    Ok(ClusterKey::new(bytes.try_into().map_err(wrong)?))
}

fn read_server_key(path: &str) -> Result<ServerKey, ConfigError> {
    let invalid = |text: &str| ConfigError::invalid(format!("server_key_file: {path}: {text}"));
    let missing = || invalid("the file does not exist; it holds the output of `bbd public-key`");
    let text = file::text(path)?.ok_or_else(missing)?;
    text.parse::<ServerKey>().map_err(|error| invalid(&error.to_string()))
}

impl KeyFile {
    pub fn read(self) -> Result<ClientKeys, ConfigError> {
        let of = |setting| move |error| ConfigError { setting: Some(setting), ..error };
        match self {
            Self::Owner(path) | Self::Cluster(path) => {
                let key = read_cluster_key(path).map_err(of("key_file"))?;
                let server = matches!(self, Self::Cluster(_)).then(|| ServerKey::of(&key));
                Ok(ClientKeys { owner: Some(OwnerKey::new(&key)), server })
            }
            Self::Server(path) => {
                let key = read_server_key(path).map_err(of("server_key_file"))?;
                Ok(ClientKeys { owner: None, server: Some(key) })
            }
        }
    }
}

impl Config {
    /// Selects the file, and reads it.
    pub(super) fn read_keys(&mut self) -> Result<(), ConfigError> {
        self.key_file = self.select_key_file()?;
        self.keys = self.key_file.map(KeyFile::read).transpose()?.unwrap_or_default();
        Ok(())
    }

    fn select_key_file(&self) -> Result<Option<KeyFile>, ConfigError> {
        let invalid = |setting, text: &str| {
            let error = ConfigError::invalid(format!("{setting}: {text}"));
            Err(ConfigError { setting: Some(setting), ..error })
        };
        // The path is leaked, because the settings that carry it are `Copy`.
        let path = |setting| &*Box::leak(Box::<str>::from(self.text(setting)));
        let mode = self.text("auth").parse().unwrap_or_default();
        if !self.text("key_file").is_empty() {
            return match mode {
                Mode::Munge => invalid("key_file", "the setting conflicts with auth = \"munge\""),
                Mode::Auto => Ok(Some(KeyFile::Cluster(path("key_file")))),
                _ => Ok(Some(KeyFile::Owner(path("key_file")))),
            };
        }
        if mode == Mode::Key {
            return invalid("key_file", "the method \"key\" needs this setting");
        }
        if self.text("server_key_file").is_empty() {
            return Ok(None);
        }
        if mode == Mode::None || self.text("encryption") == "off" {
            let weak = if mode == Mode::None { "auth = \"none\"" } else { "encryption = \"off\"" };
            let key = self.text("server_key_file");
            let text = format!(
                "{key} identifies the servers, which conflicts with {weak}; `bbctl settings` shows \
                 where that is set"
            );
            return invalid("server_key_file", &text);
        }
        Ok(Some(KeyFile::Server(path("server_key_file"))))
    }
}
