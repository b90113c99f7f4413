//! The topic and the text of a notice.

use bb_cluster::{ClusterMap, candidates};
use bb_proto::{Code, Failure};
use bb_transport::{Address, CallError};

use super::episodes::Topic;
use super::{Cause, Notices, Wait, address_of_device, address_of_primary};
use crate::error::Error;

/// A notice lists at most this many servers.
const LISTED_MAX: usize = 4;
const FREE_SPACE: &str =
    "remove files, or with a backing file system run `bbctl sync` and then `bbctl purge`";
const SEE_STATUS: &str = "see `bbadm cluster status`";

impl Notices {
    pub(super) fn describe(
        &self,
        map: &ClusterMap,
        wait: Wait,
        cause: Cause<'_>,
    ) -> (Topic, String) {
        match cause {
            Cause::NoMap => self.no_server(None),
            Cause::Server(address, error) => self.request_failed(address, error),
            Cause::Partition(partition, error) => match address_of_primary(map, partition) {
                Some(address) => self.request_failed(&address, error),
                None if self.has_unanswered() => self.no_server(None),
                None => (
                    Topic::NoPrimary,
                    format!(
                        "waiting for partition {partition}, which has no primary{}; {SEE_STATUS}",
                        nodes_down(map)
                    ),
                ),
            },
            Cause::BufferFull => (
                Topic::BufferFull,
                format!("waiting for free space: the buffer is full; {FREE_SPACE}"),
            ),
            Cause::TooFewDevices { parity, slice } => (
                Topic::TooFewDevices,
                format!(
                    "waiting for more nodes or devices: the geometry needs at least {} devices, \
                     and {} has {} active{}; {SEE_STATUS}",
                    parity + 1,
                    slice
                        .map_or_else(|| "the cluster".to_owned(), |name| format!("slice '{name}'")),
                    candidates(map, slice, |_| 0).len(),
                    nodes_down(map)
                ),
            ),
            Cause::TooFewReplies => self.too_few_replies(map, wait),
            Cause::Failed(Error::Refused(failure)) if failure.kind() == Code::BfsUnavailable => (
                Topic::BfsUnavailable,
                format!("waiting for the backing file system: {}", reason(failure)),
            ),
            Cause::Failed(error) => (Topic::Repeating, format!("waiting to retry: {error}")),
            Cause::Repeating(why) => (Topic::Repeating, format!("waiting to retry: {why}")),
            Cause::BlocksMoved => (
                Topic::Repeating,
                "waiting to retry a read: its blocks are not where the fragment map says".into(),
            ),
            Cause::Throttled(limit) => (
                Topic::Throttled,
                format!(
                    "waiting for the limit on {} of the QoS rule for {}; see `bbctl qos list`",
                    limit.class().name(),
                    limit.subject
                ),
            ),
            Cause::Stalled => (
                Topic::Stalled,
                "waiting for a sync, prestage or purge that makes no progress: the file may be \
                 busy with another operation, a QoS rule may limit it, or the backing file system \
                 may be slow"
                    .into(),
            ),
        }
    }

    fn has_unanswered(&self) -> bool {
        !self.unanswered.borrow().is_empty()
    }

    fn request_failed(&self, address: &Address, error: &CallError) -> (Topic, String) {
        let server = &address.0;
        match error {
            CallError::Refused(failure, _) if error.is_connection_wait() => (
                Topic::Busy,
                format!("waiting for a connection to server {server}: {}", failure.detail),
            ),
            CallError::Refused(failure, _) => refused(server, failure),
            _ if self.has_unanswered() => self.no_server(Some((address, error))),
            CallError::TimedOut if self.caller.connect_error(address).is_none() => (
                Topic::NoReply,
                format!(
                    "waiting for a reply from server {server}: the server, its devices or the \
                     backing file system may be slow or hung; {SEE_STATUS}"
                ),
            ),
            // Another server supplies the map, and the map does not show this one as down.
            _ => (
                Topic::Unreachable,
                format!(
                    "waiting for server {server} ({}), or for a failover, which needs a quorum \
                     of the voters; {SEE_STATUS}",
                    self.why_unreachable(address, error)
                ),
            ),
        }
    }

    fn no_server(&self, also: Option<(&Address, &CallError)>) -> (Topic, String) {
        let text = format!(
            "waiting for a server: cannot reach {}; check the address, and that bbd is running",
            self.unreachable(also)
        );
        (Topic::Unreachable, text)
    }

    /// Lists the servers that have not supplied the map, each with the reason.
    pub(super) fn unreachable(&self, also: Option<(&Address, &CallError)>) -> String {
        let unanswered = self.unanswered.borrow();
        let also = also.filter(|(address, _)| !unanswered.contains_key(*address));
        let all = also.into_iter().chain(unanswered.iter());
        let entry = |(at, error): (&Address, &CallError)| {
            format!("{} ({})", at.0, self.why_unreachable(at, error))
        };
        list(all.map(entry))
    }

    fn why_unreachable(&self, address: &Address, error: &CallError) -> String {
        match (error, self.caller.connect_error(address)) {
            (CallError::Refused(..) | CallError::Rejected(_), _) => error.to_string(),
            (_, Some(why)) => why,
            (CallError::TimedOut, None) => "no reply".to_owned(),
            (_, None) => "connection lost".to_owned(),
        }
    }

    fn too_few_replies(&self, map: &ClusterMap, wait: Wait) -> (Topic, String) {
        if let Some((device, error, at)) = &*self.device_error.borrow()
            && *at >= wait.began
            && let Some(address) = address_of_device(map, *device)
        {
            match error {
                CallError::Refused(failure, _) if failure.kind() == Code::NoSpace => {
                    return self.describe(map, wait, Cause::BufferFull);
                }
                // The operation does not wait for a block that is corrupt or missing.
                CallError::Refused(failure, _)
                    if !matches!(failure.kind(), Code::Busy | Code::Fenced) => {}
                _ => return self.request_failed(&address, error),
            }
        }
        if self.has_unanswered() {
            return self.no_server(None);
        }
        let down = nodes_down(map);
        let text = format!("waiting for devices: too few are reachable{down}; {SEE_STATUS}");
        (Topic::DevicesOffline, text)
    }
}

fn refused(server: &str, failure: &Failure) -> (Topic, String) {
    let why = reason(failure);
    match failure.kind() {
        Code::Busy => (Topic::Busy, format!("waiting for server {server}, which is busy: {why}")),
        Code::Fenced => (
            Topic::NotServing,
            format!(
                "waiting for server {server} to serve ({why}), which needs a quorum of the \
                 voters; {SEE_STATUS}"
            ),
        ),
        Code::NoSpace => (
            Topic::MetadataFull,
            format!("waiting for free space: metadata is full on server {server}; {FREE_SPACE}"),
        ),
        _ => {
            (Topic::Repeating, format!("waiting to retry a request to server {server}: {failure}"))
        }
    }
}

/// The server's explanation, or the meaning of the code if it gave none.
fn reason(failure: &Failure) -> String {
    if failure.detail.is_empty() { failure.to_string() } else { failure.detail.clone() }
}

/// " (servers down: ADDRESSES)", or nothing if all nodes are active.
fn nodes_down(map: &ClusterMap) -> String {
    let down = map.nodes.iter().filter(|node| !node.is_active() && !node.has_left());
    let down = list(down.map(|node| node.address.clone()));
    if down.is_empty() { down } else { format!(" (servers down: {down})") }
}

fn list(mut entries: impl Iterator<Item = String>) -> String {
    let first = entries.by_ref().take(LISTED_MAX).collect::<Vec<_>>().join(", ");
    match entries.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
