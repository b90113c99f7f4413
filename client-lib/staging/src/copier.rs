//! Copies trees. The copier orders the work: a directory exists before its entries, and gets its
//! attributes after them. It also finds the names that are hard links to one file.
//!
//! A [`Policy`] writes each entry. `bbctl cp` writes [in place](crate::in_place), and a transfer
//! writes under a temporary name.

use crate::error::{Error, Result};
use crate::invariant::check;
use crate::store::tree::{Kind, SourceAttributes};
use bb_runtime::sync::Notify;
use futures_util::lock::Mutex;
use futures_util::stream::{Stream, StreamExt};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The part of a step of a walk that the copier needs.
pub struct Visit {
    /// The type of the source.
    pub kind: Kind,
    /// Its attributes.
    pub facts: SourceAttributes,
    /// True for the second visit of a directory, which follows its contents.
    pub is_leaving: bool,
}

/// Writes the entries of a copy, and reports their failures.
#[expect(async_fn_in_trait, reason = "all futures stay on one thread")]
pub trait Policy {
    /// A step of a walk.
    type Item: Clone;
    /// The state of a directory in the targets.
    type Directory;
    /// The name of a complete copy, to which further names can be linked.
    type Name;

    /// Describes a step.
    fn visit(item: &Self::Item) -> Visit;
    /// Creates a directory. A root has no `parent`.
    async fn enter(&self, item: &Self::Item, parent: Option<&Self::Directory>) -> Self::Directory;
    /// Finishes a directory whose entries are complete.
    async fn leave(&self, item: &Self::Item, directory: &Self::Directory, is_empty: bool);
    /// Copies any other entry. All names of a file get the same `copy`, one after another.
    async fn entry(
        &self,
        item: Self::Item,
        parent: Option<&Self::Directory>,
        copy: &mut Option<Self::Name>,
    );
    /// Takes an internal error of the copier.
    fn fail(&self, error: Error);
}

/// The limits of a copy.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The number of steps in flight.
    pub steps: usize,
    /// The most files whose further names are awaited. Beyond that, each name becomes a copy.
    pub linked_files: usize,
    /// Whether the walk can show a name twice, so that a link count does not tell the last one.
    pub has_repeats: bool,
}

/// A directory with unfinished work.
struct Directory<P: Policy> {
    parent: Option<Rc<Self>>,
    item: P::Item,
    /// Its two visits, and its entries.
    unfinished: Cell<u64>,
    is_empty: Cell<bool>,
    state: OnceCell<P::Directory>,
    on_created: Notify,
}

impl<P: Policy> Directory<P> {
    async fn created(&self) -> &P::Directory {
        loop {
            match self.state.get() {
                Some(state) => return state,
                None => self.on_created.notified().await,
            }
        }
    }
}

/// Identifies a file with several names. Inode numbers repeat in some file systems, for example in
/// Btrfs subvolumes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LinkKey {
    device: Option<u64>,
    inode: u64,
    size: u64,
    mtime_ns: i64,
}

struct Linked<N> {
    names_left: Cell<u64>,
    copy: Mutex<Option<N>>,
}

struct Copier<'a, P: Policy> {
    policy: &'a P,
    limits: Limits,
    links: RefCell<BTreeMap<LinkKey, Rc<Linked<P::Name>>>>,
    /// Directories whose final mode denies a search, the deepest first. A later hard link may have
    /// to reach a file in them.
    unsearchable: RefCell<Vec<Rc<Directory<P>>>>,
}

/// Copies the `items` of one walk, or of several in a row.
pub async fn run<P: Policy>(policy: &P, items: impl Stream<Item = P::Item>, limits: Limits) {
    let copier =
        Copier { policy, limits, links: RefCell::default(), unsearchable: RefCell::default() };
    let mut current = None;
    let steps = items.map(|item| (advance::<P>(&mut current, &item), item));
    let step = async |(directory, item)| {
        copier.step(directory, item).await.unwrap_or_else(|error| policy.fail(error));
    };
    steps.for_each_concurrent(limits.steps, step).await;
    for directory in copier.unsearchable.take() {
        copier.finish(&directory).await.unwrap_or_else(|error| policy.fail(error));
    }
}

/// Follows the walk, and returns the directory for which the step counts.
fn advance<P: Policy>(
    current: &mut Option<Rc<Directory<P>>>,
    item: &P::Item,
) -> Option<Rc<Directory<P>>> {
    let visit = P::visit(item);
    if visit.is_leaving {
        let left = current.take()?;
        current.clone_from(&left.parent);
        return Some(left);
    }
    if let Some(parent) = current {
        parent.unfinished.update(|count| count + 1);
        parent.is_empty.set(false);
    }
    if visit.kind == Kind::Directory {
        *current = Some(Rc::new(Directory {
            parent: current.take(),
            item: item.clone(),
            unfinished: Cell::new(2),
            is_empty: Cell::new(true),
            state: OnceCell::new(),
            on_created: Notify::new(),
        }));
    }
    current.clone()
}

async fn state_of<P: Policy>(directory: Option<&Rc<Directory<P>>>) -> Option<&P::Directory> {
    Some(directory?.created().await)
}

impl<P: Policy> Copier<'_, P> {
    async fn step(&self, directory: Option<Rc<Directory<P>>>, item: P::Item) -> Result<()> {
        let visit = P::visit(&item);
        match &directory {
            _ if visit.is_leaving => {}
            Some(own) if visit.kind == Kind::Directory => {
                let parent = state_of(own.parent.as_ref()).await;
                let state = Box::pin(self.policy.enter(&item, parent)).await;
                check(own.state.set(state).is_ok(), "a directory is entered once")?;
                own.on_created.notify_all();
            }
            parent => {
                let linked = self.linked(&visit);
                let parent = state_of(parent.as_ref()).await;
                let mut copy = linked.copy.lock().await;
                Box::pin(self.policy.entry(item, parent, &mut copy)).await;
            }
        }
        self.count_down(directory).await
    }

    /// Ends one piece of a directory's work, and finishes the directories that have none left.
    async fn count_down(&self, mut next: Option<Rc<Directory<P>>>) -> Result<()> {
        while let Some(directory) = next {
            check(directory.unfinished.get() > 0, "a directory is finished after its entries")?;
            directory.unfinished.update(|count| count - 1);
            if directory.unfinished.get() > 0 {
                break;
            }
            next = directory.parent.clone();
            if P::visit(&directory.item).facts.mode & libc::S_IXUSR == 0 {
                self.unsearchable.borrow_mut().push(directory);
            } else {
                self.finish(&directory).await?;
            }
        }
        Ok(())
    }

    async fn finish(&self, directory: &Directory<P>) -> Result<()> {
        check(directory.state.get().is_some(), "a directory is created before it is finished")?;
        let state = directory.created().await;
        Box::pin(self.policy.leave(&directory.item, state, directory.is_empty.get())).await;
        Ok(())
    }

    /// The state that all names of a file share.
    fn linked(&self, visit: &Visit) -> Rc<Linked<P::Name>> {
        let SourceAttributes { device, inode, size, mtime_ns, links, .. } = visit.facts;
        let key = LinkKey { device, inode, size, mtime_ns };
        let new = Rc::new(Linked { names_left: Cell::new(links), copy: Mutex::new(None) });
        let mut table = self.links.borrow_mut();
        let has_room = table.len() < self.limits.linked_files || table.contains_key(&key);
        if visit.kind != Kind::File || links < 2 || !has_room {
            return new;
        }
        let linked = table.entry(key).or_insert(new).clone();
        linked.names_left.update(|count| count.saturating_sub(1));
        if linked.names_left.get() == 0 && !self.limits.has_repeats {
            table.remove(&key);
        }
        linked
    }
}
