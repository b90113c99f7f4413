//! Broadcast to all partitions, with one message per node instead of one per partition (up to
//! 16,384).

use std::collections::BTreeSet;
use std::time::Duration;

use bb_context::Shared;
use bb_proto::{Code, Failure, Kind, ServiceClass};
use bb_runtime::{Backoff, Rt, boxed};
use bb_transport::{Address, CallError, Caller, Outgoing};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};

/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to retry a node that does not reply or is still taking over.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum number of requests in flight.
const NODES_IN_FLIGHT: usize = 64;

/// The request target that addresses all partitions that a node serves.
pub const WHOLE_NODE: u32 = u32::MAX;

/// A server process that is a primary, and its address.
struct PrimaryProcess {
    node: u32,
    incarnation: u64,
    address: Address,
}

/// Sends an idempotent request to every process that the map lists as a primary, and retries until
/// each has replied.
///
/// A process that becomes a primary meanwhile also gets the request. Nodes that are down are
/// skipped, because their in-memory state is gone.
///
/// # Errors
/// [`Code::Busy`] if a node does not reply within the retry timeout, or the first permanent error.
#[inline(never)]
pub fn broadcast<'a>(
    rt: &'a Rt,
    caller: &'a dyn Caller,
    shared: &'a Shared,
    kind: Kind,
    body: Vec<u8>,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    boxed(|| async move {
        let deadline = rt.now() + RETRY_TIMEOUT;
        let mut acknowledged: BTreeSet<(u32, u64)> = BTreeSet::new();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let mut remaining = primaries(shared);
            remaining
                .retain(|process| !acknowledged.contains(&(process.node, process.incarnation)));
            if remaining.is_empty() {
                return Ok(());
            }
            let calls = remaining.iter().map(|process| {
                let request =
                    Outgoing::new(kind, ServiceClass::Client, ATTEMPT_TIMEOUT, body.clone());
                let call = caller.call(&process.address, request.to(WHOLE_NODE, 0));
                async move { ((process.node, process.incarnation), call.await) }
            });
            let replies: Vec<_> =
                stream::iter(calls).buffer_unordered(NODES_IN_FLIGHT).collect().await;
            let mut last_error = None;
            for (process, reply) in replies {
                match reply {
                    Ok(_) => {
                        acknowledged.insert(process);
                    }
                    Err(CallError::Refused(failure, _))
                        if !matches!(failure.kind(), Code::Busy | Code::Fenced) =>
                    {
                        return Err(failure);
                    }
                    Err(error) => last_error = Some((process.0, error)),
                }
            }
            let Some((node, error)) = last_error else { continue };
            if rt.now() + backoff.after(0) > deadline {
                return Err(Failure::new(Code::Busy, format!("node {node}: {error}")));
            }
            rt.sleep(backoff.pause()).await;
        }
    })
}

fn primaries(shared: &Shared) -> Vec<PrimaryProcess> {
    let map = shared.map();
    let named: BTreeSet<u32> = map.partitions.iter().map(|entry| entry.primary).collect();
    let nodes = map.nodes.iter().filter(|node| node.is_active() && named.contains(&node.id));
    nodes
        .map(|node| PrimaryProcess {
            node: node.id,
            incarnation: node.incarnation,
            address: Address::from(node.address.as_str()),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::rc::Rc;

    use bb_cluster::{ClusterMap, NodeEntry, NodeState, PartitionEntry};
    use bb_proto::{Incarnation, NodeId, Tick};
    use bb_runtime::Executor;
    use bb_transport::{CallFuture, CallReply, LoadReport};

    use super::*;

    /// Mock nodes that count requests. Each replies `Busy` until it has received enough of them.
    struct Nodes {
        requests: RefCell<BTreeMap<String, u32>>,
        replies_after: u32,
        shared: Rc<Shared>,
    }

    impl Caller for Nodes {
        fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
            assert_eq!((request.target, request.fence), (WHOLE_NODE, 0));
            let count = {
                let mut requests = self.requests.borrow_mut();
                let count = requests.entry(to.0.to_string()).or_default();
                *count += 1;
                *count
            };
            if &*to.0 == "n2" && count == 1 {
                // This node fails over during the broadcast.
                let mut map = (*self.shared.map()).clone();
                map.nodes[1].state = NodeState::Down as i32;
                for entry in map.partitions.iter_mut().filter(|entry| entry.primary == 2) {
                    (entry.primary, entry.config) = (4, entry.config + 1);
                }
                self.shared.set_map(map);
                return Box::pin(std::future::ready(Err(CallError::TimedOut)));
            }
            let busy = count < self.replies_after;
            Box::pin(async move {
                if busy {
                    return Err(CallError::Refused(
                        Failure::new(Code::Busy, ""),
                        LoadReport::default(),
                    ));
                }
                Ok(CallReply { body: Vec::new(), payload: None, vitals: LoadReport::default() })
            })
        }
    }

    fn map() -> ClusterMap {
        let node = |id| NodeEntry { id, address: format!("n{id}"), ..NodeEntry::default() };
        let partition = |id: u32| PartitionEntry {
            config: 1,
            primary: 1 + id % 3,
            ..PartitionEntry::default()
        };
        ClusterMap {
            nodes: (1..=5).map(node).collect(),
            partitions: (0..16_384).map(partition).collect(),
            ..ClusterMap::default()
        }
    }

    #[test]
    fn broadcast_reaches_each_primary_once_despite_failover() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let (address, incarnation) = (Address::from("n1"), Incarnation(1));
        let shared = Rc::new(Shared::new(&rt, NodeId(1), address, incarnation, map(), Tick(1)));
        let nodes =
            Nodes { requests: RefCell::default(), replies_after: 1, shared: shared.clone() };
        let end = broadcast(&rt, &nodes, &shared, Kind::SessionClose, Vec::new());
        executor.block_on(end).expect("the broadcast succeeds");
        let requests: Vec<(String, u32)> = nodes.requests.into_inner().into_iter().collect();
        let once = ["n1", "n2", "n3", "n4"].map(|node| (node.to_owned(), 1));
        assert_eq!(
            requests, once,
            "five messages instead of 16,384; the fifth node serves nothing"
        );
    }

    #[test]
    fn broadcast_retries_a_busy_node_until_the_timeout() {
        let executor = Executor::simulated(2);
        let rt = executor.rt();
        for (replies_after, succeeds) in [(4, true), (100_000, false)] {
            let (address, incarnation) = (Address::from("n1"), Incarnation(1));
            let shared = Rc::new(Shared::new(&rt, NodeId(1), address, incarnation, map(), Tick(1)));
            let nodes =
                Nodes { requests: RefCell::default(), replies_after, shared: shared.clone() };
            let end = broadcast(&rt, &nodes, &shared, Kind::SessionClose, Vec::new());
            assert_eq!(executor.block_on(end).is_ok(), succeeds);
        }
    }
}
