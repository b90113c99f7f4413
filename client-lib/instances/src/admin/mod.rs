//! The administration that instances share with `bbadm`.

pub mod eject;
pub mod flush;
pub mod rebuild;

use std::time::Duration;

use bb_client::ClusterView;
use bb_health::Health;
use bb_staging::text::client_error;

/// How long to wait for one server's status. The server replies from memory, so this can be short.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Evaluates one poll of the cluster.
pub fn health(view: &ClusterView) -> Health<'_> {
    bb_health::evaluate(&view.map, |node| {
        let report = view.reports.iter().find(|report| report.node == node.0);
        report.ok_or_else(String::new)?.status.as_ref().map_err(|error| match error {
            bb_client::Error::TimedOut { seconds } => format!("no answer for {seconds} s"),
            bb_client::Error::Errno { errno: libc::ENOTCONN, .. } => {
                bb_health::connection_error(error.connection_failure())
            }
            error => client_error(error),
        })
    })
}
