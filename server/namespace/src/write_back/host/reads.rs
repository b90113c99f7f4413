//! Reads entries and inodes. A read waits for the prepared transactions that concern it, because
//! their clients may already have a reply.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use bb_files::blocks::blocks_with_buffer;
use bb_partition::file::record::{FileRecord, reported_mtime};
use bb_partition::names::Key;
use bb_partition::names::mutation::Attempt;
use bb_partition::names::records::{Entry, Inode, NamedEntry};
use bb_partition::{Mutation, PartitionState};
use bb_proto::Failure;
use bb_proto::meta::{ByteCounts, FileState};

use super::Hosted;
use crate::contents::places_of;
use crate::write_back::busy;
use crate::write_back::messages::{
    Lent, Loan, Name, Node, PAGE_ENTRIES, Reply, Scan, Selection, StripeState, attributes_of,
};

/// A read that waits for longer is repeated by its caller.
const LOCK_WAIT: Duration = Duration::from_secs(5);
/// The records that one request of a scan examines, in about a millisecond.
const SCAN_RECORDS: usize = 20_000;
/// The names that a host examines for a page of lent files.
const LENT_PAGE_NAMES: usize = 63;
/// A later mtime was set by utimens, and is not the time of a write.
pub(super) const CLOCK_SKEW_MAX_NS: i64 = 60_000_000_000;

/// Selects inodes by their numbers and records.
type Filter<'a> = &'a dyn Fn(u64, &Inode) -> bool;

impl Hosted {
    /// Waits until `holds` is true of the partition's state.
    pub(super) async fn until(
        &self,
        holds: impl Fn(&PartitionState) -> bool,
    ) -> Result<(), Failure> {
        if holds(&self.partition.state()) {
            return Ok(());
        }
        let wait = async {
            while !holds(&self.partition.state()) {
                self.partition.changed().notified().await;
            }
        };
        let waited = self.view.trees.ctx.rt.timeout(LOCK_WAIT, wait).await;
        waited.map_err(|_| busy("a change of these names waits for another partition"))
    }

    pub(super) async fn unlocked(&self, key: Key<'_>) -> Result<(), Failure> {
        self.until(|state| !state.names.is_locked(self.id(), key)).await
    }

    /// Waits for the transactions that are prepared now. Later ones must not starve the caller.
    async fn settled(&self, key: Option<Key<'_>>) -> Result<(), Failure> {
        let earlier: Vec<Attempt> = {
            let state = self.partition.state();
            let of_tree = state.names.prepared().values().filter(|it| it.tree == self.id());
            of_tree
                .filter(|it| key.is_none_or(|key| it.steps.iter().any(|step| step.locks(key))))
                .map(|it| it.attempt)
                .collect()
        };
        self.until(|state| earlier.iter().all(|it| !state.names.prepared().contains_key(it))).await
    }

    fn stripe(&self, directory: u64) -> Option<StripeState> {
        let state = self.partition.state();
        let found = state.names.tree(self.id()).directories().get(&directory)?;
        let (names, subdirectories) = (found.names, found.subdirectories);
        Some(StripeState { stripe: found.stripe.clone(), names, subdirectories, lent: 0 })
    }

    /// Lends a stripe for the read that follows.
    fn lend_stripe(&self, directory: u64, loan: Option<Loan>, starts: bool) -> Lent {
        let loan = loan.filter(|loan| loan.directory == directory);
        let Some((loan, state)) = loan.and_then(|loan| Some((loan, self.stripe(directory)?)))
        else {
            return Lent::No;
        };
        self.lend(&loan, Some(state.stripe.holder), starts)
    }

    fn lent_stripe(&self, directory: u64, lent: Lent) -> Option<StripeState> {
        self.stripe(directory).map(|state| StripeState { lent: lent.into(), ..state })
    }

    pub(super) async fn read(&self, name: Name, loan: Option<Loan>) -> Result<Reply, Failure> {
        let Name { directory, name } = name;
        if name.is_empty() {
            self.settled(Some(Key::Stripe(directory))).await?;
            return Ok(Reply { stripe: self.stripe(directory), ..Reply::default() });
        }
        self.unlocked(Key::Name(directory, &name)).await?;
        let entry = self.partition.state().names.tree(self.id()).entry(directory, &name);
        let is_file = entry.current != 0 && !entry.is_directory();
        let lent = self.lend_stripe(directory, loan, is_file);
        let mut reply =
            Reply { stripe: self.lent_stripe(directory, lent), entry, ..Reply::default() };
        if entry.current != 0 {
            let node = self.lent_node(entry.current, lent).await?;
            reply.nodes.extend(node.filter(|node| node.inode.links > 0));
        }
        // A client asks again and again for a file that it cannot cache.
        let is_cacheable = is_file && reply.nodes.iter().all(|node| node.is_cacheable);
        if is_cacheable && lent != Lent::No && loan.is_some_and(|loan| loan.with_page) {
            Box::pin(self.add_page(&mut reply, directory, &name, lent)).await?;
        }
        Ok(reply)
    }

    /// Adds the names of the files that follow `name`, and those of their inodes that this partition has.
    async fn add_page(
        &self,
        reply: &mut Reply,
        directory: u64,
        name: &[u8],
        lent: Lent,
    ) -> Result<(), Failure> {
        {
            let state = self.partition.state();
            let found = state.names.tree(self.id()).directories().get(&directory);
            for (name, entry) in
                found.into_iter().flat_map(|found| found.after(name)).take(LENT_PAGE_NAMES)
            {
                let is_locked = state.names.is_locked(self.id(), Key::Name(directory, name));
                if entry.current != 0
                    && !entry.is_directory()
                    && !is_locked
                    && self.is_small(entry.current)
                {
                    reply.entries.push(NamedEntry {
                        directory,
                        name: name.to_vec(),
                        entry: *entry,
                    });
                }
            }
        }
        for named in &reply.entries {
            reply.nodes.extend(self.lent_node(named.entry.current, lent).await?);
        }
        Ok(())
    }

    /// Reads those of the inodes that exist.
    pub(super) async fn nodes(
        &self,
        numbers: &[u64],
        loan: Option<Loan>,
    ) -> Result<Reply, Failure> {
        let mut reply = Reply::default();
        // A page leaves out large files, whose blocks are counted on other servers.
        let is_page = loan.is_some() && numbers.len() > 1;
        for number in numbers.iter().copied().filter(|number| !is_page || self.is_small(*number)) {
            let own = loan.filter(|loan| self.directory_of(number) == Some(loan.directory));
            let lent = own.map_or(Lent::No, |loan| self.lend(&loan, None, true));
            reply.nodes.extend(self.lent_node(number, lent).await?);
        }
        Ok(reply)
    }

    /// Like [`Self::node`], with the places of a file that is lent.
    pub(super) async fn lent_node(&self, number: u64, lent: Lent) -> Result<Option<Node>, Failure> {
        let mut node = self.node(number).await?;
        if let Some(node) = node.as_mut().filter(|_| lent != Lent::No && !self.is_changing(number))
        {
            let size = node.attributes.size;
            let start =
                self.host.files.small_file_data(&self.partition, self.view.fid(number), size, None);
            node.lent = lent.into();
            node.places = start.and_then(|start| places_of(start, size)).unwrap_or_default();
        }
        Ok(node)
    }

    pub(super) async fn list(&self, after: Name, loan: Option<Loan>) -> Result<Reply, Failure> {
        let Name { directory, name } = after;
        let lent = self.lend_stripe(directory, loan, true);
        self.settled(Some(Key::Stripe(directory))).await?;
        let (state, mut reply) = (self.partition.state(), Reply::default());
        let Some(found) = state.names.tree(self.id()).directories().get(&directory) else {
            return Ok(reply);
        };
        // Each stripe has about the same share of a page of the directory.
        let limit = (2 * PAGE_ENTRIES / found.stripe.partitions.len().max(2)).max(32);
        let current = found.after(&name).filter(|(_, entry)| entry.current != 0).take(limit);
        let named = |(name, entry): (&[u8], &Entry)| NamedEntry {
            directory: 0,
            name: name.to_vec(),
            entry: *entry,
        };
        reply.entries = current.map(named).collect();
        let last = reply.entries.get(limit - 1);
        reply.next = last.map(|last| Name { directory, name: last.name.clone() });
        Ok(Reply { stripe: self.lent_stripe(directory, lent), ..reply })
    }

    /// Reads an inode with its file record.
    pub(super) async fn node(&self, number: u64) -> Result<Option<Node>, Failure> {
        self.unlocked(Key::Inode(number)).await?;
        let Some(inode) = self.inode(number) else { return Ok(None) };
        if inode.is_directory() {
            self.settled(Some(Key::Stripe(number))).await?;
        }
        let counts = match inode.kind() {
            libc::S_IFREG => {
                self.host.files.records.counts(&self.partition, self.view.fid(number)).await
            }
            _ => None,
        };
        Ok(self.inode(number).map(|inode| self.describe(number, inode, counts)))
    }

    pub(super) fn describe(&self, number: u64, inode: Inode, bytes: Option<ByteCounts>) -> Node {
        let mut attributes = attributes_of(number, &inode);
        let (mut is_cacheable, mut is_deleted) = (true, inode.is_dropped);
        if inode.kind() == libc::S_IFREG {
            let (files, fid) = (&self.host.files, self.view.fid(number));
            let state = FileState { bytes, ..files.records.state_of(&self.partition, fid) };
            attributes.size = if state.known { state.size } else { inode.size };
            attributes.blocks = blocks_with_buffer(&attributes, &state);
            attributes.mtime_ns = reported_mtime(state.mtime_ns).unwrap_or(inode.mtime_ns);
            attributes.ctime_ns = self.ctime_with_writes(&inode, attributes.mtime_ns);
            is_deleted |= inode.links == 0 && !state.known;
            is_cacheable = !state.known || files.cacheable(&self.partition, fid).is_cacheable;
        }
        let stripe = self.stripe(number).filter(|_| inode.is_directory());
        Node {
            number,
            inode,
            attributes,
            stripe,
            is_cacheable,
            is_deleted,
            lent: 0,
            places: Vec::new(),
        }
    }

    /// A buffered write changes the ctime. The mtime in the record may also come from utimens, which
    /// has set that of the inode too, as exactly as the backing file permits.
    fn ctime_with_writes(&self, inode: &Inode, mtime_ns: i64) -> i64 {
        let ctx = &self.view.trees.ctx;
        let tolerance_ns = match inode.backing {
            Some(_) => ctx.bfs.properties().timestamp_granularity_ns.cast_unsigned(),
            None => 1,
        };
        let is_write = mtime_ns.abs_diff(inode.mtime_ns) >= tolerance_ns
            && mtime_ns <= ctx.rt.wall().0.saturating_add(CLOCK_SKEW_MAX_NS);
        if is_write { inode.ctime_ns.max(mtime_ns) } else { inode.ctime_ns }
    }

    pub(super) async fn scan(&self, scan: Scan) -> Result<Reply, Failure> {
        if scan.after == Name::default() {
            // The end of a tree must see the changes that were admitted before it began.
            let is_change = |mutation: &Mutation| matches!(mutation, Mutation::Name(_));
            if !self.view.tree.is_active() && self.partition.has_pending(is_change) {
                self.change(self.local(0)).await?;
            }
            self.settled(None).await?;
        }
        Ok(match scan.selection() {
            Selection::Published
            | Selection::Differing
            | Selection::Outdated
            | Selection::Naming => self.scan_entries(&scan),
            Selection::Changed | Selection::Dropped | Selection::Unsettled => {
                self.scan_inodes(&scan)
            }
            Selection::Unsynced => Box::pin(self.scan_unsynced(&scan)).await?,
        })
    }

    async fn scan_unsynced(&self, scan: &Scan) -> Result<Reply, Failure> {
        let mut reply = self.scan_inodes(scan);
        for number in std::mem::take(&mut reply.inodes) {
            if self.host.files.has_changes(&self.partition, self.view.fid(number)).await? {
                reply.inodes.push(number);
            }
        }
        Ok(reply)
    }

    fn scan_entries(&self, scan: &Scan) -> Reply {
        let (state, mut reply) = (self.partition.state(), Reply::default());
        let tree = state.names.tree(self.id());
        let inodes: BTreeSet<u64> = scan.inodes.iter().copied().collect();
        let (count, is_wanted): (u64, &dyn Fn(&Entry) -> bool) = match scan.selection() {
            Selection::Differing => (tree.differing, &Entry::differs),
            Selection::Outdated => (tree.outdated, &|entry| {
                entry.is_outdated()
                    && (inodes.is_empty()
                        || inodes.contains(&entry.published)
                        || inodes.contains(&entry.intent))
            }),
            Selection::Published => (1, &|entry| !entry.differs()),
            _ => (1, &|entry| inodes.contains(&entry.current)),
        };
        let directories = tree.directories().range(scan.after.directory..);
        let entries = directories.flat_map(|(number, directory)| {
            let after = if *number == scan.after.directory { &scan.after.name[..] } else { b"" };
            directory.after(after).map(|(name, entry)| (*number, name, *entry))
        });
        for (examined, (directory, name, entry)) in (1..).zip(entries.take_while(|_| count > 0)) {
            if is_wanted(&entry) {
                reply.entries.push(NamedEntry { directory, name: name.to_vec(), entry });
            }
            if examined == SCAN_RECORDS || reply.entries.len() == PAGE_ENTRIES / 2 {
                reply.next = Some(Name { directory, name: name.to_vec() });
                break;
            }
        }
        reply
    }

    fn scan_inodes(&self, scan: &Scan) -> Reply {
        let (state, mut reply) = (self.partition.state(), Reply::default());
        let tree = state.names.tree(self.id());
        let is_unsettled = |number: u64, inode: &Inode| {
            !inode.is_published
                || inode.is_changed()
                || inode.is_directory()
                || state.files.get(self.view.fid(number)).is_some()
        };
        let may_be_unsynced = |number: u64| {
            state.files.get(self.view.fid(number)).is_some_and(FileRecord::may_have_unsynced_data)
        };
        let (count, is_wanted): (u64, Filter<'_>) = match scan.selection() {
            Selection::Unsynced => (1, &|number, inode| inode.links > 0 && may_be_unsynced(number)),
            Selection::Changed => (tree.changed, &|_, inode| inode.is_changed()),
            Selection::Dropped => (tree.dropped, &|_, inode| inode.is_dropped),
            _ => (1, &|number, inode| inode.links > 0 && is_unsettled(number, inode)),
        };
        let inodes = tree.inodes().range((Excluded(scan.after.directory), Unbounded));
        for (examined, (number, inode)) in (1..).zip(inodes.take_while(|_| count > 0)) {
            reply.inodes.extend(is_wanted(*number, inode).then_some(*number));
            if examined == SCAN_RECORDS || reply.inodes.len() == PAGE_ENTRIES / 2 {
                reply.next = Some(Name { directory: *number, name: Vec::new() });
                break;
            }
        }
        reply
    }
}
