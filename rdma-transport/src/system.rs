//! The machine's real networks: TCP, and verbs if rdma-core and an adapter are present.

use std::rc::Rc;

use bb_proto::RailProtocol;
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};

use crate::link::{Lane, Link, LinkError, Listener, LocalFuture, Network};
use crate::rails::Route;
use crate::verbs::Verbs;
use crate::{Address, Tcp};

/// TCP and verbs of one reactor. A plain address means TCP. rdma-core is loaded on first use.
pub struct SystemNetwork {
    tcp: Rc<dyn Network>,
    verbs: Verbs,
}

impl SystemNetwork {
    /// Both networks on `uring`. `pool` holds the payload, and is registered with each adapter.
    pub fn new(rt: &Rt, uring: &Uring, pool: &BufPool) -> Rc<Self> {
        Rc::new(Self { tcp: Tcp::network(uring), verbs: Verbs::new(rt, uring, pool) })
    }

    /// The verbs provider, for listening.
    pub const fn verbs(&self) -> &Verbs {
        &self.verbs
    }
}

impl Network for SystemNetwork {
    fn connect(&self, to: &Address) -> LocalFuture<'static, Result<Link, LinkError>> {
        self.tcp.connect(to)
    }

    fn connect_route(
        &self,
        route: &Route,
        lane: Lane,
    ) -> LocalFuture<'static, Result<Link, LinkError>> {
        match route.protocol {
            RailProtocol::Tcp => self.tcp.connect_route(route, lane),
            RailProtocol::Verbs => self.verbs.connect_route(route, lane),
        }
    }

    fn check_verbs(&self) -> Result<(), String> {
        self.verbs.check_verbs()
    }

    fn probe_shortage(&self) -> Option<i32> {
        self.tcp.probe_shortage()
    }

    fn listen(&self, at: &Address) -> LocalFuture<'static, Result<Box<dyn Listener>, LinkError>> {
        self.tcp.listen(at)
    }
}
