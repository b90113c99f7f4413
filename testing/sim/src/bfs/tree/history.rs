//! Records every state of the names and permissions, for the linearizability check.

use std::collections::BTreeMap;

use bb_proto::Fid;
use bb_server::files::context::fid_of;

use super::{Kind, Tree};

/// A file or directory, without its data and times.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// The inode number, which a later object may reuse.
    pub inode: u64,
    /// The type and permissions.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The link count, including a hidden link.
    pub links: u32,
    /// The ids of a directory's entries.
    pub entries: BTreeMap<String, u64>,
}

/// All objects, by an id that is never reused. The root has id 1.
pub type Snapshot = BTreeMap<u64, Object>;

/// The past of a file system.
#[derive(Debug, Default)]
pub struct History {
    /// Its states, of which the last is the current one.
    pub states: Vec<Snapshot>,
    /// The id of each object that has existed.
    pub ids: BTreeMap<Fid, u64>,
}

impl Tree {
    /// Adds the current state to the history, if one is kept and the state is new.
    pub(in crate::bfs) fn record(&self) {
        let Some(history) = &self.history else { return };
        let id = |inode: u64| u64::from(self.inode(inode).generation);
        let objects = self.inodes.iter().map(|(&inode, node)| {
            let entry =
                |(name, inode): (&Vec<u8>, &u64)| (name.escape_ascii().to_string(), id(*inode));
            let entries = match &node.kind {
                Kind::Dir(entries) => entries.iter().map(entry).collect(),
                _ => BTreeMap::new(),
            };
            (
                id(inode),
                Object { inode, mode: node.mode, uid: node.uid, links: node.links, entries },
            )
        });
        let (state, mut history): (Snapshot, _) = (objects.collect(), history.borrow_mut());
        if history.states.last() != Some(&state) {
            history
                .ids
                .extend(state.iter().map(|(id, of)| (fid_of(&self.handle_of(of.inode)), *id)));
            history.states.push(state);
        }
    }
}
