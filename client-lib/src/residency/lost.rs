//! Lists the unsynced data that cannot be read, because more than K members of its parity group or
//! all replicas of its metadata have failed. With authentication, the caller must be an
//! administrator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_proto::lost::{LostList, LostListReply};
use bb_proto::{Fid, Kind, NodeId, PartitionId, meta};
use bb_transport::CallError;
use futures_util::stream::{self, StreamExt};

use crate::client::Client;
use crate::cluster::observe::Observer;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};

pub use bb_proto::lost::{Damage, LostFile, LostRange};

/// Maximum number of nodes that are listed concurrently.
const NODES_IN_FLIGHT: usize = 64;
/// Time for one page. The server queries other partitions about its groups and paths.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a search for unreadable data.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LostListing {
    /// The damaged files, ordered by path. Adjacent ranges with the same damage are merged.
    pub files: Vec<LostFile>,
    /// The partitions that did not reply. If there are any, more data may be damaged.
    pub unchecked_partitions: BTreeSet<u32>,
}

impl Client {
    /// Lists the unreadable data of the whole cluster. It does not wait for unavailable partitions.
    ///
    /// # Errors
    /// `EACCES` unless the caller is an administrator.
    pub async fn lost_data(&self) -> Result<LostListing> {
        let rpc = &self.inner.rpc;
        rpc.refresh_map().await;
        let call = async |_: &str, list: &LostList| {
            let request = Request::new(Kind::LostList, meta::encode(list));
            let request = Request { server_wait: PAGE_TIMEOUT, ..request };
            match rpc.call_once(PartitionId(list.partitions[0]), request).await {
                Ok(reply) => Ok(meta::decode(&reply.body)?),
                Err(CallError::Refused(failure, _)) => Err(failure.into()),
                Err(_) => Err(Error::not_connected(None)),
            }
        };
        list(&rpc.map(), call).await
    }
}

impl Observer {
    /// Like [`Client::lost_data`], without a session.
    ///
    /// # Errors
    /// `EACCES` unless the caller is an administrator.
    pub async fn lost_data(&self, map: &ClusterMap) -> Result<LostListing> {
        let call = async |address: &str, list: &LostList| {
            self.request(address, Kind::LostList, list, PAGE_TIMEOUT).await
        };
        list(map, call).await
    }
}

/// Lists each partition at its primary. `call` fetches one page from the node at an address.
async fn list(
    map: &ClusterMap,
    call: impl AsyncFn(&str, &LostList) -> Result<LostListReply>,
) -> Result<LostListing> {
    let mut by_primary: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (id, entry) in (0..).zip(&map.partitions) {
        by_primary.entry(entry.primary).or_default().push(id);
    }
    let list_node = async |(node, partitions): (u32, Vec<u32>)| {
        let node = map.node(NodeId(node)).filter(|node| node.is_active());
        let (mut request, mut found) =
            (LostList { partitions, from: None }, LostListing::default());
        while let Some(node) = node.filter(|_| !request.partitions.is_empty()) {
            let page = match call(&node.address, &request).await {
                Ok(page) => page,
                Err(error) if matches!(error.errno(), libc::EACCES | libc::EPERM) => {
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(node = node.id, %error, "cannot list lost data");
                    break;
                }
            };
            found.files.extend(page.files);
            found.unchecked_partitions.extend(page.unchecked);
            if page.finished == 0 && page.next == request.from {
                break;
            }
            request.partitions.drain(..request.partitions.len().min(page.finished as usize));
            request.from = page.next;
        }
        found.unchecked_partitions.extend(request.partitions);
        Ok(found)
    };
    let mut nodes = stream::iter(by_primary).map(list_node).buffer_unordered(NODES_IN_FLIGHT);
    let mut listing = LostListing::default();
    while let Some(found) = nodes.next().await {
        let found = found?;
        listing.files.extend(found.files);
        listing.unchecked_partitions.extend(found.unchecked_partitions);
    }
    listing.files = merge(listing.files);
    Ok(listing)
}

/// Joins the parts of each file, which come from different pages and partitions.
fn merge(parts: Vec<LostFile>) -> Vec<LostFile> {
    let mut by_id: BTreeMap<Fid, LostFile> = BTreeMap::new();
    for part in parts {
        let file = by_id.entry(part.fid.into()).or_default();
        file.fid = part.fid;
        file.ranges.extend(part.ranges);
        if file.path.is_empty() {
            file.path = part.path;
        }
    }
    let mut files: Vec<LostFile> = by_id.into_values().collect();
    for file in &mut files {
        let mut ranges = std::mem::take(&mut file.ranges);
        ranges.sort_unstable_by_key(|range| range.start);
        for range in ranges {
            file.push(range);
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(fid: u128, path: &str, ranges: &[(u64, u64, Damage)]) -> LostFile {
        let range = |&(start, end, damage): &(u64, u64, Damage)| LostRange {
            start,
            end,
            damage: damage.into(),
        };
        let ranges = ranges.iter().map(range).collect();
        LostFile { fid: Fid(fid).into(), path: path.into(), ranges }
    }

    #[test]
    fn only_adjacent_ranges_with_the_same_damage_are_merged() {
        let (lost, offline) = (Damage::Lost, Damage::Offline);
        let parts = vec![
            part(1, "", &[(10, 20, lost), (20, 30, offline)]),
            part(2, "/a", &[(0, 1, lost)]),
            part(1, "/b", &[(0, 10, lost), (31, 40, offline)]),
        ];
        let b = part(1, "/b", &[(0, 20, lost), (20, 30, offline), (31, 40, offline)]);
        assert_eq!(merge(parts), [part(2, "/a", &[(0, 1, lost)]), b]);
    }
}
