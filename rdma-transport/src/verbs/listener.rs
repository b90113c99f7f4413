//! Accepts verbs connections, for this reactor and for others.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::cm::{CmId, ConnectRequest};
use super::queue_pair::Endpoint;
use super::{Verbs, sys};
use crate::Address;
use crate::handover::{ConnectionCount, HandoverReceiver, HandoverSender, HandoverTargets};
use crate::link::{Lane, Link, LinkError, Listener, LocalFuture};

/// Interval between attempts to listen on a rail that is down.
const LISTEN_RETRY: Duration = Duration::from_secs(1);

impl Verbs {
    /// Listens at an address of this machine. `targets` get the connections of their lanes.
    /// If the address has no working adapter, now or later, the listener keeps trying: a server
    /// must start, and keep running, with one rail down.
    ///
    /// # Errors
    /// This machine has no verbs or no such address, the port is in use, or the pool cannot be
    /// registered.
    pub fn listen_and_share(
        &self,
        at: SocketAddr,
        targets: Vec<HandoverSender<ConnectRequest>>,
    ) -> io::Result<Box<dyn Listener>> {
        self.check()?;
        if !crate::rails::is_local_address(at.ip())? {
            return Err(io::Error::other(format!(
                "no network interface has the address {}",
                at.ip()
            )));
        }
        let id = match self.bind(at) {
            Ok(id) => Some(id),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => {
                tracing::warn!(%at, %error, "no active RDMA adapter has this address yet; retrying");
                None
            }
        };
        if let Some(id) = &id {
            // Registering the pool takes long, and a low limit on locked memory must show at start.
            self.adapter(id)?;
        }
        let at = id.as_ref().and_then(CmId::local_address).unwrap_or(at);
        Ok(Box::new(VerbsAcceptor {
            verbs: self.clone(),
            at,
            id,
            targets: HandoverTargets::new(targets),
        }))
    }

    /// The listener of a reactor that takes over connections from the one at `address`.
    pub fn listen_to(
        &self,
        handover: HandoverReceiver<ConnectRequest>,
        address: Address,
    ) -> Box<dyn Listener> {
        Box::new(HandoverListener { verbs: self.clone(), handover, address })
    }

    pub(super) fn bind(&self, at: SocketAddr) -> io::Result<CmId> {
        let id = self.event_channel()?.create_id()?;
        id.listen(at)?;
        id.device()?;
        Ok(id)
    }

    pub(super) fn accept_endpoint(
        &self,
        request: ConnectRequest,
        counted: Option<ConnectionCount>,
    ) -> io::Result<Endpoint> {
        let read_depth = request.read_depth;
        let id = self.event_channel()?.take_over(request)?;
        Endpoint::accept(self.adapter(&id)?, id, read_depth, counted)
    }

    fn accept(
        &self,
        request: ConnectRequest,
        counted: Option<ConnectionCount>,
    ) -> Result<Link, LinkError> {
        Ok(self.accept_endpoint(request, counted)?.into_link(&self.inner.rt))
    }
}

struct VerbsAcceptor {
    verbs: Verbs,
    at: SocketAddr,
    /// `None` while the rail is down.
    id: Option<CmId>,
    targets: HandoverTargets<ConnectRequest>,
}

impl VerbsAcceptor {
    async fn next_request(&mut self) -> ConnectRequest {
        loop {
            let Some(id) = &self.id else {
                self.verbs.inner.rt.sleep(LISTEN_RETRY).await;
                self.id = self.verbs.bind(self.at).ok();
                if self.id.is_some() {
                    tracing::info!(at = %self.at, "listening on a verbs rail that was down");
                }
                continue;
            };
            match id.expect(sys::RDMA_CM_EVENT_CONNECT_REQUEST).await.map(|event| event.request) {
                Ok(Some(request)) if request.lane.is_some() => return request,
                Ok(_) => tracing::debug!("rejected an RDMA connection of another protocol"),
                Err(error) => {
                    tracing::warn!(at = %self.at, %error, "a verbs rail is down; retrying");
                    self.id = None;
                }
            }
        }
    }
}

impl Listener for VerbsAcceptor {
    fn accept(&mut self) -> LocalFuture<'_, Result<Link, LinkError>> {
        Box::pin(async move {
            loop {
                let request = self.next_request().await;
                let lane = request.lane.unwrap_or(Lane::Bulk);
                if let Err(request) = self.targets.dispatch(lane, request) {
                    return self.verbs.accept(request, None);
                }
            }
        })
    }

    fn address(&self) -> Address {
        Address(self.at.to_string().into())
    }
}

struct HandoverListener {
    verbs: Verbs,
    handover: HandoverReceiver<ConnectRequest>,
    address: Address,
}

impl Listener for HandoverListener {
    fn accept(&mut self) -> LocalFuture<'_, Result<Link, LinkError>> {
        Box::pin(async move {
            let (request, counted) = self.handover.next().await;
            self.verbs.accept(request, Some(counted))
        })
    }

    fn address(&self) -> Address {
        self.address.clone()
    }
}
