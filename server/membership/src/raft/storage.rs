//! A voter's Raft storage, kept as one stream of the commit log.
//!
//! The commit log requests a snapshot from any stream that pins the tail of its ring. The snapshot
//! of this stream is therefore a bundle of the last Raft checkpoint and all records after it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;

use bb_commitlog::{Class, Log, LogError};
use bb_consensus::{Durable, RecoverError, RecoveredVoter, Store, StoreFailed};
use bb_context::Stream;
use bb_partition::table::{put_bytes, put_len, put_u32, take_bytes, take_len, take_u32};
use bb_proto::{Reader, Writer};
use bb_runtime::Rt;
use bb_runtime::sync::Semaphore;
use futures_channel::oneshot;

const MAGIC: u32 = u32::from_le_bytes(*b"BBVB");
const VERSION: u32 = 1;

/// A voter's stream as recovered by replay.
#[derive(Default)]
pub struct RaftReplay {
    recovered: RecoveredVoter,
    checkpoint: Vec<u8>,
    records: Vec<Vec<u8>>,
}

impl RaftReplay {
    /// Loads a snapshot of the stream.
    ///
    /// # Errors
    /// A message if it cannot be decoded.
    pub fn snapshot(&mut self, bytes: &[u8]) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| format!("Raft snapshot: {error}");
        let mut reader = Reader::new(bytes);
        if take_u32(&mut reader).map_err(|e| text(&e))? != MAGIC {
            return Err(text(&"bad magic number"));
        }
        let version = take_u32(&mut reader).map_err(|e| text(&e))?;
        if version > VERSION {
            return Err(text(&format!("version {version} is newer than this program")));
        }
        *self = Self::default();
        let checkpoint = take_bytes(&mut reader).map_err(|e| text(&e))?;
        if !checkpoint.is_empty() {
            self.recovered.snapshot(checkpoint).map_err(|e| text(&e))?;
        }
        self.checkpoint = checkpoint.to_vec();
        for _ in 0..take_len(&mut reader).map_err(|e| text(&e))? {
            let record = take_bytes(&mut reader).map_err(|e| text(&e))?;
            self.record(record)?;
        }
        reader.finish().map_err(|e| text(&e))
    }

    /// Applies a record.
    ///
    /// # Errors
    /// A message if it cannot be decoded.
    pub fn record(&mut self, bytes: &[u8]) -> Result<(), String> {
        let text = |error: RecoverError| format!("Raft record: {error}");
        self.recovered.record(bytes).map_err(text)?;
        self.records.push(bytes.to_vec());
        Ok(())
    }

    /// The recovered Raft state.
    pub const fn recovered(&self) -> &RecoveredVoter {
        &self.recovered
    }

    pub(crate) fn take(self) -> (RecoveredVoter, Mirror) {
        (self.recovered, Mirror { checkpoint: self.checkpoint, records: self.records })
    }
}

/// An in-memory copy of the stream, from which a snapshot can be made at any time.
#[derive(Default)]
pub(crate) struct Mirror {
    checkpoint: Vec<u8>,
    records: Vec<Vec<u8>>,
}

impl Mirror {
    fn bundle(&self) -> Vec<u8> {
        let mut out = Writer::default();
        put_u32(&mut out, MAGIC);
        put_u32(&mut out, VERSION);
        put_bytes(&mut out, &self.checkpoint);
        put_len(&mut out, self.records.len());
        self.records.iter().for_each(|record| put_bytes(&mut out, record));
        out.finish()
    }
}

/// Resolves when the write is durable.
pub type WriteFuture = Pin<Box<dyn Future<Output = Result<(), LogError>>>>;

enum StoreOp {
    Append(Vec<Vec<u8>>),
    Checkpoint(Vec<u8>),
    /// Rewrites the stream as a snapshot, so that the commit log can trim its ring.
    Rewrite,
}

/// A queued operation and the channel for its result.
type Queued = (StoreOp, oneshot::Sender<Result<(), LogError>>);

/// Writes the stream in call order.
pub struct RaftStorage {
    rt: Rt,
    log: Rc<Log>,
    mirror: RefCell<Mirror>,
    queue: RefCell<VecDeque<Queued>>,
    busy: Cell<bool>,
    /// The log accepts one snapshot per stream at a time, but both Raft and the checkpointer
    /// request them.
    snapshots: Semaphore,
}

impl RaftStorage {
    /// Continues from the replayed contents.
    pub(crate) fn new(rt: Rt, log: Rc<Log>, mirror: Mirror) -> Rc<Self> {
        let (queue, busy) = (RefCell::default(), Cell::new(false));
        let snapshots = Semaphore::new(1);
        Rc::new(Self { rt, log, mirror: RefCell::new(mirror), queue, busy, snapshots })
    }

    /// Rewrites the stream as a snapshot, so that the commit log can trim its ring.
    pub(crate) fn checkpoint_now(self: &Rc<Self>) -> WriteFuture {
        self.enqueue(StoreOp::Rewrite)
    }

    /// Whether no write is queued, and no snapshot is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        !self.busy.get() && self.snapshots.free() > 0
    }

    /// Returns what a replay of the stream would, given the voter's state. The storage must not be
    /// used afterwards.
    pub(crate) fn take_replay(&self, recovered: RecoveredVoter) -> RaftReplay {
        let Mirror { checkpoint, records } = self.mirror.take();
        RaftReplay { recovered, checkpoint, records }
    }

    fn enqueue(self: &Rc<Self>, op: StoreOp) -> WriteFuture {
        let (sender, receiver) = oneshot::channel();
        self.queue.borrow_mut().push_back((op, sender));
        if !self.busy.replace(true) {
            let this = self.clone();
            self.rt.spawn(async move { this.drain().await });
        }
        Box::pin(async move {
            let gone = || Err(LogError::Failed("the Raft storage has stopped".to_owned()));
            receiver.await.unwrap_or_else(|_| gone())
        })
    }

    async fn drain(self: Rc<Self>) {
        loop {
            let next = self.queue.borrow_mut().pop_front();
            let Some((op, done)) = next else { break };
            match self.write(op).await {
                Ok(written) => {
                    // The next write need not wait until this one is durable: the log preserves the
                    // order.
                    self.rt.spawn(async move {
                        let _ = done.send(written.await);
                    });
                }
                Err(error) => {
                    let _ = done.send(Err(error));
                }
            }
        }
        self.busy.set(false);
    }

    async fn write(&self, op: StoreOp) -> Result<WriteFuture, LogError> {
        let stream = Stream::Map.id();
        match op {
            StoreOp::Append(records) => {
                let sizes: Vec<usize> = records.iter().map(Vec::len).collect();
                let mut reservation = self.log.admit_all(Class::Control, sizes).await?;
                let mut last = None;
                for record in records {
                    last = Some(self.log.append(stream, &mut reservation, &record)?.durable);
                    self.mirror.borrow_mut().records.push(record);
                }
                Ok(match last {
                    Some(durable) => Box::pin(durable),
                    None => Box::pin(std::future::ready(Ok(()))),
                })
            }
            StoreOp::Checkpoint(checkpoint) => {
                *self.mirror.borrow_mut() = Mirror { checkpoint, records: Vec::new() };
                self.write_snapshot().await
            }
            StoreOp::Rewrite => self.write_snapshot().await,
        }
    }

    async fn write_snapshot(&self) -> Result<WriteFuture, LogError> {
        let permit = self.snapshots.acquire(1).await;
        let bundle = self.mirror.borrow().bundle();
        let written = self.log.checkpoint(Stream::Map.id(), bundle)?.durable;
        Ok(Box::pin(async move {
            let _permit = permit;
            written.await
        }))
    }
}

/// Implements the consensus crate's storage trait.
pub(crate) struct StorageHandle(pub(crate) Rc<RaftStorage>);

impl Store for StorageHandle {
    fn append(&self, records: Vec<Vec<u8>>) -> Durable {
        let written = self.0.enqueue(StoreOp::Append(records));
        Box::pin(async move { written.await.map_err(|error| failed(&error)) })
    }

    fn checkpoint(&self, snapshot: Vec<u8>) -> Durable {
        let written = self.0.enqueue(StoreOp::Checkpoint(snapshot));
        Box::pin(async move { written.await.map_err(|error| failed(&error)) })
    }
}

fn failed(error: &LogError) -> StoreFailed {
    StoreFailed { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn raft_checkpoint_waits_for_ring_checkpoint() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let log = crate::test_log::empty(&rt).await;
            let store = RaftStorage::new(rt.clone(), log, Mirror::default());
            let ring = store.checkpoint_now();
            let voter = StorageHandle(store.clone()).checkpoint(vec![1; 1 << 20]);
            let next = StorageHandle(store.clone()).append(vec![vec![2; 100]]);
            ring.await.expect("ring checkpoint");
            voter.await.expect("Raft checkpoint");
            next.await.expect("append after the checkpoints");
        });
    }
}
