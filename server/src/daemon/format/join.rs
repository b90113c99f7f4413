//! Finds the cluster that a node is to join, and checks that it can accept the node.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_pgio::ChunkSize;
use bb_proto::meta::{GetMap, GetMapReply, NodeStatus, decode, encode};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};
use bb_transport::server_list::{self, FirstMap};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, Identity, Outgoing, Role, Tcp,
};

use crate::config::Config;
use crate::daemon::auth::Auth;
use crate::node::shards::ShardPlan;
use crate::node::{JoinPlan, StartError};
use crate::sizing::FormatSizes;

/// How long to retry joining a cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a server that is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Fetches the map of the cluster to join. Changes nothing.
pub(super) async fn plan(
    config: &Config,
    auth: &Auth,
    shards: ShardPlan,
    rt: &Rt,
    uring: &Uring,
    pool: &BufPool,
) -> Result<JoinPlan, StartError> {
    let caller = |role, cluster| {
        let host = "bbd format".into();
        let identity = Identity { role, host, cluster, incarnation: 0, auth: auth.method() };
        Client::new(rt, Tcp::network(uring), ClientConfig::new(identity, pool.clone()))
    };
    // Any client may fetch the map. Joining needs a server connection with the cluster's UUID.
    let client = caller(Role::Client, Vec::new());
    let map = fetch_map(rt, &client, &config.cluster.join).await;
    client.close();
    let (map, chunk) = map.map_err(StartError::Join)?;
    let server = caller(Role::Server, map.cluster.clone());
    let address = config.node.listen.clone();
    wait_for_quorum(rt, &server, &map).await.map_err(StartError::Join)?;
    if map.nodes.iter().any(|node| node.address == address && node.is_active())
        && let Ok(status) = status(&server, &address).await
    {
        return Err(StartError::Join(format!(
            "node {} is running at {address}; set `listen` in [node] to this server's own address",
            status.node
        )));
    }
    Ok(JoinPlan {
        address,
        witness: config.node.witness,
        zero_fill: false,
        sizes: FormatSizes { chunk, ring_bytes: None },
        shards,
        caller: Rc::new(server),
        timeout: JOIN_TIMEOUT,
        map,
    })
}

/// Returns the map of the first peer that replies, unless another peer is in another cluster.
async fn fetch_map(
    rt: &Rt,
    client: &Client,
    peers: &[String],
) -> Result<(ClusterMap, ChunkSize), String> {
    let peers: Vec<Address> = peers.iter().map(|peer| Address::from(peer.as_str())).collect();
    let deadline = rt.now() + START_TIMEOUT;
    loop {
        let (mut rejection, mut why) = (None, String::new());
        for source in &peers {
            let sent_at = rt.now();
            match client.call(source, map_request(REQUEST_TIMEOUT)).await {
                Ok(reply) => {
                    let (map, chunk) =
                        map_in(&reply.body).map_err(|why| format!("{}: {why}", source.0))?;
                    client.set_cluster(map.cluster.clone());
                    let nodes =
                        map.nodes.iter().map(|n| (n.address.as_str(), n.is_active())).collect();
                    let first = FirstMap { source, latency: rt.now().since(sent_at), nodes };
                    server_list::check(rt, client, &peers, first)
                        .await
                        .map_err(|e| e.to_string())?;
                    return Ok((map, chunk));
                }
                Err(error @ CallError::Rejected(_)) => {
                    rejection = Some(format!("{}: {error}", source.0));
                }
                Err(error) => why = format!("{}: {error}", source.0),
            }
        }
        if let Some(rejection) = rejection {
            return Err(rejection);
        }
        if rt.now() >= deadline {
            let hint = "check that bbd is running there, and that `join` has its address";
            return Err(format!("{why}; {hint}"));
        }
        rt.sleep(RETRY_DELAY).await;
    }
}

/// Asks one server for the whole map and its chunk size.
pub async fn get_map(
    client: &Client,
    source: &Address,
    timeout: Duration,
) -> Result<(ClusterMap, ChunkSize), String> {
    let reply = client.call(source, map_request(timeout)).await;
    map_in(&reply.map_err(|error| error.to_string())?.body)
}

fn map_request(timeout: Duration) -> Outgoing {
    let body = encode(&GetMap { epoch: 0, deltas: false, annex_epoch: None });
    Outgoing::new(Kind::GetMap, ServiceClass::Control, timeout, body)
}

fn map_in(body: &[u8]) -> Result<(ClusterMap, ChunkSize), String> {
    let reply: GetMapReply = decode(body).map_err(|failure| failure.to_string())?;
    let map = ClusterMap::decode_map(&reply.map).map_err(|error| error.to_string())?;
    Ok((map, ChunkSize::decode(reply.chunk_log2)))
}

/// Waits until a node accepts this server's key and holds a lease, which needs a quorum.
async fn wait_for_quorum(rt: &Rt, server: &Client, map: &ClusterMap) -> Result<(), String> {
    let mut nodes: Vec<_> = map.nodes.iter().filter(|node| !node.has_left()).collect();
    nodes.sort_by_key(|node| !node.is_active());
    let deadline = rt.now() + JOIN_TIMEOUT;
    loop {
        let (mut rejection, mut has_reply) = (None, false);
        for node in nodes.iter().take_while(|_| rt.now() < deadline) {
            match status(server, &node.address).await {
                Ok(status) if status.has_lease => return Ok(()),
                Ok(_) => has_reply = true,
                Err(error @ CallError::Rejected(_)) => {
                    rejection = Some(format!("{}: {error}", node.address));
                }
                Err(_) => {}
            }
        }
        // The authentication method or the cluster key differs. A retry cannot help.
        if let Some(rejection) = rejection.filter(|_| !has_reply) {
            return Err(rejection);
        }
        if rt.now() >= deadline {
            return Err("no node holds a lease; start a majority of the voters first".to_owned());
        }
        rt.sleep(RETRY_DELAY).await;
    }
}

/// Asks one server for its status.
pub async fn status(server: &Client, address: &str) -> Result<NodeStatus, CallError> {
    let request =
        Outgoing::new(Kind::NodeStatus, ServiceClass::Control, REQUEST_TIMEOUT, Vec::new());
    let reply = server.call(&Address::from(address), request).await?;
    decode(&reply.body).map_err(|failure| CallError::Refused(failure, reply.vitals))
}
