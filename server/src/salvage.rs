//! Copies the blocks that groups still need from a failed device into the cluster.
//!
//! The device is only read. Each block is compared with the checksums in its block table here, and
//! with the group's checksum by the spare that stores it.

use std::cell::RefCell;
use std::time::Duration;

use bb_blockstore::{KeptTable, LocatedBlock, Superblock};
use bb_cluster::ClusterMap;
use bb_nvme::{DeviceError, DeviceRef};
use bb_proto::meta::{BlockName, GetMap, GetMapReply, PgStatus, PgStatusReply, decode, encode};
use bb_proto::salvage::{KeptTablePiece, SalvageBlock};
use bb_proto::{
    Code, DeviceId, Failure, Kind, NodeId, PartitionId, PgDescriptor, Reader, ServiceClass,
};
use bb_runtime::{Buf, BufPool, Rt};
use bb_transport::{Address, CallError, Caller, Outgoing};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request is retried. It covers a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const GROUPS_PER_QUERY: usize = 256;
const BLOCKS_IN_FLIGHT: usize = 8;
/// The buffers that a salvage needs.
pub const BUFFER_BYTES: usize = 32 << 20;

/// The progress or the result for one device.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct SalvageCounts {
    /// Blocks that were copied into the cluster.
    pub salvaged_blocks: u64,
    /// Their size.
    pub salvaged_bytes: u64,
    /// Blocks that were rebuilt or freed before.
    pub unneeded_blocks: u64,
    /// Needed blocks that cannot be read, or that do not match their checksums.
    pub damaged_blocks: u64,
}

/// The receiver of a request.
#[derive(Clone, Copy)]
enum Target {
    Owner(DeviceId),
    Home(PartitionId),
}

/// A connection to the cluster with the rights of a server.
pub struct Salvager<'a> {
    /// Clock and timers.
    pub rt: &'a Rt,
    /// At least [`BUFFER_BYTES`], mapped for the devices.
    pub pool: &'a BufPool,
    /// Sends the requests.
    pub caller: &'a dyn Caller,
    /// The newest known map.
    pub map: RefCell<ClusterMap>,
}

impl Salvager<'_> {
    /// Fetches the table of a failed device from its running node.
    ///
    /// # Errors
    /// The node does not reply.
    pub async fn fetch_table(&self, device: &Superblock) -> Result<KeptTable, Failure> {
        let mut table = KeptTable::default();
        for page in 0..device.pages() {
            loop {
                let offset = table.pages.get(&page).map_or(0, Vec::len) as u64;
                let request = encode(&KeptTablePiece { page, offset });
                let piece =
                    self.call(Target::Owner(device.device), Kind::KeptTable, &request, &[]).await?;
                if piece.is_empty() {
                    break;
                }
                table.pages.entry(page).or_default().extend(piece);
            }
        }
        Ok(table)
    }

    /// Salvages a device. `progress` gets the share of the table that is done, in percent.
    ///
    /// # Errors
    /// The device fails, or the cluster does not take a block. A repetition skips the copied blocks.
    pub async fn salvage(
        &self,
        device: &DeviceRef,
        superblock: &Superblock,
        table: &KeptTable,
        progress: &mut dyn FnMut(usize, SalvageCounts),
    ) -> Result<SalvageCounts, Failure> {
        let mut counts = SalvageCounts::default();
        for (done, snapshot) in table.pages.values().enumerate() {
            let mut blocks = LocatedBlock::of_page(snapshot, superblock)
                .map_err(|fault| Failure::new(Code::Corrupt, fault.to_string()))?;
            blocks.sort_by_key(|block| block.key.pg.home);
            let by_home = blocks.chunk_by(|one, next| one.key.pg.home == next.key.pg.home);
            let mut needed = Vec::new();
            for some in by_home.flat_map(|blocks| blocks.chunks(GROUPS_PER_QUERY)) {
                needed.extend(self.select_needed(superblock.device, some).await?);
            }
            counts.unneeded_blocks += (blocks.len() - needed.len()) as u64;
            needed.sort_by_key(|block| block.offset);
            let copies =
                stream::iter(needed).map(|block| self.copy(device, superblock.device, block));
            let mut copies = copies.buffer_unordered(BLOCKS_IN_FLIGHT);
            while let Some(copied) = copies.try_next().await? {
                if let Some(bytes) = copied {
                    counts.salvaged_blocks += 1;
                    counts.salvaged_bytes += bytes;
                } else {
                    counts.damaged_blocks += 1;
                }
                progress(100 * done / table.pages.len(), counts);
            }
        }
        Ok(counts)
    }

    /// Those of `blocks`, which have one home, whose groups still name `device`.
    async fn select_needed<'b>(
        &self,
        device: DeviceId,
        blocks: &'b [LocatedBlock],
    ) -> Result<Vec<&'b LocatedBlock>, Failure> {
        let pgs = blocks.iter().map(|block| block.key.pg.into()).collect();
        let query = encode(&PgStatus { pgs, resolve: false, epoch: 0 });
        let reply =
            self.call(Target::Home(blocks[0].key.pg.home), Kind::PgStatus, &query, &[]).await?;
        let mut needed = Vec::new();
        for (block, entry) in blocks.iter().zip(decode::<PgStatusReply>(&reply)?.entries) {
            // Only a live group has a descriptor.
            if let Ok(group) = PgDescriptor::decode(&mut Reader::new(&entry.descriptor))
                && let Some(member) = group.members().get(usize::from(block.key.index))
                && member.device == device
            {
                needed.push(block);
            }
        }
        Ok(needed)
    }

    /// Returns the block's size, or `None` if it is damaged.
    async fn copy(
        &self,
        device: &DeviceRef,
        id: DeviceId,
        block: &LocatedBlock,
    ) -> Result<Option<u64>, Failure> {
        let bytes = match device.read(block.offset, self.pool.alloc(block.len).await).await {
            Ok(bytes) if block.matches(&bytes) => bytes.freeze(),
            Err(DeviceError::Failed(why)) => return Err(Failure::new(Code::DeviceFailed, why)),
            Ok(_) | Err(_) => return Ok(None),
        };
        let name = BlockName { pg: block.key.pg.into(), index: block.key.index.into() };
        let request = encode(&SalvageBlock { block: name, device: id.0 });
        self.call(Target::Home(block.key.pg.home), Kind::SalvageBlock, &request, &[bytes]).await?;
        Ok(Some(block.len as u64))
    }

    /// Sends a request, and retries it under a newer map.
    async fn call(
        &self,
        target: Target,
        kind: Kind,
        body: &[u8],
        payload: &[Buf],
    ) -> Result<Vec<u8>, Failure> {
        let deadline = self.rt.now() + RETRY_TIMEOUT;
        loop {
            let request = Outgoing::new(kind, ServiceClass::Client, REQUEST_TIMEOUT, body.to_vec());
            let (address, request) =
                self.route(target, request.with_payload(payload.to_vec())).ok_or_else(|| {
                    Failure::new(Code::Invalid, "the block table does not fit the cluster map")
                })?;
            let failure = match self.caller.call(&address, request).await {
                Ok(reply) => return Ok(reply.body),
                Err(CallError::Refused(failure, _)) => failure,
                Err(error) => Failure::new(Code::Busy, format!("{}: {error}", address.0)),
            };
            if !matches!(failure.kind(), Code::Busy | Code::Fenced) || self.rt.now() >= deadline {
                return Err(failure);
            }
            self.rt.sleep(RETRY_INTERVAL).await;
            self.refresh_map().await;
        }
    }

    fn route(&self, target: Target, request: Outgoing) -> Option<(Address, Outgoing)> {
        let map = self.map.borrow();
        let (node, request) = match target {
            Target::Owner(id) => (map.device(id)?.node, request.to(id.0, 0)),
            Target::Home(id) => (map.partition(id)?.primary, request.to(id.0, map.config(id).0)),
        };
        Some((Address::from(map.node(NodeId(node))?.address.as_str()), request))
    }

    /// Asks a random active node for a newer map.
    async fn refresh_map(&self) {
        let nodes: Vec<String> =
            self.map.borrow().data_nodes().map(|node| node.address.clone()).collect();
        let drawn = usize::try_from(self.rt.random_below(nodes.len().max(1) as u64)).unwrap_or(0);
        let body = encode(&GetMap { epoch: 0, deltas: false, annex_epoch: None });
        let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, MAP_TIMEOUT, body);
        if let Some(address) = nodes.get(drawn)
            && let Ok(reply) = self.caller.call(&Address::from(address.as_str()), request).await
            && let Ok(reply) = decode::<GetMapReply>(&reply.body)
            && let Ok(map) = ClusterMap::decode_map(&reply.map)
            && map.epoch > self.map.borrow().epoch
        {
            self.map.replace(map);
        }
    }
}
