//! Checks the fragment map against a model with one cell per byte.

use bb_proto::meta::FragmentState;
use proptest::prelude::*;

use super::{ExtentLocation, FragmentMap, MappedExtent, PgRef, StageRef};

const BYTES: u64 = 96;

type Cell = Option<ExtentLocation>;

#[derive(Clone, Debug)]
enum Step {
    Replace(u64, u32, ExtentLocation),
    Remove(u64, u64),
    SetStates(u64, u64, u32, FragmentState),
}

fn state() -> impl Strategy<Value = FragmentState> {
    prop_oneof![
        Just(FragmentState::Dirty),
        Just(FragmentState::Pending),
        Just(FragmentState::Clean),
        Just(FragmentState::Deletable),
    ]
}

fn location() -> impl Strategy<Value = ExtentLocation> {
    prop_oneof![
        4 => (0..3_u32, 0..40_u32, state())
            .prop_map(|(pg, pg_offset, state)| ExtentLocation::Pg { pg: PgRef(pg), pg_offset, state }),
        1 => (0..2_u32).prop_map(|stage| ExtentLocation::Placeholder(StageRef(stage))),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..80_u64, 1..16_u32, location()).prop_map(|(o, l, p)| Step::Replace(o, l, p)),
        // Group offsets equal to the file offsets make fragments mergeable.
        4 => (0..80_u64, 1..16_u32, state()).prop_map(|(o, l, state)| {
            let pg_offset = u32::try_from(o).unwrap();
            Step::Replace(o, l, ExtentLocation::Pg { pg: PgRef(7), pg_offset, state })
        }),
        2 => (0..BYTES, 0..BYTES).prop_map(|(a, b)| Step::Remove(a.min(b), a.max(b))),
        2 => (0..BYTES, 0..BYTES, prop_oneof![Just(7_u32), 0..3_u32], state())
            .prop_map(|(a, b, pg, s)| Step::SetStates(a.min(b), a.max(b), pg, s)),
    ]
}

fn cell(location: ExtentLocation, by: u64) -> Cell {
    Some(location.advanced(u32::try_from(by).unwrap()))
}

fn check(map: &FragmentMap, model: &[Cell]) {
    let mut seen = vec![None; model.len()];
    let mut last: Option<MappedExtent> = None;
    for extent in map.extents(0, u64::MAX) {
        for at in extent.offset..extent.end() {
            seen[usize::try_from(at).unwrap()] = cell(extent.location, at - extent.offset);
        }
        if let Some(last) = last {
            assert!(last.end() <= extent.offset, "overlap");
            assert!(!last.is_contiguous_with(&extent), "unmerged: {last:?} {extent:?}");
        }
        last = Some(extent);
    }
    assert_eq!(seen, model);
    let count = |wanted: FragmentState| {
        model
            .iter()
            .filter(|c| matches!(c, Some(ExtentLocation::Pg { state, .. }) if *state == wanted))
            .count() as u64
    };
    let counts = map.counts();
    assert_eq!(counts.dirty, count(FragmentState::Dirty));
    assert_eq!(counts.pending, count(FragmentState::Pending));
    assert_eq!(counts.clean, count(FragmentState::Clean));
    assert_eq!(counts.deletable, count(FragmentState::Deletable));
    assert_eq!(counts.fragments, map.extents(0, u64::MAX).count() as u64);
    let last = model.iter().rposition(|c| matches!(c, Some(ExtentLocation::Pg { .. })));
    assert_eq!(map.end(), last.map_or(0, |at| at as u64 + 1));
}

proptest! {
    #[test]
    fn fragment_map_matches_the_byte_model(
        steps in proptest::collection::vec(step(), 1..60),
        (from, to) in (0..BYTES, 0..BYTES),
    ) {
        let mut map = FragmentMap::default();
        let mut model: Vec<Cell> = vec![None; usize::try_from(BYTES).unwrap()];
        for step in steps {
            match step {
                Step::Replace(offset, len, location) => {
                    map.remove(offset, offset + u64::from(len));
                    map.insert(MappedExtent { offset, len, location });
                    for by in 0..u64::from(len) {
                        model[usize::try_from(offset + by).unwrap()] = cell(location, by);
                    }
                }
                Step::Remove(start, end) => {
                    let removed = map.remove(start, end);
                    for extent in &removed {
                        for at in extent.offset..extent.end() {
                            let expected = model[usize::try_from(at).unwrap()].take();
                            prop_assert_eq!(expected, cell(extent.location, at - extent.offset));
                        }
                    }
                    prop_assert!((start..end).all(|at| model[usize::try_from(at).unwrap()].is_none()));
                }
                Step::SetStates(start, end, wanted, new) => {
                    map.set_states(start, end, |extent| match extent.location {
                        ExtentLocation::Pg { pg, .. } if pg.0 == wanted => Some(new),
                        _ => None,
                    });
                    for at in start..end {
                        if let Some(ExtentLocation::Pg { pg, state, .. }) =
                            &mut model[usize::try_from(at).unwrap()]
                            && pg.0 == wanted
                        {
                            *state = new;
                        }
                    }
                }
            }
            check(&map, &model);
        }
        let (from, to) = (from.min(to), from.max(to));
        let mut covered = vec![false; usize::try_from(BYTES).unwrap()];
        for extent in map.extents(from, to) {
            prop_assert!(from <= extent.offset && extent.end() <= to);
            for at in extent.offset..extent.end() {
                covered[usize::try_from(at).unwrap()] = true;
                prop_assert_eq!(
                    model[usize::try_from(at).unwrap()],
                    cell(extent.location, at - extent.offset)
                );
            }
        }
        for (start, end) in map.gaps(from, to) {
            for at in start..end {
                let was = std::mem::replace(&mut covered[usize::try_from(at).unwrap()], true);
                prop_assert!(!was && model[usize::try_from(at).unwrap()].is_none());
            }
        }
        prop_assert!((from..to).all(|at| covered[usize::try_from(at).unwrap()]));
    }
}
