//! Finds the node that a command line names.

use std::net::SocketAddr;

use bb_client::{ClusterMap, NodeEntry, NodeState};
use bb_proto::NodeId;

use crate::error::CommandError;
use crate::output;

/// Returns the node with the number or the address `name`. The node may have been ejected. An
/// address means an ejected node only if no other node has it.
///
/// # Errors
/// `EINVAL` if `name` has neither form or fits several nodes, and `ENOENT` if it fits none.
pub fn resolve<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a NodeEntry, CommandError> {
    let shown = output::path(name.as_bytes());
    let unknown = |what: String| {
        let text = format!("the cluster has no {what}; `bbadm cluster status` lists the nodes");
        CommandError::new(libc::ENOENT, text)
    };
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
        let node = name.parse().ok().and_then(|id| map.node(NodeId(id)));
        return node.ok_or_else(|| unknown(format!("node {shown}")));
    }
    let (ejected, members): (Vec<&NodeEntry>, Vec<&NodeEntry>) = (map.nodes.iter())
        .filter(|node| is_same_address(&node.address, name))
        .partition(|node| node.has_left());
    match (members.as_slice(), ejected.last().copied()) {
        (&[node], _) | ([], Some(node)) => Ok(node),
        ([], None) if name.contains(':') => Err(unknown(format!("node at {shown}"))),
        ([], None) => {
            let text = format!("'{shown}' is neither a node number nor HOST:PORT");
            Err(CommandError::new(libc::EINVAL, text))
        }
        (several, _) => {
            let list: Vec<String> =
                several.iter().map(|node| format!("node {} ({})", node.id, state(node))).collect();
            let list = list.join(" and ");
            let text = format!("{shown} is the address of {list}; name one by its number");
            Err(CommandError::new(libc::EINVAL, text))
        }
    }
}

/// Names a node in a message, with its address and its state.
pub fn describe(node: &NodeEntry) -> String {
    format!("node {} ({}, {})", node.id, output::path(node.address.as_bytes()), state(node))
}

/// The node's state according to the map.
pub fn state(node: &NodeEntry) -> &'static str {
    match node.state() {
        NodeState::Left => "ejected",
        _ if node.damaged => "damaged",
        NodeState::Active => "active",
        NodeState::Down => "down",
        NodeState::Joining => "joining",
    }
}

/// Host names ignore letter case, and an IPv6 address has several spellings.
fn is_same_address(one: &str, other: &str) -> bool {
    let numeric = |address: &str| address.parse::<SocketAddr>().ok();
    one.eq_ignore_ascii_case(other) || numeric(one).is_some_and(|one| Some(one) == numeric(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_resolves_to_one_node_or_fails() {
        let nodes = [
            ("a:1", NodeState::Left),
            ("b:1", NodeState::Down),
            ("[::1]:1", NodeState::Left),
            ("a:1", NodeState::Active),
            ("b:1", NodeState::Active),
        ];
        let nodes = (1..).zip(nodes).map(|(id, (address, state))| NodeEntry {
            id,
            address: address.to_owned(),
            state: state.into(),
            ..NodeEntry::default()
        });
        let map = ClusterMap { nodes: nodes.collect(), ..ClusterMap::default() };
        let id = |name| resolve(&map, name).map(|node| node.id).map_err(|error| error.errno());
        assert_eq!([id("1"), id("A:1"), id("[0::1]:1")], [Ok(1), Ok(4), Ok(3)]);
        for name in ["0", "6", "99999999999", "c:1"] {
            assert_eq!(id(name), Err(Some(libc::ENOENT)), "{name}");
        }
        for name in ["", "+1", "a", "b:1"] {
            assert_eq!(id(name), Err(Some(libc::EINVAL)), "{name}");
        }
        let ambiguous = resolve(&map, "b:1").unwrap_err().to_string();
        assert!(ambiguous.contains("node 2 (down) and node 5 (active)"), "{ambiguous}");
    }
}
