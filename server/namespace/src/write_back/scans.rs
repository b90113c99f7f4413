//! Finds entries and inodes in all partitions of a tree.

use super::messages::{Call, Name, Scan, Selection};
use super::view::View;
use bb_partition::names::records::{Entry, Inode};
use bb_proto::{Failure, PartitionId};
use futures_util::future::try_join_all;
use std::cell::RefCell;

/// The entries that are handled together, and share their log writes and flushes.
pub const BATCH_ENTRIES: usize = 500;
/// The requests or BFS calls in flight.
pub const IN_FLIGHT: usize = 32;
/// The most inodes that one request asks about.
const SCAN_INODES: usize = 16_384;

/// An entry with its place.
#[derive(Clone, PartialEq, Eq)]
pub struct Item {
    pub partition: PartitionId,
    pub key: Name,
    pub entry: Entry,
}

impl Item {
    /// The inodes that the name may have on the BFS.
    pub fn occupants(&self) -> impl Iterator<Item = u64> + use<> {
        [self.entry.published, self.entry.intent].into_iter().filter(|inode| *inode != 0)
    }
}

/// A part of the result of a scan. Its selection determines which list is filled.
#[derive(Default)]
pub struct Page {
    pub items: Vec<Item>,
    pub inodes: Vec<u64>,
}

/// The name of an inode, if it has only one and knows it.
pub fn only_name(inode: &Inode) -> Option<Name> {
    (inode.links == 1 && inode.parent != 0)
        .then(|| Name { directory: inode.parent, name: inode.name.clone() })
}

impl View {
    /// Passes the selected records to `visit`, a batch at a time. See [`Scan`].
    pub(super) async fn scan(
        &self,
        selection: Selection,
        inodes: &[u64],
        visit: impl AsyncFn(Page) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let partitions = (0..self.trees.ctx.shared.map().partition_count()).map(PartitionId);
        let mut cursors: Vec<_> =
            partitions.map(|partition| (partition, Name::default())).collect();
        let mut page = Page::default();
        while !cursors.is_empty() {
            let ask = async |(partition, after)| {
                let scan = Scan { selection: selection.into(), after, inodes: inodes.to_vec() };
                self.call(partition, Call::Scan(scan)).await.map(|reply| (partition, reply))
            };
            let some = cursors.split_off(cursors.len().saturating_sub(IN_FLIGHT));
            for (partition, reply) in try_join_all(some.into_iter().map(ask)).await? {
                for named in reply.entries {
                    let key = Name { directory: named.directory, name: named.name };
                    page.items.push(Item { partition, key, entry: named.entry });
                }
                page.inodes.extend(reply.inodes);
                cursors.extend(reply.next.map(|next| (partition, next)));
                if page.items.len() + page.inodes.len() >= BATCH_ENTRIES {
                    visit(std::mem::take(&mut page)).await?;
                }
            }
        }
        visit(page).await
    }

    /// The whole result of a scan.
    pub(super) async fn collect(
        &self,
        selection: Selection,
        inodes: &[u64],
    ) -> Result<Page, Failure> {
        let all = RefCell::new(Page::default());
        let add = async |page: Page| {
            let mut all = all.borrow_mut();
            all.items.extend(page.items);
            all.inodes.extend(page.inodes);
            Ok(())
        };
        Box::pin(self.scan(selection, inodes, add)).await?;
        Ok(all.into_inner())
    }

    /// The selected entries that concern any of `inodes`.
    pub(super) async fn entries_about(
        &self,
        selection: Selection,
        inodes: &[u64],
    ) -> Result<Vec<Item>, Failure> {
        let mut items = Vec::new();
        for some in inodes.chunks(SCAN_INODES) {
            items.extend(self.collect(selection, some).await?.items);
        }
        Ok(items)
    }

    /// The names that an inode has in the tree.
    pub(super) async fn current_names(
        &self,
        number: u64,
        inode: &Inode,
    ) -> Result<Vec<Name>, Failure> {
        if inode.links == 0 || only_name(inode).is_some() {
            return Ok(Vec::from_iter(only_name(inode)));
        }
        let items = self.entries_about(Selection::Naming, &[number]).await?;
        Ok(items.into_iter().map(|item| item.key).collect())
    }
}
