//! Requests to a user's transfer queue.

use std::time::Duration;

use bb_proto::meta::{self, Credentials};
use bb_proto::transfer::{Action, QueueReply, QueueRequest, WAIT_MS_MAX};
use bb_proto::{BODY_BYTES_MAX, Kind, partition_of_user};

use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

impl Client {
    /// Sends a request to the queue of the user `uid`. All actions are idempotent, so the request is
    /// retried across failovers.
    ///
    /// # Errors
    /// [`Error`].
    #[doc(hidden)]
    pub async fn transfer_queue(&self, uid: u32, action: Option<Action>) -> Result<QueueReply> {
        let wait_ms = match &action {
            Some(Action::Query(query)) => query.wait_ms,
            Some(Action::Claim(claim)) => claim.wait_ms,
            _ => 0,
        };
        let local = Credentials { uid, ..Credentials::default() };
        let uid = self.inner.session.identity.credentials(&local).uid;
        let body = meta::encode(&QueueRequest { uid, action });
        if body.len() > BODY_BYTES_MAX as usize {
            let detail = "the description of the transfer is too long".to_owned();
            return Err(Error::Errno { errno: libc::EINVAL, detail });
        }
        let mut request = Request::new(Kind::TransferQueue, body);
        request.server_wait = Duration::from_millis(wait_ms.min(WAIT_MS_MAX).into());
        let rpc = &self.inner.rpc;
        let reply = rpc.call(partition_of_user(uid, rpc.map().partition_count()), &request).await?;
        Ok(meta::decode(&reply.body)?)
    }
}
