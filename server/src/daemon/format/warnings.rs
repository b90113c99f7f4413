//! Describes the data that a format would destroy or make unreachable.

use bb_bfs::ownership::{Marker, cluster_of};
use bb_cluster::ClusterMap;
use bb_commitlog::ClusterUuid;
use serde::Serialize;

use crate::node::LoggedNode;

/// A warning of `bbd format`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FormatWarning {
    /// The text.
    pub warning: String,
    /// The dirty bytes that the old commit log knows of, if the warning is about them.
    pub dirty_bytes: Option<u64>,
}

impl From<String> for FormatWarning {
    fn from(warning: String) -> Self {
        Self { warning, dirty_bytes: None }
    }
}

/// The warnings about the node in the old log, and about data devices of other `clusters`.
/// `joined` is the cluster that the node is to join.
pub(super) fn about_stores(
    logged: Option<&LoggedNode>,
    clusters: &[ClusterUuid],
    joined: Option<ClusterUuid>,
) -> Vec<FormatWarning> {
    let own = logged.map(|node| cluster_of(&node.map));
    let others = clusters.iter().filter(|cluster| Some(**cluster) != own).map(|cluster| {
        FormatWarning::from(format!(
            "the data devices belong to cluster {cluster}, and no readable commit log shows how \
             much dirty data they hold; formatting destroys it"
        ))
    });
    logged.and_then(|node| about_node(node, joined)).into_iter().chain(others).collect()
}

fn about_node(logged: &LoggedNode, joined: Option<ClusterUuid>) -> Option<FormatWarning> {
    let LoggedNode { node, dirty_bytes, unpublished_names, map, incarnation, .. } = logged;
    let names = match unpublished_names {
        0 => String::new(),
        count => format!(" and {count} unpublished names"),
    };
    let cluster = cluster_of(map);
    let is_alone = map.nodes.iter().all(|other| other.id == *node || other.has_left());
    // With more nodes, this one may hold blocks of partitions that its log knows nothing of.
    if *incarnation == 0 || is_alone && dirty_bytes + unpublished_names == 0 {
        return None;
    }
    let warning = if is_alone {
        format!(
            "cluster {cluster} holds {dirty_bytes} bytes of dirty data{names}, which formatting destroys; \
             `bbadm cluster flush` on the running cluster saves it"
        )
    } else {
        let effect = if joined == Some(cluster) {
            "dirty data then survives only as far as parity on other nodes covers it"
        } else {
            "dirty data that the remaining nodes cannot reconstruct and sync is lost"
        };
        format!(
            "formatting destroys the blocks of node {node} of cluster {cluster}, whose partitions \
             held {dirty_bytes} bytes of dirty data{names} when it stopped, and other nodes may hold \
             more; {effect}; if `bbadm cluster lost` lists files, run `bbd salvage` first"
        )
    };
    Some(FormatWarning { warning, dirty_bytes: Some(*dirty_bytes) })
}

/// The warnings about the members of the cluster whose `address` the new node takes over. Those
/// that never started are withdrawn by the format.
pub(super) fn about_predecessors(map: &ClusterMap, address: &str) -> Vec<FormatWarning> {
    let members = map.nodes.iter().filter(|node| node.incarnation > 0 && !node.has_left());
    let warning = |id: u32| {
        FormatWarning::from(format!(
            "node {id} had the address {address}, and stays in the cluster beside the new node; \
             start the new node, and then retire the old one with `bbadm cluster eject {id}`"
        ))
    };
    members.filter(|node| node.address == address).map(|node| warning(node.id)).collect()
}

/// The warning about the backing file system on which a new cluster is created.
pub(super) fn about_marker(
    marker: Option<Marker>,
    logged: Option<&LoggedNode>,
) -> Option<FormatWarning> {
    let text = match (marker, logged) {
        (Some(marker), Some(logged)) if marker.belongs_to(&logged.map) => return None,
        (Some(marker), _) => format!(
            "the new cluster replaces {} on the backing file system; any dirty data of the old \
             cluster becomes unreachable, and the amount is unknown here",
            marker.owner.cluster().map_or("an older one".to_owned(), |id| format!("cluster {id}"))
        ),
        (None, Some(logged)) if logged.incarnation > 0 => format!(
            "the backing file system lacks the marker of cluster {}, to which this server \
             belongs; check that it is mounted",
            cluster_of(&logged.map)
        ),
        (None, _) => return None,
    };
    Some(text.into())
}
