//! A client's authentication settings.

use std::path::PathBuf;
use std::rc::Rc;

use super::key::own_uid;
use super::{
    AuthError, Binding, Exchange, LibMunge, Method, Munge, NoAuth, OwnerKey, Proven, Received,
    Step, StepFuture,
};
use crate::encryption::{Encryption, ServerKey};

/// Method name in a Hello that lets the accepting side choose.
pub const AUTO: &str = "auto";

/// The authentication methods that a client accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Mode {
    /// `munge`, and `key` if the client has the key.
    #[default]
    Auto,
    /// Only `munge`.
    Munge,
    /// Only `key`.
    Key,
    /// Like `Auto`, and also a server that does not authenticate.
    None,
}

impl std::str::FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            AUTO => Ok(Self::Auto),
            "munge" => Ok(Self::Munge),
            "key" => Ok(Self::Key),
            "none" => Ok(Self::None),
            _ => Err(format!(
                "unknown authentication method \"{text}\"; use \"auto\", \"munge\", \"key\" or \
                 \"none\""
            )),
        }
    }
}

/// Settings of a client's authentication.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Choice {
    /// The method.
    pub mode: Mode,
    /// Path of munged's socket. Defaults to `BB_MUNGE_SOCKET`, then to libmunge's built-in path.
    pub socket: Option<PathBuf>,
    /// A uid that servers may run as, in addition to root and the client's own.
    pub server_uid: Option<u32>,
}

/// The keys that a client has read from its files.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ClientKeys {
    /// The key for the method `key`.
    pub owner: Option<OwnerKey>,
    /// The key that a server with the method `munge` must have.
    pub server: Option<ServerKey>,
}

impl Choice {
    /// Builds the method for an [`crate::Identity`], with the default encryption and no keys.
    pub fn method(&self) -> Rc<dyn Method> {
        self.method_with(Encryption::Unset, ClientKeys::default())
    }

    /// Builds the method for an [`crate::Identity`].
    pub fn method_with(&self, encryption: Encryption, keys: ClientKeys) -> Rc<dyn Method> {
        let mut methods = Vec::new();
        if self.mode != Mode::Munge {
            methods.extend(keys.owner.map(OwnerKey::method));
        }
        let name = match self.mode {
            Mode::Munge => Munge::METHOD,
            Mode::Auto | Mode::None if keys.owner.is_none() => AUTO,
            Mode::Auto | Mode::None | Mode::Key => OwnerKey::METHOD,
        };
        if self.mode != Mode::Key {
            let munged = Rc::new(LibMunge::inline(self.socket.clone()));
            let mut servers = vec![0, own_uid()];
            servers.extend(self.server_uid);
            methods.push(Rc::new(Munge::client(munged, servers)));
        }
        if self.mode == Mode::None {
            methods.push(NoAuth::shared());
        }
        let encryption = match (self.mode, encryption) {
            (Mode::None, Encryption::Unset) => Encryption::Preferred,
            _ => encryption,
        };
        encryption.for_client(Rc::new(AnyOf { name, methods: methods.into() }), keys.server)
    }
}

/// Uses the method that the server announces, if it is among `methods`.
struct AnyOf {
    name: &'static str,
    methods: Rc<[Rc<dyn Method>]>,
}

impl Method for AnyOf {
    fn name(&self) -> &'static str {
        self.name
    }

    fn accepts(&self, method: &str) -> bool {
        self.methods.iter().any(|own| own.name() == method)
    }

    fn initiate(&self) -> Box<dyn Exchange> {
        let methods = self.methods.clone();
        Box::new(AnyOfExchange { methods, has_greeted: false, chosen: None, binding: None })
    }

    fn respond(&self) -> Box<dyn Exchange> {
        unreachable!("an accepting side has one method")
    }
}

struct AnyOfExchange {
    methods: Rc<[Rc<dyn Method>]>,
    has_greeted: bool,
    chosen: Option<Box<dyn Exchange>>,
    binding: Option<Binding>,
}

impl Exchange for AnyOfExchange {
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a> {
        Box::pin(async move {
            // Every method starts with an empty message.
            if !std::mem::replace(&mut self.has_greeted, true) {
                return Ok(Step::Continue(Vec::new()));
            }
            if let Some(chosen) = &mut self.chosen {
                return chosen.step(received).await;
            }
            let Some(method) = self.methods.iter().find(|own| own.name() == received.method) else {
                return Err(AuthError::Refused("the server's method is not accepted".to_owned()));
            };
            let chosen = self.chosen.insert(method.initiate());
            if let Some(binding) = self.binding {
                chosen.bind(binding);
            }
            chosen.step(Received { bytes: &[], cluster: &[], ..received }).await?;
            chosen.step(received).await
        })
    }

    fn bind(&mut self, binding: Binding) {
        self.binding = Some(binding);
    }

    fn proven(&self) -> Option<Proven> {
        self.chosen.as_ref().and_then(|exchange| exchange.proven())
    }
}
