//! Lists the blocks that some devices must have, for the check after their node's start.

use bb_proto::Failure;
use bb_proto::meta::{decode, encode};
use bb_proto::rebuild::{ExpectedBlocks, ExpectedBlocksReply, GroupCursor, ReportCorrupt};
use bb_transport::{Incoming, Response};

use super::survey::{GROUPS_PER_YIELD, visit_groups};
use crate::{Partition, PartitionHost};

/// A page ends after this many steps of [`GROUPS_PER_YIELD`] groups.
const PAGE_STEPS: u32 = 16;
/// It also ends after the step that reaches this many blocks. Each takes about 40 bytes.
const PAGE_BLOCKS: usize = 2048;

impl PartitionHost {
    pub(crate) async fn serve_expected_blocks(
        &self,
        partition: &Partition,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let ExpectedBlocks { mut devices, from } = decode(&request.body)?;
        devices.sort_unstable();
        // A group keeps its index only within a tenure.
        let tenure = partition.tenure().unwrap_or(0);
        let mut first = if from.tenure == tenure { from.index } else { 0 };
        let mut reply = ExpectedBlocksReply::default();
        for _ in 0..PAGE_STEPS {
            let end = first.saturating_add(GROUPS_PER_YIELD);
            let has_more = visit_groups(partition, first..end, |pg, corrupt| {
                for (index, member) in (0..).zip(pg.descriptor.members()) {
                    let device = member.device.0;
                    if devices.binary_search(&device).is_ok() && corrupt & 1 << index == 0 {
                        let pg = pg.descriptor.pg.into();
                        reply.blocks.push(ReportCorrupt { pg, index, device, wrong_parity: false });
                    }
                }
            });
            reply.next = has_more.then_some(GroupCursor { tenure, index: end });
            if !has_more || reply.blocks.len() >= PAGE_BLOCKS {
                break;
            }
            first = end;
            self.env.rt.yield_to_io().await;
        }
        Ok(Response::body(encode(&reply)))
    }
}
