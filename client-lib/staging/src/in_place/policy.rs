//! The copier's policy for `bbctl cp`.
//!
//! If sources or destinations overlap, the walk ends before the copy goes on. Symbolic links are then
//! copied last and never replace a directory, so no path leads through one.

use super::file::{self, ExistingLink};
use super::{Copy, Directory, Item, SourceTree, links};
use crate::copier::{self, Limits, Policy, Visit};
use crate::error::Error;
use crate::store::{
    self,
    location::Location,
    tree::{self, Kind, NAMESPACE_REQUESTS_MAX, SourceAttributes},
};
use futures_util::stream::{self, StreamExt};
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The walk runs this far ahead, so that directories exist when their files have their turn.
const STEPS_AHEAD: usize = 1024;

struct InPlace<'t> {
    copy: &'t Copy<'t>,
    overlaps: Cell<bool>,
    /// In a copy that overlaps: the work that waits for all files.
    late_links: RefCell<Vec<Item<'t>>>,
    late_directories: RefCell<Vec<Item<'t>>>,
}

/// Copies all trees as one.
pub(super) async fn run(copy: &Copy<'_>, trees: &[SourceTree<'_>]) {
    let written = copy.survey(trees).await;
    let policy = InPlace {
        copy,
        overlaps: Cell::new(false),
        late_links: RefCell::default(),
        late_directories: RefCell::default(),
    };
    let walk = tree::reporting(copy.items(trees), |error| copy.report_error(error)).fuse();
    let items = stream::unfold(walk, async |mut walk| {
        let item = walk.next().await?;
        // A bind mount can hide an overlap from the survey. The copy must still end.
        let node = &item.entry.node;
        let overlaps = written
            .as_ref()
            .is_none_or(|written| node.kind == Kind::Directory && written.is_under(node.inode));
        let mut items = vec![item];
        if overlaps {
            policy.overlaps.set(true);
            items.extend(walk.by_ref().collect::<Vec<_>>().await);
            copy.refuse_collisions(&mut items);
        }
        Some((stream::iter(items), walk))
    });
    let options = copy.options;
    let limits = Limits {
        steps: STEPS_AHEAD + options.jobs,
        // Without `-r`, every name counts as a file of its own.
        linked_files: if options.recursive { usize::MAX } else { 0 },
        has_repeats: options.dereference || trees.len() > 1,
    };
    copier::run(&policy, items.flatten(), limits).await;
    let links = stream::iter(policy.late_links.take());
    links.for_each_concurrent(NAMESPACE_REQUESTS_MAX, |item| copy.symbolic_link(item)).await;
    let mut directories = policy.late_directories.take();
    directories.sort_by_cached_key(|item| Reverse(item.destination().depth()));
    for item in &directories {
        copy.finish_directory(item).await;
    }
}

impl<'t> Policy for InPlace<'t> {
    type Item = Item<'t>;
    type Directory = Directory;
    type Name = Location;

    fn visit(Item { entry, .. }: &Item<'t>) -> Visit {
        Visit {
            kind: entry.node.kind,
            facts: entry.node.attributes.unwrap_or_default(),
            is_leaving: entry.is_leaving,
        }
    }

    /// A failure is reported once, and nothing is copied below that path.
    async fn enter(&self, item: &Item<'t>, parent: Option<&Directory>) -> Directory {
        if parent == Some(&Directory::Failed) {
            return Directory::Failed;
        }
        let _slot = self.copy.name_slots.acquire(1).await;
        if self.copy.options.dereference
            && let Err(error) = self.copy.current_version(&item.source()).await
        {
            self.copy.report_error(error);
            return Directory::Failed;
        }
        let mode = item.entry.node.attributes.map_or(0o755, |facts| facts.mode);
        let state =
            self.copy.create_directory(&item.destination(), mode, item.follows_destination()).await;
        self.copy.directories.update(|count| count + u64::from(state != Directory::Failed));
        state
    }

    async fn leave(&self, item: &Item<'t>, directory: &Directory, _: bool) {
        if !self.copy.options.preserve || *directory == Directory::Failed {
            return;
        }
        if self.overlaps.get() {
            return self.late_directories.borrow_mut().push(item.clone());
        }
        let _slot = self.copy.name_slots.acquire(1).await;
        self.copy.finish_directory(item).await;
    }

    async fn entry(
        &self,
        item: Item<'t>,
        parent: Option<&Directory>,
        latest: &mut Option<Location>,
    ) {
        let copy = self.copy;
        let parent = parent.copied().unwrap_or(Directory::Existing);
        match item.entry.node.kind {
            Kind::File | Kind::Link if parent == Directory::Failed => {}
            Kind::File => {
                let _slot = copy.file_slots.acquire(1).await;
                let facts = Self::visit(&item).facts;
                match Box::pin(copy.link_or_copy(&item, parent, &facts, latest)).await {
                    Ok(()) => copy.files.update(|count| count + 1),
                    Err(why) => copy.report_error(why),
                }
                copy.progress.set_files(copy.files.get());
            }
            Kind::Link if self.overlaps.get() => self.late_links.borrow_mut().push(item),
            Kind::Link => {
                let _slot = copy.name_slots.acquire(1).await;
                Box::pin(copy.symbolic_link(item)).await;
            }
            _ => copy.skip("special file", &item),
        }
    }

    fn fail(&self, error: Error) {
        self.copy.report_error(error);
    }
}

impl Copy<'_> {
    /// Drops the entries whose destination an earlier one has. A file precedes a link.
    fn refuse_collisions(&self, items: &mut Vec<Item<'_>>) {
        let mut taken = BTreeSet::new();
        for kind in [Kind::File, Kind::Link] {
            items.retain(|item| {
                if item.entry.node.kind != kind || taken.insert(item.destination()) {
                    return true;
                }
                let from = item.source();
                let to = item.destination().display();
                let why =
                    format!("will not overwrite just-created '{to}' with '{}'", from.display());
                self.report_error(Error::new(libc::EEXIST, why).at(from.as_bytes()));
                false
            });
        }
    }

    async fn finish_directory(&self, item: &Item<'_>) {
        let (Some(facts), at) = (item.entry.node.attributes, &item.destination()) else { return };
        let result = match at {
            Location::Buffer(path) => {
                store::finish_in_buffer(self.session, path, &facts, None).await
            }
            Location::Local(path) => store::finish_locally(path, &facts),
        };
        if let Err(why) = result {
            self.report_error(at.error("cannot preserve attributes of", why));
        }
    }

    /// `copy` holds the latest complete copy of the same file.
    async fn link_or_copy(
        &self,
        item: &Item<'_>,
        parent: Directory,
        facts: &SourceAttributes,
        copy: &mut Option<Location>,
    ) -> Result<(), Error> {
        let to = item.destination();
        if let Some(copy) = copy
            && links::add_name(self, copy, &to, (&item.source(), facts)).await?
        {
            self.hard_links.set(self.hard_links.get() + 1);
            self.count_bytes(facts.size);
            return Ok(());
        }
        let existing = match parent {
            _ if item.follows_destination() => ExistingLink::Follow,
            Directory::Created => ExistingLink::Refuse,
            _ => ExistingLink::Replace,
        };
        let mut from = item.source();
        let mut facts = *facts;
        // With -L, any file of a local walk may be on a backing file system.
        if self.options.dereference && matches!(from, Location::Local(_)) {
            from = self.current_version(&from).await?;
            let found = store::stat(self.session, &from, true).await;
            facts = found.map_err(|why| from.error("cannot stat", why))?.1;
        }
        file::copy(self, &from, &to, &facts, existing).await?;
        *copy = Some(to);
        Ok(())
    }

    fn skip(&self, what: &str, item: &Item<'_>) {
        self.skipped.update(|count| count + 1);
        crate::events::warning(format_args!("skipped the {what} '{}'", item.source().display()));
    }

    async fn symbolic_link(&self, item: Item<'_>) {
        let Some(facts) = item.entry.node.attributes else { return };
        match links::copy_symbolic(self, &item.source(), &item.destination(), &facts).await {
            Ok(true) => self.symbolic_links.set(self.symbolic_links.get() + 1),
            Ok(false) => self.skip("unsupported symbolic link", &item),
            Err(why) => self.report_error(why),
        }
    }
}
