//! Calls to a service in the same process. They bypass the network and avoid copying payload if
//! possible.

use std::rc::Rc;

use bb_proto::{Code, Failure, Header};
use bb_runtime::{Buf, BufMut, BufPool, Rt, SLAB_BYTES_MIN};

use crate::client::{Account, ClientConfig, too_long};
use crate::link::Frame;
use crate::{CallError, CallReply, Incoming, Outgoing, Peer, Response, Role, Service};

#[derive(Clone)]
pub(crate) struct LocalService {
    rt: Rt,
    service: Rc<dyn Service>,
    peer: Rc<Peer>,
    account: Account,
    pool: BufPool,
}

impl LocalService {
    pub(crate) fn new(rt: &Rt, service: Rc<dyn Service>, config: &ClientConfig) -> Self {
        let host = config.identity.host.as_ref().into();
        Self {
            rt: rt.clone(),
            service,
            // Network connections never have number 0.
            peer: Rc::new(Peer::new(0, Role::Server, host)),
            account: config.account,
            pool: config.pool.clone(),
        }
    }

    /// Calls the service. As over a network, the request keeps running if its caller stops waiting.
    /// The sink can be dropped then, because only this future writes to it.
    pub(crate) async fn call(self, request: Outgoing) -> Result<CallReply, CallError> {
        let Outgoing { kind, class, target, fence, deadline, body, payload, sink } = request;
        let header = Header {
            fence,
            target,
            deadline_ms: u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX).max(1),
            node: self.account.node,
            uid: self.account.uid,
            job: self.account.job,
            ..Header::request(kind, class)
        };
        let Some(header) =
            Frame::new(header, body.clone(), payload.clone()).map(|frame| *frame.header())
        else {
            return Err(too_long());
        };
        let this = self.clone();
        let work = self.rt.spawn(async move {
            let payload = this.gather(payload).await;
            let peer = this.peer.clone();
            this.service.handle_with_load(Incoming { header, body, payload, peer }).await
        });
        let (outcome, load) = match self.rt.timeout(deadline, work).await {
            Err(_) => return Err(CallError::TimedOut),
            // The domain is being killed.
            Ok(Err(_)) => return Err(CallError::Disconnected { maybe_sent: true }),
            Ok(Ok(done)) => done,
        };
        let Response { body, payload } =
            outcome.map_err(|failure| CallError::Refused(failure, load))?;
        match fill(sink, payload) {
            Ok(payload) => Ok(CallReply { body, payload, vitals: load }),
            Err(failure) => Err(CallError::Refused(failure, load)),
        }
    }

    /// Returns the payload in one aligned buffer that a device can write from. Reuses the caller's
    /// buffer if it already qualifies.
    async fn gather(&self, mut parts: Vec<Buf>) -> Option<Buf> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if len == 0 {
            return None;
        }
        if parts.len() == 1 && parts[0].as_ptr().addr().is_multiple_of(SLAB_BYTES_MIN) {
            return parts.pop();
        }
        let mut whole = self.pool.alloc(len).await;
        copy(&parts, &mut whole);
        Some(whole.freeze())
    }
}

/// Copies a reply's payload into the sink, or returns the reply's own buffer if that avoids the
/// copy.
fn fill(sink: Option<BufMut>, mut parts: Vec<Buf>) -> Result<Option<BufMut>, Failure> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let too_long = || Failure::new(Code::Invalid, "the reply payload exceeds the request's buffer");
    let Some(mut sink) = sink else {
        return if len == 0 { Ok(None) } else { Err(too_long()) };
    };
    if len > sink.len() {
        return Err(too_long());
    }
    sink.set_len(len);
    if parts.len() == 1
        && let Some(only) = parts.pop()
    {
        match only.try_into_mut() {
            Ok(whole) => return Ok(Some(whole)),
            Err(shared) => parts.push(shared),
        }
    }
    copy(&parts, &mut sink);
    Ok(Some(sink))
}

fn copy(parts: &[Buf], into: &mut [u8]) {
    let mut at = 0;
    for part in parts {
        into[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
}
