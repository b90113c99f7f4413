//! Checks that racing calls on names and permissions are linearizable.
//!
//! The backing file system orders all changes, so its history replaces the usual search for an
//! order. Each result must follow from the states between the start and the end of its call. Each
//! change in the history must belong to one call, and each successful changing call to one change.
//!
//! As in Linux, a path is not resolved atomically: each component takes effect at its own point,
//! and these points are in order.

mod posix;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::posix::{Possible, edits_between, name_count};
use crate::bfs::Snapshot;

/// The id of the root directory, at which paths start.
pub const ROOT: u64 = 1;

/// A path that starts at the root or at a handle.
#[derive(Clone)]
pub struct Location {
    /// The id of the object at which it starts.
    pub start: u64,
    /// Its components.
    pub names: Vec<&'static str>,
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}/{}", self.start, self.names.join("/"))
    }
}

/// An operation. `L` names its second file.
#[derive(Clone, Debug)]
pub enum Op<L = Location> {
    Stat,
    List,
    /// With a mask of `R_OK`, `W_OK` and `X_OK`.
    Access(u32),
    OpenToRead,
    OpenToWrite,
    /// An open for writing with `O_CREAT` and the mode 0666.
    Create {
        exclusive: bool,
    },
    /// With the mode 0777.
    Mkdir,
    Unlink,
    Rmdir,
    Chmod(u32),
    Link(L),
    Rename {
        to: L,
        exchange: bool,
    },
}

impl<L> Op<L> {
    /// The name in the operation counts.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Stat => "stat",
            Self::List => "readdir",
            Self::Access(_) => "access",
            Self::OpenToRead => "read",
            Self::OpenToWrite => "write",
            Self::Create { .. } => "create",
            Self::Mkdir => "mkdir",
            Self::Unlink => "unlink",
            Self::Rmdir => "rmdir",
            Self::Chmod(_) => "chmod",
            Self::Link(_) => "link",
            Self::Rename { .. } => "rename",
        }
    }

    /// Converts the name of the second file.
    pub fn map<M>(self, convert: impl FnOnce(L) -> M) -> Op<M> {
        match self {
            Self::Stat => Op::Stat,
            Self::List => Op::List,
            Self::Access(mask) => Op::Access(mask),
            Self::OpenToRead => Op::OpenToRead,
            Self::OpenToWrite => Op::OpenToWrite,
            Self::Create { exclusive } => Op::Create { exclusive },
            Self::Mkdir => Op::Mkdir,
            Self::Unlink => Op::Unlink,
            Self::Rmdir => Op::Rmdir,
            Self::Chmod(mode) => Op::Chmod(mode),
            Self::Link(to) => Op::Link(convert(to)),
            Self::Rename { to, exchange } => Op::Rename { to: convert(to), exchange },
        }
    }

    /// Whether the operation adds or removes its first name.
    pub const fn changes_entry(&self) -> bool {
        matches!(
            self,
            Self::Create { .. } | Self::Mkdir | Self::Unlink | Self::Rmdir | Self::Rename { .. }
        )
    }

    /// Whether the operation can change a name or a permission.
    pub const fn is_change(&self) -> bool {
        !matches!(
            self,
            Self::Stat | Self::List | Self::Access(_) | Self::OpenToRead | Self::OpenToWrite
        )
    }
}

/// A call of a client.
#[derive(Clone, Debug)]
pub struct Call {
    /// The caller, whose only group has the same number.
    pub uid: u32,
    pub op: Op,
    pub at: Location,
    /// The index of the state in which it began.
    pub began: usize,
}

/// The result of a call.
#[derive(Clone, Debug)]
pub enum Reply {
    Errno(i32),
    Done,
    /// The id of the file that was opened or created.
    Object(u64),
    /// A plain stat does not reveal the id.
    Attributes {
        id: Option<u64>,
        inode: u64,
        mode: u32,
        links: u32,
    },
    /// Names with their inode numbers.
    Names(Vec<(String, u64)>),
}

impl Reply {
    /// Whether this is a successful reply about the object `id` in `state`.
    fn describes(&self, state: &Snapshot, id: u64) -> bool {
        match self {
            Self::Errno(_) => false,
            Self::Done => true,
            Self::Object(seen) => *seen == id,
            Self::Attributes { id: seen, inode, mode, links } => {
                let object = &state[&id];
                seen.is_none_or(|seen| seen == id)
                    && (*inode, *mode) == (object.inode, object.mode)
                    && (*links == object.links || *links as usize == name_count(state, id))
            }
            Self::Names(names) => {
                let entries = state[&id].entries.iter().map(|(name, id)| (name, state[id].inode));
                entries.eq(names.iter().map(|(name, inode)| (name, *inode)))
            }
        }
    }
}

/// How many changes of the history belong to a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Count {
    One,
    AtMostOne,
    Any,
}

/// A call, with the indices of the states that it may have produced.
struct Claim {
    call: Call,
    states: BTreeSet<usize>,
    count: Count,
}

/// The calls of a run.
#[derive(Default)]
pub struct Checker {
    begun: u64,
    in_flight: BTreeMap<u64, Call>,
    claims: Vec<Claim>,
}

impl Checker {
    /// Records the start of a call, and returns its number. If the call never ends, it may take
    /// effect at any later time, or not at all.
    pub fn begin(&mut self, call: Call) -> u64 {
        self.begun += 1;
        self.in_flight.insert(self.begun, call);
        self.begun
    }

    /// Checks the reply of a call that ends in the last of `states`, and returns the ids of the
    /// objects that it may describe.
    ///
    /// A new primary infers the outcome of a change from the names that it finds, and repeats an
    /// idempotent one; see invariant 8 (namespace operations). If `failed_over`, a racing change
    /// can thus falsify the reply, but the effect must still be right and precede the reply.
    pub fn end(
        &mut self,
        states: &[Snapshot],
        number: u64,
        reply: &Reply,
        failed_over: bool,
    ) -> Result<BTreeSet<u64>, String> {
        let call = self.in_flight.remove(&number).expect("a call ends once");
        let Possible { errors, mut unchanged, mut changed } = Possible::of(states, &call);
        let is_in_doubt = failed_over && call.op.is_change();
        let changes = (call.began + 1..states.len()).filter(|at| is_change(states, *at));
        if is_in_doubt && changes.count() > usize::from(!changed.is_empty()) {
            self.claims.push(Claim::in_doubt(call, &changed));
            return Ok(BTreeSet::new());
        }
        // A create reports that a racing change has removed its file before the open.
        let is_stale = matches!((&call.op, reply), (Op::Create { .. }, Reply::Errno(libc::ESTALE)));
        let was_removed = |id| is_stale && posix::name_count(&states[states.len() - 1], id) == 0;
        unchanged.retain(|(at, id)| reply.describes(&states[*at], *id));
        changed.retain(|(at, id)| reply.describes(&states[*at], *id) || was_removed(*id));
        let ids: BTreeSet<u64> = unchanged.iter().chain(&changed).map(|(_, id)| *id).collect();
        if ids.is_empty() && !matches!(reply, Reply::Errno(errno) if errors.contains(errno)) {
            let ended = states.len() - 1;
            return Err(format!(
                "not linearizable: {call:?} returned {reply:?} in state {ended}; possible errors: \
                 {errors:?}; last changes: {}",
                describe(states, call.began.saturating_sub(3).max(1)..=ended)
            ));
        }
        if !changed.is_empty() {
            // The only change during a call in doubt may be that of an equal call.
            let is_certain = unchanged.is_empty() && !is_in_doubt;
            let has_other_cause = is_stale && errors.contains(&libc::ESTALE);
            let count = if is_certain && !has_other_cause { Count::One } else { Count::AtMostOne };
            self.claims.push(Claim { count, ..Claim::in_doubt(call, &changed) });
        }
        Ok(ids)
    }

    /// Pairs the changes of the history with the calls. If one pairing covers all changes and
    /// another all successful calls, then a third covers both (Mendelsohn and Dulmage).
    pub fn finish(mut self, states: &[Snapshot]) -> Result<(), String> {
        for call in self.in_flight.into_values().filter(|call| call.op.is_change()) {
            let changed = Possible::of(states, &call).changed;
            self.claims.push(Claim::in_doubt(call, &changed));
        }
        let claims = || self.claims.iter().enumerate();
        let needs = claims().filter(|(_, claim)| claim.count == Count::One);
        if let Some(index) =
            unpaired(&needs.map(|(index, claim)| (index, claim.states.clone())).collect())
        {
            let call = &self.claims[index].call;
            return Err(format!("not linearizable: two calls succeeded with one change: {call:?}"));
        }
        let causes = (1..states.len()).filter(|at| is_change(states, *at)).filter_map(|at| {
            let causes = || claims().filter(move |(_, claim)| claim.states.contains(&at));
            let is_free = causes().any(|(_, claim)| claim.count == Count::Any);
            (!is_free).then(|| (at, causes().map(|(index, _)| index).collect()))
        });
        unpaired(&causes.collect()).map_or(Ok(()), |at| {
            Err(format!("not linearizable: no call explains {}", describe(states, at..=at)))
        })
    }
}

impl Claim {
    fn in_doubt(call: Call, changed: &[(usize, u64)]) -> Self {
        // A creation is repeated if a racing change has taken its entry away from the path.
        let may_repeat =
            matches!(call.op, Op::Chmod(_) | Op::Create { .. } | Op::Mkdir | Op::Link(_));
        let count = if may_repeat { Count::Any } else { Count::AtMostOne };
        Self { call, states: changed.iter().map(|(at, _)| *at).collect(), count }
    }
}

/// False if only a hidden link has changed.
fn is_change(states: &[Snapshot], at: usize) -> bool {
    !edits_between(&states[at - 1], &states[at]).is_empty()
}

fn describe(states: &[Snapshot], range: std::ops::RangeInclusive<usize>) -> String {
    let line = |at: usize| format!("state {at} {:?}", edits_between(&states[at - 1], &states[at]));
    range.take(16).map(line).collect::<Vec<_>>().join(", ")
}

type Choices = BTreeMap<usize, BTreeSet<usize>>;

/// Gives each key a different one of its choices, and returns a key for which that is impossible.
fn unpaired(choices: &Choices) -> Option<usize> {
    fn pair(
        key: usize,
        choices: &Choices,
        owners: &mut BTreeMap<usize, usize>,
        tried: &mut BTreeSet<usize>,
    ) -> bool {
        let free = choices[&key].iter().find(|choice| {
            tried.insert(**choice)
                && owners
                    .get(choice)
                    .copied()
                    .is_none_or(|owner| pair(owner, choices, owners, tried))
        });
        owners.extend(free.map(|choice| (*choice, key)));
        free.is_some()
    }
    let mut owners = BTreeMap::new();
    choices.keys().copied().find(|key| !pair(*key, choices, &mut owners, &mut BTreeSet::new()))
}
