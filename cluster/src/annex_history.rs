//! Sends a server only the trees that have changed since its annex.

use std::collections::{BTreeSet, VecDeque};

use prost::Message;

use crate::annex::Annex;
use crate::indexed_annex::IndexedAnnex;

/// A server that is further behind gets the whole annex.
const STEPS_MAX: usize = 1_024;
/// The same holds after a step that has changed more trees.
const STEP_TREES_MAX: usize = 256;

/// An annex without the trees that its base has too.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AnnexDelta {
    /// The epoch of the base.
    #[prost(uint64, tag = "1")]
    pub base: u64,
    /// The new annex, with only the trees in `changed`.
    #[prost(message, required, tag = "2")]
    pub annex: Annex,
    /// The ids of the trees that were added, changed or removed.
    #[prost(uint64, repeated, tag = "3")]
    pub changed: Vec<u64>,
}

impl AnnexDelta {
    /// The new annex, or `None` if the delta has another base.
    pub fn apply(self, base: &Annex) -> Option<Annex> {
        if base.epoch != self.base {
            return None;
        }
        let changed = BTreeSet::from_iter(self.changed);
        let mut annex = self.annex;
        annex.trees.extend(base.trees.iter().filter(|tree| !changed.contains(&tree.id)).cloned());
        annex.trees.sort_by(|one, other| one.path.cmp(&other.path));
        Some(annex)
    }
}

/// The step from one annex of a node to its next.
struct Step {
    from: u64,
    changed: Vec<u64>,
}

/// The recent changes of the trees in a node's annex.
#[derive(Default)]
pub struct AnnexHistory(VecDeque<Step>);

impl AnnexHistory {
    /// Notes that `new` has replaced `old`.
    pub fn note(&mut self, old: &IndexedAnnex, new: &IndexedAnnex) {
        let is_changed = |tree: &&crate::TreeEntry| {
            old.position_of(tree.id).is_none_or(|position| old.trees[position] != **tree)
        };
        let removed = old.trees.iter().filter(|tree| new.position_of(tree.id).is_none());
        let changed = new.trees.iter().filter(is_changed).chain(removed);
        let changed: Vec<u64> = changed.map(|tree| tree.id).collect();
        if changed.len() > STEP_TREES_MAX {
            return self.0.clear();
        }
        if self.0.len() == STEPS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Step { from: old.epoch, changed });
    }

    /// The delta from the annex with the epoch `base` to `current`, if this node has had that annex.
    /// A step does not show the trees that an annex between its ends has had.
    pub fn delta(&self, base: u64, current: &IndexedAnnex) -> Option<AnnexDelta> {
        let first = self.0.iter().rposition(|step| step.from == base)?;
        let changed: BTreeSet<u64> =
            self.0.range(first..).flat_map(|step| step.changed.iter().copied()).collect();
        let positions = changed.iter().filter_map(|id| current.position_of(*id));
        let trees = positions.map(|position| current.trees[position].clone()).collect();
        let annex = Annex { trees, ..Annex::clone(current) };
        Some(AnnexDelta { base, annex, changed: changed.into_iter().collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tree;

    fn annex(epoch: u64, trees: &[(u64, &str)]) -> IndexedAnnex {
        let tree = |(id, path): &(u64, &str)| {
            Tree { id: *id, path: path.as_bytes().to_vec(), ..Tree::default() }.into()
        };
        Annex { epoch, trees: trees.iter().map(tree).collect(), ..Annex::default() }.into()
    }

    #[test]
    fn delta_has_only_the_changed_trees_and_needs_a_known_base() {
        let steps = [
            annex(3, &[(1, "/a"), (2, "/b"), (3, "/c")]),
            annex(5, &[(1, "/a"), (5, "/ab"), (3, "/c")]),
            annex(9, &[(3, "/0"), (1, "/a"), (5, "/ab")]),
        ];
        let mut history = AnnexHistory::default();
        steps.windows(2).for_each(|pair| history.note(&pair[0], &pair[1]));
        for (base, sent) in [(&steps[0], 2), (&steps[1], 1)] {
            let delta = history.delta(base.epoch, &steps[2]).expect("a known base");
            assert_eq!(delta.annex.trees.len(), sent);
            assert_eq!(delta.clone().apply(&steps[2]), None);
            assert_eq!(delta.apply(base).as_ref(), Some(&*steps[2]));
        }
        assert_eq!(history.delta(4, &steps[2]), None);
    }
}
