//! Reads the records of one tree from their hosts.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_bfs::DirPage;
use bb_files::fid_of;
use bb_mutants::Mutant;
use bb_partition::names::records::{Entry, NamedEntry, ROOT};
use bb_proto::lease::{ABSENCE_MAX, exclusive_key};
use bb_proto::meta::{Attributes, BfsHandle, DirEntry};
use bb_proto::scratch::scratch_handle;
use bb_proto::write_back::{stripe_of, synthetic_handle};
use bb_proto::{Code, Failure, Fid, Kind, PartitionId, RegionIndex};
use futures_util::future::try_join_all;

use super::messages::{
    Call, FileAction, FileCall, INODES_MAX, Lent, Loan, Name, Node, Numbers, PAGE_ENTRIES, Reply,
    Request, StripeState,
};
use super::{TreeRef, WriteBack, busy};

/// A path that is deeper has a cycle, which concurrent renames can make a reader see.
pub const DEPTH_MAX: usize = 4_096;
/// How often a lookup may find that its inode has just been removed.
const LOOKUP_ATTEMPTS: u32 = 8;

/// One tree, as one caller sees it.
#[derive(Clone)]
pub struct View {
    pub trees: Rc<WriteBack>,
    pub tree: TreeRef,
    /// The cache for which a client's operation runs, or 0. With `None`, a server reads for itself,
    /// which ends no exclusive lease.
    pub holder: Option<u64>,
    /// Set if a client is to cache the results.
    pub loan: Option<Loan>,
}

/// The state of one name.
pub struct Slot {
    pub directory: u64,
    pub name: Vec<u8>,
    pub partition: PartitionId,
    pub stripe: StripeState,
    pub entry: Entry,
    /// The inode of the name. It is absent if the name is, or if the inode is lost.
    pub node: Option<Node>,
    /// See [`Loan::with_page`].
    pub page: Vec<NamedEntry>,
    pub page_nodes: Vec<Node>,
}

impl WriteBack {
    /// The view of a server.
    pub fn view(self: &Rc<Self>, tree: TreeRef) -> View {
        View { trees: self.clone(), tree, holder: None, loan: None }
    }
}

/// The error for a record that an abandoned partition has taken with it.
pub fn lost() -> Failure {
    let why = "the file or directory was lost with an abandoned partition of its write-back tree";
    Failure::errno(libc::EIO, why)
}

impl View {
    pub fn handle(&self, inode: u64) -> BfsHandle {
        let root = &self.tree.details().root;
        if inode == ROOT {
            root.clone()
        } else if self.tree.scratch().is_some() {
            scratch_handle(&root.bfs, self.tree.id, inode)
        } else {
            synthetic_handle(&root.bfs, self.tree.id, inode)
        }
    }

    pub fn fid(&self, inode: u64) -> Fid {
        fid_of(&self.handle(inode))
    }

    /// The partition of an inode.
    pub fn home(&self, inode: u64) -> PartitionId {
        let fid = match &self.tree.details().substitute {
            Some(substitute) if inode == ROOT => substitute.first_root.into(),
            _ => self.fid(inode),
        };
        self.trees.ctx.partition_of(fid, RegionIndex(0))
    }

    /// A random number for a new inode, in `partition` if one is given.
    pub fn new_number(&self, partition: Option<PartitionId>) -> u64 {
        let (ctx, mut handle) = (&self.trees.ctx, self.handle(0));
        let (first, partitions) = (ctx.rt.random_u64(), ctx.shared.map().partition_count());
        let is_there = |number: &u64| {
            handle.handle[8..].copy_from_slice(&number.to_le_bytes());
            let home = bb_proto::partition_of(fid_of(&handle), RegionIndex(0), partitions);
            partition.is_none_or(|wanted| wanted == home)
        };
        let mut numbers = (0..).map(|step| first.wrapping_add(step) | 1 << 63);
        numbers.find(is_there).expect("the search is endless")
    }

    pub async fn call(&self, to: PartitionId, call: Call) -> Result<Reply, Failure> {
        let is_released =
            |loan: &Loan| self.trees.recalled.get(&(self.tree.id, loan.directory)).is_some();
        let loan = self.loan.map(|loan| Loan { is_released: is_released(&loan), ..loan });
        let request = Request { tree: self.tree.id, call: Some(call), loan };
        bb_runtime::boxed(|| self.trees.ctx.call(Kind::Names, to, &request)).await
    }

    /// Runs an action on the host of an inode, and returns the inode.
    pub async fn call_file(&self, inode: u64, action: FileAction) -> Result<Node, Failure> {
        let call = Call::File(FileCall { inode, action: Some(action) });
        self.call(self.home(inode), call)
            .await?
            .nodes
            .pop()
            .ok_or_else(|| self.missing(self.home(inode)))
    }

    /// Runs an action that needs the file lock. The caller holds it, and is thus on the inode's
    /// shard. The action is no request, because a late copy of one would run without that lock, and
    /// could truncate data that has been synced since.
    pub async fn change_file(self, inode: u64, action: FileAction) -> Result<(), Failure> {
        let host = self.trees.host.get().and_then(std::rc::Weak::upgrade);
        let host = host.ok_or_else(|| busy("the server is stopping"))?;
        host.serve_file(self, FileCall { inode, action: Some(action) }).await
    }

    /// True if a record that is missing in `partition` may have been lost there.
    pub fn may_have_lost(&self, partition: PartitionId) -> bool {
        let map = self.trees.ctx.shared.map();
        map.partition(partition).is_some_and(bb_cluster::PartitionEntry::is_abandoned)
            && !Mutant::TrustLostNames.is_active()
    }

    /// The error for an inode or a stripe that `partition` does not have.
    pub fn missing(&self, partition: PartitionId) -> Failure {
        if self.may_have_lost(partition) {
            return lost();
        }
        Failure::new(Code::StaleFile, "the file or directory was removed")
    }

    /// Ends the exclusive lease that `holder` may have on a directory, unless that is the caller.
    /// Returns true if the directory may have changed meanwhile.
    pub async fn admit(&self, directory: u64, holder: u64) -> Result<bool, Failure> {
        let (key, recalled) = ((self.tree.id, directory), &self.trees.recalled);
        if holder == 0
            || self.holder.is_none_or(|own| own == holder)
            || recalled.get(&key).is_some()
            || Mutant::KeepExclusiveLease.is_active()
        {
            return Ok(false);
        }
        let lease = exclusive_key(self.fid(directory));
        if Box::pin(self.trees.ctx.recall_from(self.tree.id, holder, lease)).await? {
            let now = self.trees.ctx.rt.now();
            let mut absent_until = self.trees.absent_until.borrow_mut();
            absent_until.retain(|_, until| now < *until);
            absent_until.insert(self.tree.id, now + ABSENCE_MAX);
        }
        recalled.set(key, ());
        Ok(true)
    }

    /// The partition that has a name, as far as this shard knows.
    pub fn partition_of_name(&self, directory: u64, name: &[u8]) -> PartitionId {
        let stripes = self.trees.stripes.get(&(self.tree.id, directory));
        stripes.and_then(|all| stripe_of(&all, name)).unwrap_or_else(|| self.home(directory))
    }

    /// Reads a name, and its inode only if that needs no further request.
    pub async fn entry(&self, directory: u64, name: &[u8]) -> Result<Slot, Failure> {
        loop {
            let partition = self.partition_of_name(directory, name);
            let read = Call::Read(Name { directory, name: name.to_vec() });
            let Reply { stripe, entry, entries, mut nodes, .. } =
                self.call(partition, read).await?;
            let stripe = stripe.filter(|state| !state.stripe.is_removed);
            let stripe = stripe.ok_or_else(|| self.missing(partition))?;
            if !stripe.stripe.has(partition, name) {
                let all = stripe.stripe.partitions.as_slice().into();
                self.trees.stripes.set((self.tree.id, directory), all);
            } else if !self.admit(directory, stripe.stripe.holder).await? {
                if stripe.stripe.holder == 0 && self.loan.is_some() {
                    // The host of an inode may have no stripe that says so.
                    self.trees.recalled.set((self.tree.id, directory), ());
                }
                let has_node = nodes.first().is_some_and(|node| node.number == entry.current);
                return Ok(Slot {
                    directory,
                    name: name.to_vec(),
                    partition,
                    stripe,
                    entry,
                    node: has_node.then(|| nodes.remove(0)),
                    page: entries,
                    page_nodes: nodes,
                });
            }
        }
    }

    /// Reads a name and its inode.
    pub async fn slot(&self, directory: u64, name: &[u8]) -> Result<Slot, Failure> {
        let mut absent = 0;
        for _ in 0..LOOKUP_ATTEMPTS {
            let mut slot = self.entry(directory, name).await?;
            let current = slot.entry.current;
            if current == 0 || slot.node.is_some() {
                return Ok(slot);
            }
            slot.node = self.read_node(current).await?.filter(|node| node.inode.links > 0);
            // A removal changes the name first, so a name that has stayed has lost its inode.
            if slot.node.is_some() || std::mem::replace(&mut absent, current) == current {
                return Ok(slot);
            }
        }
        Err(busy("the name is replaced again and again"))
    }

    async fn read_node(&self, inode: u64) -> Result<Option<Node>, Failure> {
        let call = Call::Nodes(Numbers { inodes: vec![inode] });
        Ok(self.call(self.home(inode), call).await?.nodes.pop())
    }

    /// Reads an inode that a caller has named by its handle.
    pub async fn node(&self, inode: u64) -> Result<Node, Failure> {
        loop {
            let node = self.read_node(inode).await?.filter(|node| !node.is_deleted);
            let node = node.ok_or_else(|| self.missing(self.home(inode)))?;
            let is_cached_file = !node.inode.is_directory();
            if !is_cached_file || !self.admit(node.inode.parent, node.inode.holder).await? {
                return Ok(node);
            }
        }
    }

    /// Divides inodes into the requests for their hosts.
    pub fn by_host(&self, inodes: impl IntoIterator<Item = u64>) -> Vec<(PartitionId, Vec<u64>)> {
        let mut hosts = BTreeMap::<PartitionId, Vec<u64>>::new();
        for inode in inodes {
            hosts.entry(self.home(inode)).or_default().push(inode);
        }
        let requests = hosts.iter().flat_map(|(host, inodes)| {
            inodes.chunks(INODES_MAX).map(|some| (*host, some.to_vec()))
        });
        requests.collect()
    }

    /// Reads those of the inodes that exist.
    pub async fn nodes(
        &self,
        inodes: impl IntoIterator<Item = u64>,
    ) -> Result<BTreeMap<u64, Node>, Failure> {
        let read = |(host, inodes)| self.call(host, Call::Nodes(Numbers { inodes }));
        let replies = try_join_all(self.by_host(inodes).into_iter().map(read)).await?;
        let nodes = replies.into_iter().flat_map(|reply| reply.nodes);
        Ok(nodes.map(|node| (node.number, node)).collect())
    }

    /// All stripes of a directory, its own first.
    pub async fn stripes(&self, node: &Node) -> Result<Vec<(PartitionId, StripeState)>, Failure> {
        let read = async |partition: PartitionId| {
            let name = Name { directory: node.number, name: Vec::new() };
            let stripe = self.call(partition, Call::Read(name)).await?.stripe;
            Ok::<_, Failure>((partition, stripe.ok_or_else(|| self.missing(partition))?))
        };
        let others = node.partitions().iter().skip(1).map(|other| read(PartitionId(*other)));
        let own = node.stripe.clone().map(|own| (self.home(node.number), own));
        Ok(own.into_iter().chain(try_join_all(others).await?).collect())
    }

    /// The attributes that applications see.
    pub async fn attributes(&self, node: &Node) -> Result<Attributes, Failure> {
        let mut attributes = node.attributes;
        if !node.inode.is_directory() || node.inode.links == 0 {
            return Ok(attributes);
        }
        let stripes = match self.stripes(node).await {
            // A directory with a lost stripe must still lead to its other names.
            Err(failure) if failure.kind() == Code::StaleFile || failure.errno == libc::EIO => {
                Vec::new()
            }
            stripes => stripes?,
        };
        let changed = stripes.iter().map(|(_, state)| state.stripe.changed_ns).max();
        if let Some(changed_ns) = changed.filter(|ns| *ns != 0) {
            attributes.mtime_ns = changed_ns;
            attributes.ctime_ns = attributes.ctime_ns.max(changed_ns);
        }
        attributes.links = 2 + stripes.iter().map(|(_, state)| state.subdirectories).sum::<u32>();
        Ok(attributes)
    }

    /// The names after `after`, merged from all stripes.
    pub async fn list(&self, directory: u64, after: &[u8]) -> Result<DirPage, Failure> {
        Ok(self.list_with_loan(directory, after).await?.0)
    }

    /// Like [`Self::list`]. Also returns the clients that may cache the page.
    pub async fn list_with_loan(
        &self,
        directory: u64,
        after: &[u8],
    ) -> Result<(DirPage, Lent), Failure> {
        let list = async |partition: PartitionId| {
            let name = Name { directory, name: after.to_vec() };
            let reply = self.call(partition, Call::List(name)).await?;
            let stripe = reply.stripe.as_ref().map(|state| state.stripe.clone());
            Ok::<_, Failure>((stripe.ok_or_else(|| self.missing(partition))?, reply))
        };
        let (stripe, own) = loop {
            let (stripe, own) = list(self.home(directory)).await?;
            if !self.admit(directory, stripe.holder).await? {
                break (stripe, own);
            }
        };
        let others = stripe.partitions.iter().skip(1).map(|other| list(PartitionId(*other)));
        let others = try_join_all(others).await?.into_iter().map(|(_, reply)| reply);
        let pages: Vec<Reply> = others.chain([own]).collect();
        let lent = pages.iter().flat_map(|page| &page.stripe).map(StripeState::lent).min();
        // Beyond the end of any page, a name of its stripe may be missing.
        let end = pages.iter().filter_map(|page| page.next.clone()).min();
        let mut entries: Vec<_> = pages.into_iter().flat_map(|page| page.entries).collect();
        entries.retain(|named| end.as_ref().is_none_or(|end| named.name <= end.name));
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let last = end.is_none() && entries.len() <= PAGE_ENTRIES;
        let entries = entries.into_iter().take(PAGE_ENTRIES).map(|named| DirEntry {
            name: named.name,
            inode: named.entry.current,
            kind: named.entry.kind,
        });
        Ok((DirPage { entries: entries.collect(), last }, lent.unwrap_or(Lent::No)))
    }

    /// A recent path of an inode, if it has a known name.
    pub async fn path_of(&self, mut inode: u64) -> Result<Option<Vec<u8>>, Failure> {
        let mut names = Vec::new();
        while inode != ROOT {
            let node = self.read_node(inode).await?.map(|node| node.inode);
            let is_named = |it: &_| names.len() < DEPTH_MAX && is_named(it);
            let Some(found) = node.filter(is_named) else { return Ok(None) };
            inode = found.parent;
            names.push(found.name);
        }
        Ok(Some(self.path(names.iter().rev().map(Vec::as_slice))))
    }

    /// The absolute path of these names below the root.
    pub fn path<'a>(&self, names: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
        names.into_iter().fold(self.tree.path.clone(), |mut path, name| {
            path.extend((path != b"/").then_some(b'/').iter().chain(name));
            path
        })
    }
}

const fn is_named(inode: &bb_partition::names::records::Inode) -> bool {
    inode.links > 0 && inode.parent != 0
}

impl Slot {
    /// The name's inode.
    pub fn existing(&self) -> Result<&Node, Failure> {
        match (&self.node, self.entry.current) {
            (Some(node), _) => Ok(node),
            (None, 0) => Err(super::errno(libc::ENOENT)),
            (None, _) => Err(lost()),
        }
    }
}
