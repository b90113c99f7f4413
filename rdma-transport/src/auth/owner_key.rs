//! Method `key`: both sides prove that they have the cluster key, whose holder owns the cluster.
//!
//! The exchange is that of [`Munge`]. A credential is its payload and a signature of it, and stands
//! for the user and group of the process that verifies it.

use std::future::ready;
use std::rc::Rc;

use super::key::{own_uid, random};
use super::{ClusterKey, Decoded, Method, Munge, MungeError, MungeFuture, Munged, SubKey};

/// The key with which a cluster's owner and its servers authenticate each other.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct OwnerKey(SubKey);

impl OwnerKey {
    /// The method's name in a Hello.
    pub const METHOD: &str = "key";

    /// Derives it from the cluster key. Each signed payload names the cluster.
    pub fn new(key: &ClusterKey) -> Self {
        Self(key.sub_key("owner", &[]))
    }

    /// Builds the method for either side.
    pub fn method(self) -> Rc<dyn Method> {
        Rc::new(Munge::client(Rc::new(self), vec![own_uid()]).named(Self::METHOD))
    }
}

impl Munged for OwnerKey {
    fn encode(&self, mut payload: Vec<u8>) -> MungeFuture<Vec<u8>> {
        payload.extend(self.0.sign(&payload));
        Box::pin(ready(Ok(payload)))
    }

    fn decode(&self, credential: Vec<u8>) -> MungeFuture<Decoded> {
        Box::pin(ready(match credential.split_last_chunk() {
            Some((payload, signature)) if self.0.verify(payload, signature) => Ok(Decoded {
                payload: payload.to_vec(),
                uid: own_uid(),
                gid: rustix::process::getegid().as_raw(),
            }),
            _ => Err(MungeError::Rejected("the key does not belong to this cluster".to_owned())),
        }))
    }

    fn nonce(&self) -> Result<[u8; 32], MungeError> {
        random().map_err(|error| MungeError::Unavailable(format!("cannot draw a nonce: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::Role;
    use crate::auth::{Exchange, Received, Step};

    fn method(byte: u8) -> Rc<dyn Method> {
        OwnerKey::new(&ClusterKey::new([byte; 32])).method()
    }

    fn step(exchange: &mut dyn Exchange, bytes: &[u8]) -> Option<Vec<u8>> {
        let received = Received { bytes, method: "key", cluster: b"uuid", role: Role::Client };
        let (Step::Continue(reply) | Step::Done(reply)) =
            exchange.step(received).now_or_never().unwrap().ok()?;
        Some(reply)
    }

    #[test]
    fn only_a_fresh_proof_of_the_same_key_is_accepted() {
        let (mut client, mut server) = (method(1).initiate(), method(1).respond());
        let challenge = step(&mut *server, &[]).unwrap();
        let proof = step(&mut *client, &challenge).unwrap();
        let foreign = step(&mut *method(2).initiate(), &challenge).unwrap();
        assert_eq!((step(&mut *server, &foreign), server.proven()), (None, None));
        let mut later = method(1).respond();
        step(&mut *later, &[]).unwrap();
        assert_eq!(step(&mut *later, &proof), None, "replayed");
        assert_eq!(step(&mut *client, &proof[32..]), None, "reflected");
        let reply = step(&mut *server, &proof).unwrap();
        assert_eq!(step(&mut *client, &reply), Some(Vec::new()));
        assert_eq!(server.proven().unwrap().uid, own_uid());
        assert!(!method(1).accepts("none") && !method(1).accepts("munge"));
    }
}
