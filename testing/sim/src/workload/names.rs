//! The namespace model: what each path refers to, and which clients may use it.
//!
//! The backing file system is authoritative for names. The workload lets only one operation at a
//! time change a name, so that every operation has exactly one correct result. File data has no
//! such restriction. If the outcome of a name's last operation is unknown, as when its client was
//! killed, the path is abandoned, because a delayed message could still change it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The clients that may use a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameOwner {
    /// All clients.
    Shared,
    /// The successive client processes of this host.
    Host(usize),
}

/// The state of one name.
#[derive(Clone, Debug)]
pub struct NameEntry {
    /// The path.
    pub path: String,
    /// The clients that may use it.
    pub owner: NameOwner,
    /// The file that it refers to.
    pub file: Option<u64>,
    /// Incremented on each change.
    pub version: u64,
    generation: u64,
    shared: u32,
    exclusive: bool,
}

impl NameEntry {
    /// Whether an operation is changing the name.
    pub const fn is_locked(&self) -> bool {
        self.exclusive
    }
}

/// All names. Clones share the state.
#[derive(Clone, Default)]
pub struct Names {
    entries: Rc<RefCell<Vec<NameEntry>>>,
    abandoned: Rc<RefCell<Vec<String>>>,
    unlinked: Rc<RefCell<BTreeSet<u64>>>,
}

impl Names {
    /// Adds a name and returns its index.
    pub fn add(&self, path: &str, owner: NameOwner) -> usize {
        let mut entries = self.entries.borrow_mut();
        entries.push(NameEntry {
            path: path.to_owned(),
            owner,
            file: None,
            version: 0,
            generation: 0,
            shared: 0,
            exclusive: false,
        });
        entries.len() - 1
    }

    /// The number of names.
    pub fn len(&self) -> usize {
        self.entries.borrow().len()
    }

    /// Whether there are no names.
    pub fn is_empty(&self) -> bool {
        self.entries.borrow().is_empty()
    }

    /// A copy of the state of one name.
    pub fn get(&self, index: usize) -> NameEntry {
        self.entries.borrow()[index].clone()
    }

    /// The indices of the names that a host may use.
    pub fn usable_by(&self, host: usize) -> Vec<usize> {
        let entries = self.entries.borrow();
        let mine = |entry: &NameEntry| {
            entry.owner == NameOwner::Shared || entry.owner == NameOwner::Host(host)
        };
        (0..entries.len()).filter(|at| mine(&entries[*at])).collect()
    }

    /// The abandoned paths.
    pub fn abandoned(&self) -> Vec<String> {
        self.abandoned.borrow().clone()
    }

    /// Records that a file may have lost its last link.
    pub fn mark_unlinked(&self, file: u64) {
        self.unlinked.borrow_mut().insert(file);
    }

    /// Whether a file may have no link left. Clients other than the one that unlinked it can then
    /// get ESTALE.
    pub fn may_be_unlinked(&self, file: u64) -> bool {
        self.unlinked.borrow().contains(&file)
    }

    /// Records which file a name now refers to.
    pub fn set(&self, index: usize, file: Option<u64>) {
        let mut entries = self.entries.borrow_mut();
        entries[index].file = file;
        entries[index].version += 1;
    }

    /// Locks a name for use without changing it. Returns `None` if it is being changed.
    pub fn lock_shared(&self, index: usize) -> Option<NameGuard> {
        let mut entries = self.entries.borrow_mut();
        if entries[index].exclusive {
            return None;
        }
        entries[index].shared += 1;
        Some(NameGuard { names: self.clone(), entries: vec![index], exclusive: false, done: true })
    }

    /// Locks names in order to change them. Returns `None` if any is in use.
    pub fn lock_exclusive(&self, wanted: &[usize]) -> Option<NameGuard> {
        let mut entries = self.entries.borrow_mut();
        if wanted.iter().any(|at| entries[*at].exclusive || entries[*at].shared > 0) {
            return None;
        }
        for at in wanted {
            entries[*at].exclusive = true;
            entries[*at].version += 1;
        }
        Some(NameGuard {
            names: self.clone(),
            entries: wanted.to_vec(),
            exclusive: true,
            done: false,
        })
    }
}

/// A lock on names. If it is exclusive, or its operation may create the name, dropping it without
/// [`NameGuard::done`] abandons the paths.
pub struct NameGuard {
    names: Names,
    entries: Vec<usize>,
    exclusive: bool,
    done: bool,
}

impl NameGuard {
    /// Declares that the operation could recreate the name if it is delayed past an unlink.
    pub fn may_create(mut self) -> Self {
        self.done = false;
        self
    }

    /// Releases the lock after an operation whose outcome is known.
    pub fn done(mut self) {
        self.done = true;
    }
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        let mut entries = self.names.entries.borrow_mut();
        for at in &self.entries {
            let entry = &mut entries[*at];
            if self.exclusive {
                entry.exclusive = false;
            } else {
                entry.shared -= 1;
                if self.done {
                    continue;
                }
            }
            entry.version += 1;
            if !self.done {
                self.names.abandoned.borrow_mut().push(entry.path.clone());
                entry.generation += 1;
                if let Some(file) = entry.file.take() {
                    self.names.unlinked.borrow_mut().insert(file);
                }
                let base = entry.path.split('~').next().unwrap_or_default().to_owned();
                entry.path = format!("{base}~{}", entry.generation);
            }
        }
    }
}
