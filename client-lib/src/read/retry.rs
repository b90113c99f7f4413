//! Repeats the parts of a read whose groups were not where the fragment map said.
//!
//! Usually another client has overwritten such a part, and the next map lists another group. That
//! can happen any number of times. Only a group that is listed again counts as a failed attempt.

use std::collections::BTreeSet;
use std::ops::Range;

use bb_proto::meta::{self, PgStatus, PgStatusReply};
use bb_proto::{Kind, PgDescriptor, PgId, RangeSet, Reader};
use bb_runtime::Instant;

use super::{ExtentSource, ReadExtent, index};
use crate::connection::rpc::{Request, Rpc};
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::helpers::Helpers;
use crate::waiting::Cause;

/// The most attempts that make no progress.
pub(super) const ATTEMPTS_MAX: u32 = 16;

/// An extent that could not be fetched from its group.
pub(super) struct StaleExtent {
    pub range: Range<u64>,
    pub pg: PgId,
}

/// The failed attempts of one read.
#[derive(Default)]
pub(super) struct Retries {
    /// The descriptors that their home partitions have confirmed.
    pub confirmed: Vec<PgDescriptor>,
    /// The groups that were stale in the last attempt.
    stale: BTreeSet<PgId>,
    attempts: u32,
    deadline: Option<Instant>,
}

impl Retries {
    pub fn note_stale(&mut self, extents: Vec<StaleExtent>) {
        self.stale = extents.into_iter().map(|extent| extent.pg).collect();
    }

    /// Counts an attempt that has lost its session. Returns false if it was the last.
    pub const fn may_renew(&mut self) -> bool {
        self.attempts += 1;
        self.attempts < ATTEMPTS_MAX
    }

    /// Prepares the next attempt. If `plans` still list a stale group, its blocks may have moved,
    /// so its home partition is asked to confirm the descriptor.
    pub async fn prepare(&mut self, rpc: &Rpc, plans: &[ReadExtent]) -> Result<()> {
        let deadline = *self.deadline.get_or_insert_with(|| rpc.deadline());
        if rpc.is_overdue(deadline) {
            return Err(rpc.timed_out());
        }
        let stale = std::mem::take(&mut self.stale);
        let group = |plan: &ReadExtent| match &plan.source {
            ExtentSource::Group { descriptor, .. } => Some(descriptor.pg),
            _ => None,
        };
        let listed: BTreeSet<_> =
            plans.iter().filter_map(group).filter(|pg| stale.contains(pg)).collect();
        if listed.is_empty() {
            return Ok(());
        }
        let confirmed_before = self.confirmed.len();
        for pg in listed {
            self.confirmed.retain(|known| known.pg != pg);
            self.confirmed.extend(confirm_descriptor(rpc, pg).await?);
        }
        // A read can span many groups whose blocks have moved. Confirming one is progress.
        self.attempts += u32::from(self.confirmed.len() <= confirmed_before);
        if self.attempts >= ATTEMPTS_MAX {
            return Err(Error::Lost(
                "the fragment map refers to blocks that no server holds".into(),
            ));
        }
        rpc.waiting(rpc.wait_until(deadline), Cause::BlocksMoved);
        rpc.back_off(self.attempts + 1).await;
        Ok(())
    }
}

/// Like [`Inode::overlay`], for the stale extents of a read that begins at `start`.
pub(super) fn overlay(
    inode: &Inode,
    extents: &[StaleExtent],
    start: u64,
    out: &mut [u8],
    helpers: &Helpers,
) -> Vec<Range<u64>> {
    let ranges: RangeSet = extents.iter().map(|extent| extent.range.clone()).collect();
    let holes = ranges.iter().flat_map(|range| {
        let part = &mut out[index(range.start - start)..index(range.end - start)];
        inode.overlay(&range, part, helpers)
    });
    holes.collect()
}

/// Returns the home partition's descriptor if the group is committed. If it is not, the next
/// fragment map will not list it.
pub(super) async fn confirm_descriptor(rpc: &Rpc, pg: PgId) -> Result<Option<PgDescriptor>> {
    let body = PgStatus { pgs: vec![pg.into()], resolve: false, epoch: 0 };
    let request = Request::new(Kind::PgStatus, meta::encode(&body));
    let response = rpc.call(pg.home, &request).await?;
    let reply: PgStatusReply = meta::decode(&response.body)?;
    let Some(entry) = reply.entries.first().filter(|entry| entry.state == 1) else {
        return Ok(None);
    };
    let descriptor = PgDescriptor::decode(&mut Reader::new(&entry.descriptor));
    descriptor.map(Some).map_err(|error| Error::Protocol(error.to_string()))
}
