//! Administrators' requests over a client's own connections. With authentication, the connections
//! must be those of root or of the administrators' group.

use std::time::Duration;

use bb_cluster::{Change, NodeEntry, NodeState, Policy};
use bb_proto::Kind;
use bb_proto::log_level::SetLogLevel;
use bb_proto::unmap::Unmap;
use futures_util::future::join_all;
use prost::Message;

use super::observe::Observer;
use crate::client::Client;
use crate::error::{Error, Result};

/// How long one node may take to reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

impl Client {
    /// Starts to unmap the freed space of all devices, even of busy ones.
    ///
    /// # Errors
    /// The error of the first node that failed or is down. The other nodes still unmap.
    pub async fn start_unmap(&self) -> Result<()> {
        self.tell_all_nodes(Kind::Unmap, &Unmap { start: true, all: false }).await
    }

    /// Sets the log level of all servers, from 0 (trace) to 5 (fatal), until each restarts.
    ///
    /// # Errors
    /// As [`Self::start_unmap`].
    pub async fn set_server_log_level(&self, level: u32) -> Result<()> {
        self.tell_all_nodes(Kind::SetLogLevel, &SetLogLevel { level }).await
    }

    /// Sets the percentage of modified blocks at which a busy device is unmapped. A negative value
    /// disables that trigger.
    ///
    /// # Errors
    /// `EINVAL` if the cluster rejects the value, or the reason why no node confirmed it.
    pub async fn set_unmap_threshold(&self, percent: i32) -> Result<()> {
        let policy = Policy { unmap_percent: Some(percent), ..Policy::default() };
        self.change_cluster(Change::Policy(policy)).await
    }

    /// Also refreshes the map.
    async fn observer(&self) -> Observer {
        self.inner.rpc.refresh_map().await;
        Observer::over(self.inner.rpc.caller())
    }

    async fn tell_all_nodes(&self, kind: Kind, request: &impl Message) -> Result<()> {
        let (observer, map) = (self.observer().await, self.map());
        let tell = async |node: &NodeEntry| {
            let failed = |errno, why| Error::errno_of(errno, format!("node {}: {why}", node.id));
            if !node.is_active() {
                return Err(failed(libc::EHOSTDOWN, "it is down".to_owned()));
            }
            let reply = observer.request::<_, ()>(&node.address, kind, request, REQUEST_TIMEOUT);
            reply.await.map_err(|error| failed(error.errno(), error.to_string()))
        };
        let nodes =
            map.nodes.iter().filter(|n| matches!(n.state(), NodeState::Active | NodeState::Down));
        join_all(nodes.map(tell)).await.into_iter().collect()
    }
}
