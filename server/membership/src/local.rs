//! The node's local state, stored in its own log stream: its id, its incarnation, and a map with
//! which it finds its peers after a restart, or restores a lost Raft majority.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Annex, ClusterMap, MapError};
use bb_commitlog::{Class, Log, LogError};
use bb_context::Stream;
use bb_pgio::ChunkSize;
use bb_proto::{Incarnation, NodeId, Tick};
use bb_runtime::{Rt, boxed};
use futures_util::future::LocalBoxFuture;
use prost::Message;

/// Minimum time between two writes of the map. It bounds the log space that a burst of changes uses.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The same time for each tree in the annex, if that is longer. It bounds the writes to 2 MB/s.
const WRITE_INTERVAL_PER_TREE: Duration = Duration::from_micros(100);

/// The newest version of the records of this stream.
const FORMAT_VERSION: u32 = 16;
/// The version of a record without an annex of format 23. Release 0.5 can read it.
const VERSION_OF_FORMAT_22: u32 = 14;

/// A record or snapshot of the stream. Fields that are set replace the previous values.
#[derive(Clone, PartialEq, Eq, Message)]
struct LocalRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(bytes = "vec", optional, tag = "2")]
    map: Option<Vec<u8>>,
    #[prost(uint64, optional, tag = "3")]
    tick: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    incarnation: Option<u64>,
    #[prost(uint32, optional, tag = "5")]
    node: Option<u32>,
    /// From version 2 on.
    #[prost(uint32, optional, tag = "6")]
    shards: Option<u32>,
    /// Absent for the default chunk size.
    #[prost(uint32, optional, tag = "7")]
    chunk_log2: Option<u32>,
    /// From version 3 on. It has trees from version 4 on, and QoS rules from version 5 on.
    #[prost(message, optional, tag = "8")]
    annex: Option<Annex>,
    /// See [`LocalState::mark`].
    #[prost(uint64, optional, tag = "9")]
    mark: Option<u64>,
}

/// The local state after replay.
#[derive(Clone, Debug, Default)]
pub struct LocalState {
    map: Vec<u8>,
    tick: u64,
    incarnation: u64,
    node: u32,
    /// `None` for one shard.
    shards: Option<u32>,
    chunk: ChunkSize,
    annex: Option<Annex>,
    mark: Option<u64>,
}

impl LocalState {
    /// State of a node that was just formatted.
    pub fn new(node: NodeId, map: &ClusterMap) -> Self {
        Self { map: map.encode_map(), tick: 1, node: node.0, ..Self::default() }
    }

    /// The same for a node with this many shards.
    #[must_use]
    pub fn with_shards(self, shards: u32) -> Self {
        Self { shards: (shards > 1).then_some(shards), ..self }
    }

    /// The same for a node with this chunk size.
    #[must_use]
    pub fn with_chunk(self, chunk: ChunkSize) -> Self {
        Self { chunk, ..self }
    }

    /// The chunk size that the node was formatted with.
    pub const fn chunk(&self) -> ChunkSize {
        self.chunk
    }

    /// The number of the node's shards.
    pub fn shards(&self) -> u32 {
        self.shards.unwrap_or(1)
    }

    /// Applies a record or a snapshot.
    ///
    /// # Errors
    /// A message if the bytes cannot be decoded.
    pub fn replay(&mut self, bytes: &[u8]) -> Result<(), String> {
        let record = LocalRecord::decode(bytes).map_err(|error| format!("node record: {error}"))?;
        if record.version > FORMAT_VERSION {
            return Err(format!(
                "node record has version {}, which is newer than this program",
                record.version
            ));
        }
        if let Some(map) = record.map {
            self.map = map;
        }
        self.tick = self.tick.max(record.tick.unwrap_or(0));
        self.incarnation = self.incarnation.max(record.incarnation.unwrap_or(0));
        self.mark = self.mark.max(record.mark);
        self.node = record.node.unwrap_or(self.node);
        self.shards = record.shards.or(self.shards);
        self.annex = record.annex.or(self.annex.take());
        self.chunk = record.chunk_log2.map_or(self.chunk, ChunkSize::decode);
        Ok(())
    }

    /// Encodes a snapshot.
    pub fn snapshot(&self) -> Vec<u8> {
        let later_formats = self.annex.as_ref().map_or(0, Annex::formats_after_22);
        LocalRecord {
            version: VERSION_OF_FORMAT_22 + later_formats,
            shards: self.shards,
            chunk_log2: Some(self.chunk.encode()).filter(|log2| *log2 != 0),
            map: Some(self.map.clone()),
            tick: Some(self.tick),
            incarnation: Some(self.incarnation),
            node: Some(self.node),
            annex: self.annex.clone(),
            mark: self.mark,
        }
        .encode_to_vec()
    }

    /// The last map that was persisted.
    ///
    /// # Errors
    /// If there is none, or it is invalid.
    pub fn map(&self) -> Result<ClusterMap, MapError> {
        ClusterMap::decode_map(&self.map)
    }

    /// A lower bound on the cluster's tick.
    pub const fn tick(&self) -> Tick {
        Tick(self.tick)
    }

    /// Incarnation of the last process; 0 before the first.
    pub const fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }

    /// A number that rises while the node is active. A copy of the log has the number of its time.
    pub fn mark(&self) -> u64 {
        self.mark.unwrap_or(0)
    }

    /// This node's id.
    pub const fn node(&self) -> NodeId {
        NodeId(self.node)
    }
}

/// Maintains the local state stream while the node runs.
pub struct LocalStore {
    rt: Rt,
    log: Rc<Log>,
    state: RefCell<LocalState>,
    generation: Cell<u64>,
    /// The map has changed since its last write began.
    is_dirty: Cell<bool>,
    is_writing: Cell<bool>,
}

impl LocalStore {
    /// Continues from the replayed state.
    pub fn new(rt: Rt, log: Rc<Log>, state: LocalState) -> Rc<Self> {
        let (generation, is_dirty, is_writing) = Default::default();
        Rc::new(Self { rt, log, state: RefCell::new(state), generation, is_dirty, is_writing })
    }

    /// Logs the start of an incarnation. The process must not send any message until this is
    /// durable.
    ///
    /// # Errors
    /// If the log fails.
    #[inline(never)]
    pub fn begin_incarnation(
        &self,
        incarnation: Incarnation,
    ) -> LocalBoxFuture<'_, Result<(), LogError>> {
        boxed(|| async move {
            assert!(incarnation.0 > self.state.borrow().incarnation, "incarnations only increase");
            let record = LocalRecord {
                version: VERSION_OF_FORMAT_22,
                incarnation: Some(incarnation.0),
                ..LocalRecord::default()
            };
            let bytes = record.encode_to_vec();
            let mut reservation = self.log.admit(Class::Start, bytes.len()).await?;
            self.log.append(Stream::Node.id(), &mut reservation, &bytes)?.durable.await?;
            self.state.borrow_mut().incarnation = incarnation.0;
            Ok(())
        })
    }

    /// Raises [`LocalState::mark`] durably, and returns it.
    ///
    /// # Errors
    /// If the log fails.
    pub async fn raise_mark(&self) -> Result<u64, LogError> {
        // The state changes first, because a checkpoint may supersede the record at any time.
        let mark = self.state.borrow().mark() + 1;
        self.state.borrow_mut().mark = Some(mark);
        let record = LocalRecord {
            version: VERSION_OF_FORMAT_22,
            mark: Some(mark),
            ..LocalRecord::default()
        };
        let bytes = record.encode_to_vec();
        let mut reservation = self.log.admit(Class::Control, bytes.len()).await?;
        self.log.append(Stream::Node.id(), &mut reservation, &bytes)?.durable.await?;
        Ok(mark)
    }

    /// The last map that was persisted, without the changes that start-up makes to its copy.
    pub(super) fn map(&self) -> Result<ClusterMap, MapError> {
        self.state.borrow().map()
    }

    /// The last annex that was persisted.
    pub(super) fn annex(&self) -> Annex {
        self.state.borrow().annex.clone().unwrap_or_default()
    }

    /// The failure domains. Unlike the shared annex, they are known before the node has joined.
    pub(super) fn domains(&self) -> bb_cluster::Domains {
        self.state.borrow().annex.as_ref().map(|annex| annex.domains().table()).unwrap_or_default()
    }

    /// The generation in which this process runs. It must restart to follow a later one.
    pub(super) fn generation(&self) -> u64 {
        self.generation.get()
    }

    pub(super) fn set_generation(&self, generation: u64) {
        self.generation.set(generation);
    }

    /// Makes a restored map durable, at start-up.
    pub(super) async fn adopt(&self, map: &ClusterMap, annex: Annex) -> Result<(), LogError> {
        self.state.borrow_mut().annex = map.has_annex().then_some(annex);
        self.state.borrow_mut().map = map.encode_map();
        self.write().await
    }

    /// Persists a newer map in the background. If the voters are lost, the cluster continues from
    /// the newest map of any node, so every change counts.
    pub(super) fn persist_map(self: &Rc<Self>, map: &ClusterMap) {
        self.state.borrow_mut().map = map.encode_map();
        self.write_soon();
    }

    /// Persists a newer annex in the background, for the same reason.
    pub(super) fn persist_annex(self: &Rc<Self>, annex: &Annex) {
        let previous = self.state.borrow_mut().annex.replace(annex.clone());
        assert!(
            previous.is_none_or(|previous| previous.epoch < annex.epoch),
            "the epoch of the stored annex only increases"
        );
        self.write_soon();
    }

    fn write_soon(self: &Rc<Self>) {
        self.is_dirty.set(true);
        if !self.is_writing.replace(true) {
            let this = self.clone();
            self.rt.spawn(async move {
                this.write_while_dirty().await;
                this.is_writing.set(false);
            });
        }
    }

    async fn write_while_dirty(&self) {
        while self.is_dirty.replace(false) {
            // A full log needs its reserve for the checkpoints that trim it (invariant 14).
            let written = match self.log.admit(Class::Control, 1).await.map(drop) {
                Ok(()) => self.write().await,
                Err(error) => Err(error),
            };
            match written {
                Ok(()) => {}
                // The checkpoint in progress may hold an older map.
                Err(LogError::CheckpointInProgress { .. }) => self.is_dirty.set(true),
                // The log was closed, or has failed, which stops the node.
                Err(error) => return tracing::debug!(%error, "failed to write the cluster map"),
            }
            let trees = self.state.borrow().annex.as_ref().map_or(0, |annex| annex.trees.len());
            let interval = WRITE_INTERVAL_PER_TREE * u32::try_from(trees).unwrap_or(u32::MAX);
            self.rt.sleep(WRITE_INTERVAL.max(interval)).await;
        }
    }

    /// Uses a checkpoint, because a map can exceed the maximum record size.
    async fn write(&self) -> Result<(), LogError> {
        self.log.checkpoint(Stream::Node.id(), self.snapshot())?.durable.await
    }

    /// Encodes a snapshot for the checkpointer.
    pub fn snapshot(&self) -> Vec<u8> {
        self.state.borrow().snapshot()
    }
}
