//! Finds peers that have restarted at new addresses.
//!
//! Only Raft can change an address in the map, and it needs a majority of the voters for that. If
//! many servers have moved, they find each other through their records on the backing file system.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::Bfs;
use bb_bfs::ownership::cluster_of;
use bb_consensus::VoterNumber;
use bb_proto::NodeId;
use bb_transport::Address;

use crate::Membership;

/// Time between two searches. Most starts and elections end sooner, and then read no record.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

impl Membership {
    /// Searches for moved peers whenever this process has no lease, until it stops.
    pub async fn find_moved_peers(self: Rc<Self>, bfs: Rc<dyn Bfs>) {
        while !self.env.lifecycle.is_stopped() {
            self.env.rt.sleep(SEARCH_INTERVAL).await;
            let map = self.env.shared.map();
            if self.env.shared.lease.is_valid(map.epoch) || self.env.shared.lease.has_ended() {
                continue;
            }
            // After a long absence, all the voters of this node's map may have been replaced.
            let voters = map.nodes.iter().filter(|node| node.voter != 0 && !node.has_left());
            let peers = voters.map(bb_cluster::NodeEntry::node_id).chain(self.env.random_peer());
            for peer in peers.filter(|peer| *peer != self.env.shared.node) {
                self.follow_record(&*bfs, peer).await;
            }
        }
    }

    /// If `peer` has started at another address since this node's map was made, sends Raft's
    /// messages there, and asks there for a newer map.
    async fn follow_record(self: &Rc<Self>, bfs: &dyn Bfs, peer: NodeId) {
        let Ok(Some(record)) = bfs.node_record(peer).await else { return };
        let map = self.env.shared.map();
        let Some(entry) = map.node(peer) else { return };
        // A record can be older than the map, because a start does not depend on writing it.
        let is_newer = record.cluster == cluster_of(&map) && record.incarnation > entry.incarnation;
        if !is_newer || record.address == entry.address {
            return;
        }
        tracing::debug!(node = peer.0, address = record.address, "a peer has a new address");
        if let Some(voter) = self.group.voter().filter(|_| entry.voter != 0) {
            voter.moved.record(&map, VoterNumber(entry.voter), &record.address);
        }
        self.follower.fetch_map_at(&Address::from(record.address.as_str())).await;
    }
}
