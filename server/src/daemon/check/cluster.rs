//! Finds the map of the cluster that a node belongs to or would join.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::posix::OwnershipFiles;
use bb_cluster::ClusterMap;
use bb_commitlog::LogIdentity;
use bb_nvme::DeviceRef;
use bb_pgio::ChunkSize;
use bb_transport::auth::{Method, NoAuth};
use bb_transport::{Address, Client, ClientConfig, Identity, Role, Tcp};
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::store::{Contents, Store};
use super::{Finding, Reactor};
use crate::config::Config;
use crate::daemon::DaemonError;
use crate::daemon::auth::Auth;
use crate::daemon::format::{get_map, status};
use crate::node::{self, StartError};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How many running servers are asked, besides those that the configuration names.
const PEERS_MAX: usize = 3;

pub(super) struct Cluster {
    pub map: ClusterMap,
    /// This node's id, if it is a member.
    pub node: Option<u32>,
    pub chunk: ChunkSize,
    /// The number of this node's rings and their total size, if its server reported them.
    pub rings: Option<(u32, u64)>,
}

/// Asks running servers first: their map is current, and a log that is being written cannot be
/// replayed reliably. `device` is the open `log`.
pub(super) async fn find(
    config: &Config,
    reactor: &Reactor,
    log: &mut Store,
    device: Option<&DeviceRef>,
    findings: &mut Vec<Finding>,
) -> Option<Cluster> {
    if let (&Contents::Log(layout), Some(device)) = (&log.contents, device) {
        let log_identity = layout.identity(0);
        if let Ok(auth) = configured_auth(config)
            && let Some(cluster) = ask_own_cluster(config, reactor, auth, log_identity).await
        {
            return Some(cluster);
        }
        // A restart with the default method would lock this server out of such a cluster.
        if config.auth.is_method_implied
            && let Some(cluster) =
                ask_own_cluster(config, reactor, NoAuth::shared(), log_identity).await
        {
            findings.push(Finding::of("auth", &DaemonError::ClusterWithoutAuth));
            return Some(cluster);
        }
        match node::read_logged_node(&reactor.rt, &reactor.pool, device, &[]).await {
            Ok(logged) => {
                return Some(Cluster {
                    map: logged.map,
                    node: Some(logged.node),
                    chunk: logged.chunk,
                    rings: None,
                });
            }
            Err(StartError::Unfinished) => {
                findings.push(log.warning("was not formatted completely; run `bbd format` again"));
                (log.contents, log.rings) = (Contents::Blank, None);
            }
            Err(error) => {
                findings.push(log.error(&format!("cannot be replayed: {error}")));
                return None;
            }
        }
    }
    let has_no_cluster = matches!(OwnershipFiles::new(&config.bfs.path).marker(), Ok(None));
    let may_be_member = log.is_formatted_log().is_none() && !has_no_cluster;
    let mut peers = config.cluster.join.clone();
    peers.extend(may_be_member.then(|| config.node.listen.clone()));
    if peers.is_empty() {
        return None;
    }
    match async { ask(reactor, configured_auth(config)?, &peers, |_| true).await }.await {
        Ok((map, chunk)) => {
            let mut nodes = map.nodes.iter().filter(|node| may_be_member && !node.has_left());
            let node = nodes.find(|node| node.address == config.node.listen).map(|node| node.id);
            let rings = if node.is_some() { ask_rings(config, reactor).await } else { None };
            Some(Cluster { map, node, chunk, rings })
        }
        Err(why) => {
            let text = format!("the configuration was not compared with the cluster: {why}");
            findings.push(Finding::warning("cluster", text));
            None
        }
    }
}

async fn ask_own_cluster(
    config: &Config,
    reactor: &Reactor,
    auth: Rc<dyn Method>,
    log: LogIdentity,
) -> Option<Cluster> {
    // `listen` may have been edited since this node's server started.
    let files = OwnershipFiles::new(&config.bfs.path);
    let evidence = files.marker().ok().flatten().and_then(|marker| files.evidence(marker).ok());
    let running = evidence.into_iter().flat_map(|all| all.nodes.into_values());
    let running = running.filter(|node| node.is_running).filter_map(|node| node.record);
    let mut peers: Vec<String> = running.map(|record| record.address).take(PEERS_MAX).collect();
    if !peers.contains(&config.node.listen) {
        peers.push(config.node.listen.clone());
    }
    let own_id = |map: &ClusterMap| map.nodes.iter().find(|n| n.log == log.log.0).map(|n| n.id);
    let (map, chunk) = ask(reactor, auth, &peers, |map| own_id(map).is_some()).await.ok()?;
    Some(Cluster { node: own_id(&map), map, chunk, rings: None })
}

/// Returns the first map that one of `peers` sends and `is_wanted` accepts.
async fn ask(
    reactor: &Reactor,
    auth: Rc<dyn Method>,
    peers: &[String],
    is_wanted: impl Fn(&ClusterMap) -> bool,
) -> Result<(ClusterMap, ChunkSize), String> {
    let client = &client(reactor, auth);
    let request = |peer: &String| {
        let peer = Address::from(peer.as_str());
        async move {
            let map = get_map(client, &peer, REQUEST_TIMEOUT).await;
            map.map_err(|why| format!("{}: {why}", peer.0))
        }
    };
    let mut replies: FuturesUnordered<_> = peers.iter().map(request).collect();
    let mut result = Err(String::new());
    while result.is_err()
        && let Some(reply) = replies.next().await
    {
        if reply.as_ref().map_or(true, |(map, _)| is_wanted(map)) {
            result = reply;
        }
    }
    client.close();
    result
}

/// Asks this node's server, which alone can read a log that it drives from user space.
async fn ask_rings(config: &Config, reactor: &Reactor) -> Option<(u32, u64)> {
    let client = client(reactor, configured_auth(config).ok()?);
    let reply = status(&client, &config.node.listen).await;
    client.close();
    let reply = reply.ok().filter(|reply| reply.log_bytes > 0)?;
    Some((u32::try_from(reply.shards.len()).ok()?.max(1), reply.log_bytes))
}

fn configured_auth(config: &Config) -> Result<Rc<dyn Method>, String> {
    Auth::new(&config.auth).map(|auth| auth.method()).map_err(|error| error.to_string())
}

fn client(reactor: &Reactor, auth: Rc<dyn Method>) -> Client {
    let host = "bbd check".into();
    let identity = Identity { role: Role::Client, host, cluster: Vec::new(), incarnation: 0, auth };
    let settings = ClientConfig::new(identity, reactor.pool.clone());
    Client::new(&reactor.rt, Tcp::network(&reactor.uring), settings)
}
