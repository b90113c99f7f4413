//! Checks that the servers in a configured list belong to one cluster.
//!
//! A caller takes its first map from one listed server and pins that cluster with
//! [`Caller::set_cluster`]. The handshake then rejects every server of another cluster, so one
//! small request tests a server. Servers that the map shows as active need no request.

use std::time::Duration;

use bb_proto::meta::{self, GetMap};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::Rt;
use futures_util::future::join_all;

use crate::{Address, CallError, Caller, Outgoing};

/// The maximum number of servers that one check contacts. Every rank of a job runs the check, and
/// a list may name a thousand servers by other names than the map does.
const PROBES_MAX: usize = 4;
/// How long to wait for a server that the map shows as inactive. It is probably powered off, and
/// then every client waits this long.
const INACTIVE_WAIT: Duration = Duration::from_millis(200);
/// How long to wait for a server that the map does not list.
const UNLISTED_WAIT: Duration = Duration::from_millis(500);
/// Both waits grow by this multiple of the time that the first map took, for a busy network.
const LATENCY_FACTOR: u32 = 4;
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A server list that names servers of more than one cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the server list spans two clusters: {member} is not in the same cluster as {}; correct the \
     list, or check whether a server was formatted without `join`",
    others.join(", ")
)]
pub struct MixedClusters {
    /// The server that supplied the map.
    pub member: String,
    /// Listed servers that belong to another cluster.
    pub others: Vec<String>,
}

/// The first cluster map, as far as the check needs it.
pub struct FirstMap<'a> {
    /// The server that supplied it.
    pub source: &'a Address,
    /// How long that request took, including the handshake.
    pub latency: Duration,
    /// The address of each node, and whether the node is active.
    pub nodes: Vec<(&'a str, bool)>,
}

/// Contacts a sample of the servers in `list` that `map` does not show as active. `caller` must be
/// pinned to the map's cluster. A server that does not reply in time passes.
///
/// # Errors
/// [`MixedClusters`].
pub async fn check(
    rt: &Rt,
    caller: &dyn Caller,
    list: &[Address],
    map: FirstMap<'_>,
) -> Result<(), MixedClusters> {
    let mut nodes = map.nodes;
    nodes.sort_unstable();
    let has = |address: &Address, is_active| nodes.binary_search(&(&*address.0, is_active)).is_ok();
    let suspects = list.iter().filter(|address| *address != map.source && !has(address, true));
    let (inactive, unlisted): (Vec<_>, Vec<_>) = suspects.partition(|address| has(address, false));
    let unlisted = sample(rt, unlisted, PROBES_MAX);
    let inactive = sample(rt, inactive, PROBES_MAX - unlisted.len());
    let probes = unlisted.into_iter().map(|address| (address, UNLISTED_WAIT));
    let probes = probes.chain(inactive.into_iter().map(|address| (address, INACTIVE_WAIT)));
    let results = probes.map(async |(address, wait)| {
        let wait = (wait + map.latency * LATENCY_FACTOR).min(WAIT_MAX);
        is_foreign(caller, address, wait).await.then(|| address.0.to_string())
    });
    let others: Vec<String> = join_all(results).await.into_iter().flatten().collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(MixedClusters { member: map.source.0.to_string(), others })
}

/// True if the server at `address` shows within `wait` that it is not in the pinned cluster.
pub async fn is_foreign(caller: &dyn Caller, address: &Address, wait: Duration) -> bool {
    // No map is newer than this epoch, so the reply is empty.
    let body = meta::encode(&GetMap { epoch: u64::MAX, deltas: false, annex_epoch: None });
    let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, wait, body);
    // Servers of every release reject the handshake with these words, and with no distinct code.
    matches!(
        caller.call(address, request).await,
        Err(CallError::Rejected(why)) if why.contains("belongs to another cluster")
    )
}

/// Picks at most `count` items at random, so that the ranks of a job spread their connections.
fn sample<T>(rt: &Rt, mut items: Vec<T>, count: usize) -> Vec<T> {
    if items.len() > count {
        for at in 0..count {
            let offset = rt.random_below((items.len() - at) as u64);
            items.swap(at, at + usize::try_from(offset).unwrap_or(0));
        }
        items.truncate(count);
    }
    items
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bb_runtime::Executor;

    use super::*;
    use crate::CallFuture;

    /// Servers whose names start with "other" are in another cluster. All others are silent.
    struct Servers {
        rt: Rt,
        calls: Cell<usize>,
    }

    impl Caller for Servers {
        fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
            self.calls.set(self.calls.get() + 1);
            let (rt, is_foreign) = (self.rt.clone(), to.0.starts_with("other"));
            Box::pin(async move {
                if is_foreign {
                    return Err(CallError::Rejected(crate::handshake::OTHER_CLUSTER.to_owned()));
                }
                rt.sleep(request.deadline).await;
                Err(CallError::TimedOut)
            })
        }
    }

    /// Returns the servers of another cluster, the number of calls and the time taken.
    fn run(list: &[&str], nodes: &[(&str, bool)]) -> (Vec<String>, usize, Duration) {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let servers = Servers { rt: rt.clone(), calls: Cell::new(0) };
        let list: Vec<Address> = list.iter().copied().map(Address::from).collect();
        let map = FirstMap { source: &list[0], latency: Duration::ZERO, nodes: nodes.to_vec() };
        let start = rt.now();
        let result = executor.block_on(check(&rt, &servers, &list, map));
        let others = result.err().map(|mixed| mixed.others).unwrap_or_default();
        (others, servers.calls.get(), rt.now().since(start))
    }

    #[test]
    fn list_of_active_servers_costs_no_request() {
        let nodes = [("b", false), ("a", true), ("b", true)];
        assert_eq!(run(&["a", "b"], &nodes), (Vec::new(), 0, Duration::ZERO));
    }

    #[test]
    fn unlisted_and_inactive_servers_of_another_cluster_are_named() {
        let nodes = [("a", true), ("other1", false)];
        assert_eq!(run(&["a", "other1", "other2"], &nodes).0, ["other2", "other1"]);
    }

    #[test]
    fn silent_servers_cost_one_short_wait_and_few_requests() {
        let (_, _, took) = run(&["a", "b"], &[("a", true), ("b", false)]);
        assert!(took < 2 * INACTIVE_WAIT, "{took:?}");
        let names: Vec<String> = (0..1000).map(|number| format!("alias{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let (others, calls, took) = run(&names, &[("a", true)]);
        assert_eq!((others.len(), calls), (0, PROBES_MAX));
        assert!(took < 2 * UNLISTED_WAIT, "{took:?}");
    }
}
