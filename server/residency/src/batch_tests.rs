//! Property tests of batch planning.

use proptest::prelude::*;

use super::*;

fn extents() -> impl Strategy<Value = Vec<SyncExtent>> {
    let one = (0_u64..3_000_000, 1_u32..2_000_000, 0_usize..4, 0_u32..100_000);
    prop::collection::vec(one, 0..40).prop_map(|list| {
        let mut at = 0;
        let mut extents = Vec::new();
        for (gap, len, group, pg_offset) in list {
            // About every third extent is contiguous with the previous one.
            at += if gap % 3 == 0 { 0 } else { gap };
            extents.push(SyncExtent { group, fragment: Fragment { offset: at, pg_offset, len } });
            at += u64::from(len);
        }
        extents
    })
}

/// Merges contiguous extents, for comparison.
fn joined(extents: &[SyncExtent]) -> Vec<SyncExtent> {
    let mut list: Vec<SyncExtent> = Vec::new();
    for extent in extents {
        let next = extent.fragment;
        match list.last_mut() {
            Some(last)
                if last.group == extent.group
                    && last.fragment.end() == next.offset
                    && last.fragment.pg_offset + last.fragment.len == next.pg_offset =>
            {
                last.fragment.len += next.len;
            }
            _ => list.push(*extent),
        }
    }
    list
}

proptest! {
    #[test]
    fn batches_cover_every_byte_once_within_the_memory_limit(extents in extents()) {
        let batches = ExtentBatch::split(&extents);
        let all: Vec<SyncExtent> = batches.iter().flat_map(|b| b.extents.clone()).collect();
        prop_assert_eq!(joined(&all), joined(&extents));
        for batch in &batches {
            prop_assert!(batch.buffer_bytes() <= BATCH_BYTES + BUFFER_BYTES);
            for extent in &batch.extents {
                let span = batch.spans[batch.span_of(extent.fragment.offset)];
                prop_assert!(span.offset <= extent.fragment.offset);
                prop_assert!(extent.fragment.end() <= span.end());
                prop_assert!(span.len <= SLAB_BYTES_MAX);
            }
        }
    }

    #[test]
    fn reads_cover_every_extent_once(extents in extents()) {
        for batch in ExtentBatch::split(&extents) {
            let mut read: Vec<SyncExtent> = Vec::new();
            for one in batch.reads() {
                prop_assert!(one.to - one.from <= READ_BYTES_MAX);
                for extent in &one.extents {
                    prop_assert_eq!(extent.group, one.group);
                    prop_assert!(one.from <= extent.fragment.pg_offset);
                    prop_assert!(extent.fragment.pg_offset + extent.fragment.len <= one.to);
                }
                read.extend(one.extents);
            }
            read.sort_unstable_by_key(|extent| extent.fragment.offset);
            prop_assert_eq!(read, batch.extents);
        }
    }
}
