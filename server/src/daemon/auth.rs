//! Sets up authentication from the `[auth]` table.

use std::path::PathBuf;
use std::rc::Rc;

use bb_runtime::Rt;
use bb_transport::auth::{ClusterKey, LibMunge, Method, Munge, NoAuth};

use super::DaemonError;
use crate::auth::signer::{Group, SecurityConfig};
use crate::auth::unix_groups::OsGroups;
use crate::config::AuthConfig;

/// The authentication settings of this process. Each reactor builds its own [`Method`] from them.
#[derive(Clone)]
pub(super) struct Auth {
    key: Option<ClusterKey>,
    munge_socket: Option<PathBuf>,
    admin_group: Option<Group>,
}

impl Auth {
    /// Checks that the configured method works on this machine, before anything is served.
    pub fn new(config: &AuthConfig) -> Result<Self, DaemonError> {
        let (munge_socket, admin_group) = (config.munge_socket.clone(), config.admin_group.clone());
        if !config.munge {
            return Ok(Self { key: None, munge_socket, admin_group });
        }
        let key = Some(ClusterKey::load(&config.key)?);
        LibMunge::inline(munge_socket.clone()).check()?;
        Ok(Self { key, munge_socket, admin_group })
    }

    /// Builds the method for one reactor's connections.
    pub fn method(&self) -> Rc<dyn Method> {
        let Some(key) = &self.key else { return NoAuth::shared() };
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
