//! Sets up authentication from the `[auth]` table.

use std::path::PathBuf;
use std::rc::Rc;

use bb_context::auth::signer::{Group, SecurityConfig};
use bb_context::auth::unix_groups::OsGroups;
use bb_runtime::Rt;
use bb_transport::auth::{ClusterKey, KeyError, LibMunge, Method, Munge, NoAuth, OwnerKey};
use bb_transport::encryption::Encryption;

use super::DaemonError;
use crate::config::AuthConfig;

/// Makes the process a single-user server if its method is `key`. Call this before any use of the
/// backing file system.
pub fn choose_users(config: &AuthConfig) {
    if config.single_user {
        bb_bfs::posix::serve_single_user();
    }
}

/// The ways forward for a cluster that has run without authentication.
pub(super) const CHOICES: &str = "bb.conf has no `method` under [auth], and servers now \
    authenticate by default. If this cluster has run without authentication, choose one of:\n  \
    (1) Keep it so, which lets anyone act as root: write method = \"none\" under [auth] in the \
    bb.conf of all servers and clients.\n  \
    (2) Secure it: let the jobs end, stop all servers, give each the same cluster key (32 random bytes, mode 0600), \
    run munge on all machines if the servers run as root, and start the servers";

/// Checks that munge works on this machine, if it is the method.
pub(super) fn check_munge(config: &AuthConfig) -> Result<(), DaemonError> {
    if config.munge {
        LibMunge::inline(config.munge_socket.clone()).check()?;
    }
    Ok(())
}

/// Reads the cluster key.
///
/// # Errors
/// The key cannot be used, or the method `none` has no key.
pub fn load_key(config: &AuthConfig) -> Result<ClusterKey, DaemonError> {
    if !config.is_on() {
        return Err(DaemonError::NoKey);
    }
    ClusterKey::load(&config.key).map_err(|error| key_error(config, error))
}

pub(super) fn key_error(config: &AuthConfig, error: KeyError) -> DaemonError {
    match error {
        KeyError::Missing { .. } if config.is_method_implied => {
            DaemonError::NoKeyForDefaultMethod(error)
        }
        error => error.into(),
    }
}

/// The authentication settings of this process. Each reactor builds its own [`Method`] from them.
#[derive(Clone)]
pub(super) struct Auth {
    key: Option<ClusterKey>,
    single_user: bool,
    munge_socket: Option<PathBuf>,
    admin_group: Option<Group>,
    encryption: Encryption,
    trusts_verbs: bool,
}

impl Auth {
    /// Checks that the configured method works on this machine, before anything is served.
    pub fn new(config: &AuthConfig) -> Result<Self, DaemonError> {
        let key = config.is_on().then(|| load_key(config)).transpose()?;
        let (munge_socket, single_user) = (config.munge_socket.clone(), config.single_user);
        check_munge(config)?;
        // A holder of the key is authenticated with the server's own group.
        let own_group = single_user.then(|| Group::Id(rustix::process::getegid().as_raw()));
        let admin_group = own_group.or_else(|| config.admin_group.clone());
        let AuthConfig { encryption, trusts_verbs, .. } = *config;
        Ok(Self { key, single_user, munge_socket, admin_group, encryption, trusts_verbs })
    }

    /// Builds the method for one reactor's connections.
    pub fn method(&self) -> Rc<dyn Method> {
        self.encryption.for_server(self.authentication(), self.key.clone(), self.trusts_verbs)
    }

    fn authentication(&self) -> Rc<dyn Method> {
        let Some(key) = &self.key else { return NoAuth::shared() };
        if self.single_user {
            return OwnerKey::new(key).method();
        }
        let munged = LibMunge::in_threads(self.munge_socket.clone());
        let uid = rustix::process::geteuid().as_raw();
        Rc::new(Munge::server(Rc::new(munged), uid, key.clone()))
    }

    /// The key and group database for authorizing clients, or `None` if authentication is off.
    pub fn secured(&self, rt: &Rt) -> Option<SecurityConfig> {
        let key = self.key.clone()?;
        let admin_group = self.admin_group.clone();
        Some(SecurityConfig { key, groups: Rc::new(OsGroups::new(rt)), admin_group })
    }
}
