//! Syncs a whole cluster. It runs passes until the cluster's status shows no dirty data.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bb_client::{ClusterView, NodeEntry, Observer};
use bb_proto::engine::{Flush, FlushProgress};
use bb_proto::{Fid, Kind};
use bb_runtime::{Instant, Rt};
use bb_staging::connection::ConnectionSettings;
use bb_staging::error::{Error, explain_refusal};
use bb_staging::events::{self, Meter, Total};
use bb_staging::text::{bytes, client_error, counted};
use futures_util::future::{Either, join_all, select};

use super::POLL_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between status requests, and between passes after a node has failed.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The number of complete passes after which remaining dirty data is a failure.
const PASSES_MAX: u32 = 3;

struct Job<'a> {
    rt: &'a Rt,
    observer: &'a Observer,
    connection: &'a ConnectionSettings,
    meter: Box<dyn Meter>,
    files: Cell<u64>,
    bytes: Cell<u64>,
    /// The dirty bytes in the last status.
    dirty_bytes: Cell<u64>,
    names: Cell<u64>,
    /// The unpublished names in the last status.
    unpublished_names: Cell<u64>,
    progressed_at: Cell<Instant>,
}

/// The result of a flush.
pub struct Flushed {
    /// The files that were synced.
    pub files: u64,
    /// Their synced bytes.
    pub bytes: u64,
    /// The bytes that remain unsynced.
    pub dirty_bytes: u64,
    /// The names that were published.
    pub names: u64,
    /// The names that remain.
    pub unpublished_names: u64,
    /// Why dirty data remains. Empty after a success.
    pub failures: Vec<Error>,
}

/// Flushes the cluster, and shows the progress.
pub async fn flush(
    rt: &Rt,
    observer: &Observer,
    connection: &ConnectionSettings,
    view: ClusterView,
) -> Flushed {
    let job = Job {
        rt,
        observer,
        connection,
        meter: events::listener().meter("flush"),
        files: Cell::new(0),
        bytes: Cell::new(0),
        dirty_bytes: Cell::new(dirty_bytes(&view)),
        names: Cell::new(0),
        unpublished_names: Cell::new(unpublished_names(&view)),
        progressed_at: Cell::new(rt.now()),
    };
    job.meter.start(Total::Bytes(job.dirty_bytes.get()));
    job.meter.hide_files();
    let failures = match select(Box::pin(job.passes(view)), Box::pin(job.watch())).await {
        Either::Left((failures, _)) => failures,
        Either::Right((timeout, _)) => vec![timeout],
    };
    job.meter.finish();
    Flushed {
        files: job.files.get(),
        bytes: job.bytes.get(),
        dirty_bytes: job.dirty_bytes.get(),
        names: job.names.get(),
        unpublished_names: job.unpublished_names.get(),
        failures,
    }
}

/// The data that only the buffer has, on the nodes that replied.
pub fn dirty_bytes(view: &ClusterView) -> u64 {
    let replies = view.reports.iter().filter_map(|report| report.status.as_ref().ok());
    replies.map(|status| status.bytes.dirty + status.bytes.pending).sum()
}

/// The names that only the buffer has, on the nodes that replied.
pub fn unpublished_names(view: &ClusterView) -> u64 {
    view.reports
        .iter()
        .flat_map(|report| &report.status)
        .map(|status| status.unpublished_names())
        .sum()
}

/// Whether every partition is counted in the view.
fn is_complete(view: &ClusterView) -> bool {
    let replies = view.reports.iter().filter_map(|report| report.status.as_ref().ok());
    replies.map(|status| status.replicas.serving).sum::<u32>() >= view.map.partition_count()
}

impl Job<'_> {
    /// Returns the reasons why dirty data remains.
    async fn passes(&self, mut view: ClusterView) -> Vec<Error> {
        let (mut complete_passes, mut conflicts) = (0, Vec::new());
        loop {
            let flush = Flush { id: self.rt.random_u64() };
            let replies =
                join_all(view.map.data_nodes().map(|node| self.flush_node(node, flush))).await;
            let is_refusal = |error: &&bb_client::Error| {
                matches!(error.errno(), libc::EACCES | libc::EOPNOTSUPP)
            };
            if let Some(refusal) =
                replies.iter().filter_map(|reply| reply.as_ref().err()).find(is_refusal)
            {
                return vec![explain_refusal(refusal).context("cannot flush the buffer")];
            }
            let mut ended: Vec<FlushProgress> = replies.into_iter().flatten().collect();
            conflicts.extend(ended.iter_mut().map(take_conflicts));
            let covered: BTreeSet<&u32> = ended.iter().flat_map(|node| &node.partitions).collect();
            let polled = self.poll().await;
            let is_counted = polled.as_ref().is_some_and(is_complete);
            view = polled.unwrap_or(view);
            if !is_counted || covered.len() < view.map.partitions.len() {
                self.rt.sleep(STATUS_INTERVAL).await;
                continue;
            }
            complete_passes += 1;
            let (failures, dirty) = (failures(&ended), self.dirty_bytes.get());
            let names = self.unpublished_names.get();
            if failures.is_empty() && dirty + names == 0
                || !failures.is_empty() && complete_passes > 1
            {
                return [self::failures(&conflicts), failures].concat();
            }
            if complete_passes == PASSES_MAX {
                let left = match names {
                    0 => format!("{} of dirty data remains", bytes(dirty)),
                    _ => format!(
                        "{} of dirty data and {} remain",
                        bytes(dirty),
                        counted(names, "unpublished name")
                    ),
                };
                let text =
                    format!("{left}; stop the programs that are writing, and repeat the command");
                return [self::failures(&conflicts), vec![Error::new(libc::EBUSY, text)]].concat();
            }
        }
    }

    /// Runs one node's part of a pass to its end.
    async fn flush_node(
        &self,
        node: &NodeEntry,
        flush: Flush,
    ) -> Result<FlushProgress, bb_client::Error> {
        let mut last = FlushProgress::default();
        while !last.ended {
            let now: FlushProgress =
                self.observer.request(&node.address, Kind::Flush, &flush, POLL_TIMEOUT * 5).await?;
            if (now.bytes, now.files, now.names) != (last.bytes, last.files, last.names) {
                self.progressed_at.set(self.rt.now());
            }
            // The counters restart with the server.
            self.files.update(|files| files + now.files.saturating_sub(last.files));
            self.bytes.update(|bytes| bytes + now.bytes.saturating_sub(last.bytes));
            self.names.update(|names| names + now.names.saturating_sub(last.names));
            last = now;
            if !last.ended {
                self.rt.sleep(POLL_INTERVAL).await;
            }
        }
        Ok(last)
    }

    /// Polls the cluster, and follows its dirty bytes.
    async fn poll(&self) -> Option<ClusterView> {
        let view = self.observer.poll(POLL_TIMEOUT).await.ok()?;
        if is_complete(&view) {
            self.unpublished_names.set(unpublished_names(&view));
            let before = self.dirty_bytes.replace(dirty_bytes(&view));
            if before > self.dirty_bytes.get() {
                self.meter.advance(before - self.dirty_bytes.get());
                self.progressed_at.set(self.rt.now());
            }
        }
        Some(view)
    }

    /// Updates the progress bar. Returns when nothing has progressed for the timeout.
    async fn watch(&self) -> Error {
        let seconds = self.connection.timeout;
        while self.rt.now().since(self.progressed_at.get()) <= Duration::from_secs(seconds) {
            self.rt.sleep(STATUS_INTERVAL).await;
            self.poll().await;
        }
        let text = format!("no progress for {seconds} s; see `bbadm cluster status`");
        Error::new(libc::ETIMEDOUT, text)
    }
}

/// Takes the names that a pass has found occupied on the backing file system. The next pass does not
/// report them again.
fn take_conflicts(node: &mut FlushProgress) -> FlushProgress {
    let mut taken = FlushProgress::default();
    taken.failures.extend(node.failures.extract_if(.., |file| file.failure.errno == libc::EEXIST));
    taken.failed_files = taken.failures.len() as u64;
    node.failed_files = node.failed_files.saturating_sub(taken.failed_files);
    taken
}

fn failures(nodes: &[FlushProgress]) -> Vec<Error> {
    let listed = nodes.iter().flat_map(|node| &node.failures).map(|file| {
        let error = bb_client::Error::from(file.failure.clone());
        let reason = Error::new(error.errno(), client_error(&error));
        match file.path.as_slice() {
            [] => reason.context(format_args!("cannot sync file {}", Fid::from(file.fid))),
            path => reason.cannot("sync", path),
        }
    });
    let mut errors: Vec<Error> = listed.collect();
    let failed_files: u64 = nodes.iter().map(|node| node.failed_files).sum();
    if let more @ 1.. = failed_files.saturating_sub(errors.len() as u64) {
        errors.push(Error::new(libc::EIO, format!("cannot sync {}", counted(more, "more file"))));
    }
    errors
}
