//! Asks a node to add a device, and shows the progress of zero-filling.

use std::time::Duration;

use bb_client::{Error, NodeEntry};
use bb_proto::device_change::{AddDevice, AddDeviceState, AddDeviceStatus};
use bb_proto::{Code, Kind};
use bb_staging::events::{Meter, Total};
use serde_json::json;

use super::arguments::Format;
use super::{Cluster, PATIENCE, is_transient, server_error};
use crate::admin::node_name;
use crate::error::CommandError;
use crate::output;
use crate::progress::ProgressMeter;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two lines of progress, if there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// A device that is in service.
#[derive(Clone, Copy)]
pub(super) struct Added {
    pub device: u32,
    was_present: bool,
}

impl Cluster<'_> {
    /// Adds the device that the configuration of `node` lists as `name`.
    pub(super) async fn add(
        &self,
        node: &NodeEntry,
        name: &str,
        format: &Format,
    ) -> Result<Added, CommandError> {
        let context = format!("cannot add '{}' to node {}", output::path(name.as_bytes()), node.id);
        let refusal = |errno, text: &str| Err(CommandError::new(errno, text).context(&context));
        if node.witness {
            return refusal(libc::EINVAL, "a witness stores no data");
        }
        if !node.is_active() {
            return refusal(libc::EHOSTDOWN, &format!("the node is {}", node_name::state(node)));
        }
        let Format { force, sparse } = *format;
        let request = AddDevice { node: node.id, name: name.to_owned(), force, sparse };
        let start = async || {
            self.observer.request(&node.address, Kind::AddDevice, &request, PATIENCE).await
        };
        let state = self.retry(start).await.map_err(|e| server_error(&e).context(&context))?;
        let state = self.follow(node, state).await.map_err(|error| error.context(&context))?;
        match state.device {
            Some(device) => Ok(Added { device, was_present: state.was_present }),
            None => Err(server_error(&state.failure.unwrap_or_default().into()).context(context)),
        }
    }

    /// Polls an addition until it ends, or makes no progress for `--timeout`.
    async fn follow(
        &self,
        node: &NodeEntry,
        mut state: AddDeviceState,
    ) -> Result<AddDeviceState, CommandError> {
        let (meter, query) =
            (ProgressMeter::new("zero-filling"), AddDeviceStatus { job: state.job });
        let (mut progressed_at, mut printed_at) = (self.rt.now(), self.rt.now());
        let has_bar = ProgressMeter::is_wanted() && !self.connection.json;
        while !state.has_ended() {
            let seconds = self.connection.timeout;
            if self.rt.now().since(progressed_at).as_secs() > seconds {
                let text = format!("no progress for {seconds} s; the node keeps trying");
                return Err(CommandError::new(libc::ETIMEDOUT, text));
            }
            self.rt.sleep(POLL_INTERVAL).await;
            let kind = Kind::AddDeviceStatus;
            let poll = async || self.observer.request(&node.address, kind, &query, PATIENCE).await;
            let next: AddDeviceState = self.retry(poll).await.map_err(|e| interrupted(&e))?;
            let AddDeviceState { bytes_done, bytes_total, .. } = next;
            if has_bar && state.bytes_total == 0 && bytes_total > 0 {
                meter.start(Total::Bytes(bytes_total));
            }
            if bytes_done > state.bytes_done {
                progressed_at = self.rt.now();
                meter.advance(bytes_done - state.bytes_done);
                if !has_bar && progressed_at.since(printed_at) >= LINE_INTERVAL {
                    printed_at = progressed_at;
                    let [done, total] = [bytes_done, bytes_total].map(output::bytes);
                    let object = json!({ "bytes_done": bytes_done, "bytes_total": bytes_total });
                    self.print(&format!("zero-filling: {done} of {total}"), &object);
                }
            }
            state = next;
        }
        Ok(state)
    }

    pub(super) fn print_added(&self, node: u32, name: &str, added: Added) {
        let name = output::path(name.as_bytes());
        let (state, text) = if added.was_present {
            ("present", "is already in service")
        } else {
            ("added", "was added")
        };
        self.print_state(node, added.device, state, &format!("{text} ({name})"));
    }
}

fn interrupted(error: &Error) -> CommandError {
    if is_transient(error) || error.is(Code::Stale) {
        let text = "the node stopped or restarted meanwhile; repeat the command when it is active";
        return CommandError::new(libc::EHOSTDOWN, text);
    }
    server_error(error)
}
