//! Reduces any number of calls to a bounded number of rectangles. Few calls stay as they are. Beyond
//! the limit, the calls in one cell of a grid become one rectangle, and the cells grow until they fit.

use rustc_hash::FxHashMap;

/// The first grid has 2 to this power of cells along each axis.
const FINEST_BITS: u32 = 22;

/// The bounds of some calls of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub kind: u8,
    pub start_ns: u64,
    pub end_ns: u64,
    /// Offsets, or a row.
    pub low: u64,
    pub high: u64,
    pub count: u64,
    /// Their bytes, or their time.
    pub amount: u64,
}

impl Mark {
    fn merge(&mut self, other: &Self) {
        (self.start_ns, self.end_ns) =
            (self.start_ns.min(other.start_ns), self.end_ns.max(other.end_ns));
        (self.low, self.high) = (self.low.min(other.low), self.high.max(other.high));
        (self.count, self.amount) =
            (self.count + other.count, self.amount.saturating_add(other.amount));
    }
}

/// The kind, and the cells of the start, the end and the offset.
type Cell = (u8, u64, u64, u64);

pub struct Marks {
    limit: usize,
    /// A cell has 2 to these powers of nanoseconds, and of bytes. Rows are never merged.
    shifts: (u32, Option<u32>),
    cells: FxHashMap<Cell, usize>,
    marks: Vec<Mark>,
    /// Most calls fall into the cell of the one before.
    last: Option<(Cell, usize)>,
}

fn finest_shift(extent: u64) -> u32 {
    (u64::BITS - extent.leading_zeros()).saturating_sub(FINEST_BITS)
}

impl Marks {
    /// For calls within so much time, and so many bytes or else in rows.
    pub fn new(limit: usize, span_ns: u64, bytes: Option<u64>) -> Self {
        let shifts = (finest_shift(span_ns), bytes.map(finest_shift));
        Self { limit, shifts, cells: FxHashMap::default(), marks: Vec::new(), last: None }
    }

    fn insert(&mut self, mark: &Mark) {
        let (time, place) = (self.shifts.0, self.shifts.1.unwrap_or(0));
        let cell = (mark.kind, mark.start_ns >> time, mark.end_ns >> time, mark.low >> place);
        let known = self.last.filter(|(last_cell, _)| *last_cell == cell).map(|(_, at)| at);
        let at = known.unwrap_or_else(|| *self.cells.entry(cell).or_insert(self.marks.len()));
        match self.marks.get_mut(at) {
            Some(present) => present.merge(mark),
            None => self.marks.push(*mark),
        }
        self.last = Some((cell, at));
    }

    pub fn add(&mut self, mark: &Mark) {
        self.insert(mark);
        while self.marks.len() > self.limit && self.shifts.0 < 63 {
            self.shifts = (self.shifts.0 + 1, self.shifts.1.map(|shift| (shift + 1).min(63)));
            self.cells.clear();
            self.last = None;
            std::mem::take(&mut self.marks).iter().for_each(|mark| self.insert(mark));
        }
    }

    /// Seven numbers for each mark: its kind, start, duration, low end, height, count and amount.
    pub fn numbers(&self) -> Vec<u64> {
        let numbers = |mark: &Mark| {
            [
                mark.kind.into(),
                mark.start_ns,
                mark.end_ns - mark.start_ns,
                mark.low,
                mark.high - mark.low,
                mark.count,
                mark.amount,
            ]
        };
        self.marks.iter().flat_map(numbers).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_stay_within_their_limit_and_cover_every_call() {
        for count in [90, 50_000] {
            let (mut random, mut marks) =
                (fastrand::Rng::with_seed(1), Marks::new(100, 1 << 30, Some(1 << 40)));
            let calls: Vec<Mark> = (0..count)
                .map(|_| {
                    let (start_ns, low) = (random.u64(..1 << 30), random.u64(..1 << 40));
                    Mark {
                        kind: random.u8(..2),
                        start_ns,
                        end_ns: start_ns + 5,
                        low,
                        high: low + 9,
                        count: 1,
                        amount: 9,
                    }
                })
                .collect();
            calls.iter().for_each(|call| marks.add(call));
            assert!(marks.marks.len() <= 100 && (count > 100 || marks.marks == calls));
            assert_eq!(marks.marks.iter().map(|mark| mark.amount).sum::<u64>(), count * 9);
            let covers = |mark: &Mark, call: &Mark| {
                mark.kind == call.kind
                    && mark.start_ns <= call.start_ns
                    && call.end_ns <= mark.end_ns
                    && mark.low <= call.low
                    && call.high <= mark.high
            };
            assert!(calls.iter().all(|call| marks.marks.iter().any(|mark| covers(mark, call))));
        }
    }
}
