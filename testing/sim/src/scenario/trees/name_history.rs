//! Builds the history of a write-back tree from the transactions that its servers commit.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Error, Place};
use bb_proto::write_back::synthetic_handle;
use bb_proto::{Fid, PartitionId};
use bb_runtime::{Instant, Rt};
use bb_server::files::context::fid_of;
use bb_server::partition::names::mutation::{Action, Attempt, Step, Transaction};
use bb_server::partition::names::{observe, records};

use super::{ANCESTOR, TREE};
use crate::bfs::{History, Object, Snapshot};

/// The id of the tree's root.
pub const TREE_ID: u64 = 3;
/// How long the request of a killed client may be in flight.
const FLIGHT_TIME: Duration = Duration::from_secs(60);

/// The history, and the files whose contents it cannot predict.
pub struct NameHistory {
    rt: Rt,
    bfs: Vec<u8>,
    pub history: Rc<RefCell<History>>,
    prepared: RefCell<BTreeMap<Attempt, BTreeMap<PartitionId, Vec<Step>>>>,
    committed: RefCell<BTreeSet<Attempt>>,
    /// The deferred creates, by the id of their file: the name, and until when they may arrive.
    deferred: RefCell<BTreeMap<u64, (&'static str, Option<Instant>)>>,
    /// The files that a late deferred create may have opened and written.
    pub unpredictable: RefCell<BTreeSet<u64>>,
}

/// A deferred create in flight.
pub struct DeferredCreate<'a> {
    names: &'a NameHistory,
    id: u64,
    pub has_arrived: Cell<bool>,
}

impl Drop for DeferredCreate<'_> {
    fn drop(&mut self) {
        let time = if self.has_arrived.get() { Duration::ZERO } else { FLIGHT_TIME };
        let until = Some(self.names.rt.now() + time);
        self.names.deferred.borrow_mut().entry(self.id).and_modify(|create| create.1 = until);
    }
}

impl NameHistory {
    /// Starts to observe the tree, which is empty.
    pub async fn start(rt: &Rt, bfs: Vec<u8>, admin: &Client) -> Result<Rc<Self>, Error> {
        let (mut history, mut state) = (History::default(), Snapshot::new());
        for (id, (path, child)) in
            (1..).zip([("/", Some("top")), (ANCESTOR, Some("tree")), (TREE, None)])
        {
            let entry = admin.lookup(Place::Path(path.as_bytes())).await?;
            let (of, entries) = (entry.attributes, child.map(|name| (name.to_owned(), id + 1)));
            let entries = entries.into_iter().collect();
            state.insert(
                id,
                Object { inode: of.inode, mode: of.mode, uid: of.uid, links: 2, entries },
            );
            history.ids.insert(entry.handle.fid(), id);
        }
        history.states.push(state);
        let names = Rc::new(Self {
            rt: rt.clone(),
            bfs,
            history: Rc::new(history.into()),
            prepared: RefCell::default(),
            committed: RefCell::default(),
            deferred: RefCell::default(),
            unpredictable: RefCell::default(),
        });
        let weak = Rc::downgrade(&names);
        observe(Some(Box::new(move |at, transaction| {
            weak.upgrade().iter().for_each(|it| it.note(at, transaction));
        })));
        Ok(names)
    }

    /// The id of a file, which may not exist yet.
    pub fn id_of(&self, fid: Fid) -> u64 {
        let ids = &mut self.history.borrow_mut().ids;
        let next = ids.len() as u64 + 1;
        *ids.entry(fid).or_insert(next)
    }

    /// Notes that a client has opened the file `id` under `name` without a request.
    pub fn defer(&self, id: u64, name: &'static str) -> DeferredCreate<'_> {
        self.deferred.borrow_mut().insert(id, (name, None));
        DeferredCreate { names: self, id, has_arrived: Cell::new(false) }
    }

    fn note(&self, partition: PartitionId, transaction: &Transaction) {
        let Transaction { attempt, tree, steps, .. } = transaction;
        if transaction.decider != partition.0 {
            self.prepared
                .borrow_mut()
                .entry(*attempt)
                .or_default()
                .insert(partition, steps.clone());
        } else if attempt.sequence != 0 && self.committed.borrow_mut().insert(*attempt) {
            let mut state = self.history.borrow().states.last().cloned().unwrap_or_default();
            let prepared = self.prepared.borrow_mut().remove(attempt).unwrap_or_default();
            assert_eq!(
                prepared.len(),
                transaction.participants.len(),
                "a participant has not prepared"
            );
            prepared
                .values()
                .flatten()
                .chain(steps)
                .for_each(|step| self.apply(&mut state, *tree, step));
            let states = &mut self.history.borrow_mut().states;
            states.extend((states.last() != Some(&state)).then_some(state));
        }
    }

    fn apply(&self, state: &mut Snapshot, tree: u64, step: &Step) {
        let id = |inode| match inode {
            records::ROOT => TREE_ID,
            _ => self.id_of(fid_of(&synthetic_handle(&self.bfs, tree, inode))),
        };
        let object = state.entry(id(step.inode)).or_default();
        match &step.action {
            Some(Action::Name(set)) if set.new == 0 => {
                _ = object.entries.remove(&set.name.escape_ascii().to_string());
            }
            Some(Action::Name(set)) => {
                let (name, file) = (set.name.escape_ascii().to_string(), id(set.new));
                let mut deferred = self.deferred.borrow_mut();
                deferred.retain(|_, (_, until)| until.is_none_or(|until| self.rt.now() < until));
                if deferred.iter().any(|(own, (wanted, _))| *own != file && *wanted == name) {
                    self.unpredictable.borrow_mut().insert(file);
                }
                object.entries.insert(name, file);
            }
            Some(Action::Create(new)) => {
                let links = 1 + u32::from(new.is_directory());
                *object = Object {
                    inode: step.inode,
                    mode: new.mode,
                    uid: new.uid,
                    links,
                    entries: BTreeMap::new(),
                };
            }
            Some(Action::Link(link)) if object.mode & libc::S_IFDIR != 0 && link.change < 0 => {
                object.links = 0;
            }
            Some(Action::Link(link)) => object.links = object.links.strict_add_signed(link.change),
            Some(Action::Update(update)) => (object.mode, object.uid) = (update.mode, update.uid),
            _ => {}
        }
    }
}
