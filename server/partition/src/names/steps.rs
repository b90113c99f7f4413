//! The conditions, the locks and the effects of a transaction's steps.

use bb_proto::PartitionId;
use bb_proto::write_back::stripe_of;

use super::mutation::{Action, Link, Local, SetName, Step, Transaction, Update};
use super::records::{Entry, Inode, Stripe};
use super::tree::TreeTable;

/// The part of the table that a step or a read concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Key<'a> {
    /// An inode.
    Inode(u64),
    /// A stripe with all its entries.
    Stripe(u64),
    /// One name in a directory.
    Name(u64, &'a [u8]),
}

impl Key<'_> {
    /// True if the two have a record in common.
    pub fn overlaps(self, other: Key<'_>) -> bool {
        match (self, other) {
            (Self::Stripe(a), Key::Name(b, _)) | (Self::Name(a, _), Key::Stripe(b)) => a == b,
            (a, b) => a == b,
        }
    }
}

impl Step {
    /// A step of the inode or directory `inode`.
    pub const fn new(inode: u64, action: Action) -> Self {
        Self { inode, action: Some(action) }
    }

    /// Whether the step locks a part of `key`.
    pub fn locks(&self, key: Key<'_>) -> bool {
        let creates_stripe = matches!(self.action, Some(Action::Create(_)));
        self.key().overlaps(key) || creates_stripe && Key::Stripe(self.inode).overlaps(key)
    }

    /// The record that the step changes.
    pub fn key(&self) -> Key<'_> {
        match &self.action {
            Some(Action::Name(set)) => Key::Name(self.inode, &set.name),
            Some(Action::Published(named)) => Key::Name(self.inode, &named.name),
            Some(Action::Access(_) | Action::RemoveStripe(_) | Action::Split(_)) => {
                Key::Stripe(self.inode)
            }
            _ => Key::Inode(self.inode),
        }
    }
}

impl Stripe {
    /// Whether `name` belongs to the stripe in `partition`.
    pub fn has(&self, partition: PartitionId, name: &[u8]) -> bool {
        stripe_of(&self.partitions, name).is_none_or(|owner| owner == partition)
    }

    fn is_settled_with(&self, stripes: u32) -> bool {
        !self.is_removed && !self.is_splitting && self.partitions.len() == stripes as usize
    }
}

impl TreeTable {
    /// Whether the condition of a step holds in `partition`.
    pub(super) fn admits(&self, partition: PartitionId, step: &Step) -> bool {
        let (inode, directory) =
            (self.inodes().get(&step.inode), self.directories().get(&step.inode));
        let stripe = directory.map(|directory| &directory.stripe);
        let Some(action) = &step.action else { return false };
        match action {
            Action::Name(set) => {
                stripe.is_some_and(|it| {
                    !it.is_removed
                        && !it.is_splitting
                        && it.has(partition, &set.name)
                        && set.access == [it.mode, it.uid, it.gid]
                }) && self.entry(step.inode, &set.name).current == set.expected
            }
            Action::Published(named) => {
                stripe.is_none_or(|it| !it.is_splitting && it.has(partition, &named.name))
            }
            Action::Create(_) => inode.is_none() && directory.is_none(),
            Action::Link(link) => inode.is_some_and(|it| {
                (it.links > 0 || it.is_temporary() && link.change == 1)
                    && it.links.checked_add_signed(link.change).is_some()
            }),
            Action::Update(update) => inode.is_some_and(|it| it.version == update.version),
            Action::Access(access) => stripe.is_some_and(|it| it.is_settled_with(access.stripes)),
            Action::RemoveStripe(stripes) => {
                directory.is_some_and(|it| it.names == 0 && it.stripe.is_settled_with(*stripes))
            }
            Action::Split(split) if split.stripe.partitions.first() == Some(&partition.0) => {
                stripe.is_some_and(|it| it.is_splitting)
            }
            Action::Split(_) => directory.is_none(),
            Action::Move(moves) => inode.is_some_and(|it| it.rare().moves == *moves),
            Action::Publisher(set) => inode.is_some_and(|it| it.rare().publisher == set.expected),
        }
    }

    /// Applies a step whose condition has held since it was prepared.
    pub(super) fn apply_step(&mut self, transaction: &Transaction, step: &Step) {
        let number = step.inode;
        let now_ns = transaction.now_ns;
        let Some(action) = &step.action else { return };
        match action {
            Action::Name(set) => self.set_name(number, set, transaction),
            Action::Published(named) => {
                let Entry { published, intent, is_in_doubt, uid, .. } = named.entry;
                let old = self.entry(number, &named.name);
                let uid = if old.current == 0 { uid } else { old.uid };
                let new = Entry { published, intent, is_in_doubt, uid, ..old };
                self.set_entry(number, &named.name, new);
            }
            Action::Create(inode) => {
                let Inode { mode, uid, gid, holder, .. } = **inode;
                assert!(!self.inodes().contains_key(&number), "the new inode exists");
                if inode.is_directory() && !inode.is_dropped {
                    let new = Stripe { mode, uid, gid, holder, ..Stripe::default() };
                    self.edit_stripe(number, |stripe| *stripe = new);
                }
                self.set_inode(number, Some(inode.clone()));
            }
            Action::Link(link) => self.edit_inode(number, |inode| relink(inode, link, now_ns)),
            Action::Update(new) => self.edit_inode(number, |inode| update(inode, new, now_ns)),
            Action::Access(access) => self.edit_stripe(number, |stripe| {
                stripe.mode = access.mode;
                stripe.uid = access.uid;
                stripe.gid = access.gid;
                if access.resets_time {
                    stripe.changed_ns = 0;
                }
            }),
            Action::RemoveStripe(_) => {
                assert!(
                    self.directories().get(&number).is_none_or(|directory| directory.names == 0),
                    "a locked stripe has gained a name"
                );
                self.edit_stripe(number, |stripe| stripe.is_removed = true);
            }
            Action::Split(split) => {
                self.edit_stripe(number, |stripe| stripe.clone_from(&split.stripe));
                self.clear_entries(number, usize::MAX);
                split.entries.iter().for_each(|one| self.set_entry(number, &one.name, one.entry));
            }
            Action::Move(moves) => self.edit_inode(number, |root| {
                root.rare.get_or_insert_default().moves = moves.wrapping_add(1);
            }),
            Action::Publisher(set) => self.edit_inode(number, |root| {
                root.rare.get_or_insert_default().publisher = set.new;
            }),
        }
    }

    fn set_name(&mut self, number: u64, set: &SetName, transaction: &Transaction) {
        let old = self.entry(number, &set.name);
        assert_eq!(old.current, set.expected, "a locked name has changed");
        let new = Entry { current: set.new, kind: set.kind, uid: set.uid, ..old };
        self.set_entry(number, &set.name, new);
        let entries = self.directories().get(&number).map_or(0, |it| it.entries.len());
        let is_large = set.new != 0 && entries >= transaction.split_entries as usize;
        self.edit_stripe(number, |stripe| {
            stripe.changed_ns = stripe.changed_ns.max(transaction.now_ns);
            stripe.is_splitting |= is_large && stripe.partitions.is_empty();
        });
        // The directory's mtime has changed, even if a later change restores its names.
        if self.inodes().get(&number).is_some_and(|inode| inode.applied != 0) {
            self.edit_inode(number, |inode| inode.applied = 0);
        }
    }

    pub(super) fn apply_local(&mut self, local: &Local) {
        self.edit_inode(local.inode, |inode| {
            inode.size = local.size.unwrap_or(inode.size);
            inode.mtime_ns = local.mtime_ns.unwrap_or(inode.mtime_ns);
            inode.atime_ns = local.atime_ns.unwrap_or(inode.atime_ns);
            inode.ctime_ns = inode.ctime_ns.max(local.ctime_ns.unwrap_or(i64::MIN));
            inode.applied = local.applied.unwrap_or(inode.applied);
            inode.open_tick = local.open_tick.unwrap_or(inode.open_tick);
            inode.is_published |= local.publishes;
            inode.is_dropped |= local.drops && inode.links == 0;
            if let Some(backing) = &local.backing {
                inode.backing = Some(Box::new(backing.clone()));
            }
        });
        if local.removes && self.inodes().get(&local.inode).is_some_and(|it| it.links == 0) {
            self.set_inode(local.inode, None);
        }
    }
}

fn relink(inode: &mut Inode, link: &Link, now_ns: i64) {
    assert!(inode.links > 0 || inode.is_temporary(), "a locked inode has lost its last link");
    inode.links = inode.links.checked_add_signed(link.change).expect("the count was checked");
    if inode.links == 0 && inode.is_published && link.successor != 0 {
        inode.rare.get_or_insert_default().successor = link.successor;
    }
    inode.ctime_ns = inode.ctime_ns.max(now_ns);
    // Other clients may reach the file without an access to its first directory.
    if link.change > 0 || link.directory != inode.parent {
        inode.holder = 0;
    }
    if link.change >= 0 || inode.links == 0 {
        (inode.parent, inode.name) = (link.directory, link.name.clone());
    } else if (inode.parent, &inode.name) == (link.directory, &link.name) {
        inode.parent = 0;
    }
}

fn update(inode: &mut Inode, new: &Update, now_ns: i64) {
    assert_eq!(inode.version, new.version, "a locked inode has changed");
    inode.mode = new.mode;
    inode.uid = new.uid;
    inode.gid = new.gid;
    inode.atime_ns = new.atime_ns.unwrap_or(inode.atime_ns);
    inode.mtime_ns = new.mtime_ns.unwrap_or(inode.mtime_ns);
    inode.ctime_ns = inode.ctime_ns.max(now_ns);
    inode.version = inode.version.wrapping_add(1).max(1);
    if let Some(new) = &new.xattrs {
        inode.rare.get_or_insert_default().xattrs.clone_from(&new.xattrs);
    }
}
