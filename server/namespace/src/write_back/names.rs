//! Plans the operations that create, remove and rename names, with the errors of Linux.

use bb_partition::names::mutation::{Action, Link, SetName};
use bb_partition::names::records::{Inode, ROOT, Rare};
use bb_proto::lease::{file_key, listing_key, name_key};
use bb_proto::meta::Credentials;
use bb_proto::{Code, Failure};
use libc::{EEXIST, EINVAL, EISDIR, ENOTDIR, ENOTEMPTY};

use super::messages::Node;
use super::permissions::{Rules, SEARCH, WRITE};
use super::routing::Place;
use super::transaction::Plan;
use super::view::{DEPTH_MAX, Slot, View};
use super::{busy, errno};

/// The lowest limit of the usual backing file systems, which is that of ext4.
const LINKS_MAX: u32 = 65_000;

/// A file to create.
#[derive(Clone, Default)]
pub struct NewFile {
    /// Type and permissions.
    pub mode: u32,
    /// The text of a link, or the number of a device.
    pub rare: Option<Box<Rare>>,
    /// The inode number, if the client has chosen a spare one.
    pub number: Option<u64>,
}

impl Slot {
    fn rules(&self) -> Rules {
        Rules::from(&self.stripe.stripe)
    }

    /// Adds the step that gives the name the inode `new` with this mode, or removes it.
    fn set(&self, plan: &mut Plan, caller: &Credentials, new: u64, mode: u32) {
        let (name, expected) = (self.name.clone(), self.entry.current);
        let (Rules { mode: directory_mode, uid, gid }, kind) =
            (self.rules(), (mode & libc::S_IFMT) >> 12);
        let set = SetName {
            name,
            expected,
            new,
            kind,
            uid: caller.uid,
            access: vec![directory_mode, uid, gid],
        };
        plan.add(self.partition, self.directory, Action::Name(set));
    }

    fn link(&self, change: i32) -> Link {
        Link { change, directory: self.directory, name: self.name.clone(), successor: 0 }
    }

    fn check_removal(&self, caller: &Credentials) -> Result<(), Failure> {
        let owner = self.node.as_ref().map_or(self.entry.uid, |node| node.inode.uid);
        self.rules().check_removal(caller, owner)
    }
}

impl Place {
    /// Reads a name that the caller is about to create.
    pub async fn slot_to_fill(&self, caller: &Credentials) -> Result<Slot, Failure> {
        match self.name.is_empty() {
            true => Err(errno(EEXIST)),
            false if self.is_reserved() => Err(errno(libc::EACCES)),
            false => self.slot(caller).await,
        }
    }

    async fn slot_to_remove(&self, caller: &Credentials) -> Result<Slot, Failure> {
        if self.name.is_empty() {
            return Err(errno(libc::EBUSY));
        }
        let slot = self.slot(caller).await?;
        if slot.entry.current == 0 {
            return Err(errno(libc::ENOENT));
        }
        self.confirm_route(slot.entry.published != 0).await?;
        Ok(slot)
    }
}

impl View {
    /// Plans a new file in `slot`.
    pub fn plan_create(
        &self,
        caller: &Credentials,
        slot: &Slot,
        new: &NewFile,
    ) -> Result<Plan, Failure> {
        if slot.entry.current != 0 {
            return Err(errno(EEXIST));
        }
        slot.rules().check(caller, WRITE | SEARCH)?;
        let Rules { mode, uid, gid } = slot.rules().for_new(caller, new.mode);
        let kind = mode & libc::S_IFMT;
        // An eviction needs to know of each open, so no client may have an exclusive lease.
        let own = self.holder.filter(|_| !self.tree.evicts()).unwrap_or(0);
        if matches!(kind, libc::S_IFCHR | libc::S_IFBLK) && caller.uid != 0 {
            return Err(errno(libc::EPERM));
        }
        // A file shares the partition of its name, so one log write creates it.
        let partition = (kind != libc::S_IFDIR).then_some(slot.partition);
        let number = new.number.unwrap_or_else(|| self.new_number(partition));
        let inode = Inode {
            links: 1,
            size: new.rare.as_ref().map_or(0, |rare| rare.link.len() as u64),
            parent: slot.directory,
            name: slot.name.clone(),
            holder: if kind == libc::S_IFDIR || slot.stripe.stripe.holder == own { own } else { 0 },
            rare: new.rare.clone(),
            ..self.new_inode(Rules { mode, uid, gid })
        };
        let mut plan = Plan::default();
        slot.set(&mut plan, caller, number, mode);
        plan.add(self.home(number), number, Action::Create(Box::new(inode)));
        plan.result = number;
        Ok(plan)
    }

    fn new_inode(&self, Rules { mode, uid, gid }: Rules) -> Inode {
        let now_ns = self.trees.ctx.rt.wall().0;
        Inode {
            mode,
            uid,
            gid,
            atime_ns: now_ns,
            mtime_ns: now_ns,
            ctime_ns: now_ns,
            birth_ns: now_ns,
            version: 1,
            ..Inode::default()
        }
    }

    /// Plans a regular file without a name. It shares the partition of `directory`, in which a retry
    /// looks for the result.
    pub fn plan_temporary(
        &self,
        caller: &Credentials,
        directory: &Node,
        mode: u32,
    ) -> Result<Plan, Failure> {
        if !directory.inode.is_directory() {
            return Err(errno(ENOTDIR));
        }
        let rules = Rules::from(&directory.inode);
        rules.check(caller, WRITE | SEARCH)?;
        let rules = rules.for_new(caller, libc::S_IFREG | mode & 0o7777);
        let inode = Inode { parent: directory.number, ..self.new_inode(rules) };
        let partition = self.home(directory.number);
        let mut plan = Plan::default();
        plan.result = self.new_number(Some(partition));
        plan.add(partition, plan.result, Action::Create(Box::new(inode)));
        Ok(plan)
    }

    /// Plans an unlink, or with `is_directory` an rmdir.
    pub async fn plan_remove(
        &self,
        caller: &Credentials,
        place: &Place,
        is_directory: bool,
    ) -> Result<Plan, Failure> {
        let (slot, mut plan) = (place.slot_to_remove(caller).await?, Plan::default());
        slot.check_removal(caller)?;
        if slot.entry.is_directory() != is_directory {
            return Err(errno(if is_directory { ENOTDIR } else { EISDIR }));
        }
        slot.set(&mut plan, caller, 0, 0);
        self.unlink(&mut plan, &slot, 0).await?;
        Ok(plan)
    }

    /// Plans the server's own removal of the file in `slot`.
    pub async fn plan_eviction(&self, slot: &Slot) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        slot.set(&mut plan, &Credentials::default(), 0, 0);
        self.unlink(&mut plan, slot, 0).await?;
        Ok(plan)
    }

    /// Adds the steps that take a link from the inode in `slot`. `successor` takes the name, or is 0.
    async fn unlink(&self, plan: &mut Plan, slot: &Slot, successor: u64) -> Result<(), Failure> {
        // The name of a lost inode can still be removed.
        let Some(node) = &slot.node else { return Ok(()) };
        plan.add(
            self.home(node.number),
            node.number,
            Action::Link(Link { successor, ..slot.link(-1) }),
        );
        let Some(own) = &node.stripe else { return Ok(()) };
        self.admit(node.number, own.stripe.holder).await?;
        let count = u32::try_from(node.partitions().len()).unwrap_or(u32::MAX);
        let stripes = self.stripes(node).await.map_err(removed_meanwhile)?;
        for (partition, state) in stripes {
            if state.names > 0 {
                return Err(errno(ENOTEMPTY));
            }
            plan.add(partition, node.number, Action::RemoveStripe(count));
        }
        self.recall_directory(plan, slot);
        Ok(())
    }

    fn recall_directory(&self, plan: &mut Plan, slot: &Slot) {
        let (directory, own) = (self.fid(slot.directory), self.fid(slot.entry.current));
        plan.recalls.extend([
            name_key(directory, &slot.name),
            listing_key(directory),
            file_key(own),
        ]);
    }

    /// Plans a further name for the file at `from`.
    pub async fn plan_link(
        &self,
        caller: &Credentials,
        from: &Place,
        to: &Place,
        is_temporary: bool,
    ) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        let node = match from.name.is_empty() {
            true => from.node(caller).await?,
            false => {
                let source = from.slot(caller).await?;
                plan.first = Some(source.partition);
                source.existing()?.clone()
            }
        };
        let slot = to.slot_to_fill(caller).await?;
        if slot.entry.current != 0 {
            return Err(errno(EEXIST));
        }
        Rules::from(&node.inode).check_link(caller)?;
        slot.rules().check(caller, WRITE | SEARCH)?;
        match node.inode.links {
            0 if is_temporary && node.inode.is_temporary() => {}
            0 => return Err(errno(libc::ENOENT)),
            LINKS_MAX.. => return Err(errno(libc::EMLINK)),
            _ => {}
        }
        plan.add(self.home(node.number), node.number, Action::Link(slot.link(1)));
        slot.set(&mut plan, caller, node.number, node.inode.mode);
        plan.result = node.number;
        Ok(plan)
    }

    /// Plans a rename with the `flags` of renameat2(2). Two names of one file need none.
    pub async fn plan_rename(
        &self,
        caller: &Credentials,
        (from, to): (&Place, &Place),
        flags: u32,
    ) -> Result<Option<Plan>, Failure> {
        if ![0, libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE].contains(&flags) {
            return Err(errno(EINVAL));
        }
        if to.name.is_empty() {
            return Err(errno(libc::EBUSY));
        }
        let (source, target) = (from.slot_to_remove(caller).await?, to.slot_to_fill(caller).await?);
        let moved = source.existing()?;
        to.confirm_route(target.entry.published != 0).await?;
        let planned = self.plan_move(caller, moved, (&source, &target), flags).await;
        // No transaction checks a result without a plan, so the source must have stayed in place
        // while the target was read.
        if !matches!(planned, Ok(Some(_)))
            && self.entry(source.directory, &source.name).await?.entry.current != moved.number
        {
            return Err(busy("the file has just been renamed"));
        }
        planned
    }

    async fn plan_move(
        &self,
        caller: &Credentials,
        moved: &Node,
        (source, target): (&Slot, &Slot),
        flags: u32,
    ) -> Result<Option<Plan>, Failure> {
        let exchanges = flags == libc::RENAME_EXCHANGE;
        let replaces = target.entry.current != 0;
        if replaces && flags == libc::RENAME_NOREPLACE {
            return Err(errno(EEXIST));
        }
        let exchanged = exchanges.then(|| target.existing()).transpose()?;
        let mut plan = Plan::default();
        let (back, back_mode) = exchanged.map_or((0, 0), |node| (node.number, node.inode.mode));
        source.set(&mut plan, caller, back, back_mode);
        let crosses = source.directory != target.directory;
        if crosses && (source.entry.is_directory() || target.entry.is_directory()) {
            self.check_ancestry(&mut plan, (source, target), exchanges).await?;
        }
        if target.entry.current == moved.number {
            return Ok(None);
        }
        source.check_removal(caller)?;
        match replaces {
            true => target.check_removal(caller)?,
            false => target.rules().check(caller, WRITE | SEARCH)?,
        }
        if replaces && !exchanges && target.entry.is_directory() != moved.inode.is_directory() {
            return Err(errno(if moved.inode.is_directory() { ENOTDIR } else { EISDIR }));
        }
        target.set(&mut plan, caller, moved.number, moved.inode.mode);
        let moves = [(moved, source, target)].into_iter();
        for (node, old, new) in moves.chain(exchanged.map(|node| (node, target, source))) {
            self.relocate(&mut plan, caller, node, (old, new))?;
        }
        if !exchanges {
            self.unlink(&mut plan, target, moved.number).await?;
        }
        Ok(Some(plan))
    }

    fn relocate(
        &self,
        plan: &mut Plan,
        caller: &Credentials,
        node: &Node,
        (old, new): (&Slot, &Slot),
    ) -> Result<(), Failure> {
        if node.inode.is_directory() {
            if old.directory != new.directory {
                // Its ".." changes.
                Rules::from(&node.inode).check(caller, WRITE)?;
            }
            self.recall_directory(plan, old);
            plan.recalls.push(listing_key(self.fid(new.directory)));
        }
        plan.add(self.home(node.number), node.number, Action::Link(new.link(0)));
        Ok(())
    }

    /// Refuses a rename that would put a directory below itself, or replace an ancestor.
    async fn check_ancestry(
        &self,
        plan: &mut Plan,
        (source, target): (&Slot, &Slot),
        exchanges: bool,
    ) -> Result<(), Failure> {
        // The count is read first, so a move during the checks fails the transaction.
        let moves = self.node(ROOT).await?.inode.rare().moves;
        plan.add(self.home(ROOT), ROOT, Action::Move(moves));
        let onto_ancestor = if exchanges { EINVAL } else { ENOTEMPTY };
        for (outer, inner, refusal) in [(source, target, EINVAL), (target, source, onto_ancestor)] {
            if outer.entry.is_directory()
                && self.is_below(inner.directory, outer.entry.current).await?
            {
                // The names were read before the parents, so the conclusion needs them unchanged.
                let now = self.entry(outer.directory, &outer.name).await?.entry.current;
                let is_stable = now == outer.entry.current
                    && self.node(ROOT).await?.inode.rare().moves == moves;
                return Err(if is_stable { errno(refusal) } else { busy("a directory has moved") });
            }
        }
        Ok(())
    }

    async fn is_below(&self, mut directory: u64, ancestor: u64) -> Result<bool, Failure> {
        for _ in 0..DEPTH_MAX {
            if directory == ancestor || directory == ROOT {
                return Ok(directory == ancestor);
            }
            directory = self.node(directory).await.map_err(removed_meanwhile)?.inode.parent;
        }
        Err(errno(libc::ELOOP))
    }
}

/// Makes the client retry if a record has gone between two reads of one attempt.
fn removed_meanwhile(failure: Failure) -> Failure {
    if failure.kind() == Code::StaleFile { busy("a directory was just removed") } else { failure }
}
