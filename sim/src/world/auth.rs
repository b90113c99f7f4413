//! Authentication in the simulator. Every peer is proven to be root without any message, and the
//! servers sign and verify capabilities, handles and group permissions as they do with munge.

use std::future::ready;
use std::rc::Rc;

use bb_server::auth::signer::{GroupDatabase, GroupIdFuture, GroupsFuture, SecurityConfig};
use bb_transport::auth::{
    ClusterKey, Exchange, KEY_BYTES, Method, NoAuth, Proven, Received, Step, StepFuture,
};

use super::Setup;

impl Setup {
    /// The authentication method of every process.
    pub(super) fn auth_method(&self) -> Rc<dyn Method> {
        if self.authenticates { Rc::new(Root) } else { NoAuth::shared() }
    }

    /// The servers' key and group database.
    pub(super) fn security(&self) -> Option<SecurityConfig> {
        self.authenticates.then(|| SecurityConfig {
            key: ClusterKey::new([7; KEY_BYTES]),
            groups: Rc::new(Root),
            admin_group: None,
        })
    }
}

/// A site whose only user is root.
struct Root;

impl Method for Root {
    fn name(&self) -> &'static str {
        "root"
    }

    fn initiate(&self) -> Box<dyn Exchange> {
        Box::new(Self)
    }

    fn respond(&self) -> Box<dyn Exchange> {
        Box::new(Self)
    }
}

impl Exchange for Root {
    fn step<'a>(&'a mut self, _received: Received<'a>) -> StepFuture<'a> {
        Box::pin(ready(Ok(Step::Done(Vec::new()))))
    }

    fn proven(&self) -> Option<Proven> {
        Some(Proven { uid: 0, gid: 0 })
    }
}

impl GroupDatabase for Root {
    fn groups_of(&self, _uid: u32) -> GroupsFuture {
        Box::pin(ready(Ok(Rc::default())))
    }

    fn id_of(&self, _name: &str) -> GroupIdFuture {
        Box::pin(ready(Ok(None)))
    }
}
