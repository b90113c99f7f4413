//! The table `[auth]`, and its defaults.

use std::path::{Path, PathBuf};

use bb_context::auth::signer::Group;
use bb_transport::auth::KEY_FILE_NAME;
use bb_transport::encryption::Encryption;
use toml::Spanned;

use super::check::Validator;
use super::raw::RawAuth;
use super::values::scalar_text;

const KEY_DIRECTORY: &str = "/etc/burstbay";

/// `[auth]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// Whether munge authenticates users.
    pub munge: bool,
    /// Whether the method is `key`: the server serves only its own user, and needs no root.
    pub single_user: bool,
    /// Whether `method` is absent, so that the server's user has decided it.
    pub is_method_implied: bool,
    /// Path of the cluster key.
    pub key: PathBuf,
    /// Path of munged's socket, if it differs from Debian's default.
    pub munge_socket: Option<PathBuf>,
    /// With munge, the group whose members may change the cluster, besides root.
    pub admin_group: Option<Group>,
    /// Whether TCP connections are encrypted.
    pub encryption: Encryption,
    /// Whether all verbs rails are marked as trusted.
    pub trusts_verbs: bool,
}

impl AuthConfig {
    /// The warning for authentication method "none".
    pub const NO_AUTH_WARNING: &str = "authentication is off (method \"none\" in [auth]), so clients are trusted: anyone who \
         can connect can act as any user, including root, or as a server";

    /// False if clients are trusted.
    pub const fn is_on(&self) -> bool {
        self.munge || self.single_user
    }
}

impl Validator<'_> {
    /// `is_root` tells whether the server runs as root.
    pub(super) fn auth(&mut self, raw: &RawAuth, is_root: bool) -> AuthConfig {
        let method = match &raw.method {
            Some(written) => {
                let method = written.get_ref().trim().to_ascii_lowercase();
                let text = "method must be \"munge\", \"key\" or \"none\"";
                self.require(written, ["munge", "key", "none"].contains(&method.as_str()), text);
                method
            }
            None if is_root => "munge".to_owned(),
            None => "key".to_owned(),
        };
        let encryption = match &raw.encryption {
            Some(written) => self.encryption(written, &method),
            None if method == "none" => Encryption::Off,
            None => Encryption::Unset,
        };
        // A user cannot create the key in /etc.
        let own_directory = self.directory.filter(|_| raw.method.is_none() && !is_root);
        let key = match &raw.key {
            Some(written) => self.absolute(written),
            None => own_directory.unwrap_or(Path::new(KEY_DIRECTORY)).join(KEY_FILE_NAME),
        };
        AuthConfig {
            encryption,
            trusts_verbs: false,
            munge: method == "munge",
            single_user: method == "key",
            is_method_implied: raw.method.is_none(),
            key,
            munge_socket: raw.munge_socket.as_ref().map(|socket| self.absolute(socket)),
            admin_group: raw.admin_group.as_ref().and_then(|group| self.group(group)),
        }
    }

    fn encryption(&mut self, raw: &Spanned<String>, method: &str) -> Encryption {
        let encryption = Encryption::from_name(raw.get_ref().trim());
        let text = "encryption must be \"required\", \"preferred\" or \"off\"";
        self.require(raw, encryption.is_some(), text);
        let text = "encryption = \"required\" needs authentication; remove method = \"none\"";
        self.require(raw, encryption != Some(Encryption::Required) || method != "none", text);
        encryption.unwrap_or(Encryption::Off)
    }

    /// An empty string means no group, which suits a generated file.
    fn group(&mut self, raw: &Spanned<toml::Value>) -> Option<Group> {
        let text = scalar_text(raw.get_ref());
        if text.is_empty() {
            return None;
        }
        let group = if text.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit()) {
            // The kernel reserves the highest id.
            text.parse().ok().filter(|id| *id != u32::MAX).map(Group::Id)
        } else {
            let is_name = !text.contains(|c: char| c.is_control() || ":,".contains(c));
            (raw.get_ref().is_str() && is_name).then_some(Group::Name(text))
        };
        self.require(raw, group.is_some(), "admin_group must be the name or number of one group");
        group
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, is_root: bool) -> AuthConfig {
        let directory = Some(Path::new("/home/ann"));
        let mut validator = Validator { directory, text, errors: Vec::new() };
        let config = validator.auth(&toml::from_str(text).unwrap(), is_root);
        assert_eq!(validator.errors, []);
        config
    }

    #[test]
    fn empty_table_authenticates_and_encrypts() {
        let root = parse("", true);
        assert!(root.munge && root.encryption.is_required());
        assert_eq!(root.key, Path::new("/etc/burstbay/cluster.key"));
        let user = parse("", false);
        assert!(user.single_user && user.encryption.is_required());
        assert_eq!(user.key, Path::new("/home/ann/cluster.key"));
    }

    #[test]
    fn written_method_holds_for_any_user() {
        for is_root in [true, false] {
            let none = parse("method = 'none'", is_root);
            assert!(!none.is_on() && none.encryption == Encryption::Off);
            let key = parse("method = 'key'", is_root);
            assert!(key.single_user && key.encryption.is_required());
            assert_eq!(key.key, Path::new("/etc/burstbay/cluster.key"));
        }
    }
}
