//! The set of ranges that one owner has locked: sorted, disjoint, and merged where possible.

use std::ops::Range;

use bb_proto::meta::LockRange;

/// Returns `held` with `range` locked as `exclusive` says, or unlocked if that is `None`.
pub(super) fn replace(
    held: &[LockRange],
    range: &Range<u64>,
    exclusive: Option<bool>,
) -> Vec<LockRange> {
    let before = held.iter().map(|old| LockRange { end: old.end.min(range.start), ..*old });
    let new =
        exclusive.map(|exclusive| LockRange { start: range.start, end: range.end, exclusive });
    let after = held.iter().map(|old| LockRange { start: old.start.max(range.end), ..*old });
    let mut merged: Vec<LockRange> = Vec::new();
    for next in before.chain(new).chain(after).filter(|next| next.start < next.end) {
        match merged.last_mut() {
            Some(last) if last.end == next.start && last.exclusive == next.exclusive => {
                last.end = next.end;
            }
            _ => merged.push(next),
        }
    }
    merged
}

/// True if `held` locks all of `wanted` at least as strongly.
pub(super) fn covers(held: &[LockRange], wanted: &LockRange) -> bool {
    let strong = held.iter().filter(|range| range.exclusive || !wanted.exclusive);
    let extend =
        |at: u64, range: &LockRange| if range.start <= at { at.max(range.end) } else { at };
    strong.fold(wanted.start, extend) >= wanted.end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_match_a_model_of_single_bytes() {
        let mut random = fastrand::Rng::with_seed(7);
        let (mut held, mut model) = (Vec::new(), [None::<bool>; 24]);
        for _ in 0..3_000 {
            let start = random.usize(..24);
            let bytes = start..random.usize(start + 1..=24);
            let range = bytes.start as u64..bytes.end as u64;
            let kind = [None, Some(false), Some(true)][random.usize(..3)];
            if let Some(exclusive) = kind {
                let expected = model[bytes.clone()].iter().all(|byte| *byte >= kind);
                let wanted = LockRange { start: range.start, end: range.end, exclusive };
                assert_eq!(covers(&held, &wanted), expected);
            }
            held = replace(&held, &range, kind);
            model[bytes].fill(kind);
            let at =
                |byte| held.iter().find(|r| (r.start..r.end).contains(&byte)).map(|r| r.exclusive);
            assert!((0..24).map(at).eq(model));
            assert_eq!(
                held.len(),
                model.chunk_by(|a, b| a == b).filter(|run| run[0].is_some()).count()
            );
        }
    }
}
