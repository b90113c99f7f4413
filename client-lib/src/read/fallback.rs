//! Reads clean data from the backing file system when its parity group cannot be read.
//!
//! A fragment map does not say which fragments are clean. The region's primary checks that, and
//! refuses the read otherwise.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bb_cluster::DeviceState;
use bb_pgio::{PgSlice, ReadError};
use bb_proto::{Member, PAYLOAD_BYTES_MAX, PgBody, PgDescriptor};
use futures_util::future::{Either, select};

use super::{Fetched, Reader, index};
use crate::file::File;

/// How often a waiting read checks whether the cluster map has made its group unreadable.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The group that holds a range of a file.
pub(super) struct GroupRange<'a> {
    pub descriptor: &'a PgDescriptor,
    /// Where the range starts in the group.
    pub pg_offset: usize,
    /// Whether this read has fetched the fragment map again, and found the same group.
    pub is_confirmed: bool,
}

impl Reader {
    /// Fetches `range` of a file with `read_group`, or else from the backing file system.
    pub(super) async fn read_group_or_backing<F>(
        &self,
        file: &File,
        range: &Range<u64>,
        GroupRange { descriptor, pg_offset, is_confirmed }: GroupRange<'_>,
        read_group: impl Fn() -> F,
    ) -> Result<Fetched, ReadError>
    where
        F: Future<Output = Result<Vec<PgSlice>, ReadError>>,
    {
        let mut has_tried = false;
        loop {
            // An unfinished read is dropped here, because it must not hold buffers while the
            // fallback waits for one. See invariant 14 (no deadlock when full).
            let error = {
                let unreadable = async {
                    let mut has_waited = false;
                    while has_tried || !self.is_unreadable(descriptor, has_waited) {
                        self.rpc.rt().sleep(MAP_POLL_INTERVAL).await;
                        has_waited = true;
                    }
                };
                match select(pin!(read_group()), pin!(unreadable)).await {
                    Either::Left((Ok(slices), _)) => return Ok(Fetched::Slices(pg_offset, slices)),
                    Either::Left((Err(error), _)) => Some(error),
                    Either::Right(_) => None,
                }
            };
            let may_help =
                matches!(error, None | Some(ReadError::Lost { .. } | ReadError::Unreachable));
            if may_help && let Some(bytes) = Box::pin(self.read_synced(file, range)).await {
                return Ok(Fetched::Copied(bytes));
            }
            // A group without parity has no other member that could report an overwrite.
            if may_help && !is_confirmed && has_no_parity(descriptor) {
                return Err(ReadError::Stale);
            }
            if let Some(error) = error {
                return Err(error);
            }
            // The data is dirty. The wanted block may be available, or its node may return.
            has_tried = true;
        }
    }

    /// Whether more members are failed, offline or stopped than there is parity. Stopped members
    /// count only after a wait, in which the read finds out whether they have returned. Without
    /// parity, a member that does not reply counts too, because no other can take its place.
    fn is_unreadable(&self, descriptor: &PgDescriptor, has_waited: bool) -> bool {
        let PgBody::Blocks { members, parity, .. } = &descriptor.body else { return false };
        let map = self.rpc.map();
        let is_missing = |member: &&Member| {
            let device = map.device(member.device);
            device.is_some_and(|d| d.state() != DeviceState::Active || !map.is_active(d.node))
                || has_waited && self.io.has_stopped(member.device)
                || *parity == 0 && self.io.is_unresponsive(member.device)
        };
        members.iter().filter(is_missing).count() > usize::from(*parity)
    }

    /// Reads a range from the backing file system, if that has its current contents.
    async fn read_synced(&self, file: &File, range: &Range<u64>) -> Option<Vec<u8>> {
        let capability = self.capability_of(&file.inode, &file.opened.capability.get());
        let mut bytes = Vec::with_capacity(index(range.end - range.start));
        let mut at = range.start;
        while at < range.end {
            let region_end = (at | ((1 << file.inode.region_log2) - 1)).saturating_add(1);
            let part = at..range.end.min(region_end).min(at + u64::from(PAYLOAD_BYTES_MAX));
            let read = self.backing.read_backing(&file.inode, &capability, &part, true).await;
            bytes.extend_from_slice(&read.ok()?);
            at = part.end;
        }
        Some(bytes)
    }
}

const fn has_no_parity(descriptor: &PgDescriptor) -> bool {
    matches!(descriptor.body, PgBody::Blocks { parity: 0, .. })
}
