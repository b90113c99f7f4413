//! Compares the policy with LRU and with Belady's optimum, on traces of files of one size.
//!
//! The model has the real admission, and the order of the real queues. `--no-capture` prints the
//! table of decision 77.

use std::collections::{BTreeMap, BTreeSet};

use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::IN_USE_TICKS;
use bb_proto::{Fid, RegionIndex, Tick};

use super::admission::{Misses, Victims, room_for};
use crate::auto::Room;

/// The files that fit in the space for clean data.
const CAPACITY: u32 = 400;

#[derive(Clone, Copy)]
enum Access {
    Read(u32),
    /// Output, which is synced and never read.
    Write(u32),
}

use Access::{Read, Write};

/// The files in a cache, each with the rank by which it leaves.
#[derive(Default)]
struct Cache {
    ranks: BTreeMap<u32, u64>,
    order: BTreeSet<(u64, u32)>,
}

impl Cache {
    fn put(&mut self, file: u32, rank: u64) {
        self.take(file);
        self.ranks.insert(file, rank);
        self.order.insert((rank, file));
    }

    fn take(&mut self, file: u32) -> bool {
        self.ranks.remove(&file).is_some_and(|rank| self.order.remove(&(rank, file)))
    }

    fn first(&self) -> Option<(u64, u32)> {
        self.order.first().copied()
    }

    fn evict(&mut self) -> bool {
        self.first().is_some_and(|(_, file)| self.take(file))
    }

    fn len(&self) -> u64 {
        self.ranks.len() as u64
    }
}

/// Whether each read hits, in a cache that admits everything and drops the lowest rank.
fn ranked(trace: &[Access], rank: impl Fn(usize) -> u64) -> Vec<bool> {
    let mut cache = Cache::default();
    let mut hits = Vec::new();
    for (at, access) in trace.iter().enumerate() {
        let (Read(file) | Write(file)) = *access;
        if let Read(_) = access {
            hits.push(cache.take(file));
        }
        cache.put(file, rank(at));
        if cache.len() > CAPACITY.into() {
            cache.evict();
        }
    }
    hits
}

fn optimum(trace: &[Access]) -> Vec<bool> {
    let mut next_read = BTreeMap::new();
    let mut ranks = vec![0; trace.len()];
    for (at, access) in trace.iter().enumerate().rev() {
        if let Read(file) = access {
            ranks[at] = next_read.insert(*file, at).map_or(0, |next| (trace.len() - next) as u64);
        }
    }
    ranked(trace, |at| ranks[at])
}

/// Each access takes `step` ticks.
fn policy(trace: &[Access], step: u64) -> Vec<bool> {
    let mut misses = Misses::default();
    misses.capacity = 10 * CAPACITY as usize;
    let mut idle = Cache::default();
    let mut in_use = Cache::default();
    let mut reused = BTreeSet::new();
    let mut hits = Vec::new();
    for (now, access) in (1..).map(|count| count * step).zip(trace) {
        while let Some((used, file)) = in_use.first().filter(|(used, _)| now - used >= IN_USE_TICKS)
        {
            in_use.take(file);
            idle.put(file, used);
        }
        match *access {
            Write(file) => idle.put(file, now),
            Read(file) if idle.take(file) || in_use.take(file) => {
                hits.push(true);
                in_use.put(file, now);
            }
            Read(file) => {
                hits.push(false);
                let id = RegionId { fid: Fid(u128::from(file) << 64), region: RegionIndex(0) };
                let free = u64::from(CAPACITY) - idle.len() - in_use.len();
                let room = Room { free, idle: free + idle.len(), limit: u64::MAX };
                let reused_idle = idle.first().filter(|(_, file)| reused.contains(file));
                let victims = Victims {
                    reused_idle: reused_idle.map(|(used, _)| Tick(used)),
                    in_use: in_use.first().map(|(used, _)| Tick(used)),
                };
                let since = misses.note(id, 1, 1, Tick(now));
                if since.is_some_and(|since| room_for(since, room, victims) > 0) {
                    reused.insert(file);
                    in_use.put(file, now);
                }
            }
        }
        if idle.len() + in_use.len() > CAPACITY.into() && !idle.evict() {
            in_use.evict();
        }
    }
    hits
}

fn epochs(rng: &mut fastrand::Rng, first: u32, files: u32, count: usize) -> Vec<Access> {
    let epoch = |_| {
        let mut order: Vec<Access> = (first..first + files).map(Read).collect();
        rng.shuffle(&mut order);
        order
    };
    (0..count).flat_map(epoch).collect()
}

/// Spreads two traces evenly over one.
fn interleave(one: &[Access], other: &[Access]) -> Vec<Access> {
    let mut placed: Vec<(usize, Access)> = Vec::new();
    placed.extend(one.iter().enumerate().map(|(at, access)| (at * other.len(), *access)));
    placed.extend(other.iter().enumerate().map(|(at, access)| (at * one.len(), *access)));
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, access)| access).collect()
}

#[test]
fn policy_is_close_to_the_optimum() {
    let rng = &mut fastrand::Rng::with_seed(1);
    let large = epochs(rng, 0, CAPACITY * 3 / 2, 20);
    let half = epochs(rng, 0, CAPACITY / 2, 20);
    let scan: Vec<Access> = (10_000..14_000).map(Read).collect();
    let output: Vec<Access> = (20_000..32_000).map(Write).collect();
    let restart = |number: usize| {
        let mut epochs = epochs(rng, 0, CAPACITY * 3 / 2, 3);
        epochs.truncate(epochs.len() - 70 * number);
        epochs
    };
    let restarts: Vec<Access> = (1..8).flat_map(restart).collect();
    let jobs: Vec<Access> = (0..3).flat_map(|job| epochs(rng, job * 1_000, CAPACITY, 10)).collect();
    let two_sets = interleave(&half, &epochs(rng, 5_000, CAPACITY, 5));
    // The last figure is the least share of the optimum's hits, in percent.
    let traces = [
        ("a set that fits", epochs(rng, 0, CAPACITY, 20), 1, 90),
        ("a set of 1.5 times the space", large.clone(), 1, 80),
        ("the same with epochs of 5 hours", large, 30, 80),
        ("the same with restarts within epochs", restarts, 1, 80),
        ("three sets, one after another", jobs, 1, 85),
        ("two sets at once", two_sets, 1, 80),
        ("a set, a scan and output", interleave(&interleave(&half, &scan), &output), 1, 90),
    ];
    for (name, trace, step, least) in traces {
        let percent = |hits: Vec<bool>| 100 * hits.iter().filter(|hit| **hit).count() / hits.len();
        let own = percent(policy(&trace, step));
        let lru = percent(ranked(&trace, |at| at as u64));
        let best = percent(optimum(&trace));
        println!("| {name} | {lru} % | {own} % | {best} % |");
        assert!(own <= best && 100 * own >= least * best, "{name}: {own} % of {best} %");
    }
}
