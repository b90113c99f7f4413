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
pub enum Owner {
    /// All clients.
    Shared,
    /// The successive client processes of this host.
    Place(usize),
}

/// The state of one name.
#[derive(Clone, Debug)]
pub struct Slot {
    /// The path.
    pub path: String,
    /// The clients that may use it.
    pub owner: Owner,
    /// The file that it refers to.
    pub file: Option<u64>,
    /// Incremented on each change.
    pub version: u64,
    generation: u64,
    shared: u32,
    exclusive: bool,
}

impl Slot {
    /// Whether an operation is changing the name.
    pub const fn is_taken(&self) -> bool {
        self.exclusive
    }
}

/// All names. Clones share the state.
#[derive(Clone, Default)]
pub struct Names {
    slots: Rc<RefCell<Vec<Slot>>>,
    given_up: Rc<RefCell<Vec<String>>>,
    gone: Rc<RefCell<BTreeSet<u64>>>,
}

impl Names {
    /// Adds a name and returns its index.
    pub fn add(&self, path: &str, owner: Owner) -> usize {
        let mut slots = self.slots.borrow_mut();
        slots.push(Slot {
            path: path.to_owned(),
            owner,
            file: None,
            version: 0,
            generation: 0,
            shared: 0,
            exclusive: false,
        });
        slots.len() - 1
    }

    /// The number of names.
    pub fn len(&self) -> usize {
        self.slots.borrow().len()
    }

    /// Whether there are no names.
    pub fn is_empty(&self) -> bool {
        self.slots.borrow().is_empty()
    }

    /// A copy of the state of one name.
    pub fn get(&self, slot: usize) -> Slot {
        self.slots.borrow()[slot].clone()
    }

    /// The indices of the names that a host may use.
    pub fn of(&self, place: usize) -> Vec<usize> {
        let slots = self.slots.borrow();
        let mine = |slot: &Slot| slot.owner == Owner::Shared || slot.owner == Owner::Place(place);
        (0..slots.len()).filter(|at| mine(&slots[*at])).collect()
    }

    /// The abandoned paths.
    pub fn given_up(&self) -> Vec<String> {
        self.given_up.borrow().clone()
    }

    /// Records that a file may have lost its last link.
    pub fn lose(&self, file: u64) {
        self.gone.borrow_mut().insert(file);
    }

    /// Whether a file may have no link left. Clients other than the one that unlinked it can then
    /// get ESTALE.
    pub fn is_gone(&self, file: u64) -> bool {
        self.gone.borrow().contains(&file)
    }

    /// Records which file a name now refers to.
    pub fn set(&self, slot: usize, file: Option<u64>) {
        let mut slots = self.slots.borrow_mut();
        slots[slot].file = file;
        slots[slot].version += 1;
    }

    /// Locks a name for use without changing it. Returns `None` if it is being changed.
    pub fn share(&self, slot: usize) -> Option<NameGuard> {
        let mut slots = self.slots.borrow_mut();
        if slots[slot].exclusive {
            return None;
        }
        slots[slot].shared += 1;
        Some(NameGuard { names: self.clone(), slots: vec![slot], exclusive: false, done: true })
    }

    /// Locks names in order to change them. Returns `None` if any is in use.
    pub fn take(&self, wanted: &[usize]) -> Option<NameGuard> {
        let mut slots = self.slots.borrow_mut();
        if wanted.iter().any(|at| slots[*at].exclusive || slots[*at].shared > 0) {
            return None;
        }
        for at in wanted {
            slots[*at].exclusive = true;
            slots[*at].version += 1;
        }
        Some(NameGuard {
            names: self.clone(),
            slots: wanted.to_vec(),
            exclusive: true,
            done: false,
        })
    }
}

/// A lock on names. If it is exclusive, or its operation may create the name, dropping it without
/// [`NameGuard::done`] abandons the paths.
pub struct NameGuard {
    names: Names,
    slots: Vec<usize>,
    exclusive: bool,
    done: bool,
}

impl NameGuard {
    /// Declares that the operation could recreate the name if it is delayed past an unlink.
    pub fn may_make(mut self) -> Self {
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
        let mut slots = self.names.slots.borrow_mut();
        for at in &self.slots {
            let slot = &mut slots[*at];
            if self.exclusive {
                slot.exclusive = false;
            } else {
                slot.shared -= 1;
                if self.done {
                    continue;
                }
            }
            slot.version += 1;
            if !self.done {
                self.names.given_up.borrow_mut().push(slot.path.clone());
                slot.generation += 1;
                if let Some(file) = slot.file.take() {
                    self.names.gone.borrow_mut().insert(file);
                }
                let base = slot.path.split('~').next().unwrap_or_default().to_owned();
                slot.path = format!("{base}~{}", slot.generation);
            }
        }
    }
}
