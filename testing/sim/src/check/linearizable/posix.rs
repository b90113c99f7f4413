//! The sequential specification: the results that POSIX allows for a call in a series of states.

use std::collections::{BTreeMap, BTreeSet};

use libc::{EACCES, EEXIST, EINVAL, ENOENT, ENOTEMPTY, EPERM, ESTALE, S_IFDIR, S_IFMT, S_IFREG};

use super::{Call, Location, Op, ROOT};
use crate::bfs::{Object, Snapshot};

const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;

/// A part of the difference between two states. The first field is an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Edit<'a> {
    /// A directory's entry names another existing object, or none.
    Name(u64, &'a str, Option<u64>),
    /// A directory's entry names a new object with this mode and owner.
    New(u64, &'a str, u32, u32),
    Mode(u64, u32),
}

pub fn edits_between<'a>(before: &'a Snapshot, after: &'a Snapshot) -> BTreeSet<Edit<'a>> {
    let mut edits = BTreeSet::new();
    for (id, old) in before {
        let Some(new) = after.get(id) else { continue };
        edits.extend((old.mode != new.mode).then_some(Edit::Mode(*id, new.mode)));
        let names = old.entries.keys().chain(new.entries.keys());
        for name in names.filter(|name| old.entries.get(*name) != new.entries.get(*name)) {
            edits.insert(match new.entries.get(name) {
                Some(child) if !before.contains_key(child) => {
                    Edit::New(*id, name, after[child].mode, after[child].uid)
                }
                child => Edit::Name(*id, name, child.copied()),
            });
        }
    }
    edits
}

pub fn name_count(state: &Snapshot, id: u64) -> usize {
    state.values().flat_map(|object| object.entries.values()).filter(|entry| **entry == id).count()
}

/// The allowed results of a call. A success is the index of a state and the id of an object in it.
#[derive(Default)]
pub struct Possible {
    /// POSIX allows any of the errors that apply.
    pub errors: BTreeSet<i32>,
    /// Successes without an effect.
    pub unchanged: Vec<(usize, u64)>,
    /// Successes whose effect produced that state.
    pub changed: Vec<(usize, u64)>,
}

impl Possible {
    /// The results of `call`, if it ends in the last of `states`.
    pub fn of(states: &[Snapshot], call: &Call) -> Self {
        let mut search = Search { states, call, at: call.began, possible: Self::default() };
        let to = match &call.op {
            Op::Rename { to, .. } | Op::Link(to) => Some(to),
            _ => None,
        };
        let targets = to.map_or_else(|| BTreeMap::from([(ROOT, 0)]), |to| search.walk(to, true));
        if to.is_some() {
            // A missing source is an error even if the target's directory cannot be reached.
            for id in search.walk(&call.at, false).into_keys() {
                if matches!(call.op, Op::Link(_)) {
                    search.at = states.len() - 1;
                    search.object(id, 0);
                }
            }
        }
        for (id, from) in search.walk(&call.at, call.op.changes_entry()) {
            for (target, target_from) in &targets {
                for at in from.max(*target_from)..states.len() {
                    search.at = at;
                    search.apply(id, *target);
                }
            }
        }
        search.possible
    }
}

/// Tries a call in one state after another. A step that fails records its error and returns `None`.
struct Search<'a> {
    states: &'a [Snapshot],
    call: &'a Call,
    /// The index of the state being tried.
    at: usize,
    possible: Possible,
}

impl<'a> Search<'a> {
    /// Returns each object that a path can lead to, with the first state in which it can.
    fn walk(&mut self, location: &Location, to_parent: bool) -> BTreeMap<u64, usize> {
        let mut reached = BTreeMap::from([(location.start, self.call.began)]);
        for name in &location.names[..location.names.len() - usize::from(to_parent)] {
            for (directory, from) in std::mem::take(&mut reached) {
                for at in from..self.states.len() {
                    self.at = at;
                    if let Some(id) = self.existing(directory, name) {
                        reached.entry(id).and_modify(|first| *first = at.min(*first)).or_insert(at);
                    }
                }
            }
        }
        reached
    }

    fn require(&mut self, condition: bool, errno: i32) -> Option<()> {
        self.possible.errors.extend((!condition).then_some(errno));
        condition.then_some(())
    }

    /// Returns an object on which the caller has the permissions `wanted`.
    fn object(&mut self, id: u64, wanted: u32) -> Option<&'a Object> {
        let state = &self.states[self.at];
        if id != ROOT && name_count(state, id) == 0 {
            // A hidden link may keep the object usable all the same.
            self.possible.errors.insert(ESTALE);
            // A name that a rename replaces must never appear to be missing.
            let was_file = self.states[self.call.began..]
                .iter()
                .find_map(|state| state.get(&id))
                .is_some_and(|object| object.mode & S_IFMT == S_IFREG);
            if !was_file || id == self.call.at.start || matches!(self.call.op, Op::Link(_)) {
                self.possible.errors.insert(ENOENT);
            }
        }
        let object = state.get(&id)?;
        let allowed = match self.call.uid {
            0 => READ | WRITE | u32::from(object.mode & (S_IFDIR | 0o111) != 0),
            uid if uid == object.uid => object.mode >> 6,
            _ => object.mode,
        };
        self.require(wanted & !allowed == 0, EACCES).map(|()| object)
    }

    /// Allows `errno` if the caller lacks permissions that only some file systems demand.
    fn may_be_refused(&mut self, id: u64, wanted: u32, errno: i32) {
        let lacks = |it: &Object| {
            wanted & !(if it.uid == self.call.uid { it.mode >> 6 } else { it.mode }) != 0
        };
        if self.call.uid != 0 && self.states[self.at].get(&id).is_some_and(lacks) {
            self.possible.errors.insert(errno);
        }
    }

    fn is_below(&self, id: u64, above: u64) -> bool {
        id == above
            || self.states[self.at][&above].entries.values().any(|child| self.is_below(id, *child))
    }

    fn existing(&mut self, directory: u64, name: &str) -> Option<u64> {
        let id = self.object(directory, SEARCH)?.entries.get(name).copied();
        self.require(id.is_some(), ENOENT).and(id)
    }

    fn may_add(&mut self, directory: u64, name: &str) -> Option<()> {
        let is_free = !self.object(directory, SEARCH)?.entries.contains_key(name);
        self.require(is_free, EEXIST)?;
        self.object(directory, WRITE).map(drop)
    }

    fn may_drop(&mut self, id: u64) -> Option<()> {
        self.require(self.states[self.at][&id].entries.is_empty(), ENOTEMPTY)
    }

    fn succeed(&mut self, id: u64, wanted: u32) -> Option<()> {
        self.object(id, wanted).map(|_| self.possible.unchanged.push((self.at, id)))
    }

    /// Succeeds if exactly these edits lead to the next state.
    fn change<const N: usize>(&mut self, id: u64, edits: [Edit<'a>; N]) -> Option<()> {
        let next = self.states.get(self.at + 1)?;
        let is_next = edits_between(&self.states[self.at], next) == BTreeSet::from(edits);
        is_next.then(|| self.possible.changed.push((self.at + 1, id)))
    }

    fn create(&mut self, directory: u64, name: &'a str, mode: u32) -> Option<()> {
        self.may_add(directory, name)?;
        let id = self.states.get(self.at + 1)?.get(&directory)?.entries.get(name)?;
        self.change(*id, [Edit::New(directory, name, mode, self.call.uid)])
    }

    /// `id` is the call's object, or its directory if the call changes that entry. `target` is the
    /// directory of the second name.
    fn apply(&mut self, id: u64, target: u64) -> Option<()> {
        let last = |location: &Location| location.names.last().copied().unwrap_or_default();
        let (call, name) = (self.call, last(&self.call.at));
        match &call.op {
            Op::Stat => self.succeed(id, 0),
            Op::Access(wanted) => self.succeed(id, *wanted),
            Op::List | Op::OpenToRead => self.succeed(id, READ),
            Op::OpenToWrite => self.succeed(id, WRITE),
            Op::Create { exclusive } => match self.object(id, SEARCH)?.entries.get(name) {
                Some(file) if !exclusive => self.succeed(*file, WRITE),
                _ => self.create(id, name, S_IFREG | 0o666),
            },
            Op::Mkdir => self.create(id, name, S_IFDIR | 0o777),
            Op::Unlink | Op::Rmdir => {
                let victim = self.existing(id, name)?;
                self.object(id, WRITE).and(self.may_drop(victim))?;
                self.change(victim, [Edit::Name(id, name, None)])
            }
            Op::Chmod(permissions) => {
                let object = self.object(id, 0)?;
                self.require([0, object.uid].contains(&call.uid), EPERM)?;
                match object.mode & S_IFMT | permissions {
                    mode if mode == object.mode => self.succeed(id, 0),
                    mode => self.change(id, [Edit::Mode(id, mode)]),
                }
            }
            Op::Link(to) => {
                self.may_be_refused(id, READ | WRITE, EPERM);
                self.object(id, 0).and(self.may_add(target, last(to)))?;
                self.change(id, [Edit::Name(target, last(to), Some(id))])
            }
            Op::Rename { to, exchange } => self.rename((id, name), (target, last(to)), *exchange),
        }
    }

    fn rename(&mut self, from: (u64, &'a str), to: (u64, &'a str), exchange: bool) -> Option<()> {
        let (source, directory) = self.existing(from.0, from.1).zip(self.object(to.0, SEARCH))?;
        let victim = directory.entries.get(to.1).copied();
        let exchanged = victim.filter(|_| exchange);
        // Linux checks these first.
        let is_possible = self.require(victim.is_some() || !exchange, ENOENT);
        match victim {
            Some(victim) if victim == source => {
                self.object(from.0, WRITE).and(self.object(to.0, WRITE));
                return self.succeed(source, 0);
            }
            Some(victim) if !exchange => _ = self.may_drop(victim),
            _ => {}
        }
        for (moved, parent) in [(source, to.0)].into_iter().chain(exchanged.zip(Some(from.0))) {
            if from.0 != to.0 && self.states[self.at][&moved].mode & S_IFMT == S_IFDIR {
                self.may_be_refused(moved, WRITE, EACCES);
                self.require(!self.is_below(parent, moved), EINVAL)?;
            }
        }
        self.object(from.0, WRITE).and(self.object(to.0, WRITE)).and(is_possible)?;
        victim.filter(|_| !exchange).map_or(Some(()), |victim| self.may_drop(victim))?;
        self.change(
            source,
            [Edit::Name(from.0, from.1, exchanged), Edit::Name(to.0, to.1, Some(source))],
        )
    }
}
