//! A listener for a server that cannot serve yet.
//!
//! It refuses each handshake as busy. A caller treats that like a closed port, so it turns to other
//! servers as usual, and finds the reason in [`crate::Caller::connect_error`].

use std::time::Duration;

use bb_proto::{Code, FLAG_ERROR, FLAG_REPLY, Failure, Header, Kind, meta};
use bb_runtime::Rt;
use futures_util::{StreamExt, stream};

use crate::link::{Frame, Limits, Link, LinkError, Listener};

/// Further connections wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 256;
/// How long a peer may take to send its Hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// An accept usually fails for lack of descriptors, so an immediate retry would spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Refuses all connections with the current `reason`, until the future is dropped. Peers are not
/// authenticated, so the reason must hold no secret.
pub async fn refuse_connections(rt: &Rt, listener: Box<dyn Listener>, reason: &dyn Fn() -> String) {
    let links = stream::unfold(listener, |mut listener| async move {
        loop {
            let accepted = listener.accept().await;
            match accepted {
                Ok(link) => return Some((link, listener)),
                Err(error) => tracing::debug!(%error, "cannot accept a connection"),
            }
            rt.sleep(ACCEPT_RETRY_DELAY).await;
        }
    });
    let answer = |mut link: Link| async move {
        // A peer that is silent or gone needs no reason.
        let _ = rt.timeout(HELLO_TIMEOUT, refuse(&mut link, reason)).await;
        link.send.close();
    };
    links.for_each_concurrent(CONNECTIONS_MAX, answer).await;
}

async fn refuse(link: &mut Link, reason: &dyn Fn() -> String) -> Result<(), LinkError> {
    let (hello, _) = link.recv.head(Limits::HANDSHAKE).await?;
    let mut header = Header::request(Kind::Hello, hello.class);
    header.flags = FLAG_REPLY | FLAG_ERROR;
    let body = meta::encode(&Failure::new(Code::Busy, reason()));
    link.send.send(Vec::from_iter(Frame::new(header, body, Vec::new()))).await
}
