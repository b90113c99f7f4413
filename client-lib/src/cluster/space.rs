//! The space that a client can write to, and the state of the rebalance.

use std::time::Duration;

use bb_cluster::{ClusterMap, writable_bytes, write_candidates};
use bb_pgio::View as _;
use bb_proto::meta::{self, Done, NamespaceOp, Space};
use bb_proto::rebalance::RebalanceStatus;
use bb_proto::{Kind, NodeId};
use futures_util::future::join_all;

use super::observe::Observer;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::entries::path_op;
use crate::namespace::place::Place;

/// A server replies from memory. Without its reply, only the backing file system counts.
const LIMIT_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// The slice that this client writes to, or `None` if it writes to all.
    pub fn write_slice(&self) -> Option<String> {
        self.inner.rpc.slice().map(|name| name.to_string())
    }

    /// The space of the scratch directory that has `place`, or else that of the file system.
    ///
    /// # Errors
    /// As for [`Self::statvfs`].
    pub async fn statvfs_at(&self, place: Place<'_>) -> Result<Space> {
        Ok(self.space_at(place).await?.0)
    }

    /// Also returns whether the space is that of a scratch directory.
    async fn space_at(&self, place: Place<'_>) -> Result<(Space, bool)> {
        let ask = async |place: Place<'_>| {
            self.namespace_op(place.wrap(None, NamespaceOp::Statvfs(path_op(place)?))).await
        };
        let reply = match ask(place).await {
            // The figures do not depend on the file, which may be removed or unreachable.
            Err(error) if error.errno() != libc::ETIMEDOUT => ask(Place::Path(b"/")).await?,
            reply => reply?,
        };
        let space = reply.space.ok_or_else(|| Error::Protocol("missing space".to_owned()))?;
        let space =
            if self.inner.is_scratch.get() { self.instance_space(space).await } else { space };
        Ok((space, reply.scratch_tree != 0))
    }

    /// Like [`Self::statvfs_at`]. If automatic sync and purge are off or cannot make room, `free` is
    /// limited to what the buffer can still take, and the rest counts as reserved.
    ///
    /// # Errors
    /// As for [`Self::statvfs`].
    pub async fn writable_space(&self, place: Place<'_>) -> Result<Space> {
        let (mut space, is_scratch) = self.space_at(place).await?;
        if is_scratch {
            return Ok(space);
        }
        if let Ok(Some(bytes)) = self.inner.rt().timeout(LIMIT_TIMEOUT, self.write_limit()).await {
            let beyond = space.free.saturating_sub(bytes / space.block_bytes.max(1));
            space.free -= beyond;
            space.reserved = space.reserved.saturating_add(beyond);
        }
        Ok(space)
    }

    /// Replaces the blocks of the file system that holds the names by those of the devices.
    async fn instance_space(&self, names: Space) -> Space {
        let size = self.buffer_capacity();
        let free = self.buffer_room().await;
        let [blocks, free] = [size, free].map(|bytes| bytes / names.block_bytes.max(1));
        Space { blocks, free, reserved: 0, ..names }
    }

    /// The file data that the empty buffer holds.
    fn buffer_capacity(&self) -> u64 {
        let map = self.inner.rpc.map();
        let capacity = |id| map.device(id).map_or(0, |device| device.capacity_bytes);
        writable_bytes(&map, &write_candidates(&map, None, |_| 0), capacity)
    }

    /// The buffer's capacity, or its free space if sync and purge do not make room.
    pub(crate) async fn buffer_room(&self) -> u64 {
        // The servers make their first measurement a few seconds after their start.
        let free = self.inner.rt().timeout(LIMIT_TIMEOUT, self.write_limit()).await;
        free.ok().flatten().unwrap_or(u64::MAX).min(self.buffer_capacity())
    }

    /// Asks the session's server, to which the client is connected anyway.
    async fn write_limit(&self) -> Option<u64> {
        let rpc = &self.inner.rpc;
        let map = rpc.map();
        let home = self.inner.session.partition();
        let node = map.node(NodeId(map.partition(home)?.primary))?;
        let reply = rpc.call_node(&node.address, Kind::RebalanceStatus, Vec::new()).await.ok()?;
        let status: RebalanceStatus = meta::decode(&reply.body).ok()?;
        match self.write_slice() {
            Some(name) => status.slices.iter().find(|one| one.slice == name)?.write_limit_bytes,
            None => status.write_limit_bytes,
        }
    }
}

impl Observer {
    /// The latest state of the rebalance that the coordinator or its successor knows. `None` before
    /// the first poll.
    #[doc(hidden)]
    pub async fn rebalance_status(
        &self,
        map: &ClusterMap,
        timeout: Duration,
    ) -> Option<RebalanceStatus> {
        let (kind, request) = (Kind::RebalanceStatus, Done {});
        let calls = (map.data_nodes().take(2))
            .map(|node| self.request::<_, RebalanceStatus>(&node.address, kind, &request, timeout));
        let replies = join_all(calls).await.into_iter().flatten();
        replies.filter(|one| !one.slices.is_empty()).max_by_key(|one| (one.epoch, one.tick))
    }
}
