//! The listeners of a server: its main address and its rails.

use std::net::SocketAddr;
use std::rc::Rc;

use bb_proto::{Rail, RailProtocol};
use bb_runtime::Rt;
use bb_runtime::uring::Uring;
use bb_transport::link::{LinkError, Listener, Network};
use bb_transport::{Address, Server, Service, SystemNetwork, Tcp};

use super::DaemonError;
use super::reactors::{ConnectionSenders, ReactorSettings, SecondaryReactors};

/// The networks of the first reactor.
pub(super) struct Listeners<'a> {
    pub rt: &'a Rt,
    pub uring: &'a Uring,
    pub network: &'a SystemNetwork,
    pub rails: &'a [Rail],
}

impl Listeners<'_> {
    /// Opens and closes each rail. A mistake then shows before the log is replayed, and the slow
    /// registration of the buffers with each adapter is over before the node holds a lease.
    pub async fn check_rails(&self) -> Result<(), DaemonError> {
        for rail in self.rails {
            self.open(&rail.address, rail.protocol(), &ConnectionSenders::default()).await?;
        }
        Ok(())
    }

    /// Serves `service` on the main address and all rails, with the number of reactors in
    /// `settings`.
    pub async fn serve(
        &self,
        service: Rc<dyn Service>,
        settings: &ReactorSettings,
    ) -> Result<(Server, Option<SecondaryReactors>), DaemonError> {
        let started =
            (settings.reactors > 1).then(|| SecondaryReactors::start(self.rt, &service, settings));
        let (others, takers) = started.transpose()?.unzip();
        let takers = takers.unwrap_or_default();
        let main = self.open(&settings.address, RailProtocol::Tcp, &takers).await?;
        let server = Server::start(self.rt, main, service, settings.server(0));
        for rail in self.rails {
            server.add_listener(self.open(&rail.address, rail.protocol(), &takers).await?);
            tracing::info!(%rail, "added a rail");
        }
        Ok((server, others))
    }

    async fn open(
        &self,
        address: &str,
        protocol: RailProtocol,
        takers: &ConnectionSenders,
    ) -> Result<Box<dyn Listener>, DaemonError> {
        let at = Address::from(address);
        let opened = match protocol {
            RailProtocol::Tcp if takers.tcp.is_empty() => self.network.listen(&at).await,
            RailProtocol::Tcp => {
                Tcp::listen_and_share(self.rt, self.uring, &at, takers.tcp.clone()).await
            }
            RailProtocol::Verbs => (address.parse::<SocketAddr>().map_err(std::io::Error::other))
                .and_then(|at| self.network.verbs().listen_and_share(at, takers.verbs.clone()))
                .map_err(LinkError::from),
        };
        opened.map_err(|error| {
            let kind = if protocol == RailProtocol::Verbs { " (verbs)" } else { "" };
            let errno = match &error {
                LinkError::Io(error) => error.raw_os_error(),
                _ => None,
            };
            DaemonError::Listen {
                address: format!("{address}{kind}"),
                why: error.to_string(),
                errno,
            }
        })
    }
}
