//! Capability signing and the group database, which a server needs in order to authorize untrusted
//! clients. With authentication "none", neither is used.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use bb_proto::{Capability, Fid, PgId};
use bb_transport::auth::{ClusterKey, SubKey};

/// Groups of a user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UserGroups {
    /// All group ids, including the primary one.
    pub groups: Vec<u32>,
}

/// The result of a group lookup.
pub type GroupsFuture = Pin<Box<dyn Future<Output = Result<Rc<UserGroups>, String>>>>;

/// The result of a lookup of a group's name: its id, or `None` if there is no such group.
pub type GroupIdFuture = Pin<Box<dyn Future<Output = Result<Option<u32>, String>>>>;

/// A Unix group, as the configuration gives it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Group {
    /// By number.
    Id(u32),
    /// By name. It is resolved at each use, so that a server can start while LDAP is down.
    Name(String),
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// The server's source of group memberships. An unknown user has no groups.
pub trait GroupDatabase {
    /// Looks up a user's groups. Fails if the database is unavailable.
    fn groups_of(&self, uid: u32) -> GroupsFuture;

    /// Looks up a group by its name. Fails if the database is unavailable.
    fn id_of(&self, name: &str) -> GroupIdFuture;
}

/// The inputs for authorization with munge.
#[derive(Clone)]
pub struct SecurityConfig {
    /// The cluster's key.
    pub key: ClusterKey,
    /// The group database.
    pub groups: Rc<dyn GroupDatabase>,
    /// The group whose members may change the cluster, besides root.
    pub admin_group: Option<Group>,
}

/// The authorization state of a running server.
pub struct Security {
    signer: Signer,
    admin_group: Option<Group>,
    groups: Rc<dyn GroupDatabase>,
}

impl Security {
    /// Derives the signing keys for `cluster`.
    pub fn new(config: SecurityConfig, cluster: &[u8]) -> Self {
        let SecurityConfig { key, groups, admin_group } = config;
        Self { signer: Signer::new(&key, cluster), admin_group, groups }
    }

    /// The administrators' group, if one is configured.
    pub const fn admin_group(&self) -> Option<&Group> {
        self.admin_group.as_ref()
    }

    /// The signer of capabilities and group permissions.
    pub const fn signer(&self) -> &Signer {
        &self.signer
    }

    /// The group database.
    pub fn groups(&self) -> &dyn GroupDatabase {
        &*self.groups
    }
}

/// Signs the tokens that clients carry between servers. The signature covers the user id, which the
/// verifier takes from the authenticated connection. A stolen token is therefore useless to another
/// user.
#[derive(Clone, Copy, Debug)]
pub struct Signer {
    capability: SubKey,
    group: SubKey,
    handle: SubKey,
}

impl Signer {
    /// Derives the keys from the cluster key.
    pub fn new(key: &ClusterKey, cluster: &[u8]) -> Self {
        let capability = key.sub_key("capability", cluster);
        let handle = key.sub_key("handle", cluster);
        Self { capability, group: key.sub_key("parity group", cluster), handle }
    }

    /// Signs the handle of the file `fid` for `uid`.
    pub fn sign_handle(&self, fid: Fid, uid: u32) -> [u8; 16] {
        self.handle.sign(&handle_message(fid, uid))
    }

    /// Whether `signature` is that of such a handle.
    pub fn verify_handle(&self, fid: Fid, uid: u32, signature: &[u8; 16]) -> bool {
        self.handle.verify(&handle_message(fid, uid), signature)
    }

    /// Signs a capability for `uid`.
    pub fn sign(&self, capability: &Capability, uid: u32) -> [u8; 16] {
        self.capability.sign(&capability_message(capability, uid))
    }

    /// Whether this capability was issued to `uid`.
    pub fn verify(&self, capability: &Capability, uid: u32) -> bool {
        self.capability.verify(&capability_message(capability, uid), &capability.signature)
    }

    /// Signs a permission for `uid` to read the blocks of a group of file `fid`. Devices know
    /// groups but not files, so without it a reader of one file could request the blocks of any
    /// file.
    pub fn sign_group(&self, pg: PgId, fid: Fid, uid: u32) -> [u8; 16] {
        self.group.sign(&group_message(pg, fid, uid))
    }

    /// Whether `signature` is such a permission.
    pub fn verify_group(&self, pg: PgId, fid: Fid, uid: u32, signature: &[u8; 16]) -> bool {
        self.group.verify(&group_message(pg, fid, uid), signature)
    }
}

fn capability_message(capability: &Capability, uid: u32) -> [u8; 32] {
    let mut message = [0; 32];
    message[..8].copy_from_slice(&capability.session.0.to_le_bytes());
    message[8..24].copy_from_slice(&capability.fid.0.to_le_bytes());
    message[24..28].copy_from_slice(&capability.rights.0.to_le_bytes());
    message[28..].copy_from_slice(&uid.to_le_bytes());
    message
}

fn handle_message(fid: Fid, uid: u32) -> [u8; 20] {
    let mut message = [0; 20];
    message[..16].copy_from_slice(&fid.0.to_le_bytes());
    message[16..].copy_from_slice(&uid.to_le_bytes());
    message
}

fn group_message(pg: PgId, fid: Fid, uid: u32) -> [u8; 44] {
    let mut message = [0; 44];
    message[..8].copy_from_slice(&pg.slot.0.to_le_bytes());
    message[8..16].copy_from_slice(&pg.session.0.to_le_bytes());
    message[16..20].copy_from_slice(&pg.sequence.to_le_bytes());
    message[20..24].copy_from_slice(&pg.home.0.to_le_bytes());
    message[24..40].copy_from_slice(&fid.0.to_le_bytes());
    message[40..].copy_from_slice(&uid.to_le_bytes());
    message
}
