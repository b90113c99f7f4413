//! The interface through which the replication engine uses the commit log.

use std::future::Future;
use std::pin::Pin;

use bb_commitlog::{Class, Log, LogError, LogErrorKind, Pace, Reservation};
use bb_context::Stream;
use bb_proto::{Code, Failure, PartitionId, ServiceClass};
use bb_runtime::boxed;

/// A future of the journal.
pub type JournalFuture<T> = Pin<Box<dyn Future<Output = Result<T, Failure>>>>;

/// A log reservation for one record. Unused space is released on drop.
pub trait Ticket {
    /// Appends `record` immediately. The future resolves when it and all earlier records are
    /// durable. `pace` says how soon to flush.
    ///
    /// # Errors
    /// If the log has failed. Nothing was appended.
    fn append(self: Box<Self>, record: &[u8], pace: Pace) -> Result<JournalFuture<()>, Failure>;
}

/// A log reservation for several records.
pub trait FrameTicket {
    /// Appends `record`, like [`Ticket::append`].
    ///
    /// # Errors
    /// If the log has failed, or the record exceeds the reservation. Nothing was appended.
    fn append(
        &mut self,
        partition: PartitionId,
        record: &[u8],
    ) -> Result<JournalFuture<()>, Failure>;
}

/// Durable storage for partitions: one commit log stream each.
pub trait Journal {
    /// Waits for log space for one record. Space is granted by service class: see invariant 14 (no
    /// deadlock when full).
    fn admit(
        &self,
        partition: PartitionId,
        class: ServiceClass,
        bytes: usize,
    ) -> JournalFuture<Box<dyn Ticket>>;

    /// Waits for log space for all records of these sizes at once.
    fn admit_frame(
        &self,
        class: ServiceClass,
        bytes: Vec<usize>,
    ) -> JournalFuture<Box<dyn FrameTicket>>;

    /// Retires the stream of a partition that has left this node.
    ///
    /// # Errors
    /// If the log has failed.
    fn retire(&self, partition: PartitionId) -> Result<JournalFuture<()>, Failure>;

    /// Restarts the stream at `snapshot`, which must cover all records appended so far.
    ///
    /// # Errors
    /// If the log has failed.
    fn checkpoint(
        &self,
        partition: PartitionId,
        snapshot: Vec<u8>,
    ) -> Result<JournalFuture<()>, Failure>;
}

struct LogTicket {
    log: Log,
    partition: PartitionId,
    reservation: Reservation,
}

impl Ticket for LogTicket {
    fn append(
        mut self: Box<Self>,
        record: &[u8],
        pace: Pace,
    ) -> Result<JournalFuture<()>, Failure> {
        let stream = Stream::Partition(self.partition).id();
        let append = self.log.append_at(pace, stream, &mut self.reservation, record);
        let append = append.map_err(|e| to_failure(&e))?;
        Ok(boxed(|| async move { append.durable.await.map_err(|e| to_failure(&e)) }))
    }
}

struct LogFrame {
    log: Log,
    reservation: Reservation,
}

impl FrameTicket for LogFrame {
    fn append(
        &mut self,
        partition: PartitionId,
        record: &[u8],
    ) -> Result<JournalFuture<()>, Failure> {
        let stream = Stream::Partition(partition).id();
        let append =
            self.log.append(stream, &mut self.reservation, record).map_err(|e| to_failure(&e))?;
        Ok(boxed(|| async move { append.durable.await.map_err(|e| to_failure(&e)) }))
    }
}

impl Journal for Log {
    fn admit(
        &self,
        partition: PartitionId,
        class: ServiceClass,
        bytes: usize,
    ) -> JournalFuture<Box<dyn Ticket>> {
        let log = self.clone();
        boxed(|| async move {
            let reservation =
                log.admit(log_class(class), bytes).await.map_err(|e| to_failure(&e))?;
            Ok(Box::new(LogTicket { log, partition, reservation }) as Box<dyn Ticket>)
        })
    }

    fn admit_frame(
        &self,
        class: ServiceClass,
        bytes: Vec<usize>,
    ) -> JournalFuture<Box<dyn FrameTicket>> {
        let log = self.clone();
        boxed(|| async move {
            let admitted = log.admit_all(log_class(class), bytes).await;
            let reservation = admitted.map_err(|e| to_failure(&e))?;
            Ok(Box::new(LogFrame { log, reservation }) as Box<dyn FrameTicket>)
        })
    }

    fn retire(&self, partition: PartitionId) -> Result<JournalFuture<()>, Failure> {
        let append = Self::retire(self, Stream::Partition(partition).id());
        let append = append.map_err(|e| to_failure(&e))?;
        Ok(boxed(|| async move { append.durable.await.map_err(|e| to_failure(&e)) }))
    }

    fn checkpoint(
        &self,
        partition: PartitionId,
        snapshot: Vec<u8>,
    ) -> Result<JournalFuture<()>, Failure> {
        let stream = Stream::Partition(partition).id();
        let append = Self::checkpoint(self, stream, snapshot).map_err(|e| to_failure(&e))?;
        Ok(boxed(|| async move { append.durable.await.map_err(|e| to_failure(&e)) }))
    }
}

const fn log_class(class: ServiceClass) -> Class {
    match class {
        ServiceClass::Control => Class::Control,
        ServiceClass::Replication => Class::Replication,
        ServiceClass::Reclaim => Class::Reclaim,
        ServiceClass::Client => Class::Client,
        ServiceClass::Background => Class::Rebuild,
    }
}

fn to_failure(error: &LogError) -> Failure {
    let code = match error.kind() {
        LogErrorKind::Caller => Code::Invalid,
        _ => Code::Busy,
    };
    Failure::new(code, format!("commit log: {error}"))
}
