//! What a caller has learned about its servers' security, and what it demands from then on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use super::ClientConfig;
use crate::auth::Method;
use crate::handshake::{HandshakeError, Minimum, Negotiated, OTHER_CLUSTER};
use crate::{Address, CallError, Role};

/// Reads a client's keys again. Returns `None` if that fails, or if they have not changed.
pub type RenewAuth = Rc<dyn Fn() -> Option<Rc<dyn Method>>>;

pub(super) struct Trust {
    role: Role,
    method: RefCell<Rc<dyn Method>>,
    renew: Option<RenewAuth>,
    /// At least one server has accepted this caller, so its own set-up is known to work.
    is_accepted: Cell<bool>,
    /// A server has authenticated. All servers of a cluster have one method.
    has_authenticated: Cell<bool>,
    /// The servers that have encrypted. They turn encryption on one at a time.
    encrypting: RefCell<BTreeSet<Address>>,
}

impl Trust {
    pub fn new(config: &ClientConfig) -> Self {
        Self {
            role: config.identity.role,
            method: RefCell::new(config.identity.auth.clone()),
            renew: config.renew_auth.clone(),
            is_accepted: Cell::new(false),
            has_authenticated: Cell::new(false),
            encrypting: RefCell::default(),
        }
    }

    pub fn method(&self) -> Rc<dyn Method> {
        self.method.borrow().clone()
    }

    /// A client never accepts less than it has had.
    pub fn minimum(&self, server: &Address) -> Minimum {
        Minimum {
            is_authenticated: self.has_authenticated.get(),
            is_encrypted: self.encrypting.borrow().contains(server),
        }
    }

    pub fn accepted(&self, server: &Address, agreed: &Negotiated) {
        self.is_accepted.set(true);
        // A server follows its settings alone, so that encryption can be turned off in turn.
        if self.role == Role::Server {
            return;
        }
        if agreed.proven.is_some() {
            self.has_authenticated.set(true);
        }
        if agreed.is_encrypted {
            self.encrypting.borrow_mut().insert(server.clone());
        }
    }

    /// The error for the calls that waited for a failed handshake.
    ///
    /// A new client reports a refusal, because its own set-up is the likely cause. A running client
    /// may hold data that exists nowhere else. It treats the server as unreachable, and retries until
    /// an administrator has corrected the server or finished a change of the key.
    pub fn failed(&self, error: HandshakeError) -> CallError {
        let is_running_client = self.role == Role::Client && self.is_accepted.get();
        match error {
            HandshakeError::Rejected(why) if why == OTHER_CLUSTER || !is_running_client => {
                return CallError::Rejected(why);
            }
            HandshakeError::LocalUnavailable(why) if !self.is_accepted.get() => {
                return CallError::Rejected(why);
            }
            HandshakeError::Rejected(_) => {
                if let Some(method) = self.renew.as_ref().and_then(|renew| renew()) {
                    *self.method.borrow_mut() = method;
                }
            }
            _ => {}
        }
        CallError::Disconnected { maybe_sent: false }
    }
}
