//! The rate of the hosts' links. A frame occupies its sender's link, and later its receiver's.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_runtime::Instant;

use super::pipe::Pipe;
use super::{HostId, Net};

/// An adapter interleaves the packets of its connections, so a frame of one packet does not queue
/// behind the bulk data of others.
const PACKET_BYTES: usize = 4096;

/// When each link has carried the frames that it has taken so far.
#[derive(Default)]
pub(super) struct Links {
    sent_by: BTreeMap<HostId, Instant>,
    received_by: BTreeMap<HostId, Instant>,
}

impl Net {
    /// When a frame that is sent now has arrived completely, without faults.
    pub(super) fn arrival(&self, pipe: &Pipe, bytes: usize) -> Instant {
        let latency = self.latency();
        let Some(gigabits) = self.config.borrow().link_gigabits.filter(|_| bytes > PACKET_BYTES)
        else {
            return self.rt.now() + latency;
        };
        let duration = Duration::from_nanos(bytes as u64 * 8 / gigabits);
        let mut links = self.links.borrow_mut();
        let sent = links.sent_by.entry(pipe.from).or_default();
        let start = self.rt.now().max(*sent);
        *sent = start + duration;
        let received = links.received_by.entry(pipe.to).or_default();
        *received = (start + latency).max(*received) + duration;
        *received
    }
}
