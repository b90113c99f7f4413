//! The time for which a run waited for files. At each moment, the thread that waits most sets the
//! pace. So parallel threads and processes do not add up, successive ones do, and idle ones do not
//! count.

use std::collections::{BTreeMap, BinaryHeap};

use crate::format::Spell;

/// Beyond this number, neighbouring spells are joined.
const SPELLS_MAX: usize = 1_000_000;
const SPELLS_PER_JOIN: usize = 8;

/// The spells of each MPI rank, and those of all other processes.
#[derive(Clone, Default)]
pub struct Waiting {
    by_rank: BTreeMap<Option<u32>, Vec<Spell>>,
    count: usize,
}

impl Waiting {
    pub fn add(&mut self, rank: Option<u32>, spell: Spell) {
        self.by_rank.entry(rank).or_default().push(spell);
        self.count += 1;
        if self.count < SPELLS_MAX {
            return;
        }
        for spells in self.by_rank.values_mut() {
            *spells = pace(spells).chunks(SPELLS_PER_JOIN).map(sum).collect();
        }
        self.count = self.by_rank.values().map(Vec::len).sum();
    }

    /// The rank that waited longest, and its times. The other ranks wait for it.
    pub fn slowest(self) -> (Option<u32>, Spell) {
        let sums =
            self.by_rank.into_iter().map(|(rank, mut spells)| (rank, sum(&pace(&mut spells))));
        sums.max_by_key(|(_, sum)| sum.waited_ns()).unwrap_or_default()
    }
}

fn sum(spells: &[Spell]) -> Spell {
    spells.iter().copied().reduce(Spell::join).unwrap_or_default()
}

/// A part of a spell, with its share of the times. It never waits longer than it lasts.
fn part(spell: &Spell, start_ns: u64, end_ns: u64) -> Spell {
    let whole_ns = spell.end_ns.saturating_sub(spell.start_ns).max(spell.waited_ns()).max(1);
    let share = |ns: u64| {
        let scaled = u128::from(ns) * u128::from(end_ns - start_ns) / u128::from(whole_ns);
        u64::try_from(scaled).unwrap_or(u64::MAX)
    };
    Spell {
        start_ns,
        end_ns,
        write_ns: share(spell.write_ns),
        read_ns: share(spell.read_ns),
        other_ns: share(spell.other_ns),
    }
}

/// The parts of the spells that set the pace, in order and without overlap.
fn pace(spells: &mut [Spell]) -> Vec<Spell> {
    spells.sort_unstable_by_key(|spell| spell.start_ns);
    let mut parts = Vec::new();
    // The spells that have begun, by their waiting time per second.
    let mut begun = BinaryHeap::new();
    for (index, spell) in spells.iter().enumerate() {
        begun.push((part(spell, 0, crate::clock::SECOND_NS).waited_ns(), index));
        let next_start_ns = spells.get(index + 1).map_or(u64::MAX, |next| next.start_ns);
        let mut now_ns = spell.start_ns;
        while let Some(&(_, slowest)) = begun.peek().filter(|_| now_ns < next_start_ns) {
            let end_ns = spells[slowest].end_ns.min(next_start_ns);
            if end_ns <= now_ns {
                begun.pop();
            } else {
                parts.push(part(&spells[slowest], now_ns, end_ns));
                now_ns = end_ns;
            }
        }
    }
    parts
}
