//! Keeps a node from being ejected while its backing file system is not mounted.
//!
//! Such a server exits, and its service manager starts it again every few seconds. Each time, it
//! first tells the cluster's leader what it waits for.

use std::time::Duration;

use bb_bfs::BfsError;
use bb_bfs::posix::SetupError;
use bb_cluster::StartProgress;
use bb_runtime::BufPool;
use bb_runtime::uring::{self, UringOptions};
use bb_transport::link::Network;
use bb_transport::{Address, SystemNetwork, refuse_connections};

use crate::config::Config;

/// The leader probes a node that is down about once a second.
const REPORT_TIME: Duration = Duration::from_secs(2);
const POOL_BYTES: usize = 2 << 20;

/// Answers the probes of the cluster for a moment, if `error` may pass with a mount.
pub(super) fn report(config: &Config, options: &UringOptions, error: &SetupError) {
    let errno = match error {
        SetupError::NoMarker { .. } => libc::ENOENT,
        SetupError::Open { error: BfsError::Errno(errno), .. } => *errno,
        _ => return,
    };
    // The user of a job's instance waits for the error.
    if !config.node.in_job
        && let Err(error) = answer_probes(config, options, StartProgress::Waiting { errno })
    {
        tracing::debug!(%error, "cannot report the missing file system to the cluster");
    }
}

fn answer_probes(
    config: &Config,
    options: &UringOptions,
    progress: StartProgress,
) -> Result<(), Box<dyn std::error::Error>> {
    let (executor, uring) = uring::executor(options)?;
    let rt = executor.rt();
    let pool = BufPool::new(POOL_BYTES, false)?;
    let network = SystemNetwork::new(&rt, &uring, &pool);
    executor.block_on(async {
        let listener = network.listen(&Address::from(config.node.listen.as_str())).await?;
        let refusal = || progress.refusal();
        let _ = rt.timeout(REPORT_TIME, refuse_connections(&rt, listener, &refusal)).await;
        Ok(())
    })
}
