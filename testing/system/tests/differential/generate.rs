//! Makes a program from a seed, and shrinks a program that fails.

use fastrand::Rng;

use crate::model::{Model, promised};
use crate::program::{ACCESSES, Argument, FLAGS, MODES, NAMES, Op, REGION_BYTES, Step};

const STEPS: usize = 120;
/// The probability of each of the open flags.
const FLAG_PERCENT: [u8; FLAGS.len()] = [75, 8, 15, 30, 20, 5];
/// The indices of the accesses that a program mixes, by its seed.
const MIXES: [&[usize]; 5] = [&[0], &[2], &[3], &[0, 1], &[0, 1, 2, 3]];

/// The choices that hold for a whole program. Programs that differ in them reach more states than
/// programs that all use everything.
struct Generator {
    random: Rng,
    accesses: &'static [usize],
    names: usize,
    /// How many of the size classes it uses.
    sizes: usize,
}

impl Generator {
    fn argument(&mut self, argument: Argument) -> usize {
        let random = &mut self.random;
        match argument {
            Argument::Word(ACCESSES) => self.accesses[random.usize(..self.accesses.len())],
            Argument::Word(NAMES) => random.usize(..self.names),
            Argument::Word(MODES) => random.usize(..5).min(2),
            Argument::Word(list) => random.usize(..list.len()),
            Argument::Flags => {
                let bits = (0..FLAGS.len()).filter(|bit| random.u8(..100) < FLAG_PERCENT[*bit]);
                bits.map(|bit| 1 << bit).sum()
            }
            Argument::Tag => random.usize(..1000),
            // The classes cover pages, inline data, blocks and regions.
            Argument::Offset | Argument::Length => match random.usize(..self.sizes) {
                0 => random.usize(..100),
                1 => 4096 * random.usize(..4),
                2 => random.usize(..20_000),
                3 => random.usize(..200_000),
                _ => REGION_BYTES * random.usize(1..=2) - random.usize(..8192),
            },
        }
    }
}

/// The program of `seed`. It has no step that contains one of the words in `omitted`.
pub fn generate(seed: u64, omitted: &[&str]) -> Vec<Step> {
    let mut random = Rng::with_seed(seed);
    let mut pool = Vec::new();
    for &(op, weight) in Op::ALL {
        let factor = match op {
            Op::Start | Op::Open | Op::Write | Op::End => 1,
            // This step takes seconds.
            Op::Settle => usize::from(random.u8(..8) == 0),
            _ => [0, 1, 1, 2][random.usize(..4)],
        };
        pool.extend(std::iter::repeat_n(op, weight * factor));
    }
    let mut program = Vec::from_iter(random.bool().then(|| Step::new(Op::LowThresholds, &[])));
    let mut generator = Generator {
        accesses: MIXES[usize::try_from(seed % MIXES.len() as u64).expect("small")],
        names: [1, 2, 2, 3, NAMES.len()][random.usize(..5)],
        sizes: random.usize(2..=5),
        random,
    };
    let mut model = Model::default();
    let is_wanted = |step: &Step| {
        omitted.is_empty()
            || !step.to_string().split([' ', ',']).any(|word| omitted.contains(&word))
    };
    for _ in 0..20 * STEPS {
        let op = pool[generator.random.usize(..pool.len())];
        let mut attempts = (0..30).map(|_| {
            let values: Vec<_> =
                op.arguments().iter().map(|kind| generator.argument(*kind)).collect();
            Step::new(op, &values)
        });
        program.extend(attempts.find(|step| is_wanted(step) && model.admit(step)));
        if program.len() == STEPS {
            break;
        }
    }
    program
}

/// Removes steps from `program` as long as it `fails`, and stays within the promises.
pub fn shrink(mut program: Vec<Step>, mut fails: impl FnMut(&[Step]) -> bool) -> Vec<Step> {
    // Many failures show in the last step, so a removal that makes it invalid is not tried.
    let mut attempt = |program: &mut Vec<Step>, rest: &[Step]| {
        let shorter = promised(rest);
        let is_better =
            shorter.len() < program.len() && shorter.last() == rest.last() && fails(&shorter);
        if is_better {
            *program = shorter;
        }
    };
    // Removing a process or an open also removes every step that depends on it.
    for at in (0..program.len()).rev() {
        if program.get(at).is_some_and(|s| {
            matches!(s.op, Op::Start | Op::Fork | Op::Spawn | Op::Open | Op::Tmpfile)
        }) {
            let rest = [&program[..at], &program[at + 1..]].concat();
            attempt(&mut program, &rest);
        }
    }
    for chunk in [8, 3, 1, 2, 1] {
        let mut end = program.len();
        while end > 0 {
            let start = end.saturating_sub(chunk);
            let rest = [&program[..start], &program[end..]].concat();
            attempt(&mut program, &rest);
            end = start;
        }
    }
    program
}

#[test]
fn programs_survive_their_text_form_and_shrink_to_the_cause() {
    let program = generate(1, &[]);
    assert_eq!(crate::program::parse(&crate::program::text(&program)), program);
    let shrunk = shrink(program, |steps| steps.iter().any(|step| step.op == Op::Write));
    assert!(shrunk.len() <= 6, "{shrunk:?}");
}
