//! Authentication in the simulator. A peer is proven to be the user that it names, and the servers
//! sign and verify capabilities, handles and group permissions as they do with munge.

use std::future::ready;
use std::rc::Rc;

use bb_server::auth::signer::{GroupDatabase, GroupIdFuture, GroupsFuture, SecurityConfig};
use bb_transport::auth::{
    ClusterKey, Exchange, KEY_BYTES, Method, NoAuth, Proven, Received, Step, StepFuture,
};

use super::{Setup, Site};

impl Setup {
    /// The authentication method of a user's process.
    pub(super) fn auth_method(&self, uid: u32) -> Rc<dyn Method> {
        if self.authenticates { Rc::new(User(uid)) } else { NoAuth::shared() }
    }
}

impl Site {
    /// The servers' key and group database.
    pub(super) fn security(&self) -> Option<SecurityConfig> {
        self.key.get().map(|byte| SecurityConfig {
            key: ClusterKey::new([byte; KEY_BYTES]),
            groups: Rc::new(NoGroups),
            admin_group: None,
        })
    }
}

/// Each user has one group, with the same id.
struct User(u32);

impl Method for User {
    fn name(&self) -> &'static str {
        "claim"
    }

    fn initiate(&self) -> Box<dyn Exchange> {
        Box::new(Claim { own: self.0.to_le_bytes().into(), peer: 0 })
    }

    fn respond(&self) -> Box<dyn Exchange> {
        Box::new(Claim { own: Vec::new(), peer: 0 })
    }
}

struct Claim {
    own: Vec<u8>,
    peer: u32,
}

impl Exchange for Claim {
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a> {
        self.peer = received.bytes.try_into().map_or(0, u32::from_le_bytes);
        Box::pin(ready(Ok(Step::Done(std::mem::take(&mut self.own)))))
    }

    fn proven(&self) -> Option<Proven> {
        Some(Proven { uid: self.peer, gid: self.peer })
    }
}

struct NoGroups;

impl GroupDatabase for NoGroups {
    fn groups_of(&self, _uid: u32) -> GroupsFuture {
        Box::pin(ready(Ok(Rc::default())))
    }

    fn id_of(&self, _name: &str) -> GroupIdFuture {
        Box::pin(ready(Ok(None)))
    }
}
