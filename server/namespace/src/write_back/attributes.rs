//! Plans the changes of attributes, and reads extended attributes.

use bb_bfs::XattrCall;
use bb_partition::names::mutation::{Access, Action, Update};
use bb_partition::names::records::{Inode, Rare, Xattr};
use bb_proto::Failure;
use bb_proto::lease::{file_key, listing_key};
use bb_proto::meta::{Credentials, NewTime, OpSetAttributes};
use libc::{ENODATA, EOPNOTSUPP, EPERM};

use super::errno;
use super::messages::Node;
use super::permissions::{READ, Rules, WRITE};
use super::routing::Place;
use super::transaction::Plan;
use super::view::View;

/// The names and values of one file's extended attributes. ext4 keeps them in one block.
const XATTR_BYTES_MAX: usize = 4_000;
/// What ext4 adds to each of them.
const XATTR_OVERHEAD_BYTES: usize = 20;

/// Checks the permission for utimensat(2).
pub fn check_times(
    inode: &Inode,
    caller: &Credentials,
    times: [Option<NewTime>; 2],
) -> Result<(), Failure> {
    let rules = Rules::from(inode);
    match times {
        [None, None] => Ok(()),
        [Some(NewTime { ns: None }), Some(NewTime { ns: None })] => {
            rules.check_owner(caller).or_else(|_| rules.check(caller, WRITE))
        }
        _ => rules.check_owner(caller),
    }
}

/// Checks an access to an extended attribute. `wanted` is [`READ`] or [`WRITE`].
fn check_xattr(
    inode: &Inode,
    caller: &Credentials,
    name: &[u8],
    wanted: u32,
) -> Result<(), Failure> {
    let (rules, hidden) =
        (Rules::from(inode), errno(if wanted == WRITE { EPERM } else { ENODATA }));
    if name.starts_with(b"trusted.burstbay.") || name.starts_with(b"user.burstbay.") {
        return Err(hidden);
    }
    if name.starts_with(b"trusted.") {
        return if caller.uid == 0 { Ok(()) } else { Err(hidden) };
    }
    if !name.starts_with(b"user.") {
        let is_known = name.starts_with(b"security.") || name.starts_with(b"system.posix_acl_");
        let why = "a write-back tree has no access control lists and no security attributes";
        return Err(if is_known && wanted == READ {
            hidden
        } else {
            Failure::errno(EOPNOTSUPP, why)
        });
    }
    if !matches!(inode.kind(), libc::S_IFREG | libc::S_IFDIR) {
        return Err(hidden);
    }
    if wanted == WRITE && inode.is_directory() && inode.mode & libc::S_ISVTX != 0 {
        rules.check_owner(caller)?;
    }
    rules.check(caller, wanted)
}

/// The value of an extended attribute.
pub fn xattr_value(inode: &Inode, caller: &Credentials, name: &[u8]) -> Result<Vec<u8>, Failure> {
    check_xattr(inode, caller, name, READ)?;
    let found = inode.rare().xattrs.iter().find(|xattr| xattr.name == name);
    found.map(|xattr| xattr.value.clone()).ok_or_else(|| errno(ENODATA))
}

/// The names of the extended attributes that the caller sees, each followed by a NUL.
pub fn xattr_names(inode: &Inode, caller: &Credentials) -> Vec<u8> {
    let names = inode.rare().xattrs.iter().map(|xattr| &xattr.name);
    let visible = names.filter(|name| caller.uid == 0 || !name.starts_with(b"trusted."));
    visible.flat_map(|name| name.iter().chain(&[0])).copied().collect()
}

/// The extended attributes after a call that sets or removes one.
fn changed_xattrs(
    inode: &Inode,
    caller: &Credentials,
    call: &XattrCall,
) -> Result<Vec<Xattr>, Failure> {
    let (XattrCall::Set { name, .. } | XattrCall::Remove { name }) = call else {
        return Err(errno(libc::EINVAL));
    };
    check_xattr(inode, caller, name, WRITE)?;
    let mut all = inode.rare().xattrs.clone();
    let position = all.binary_search_by(|xattr| xattr.name.cmp(name));
    let XattrCall::Set { value, flags, .. } = call else {
        all.remove(position.map_err(|_| errno(ENODATA))?);
        return Ok(all);
    };
    let has_flag = |flag: i32| flags & flag.cast_unsigned() != 0;
    match position {
        _ if name.ends_with(b".") && !name[..name.len() - 1].contains(&b'.')
            || name.contains(&0) =>
        {
            return Err(errno(libc::EINVAL));
        }
        Ok(_) if has_flag(libc::XATTR_CREATE) => return Err(errno(libc::EEXIST)),
        Err(_) if has_flag(libc::XATTR_REPLACE) => return Err(errno(ENODATA)),
        Ok(at) => all[at].value.clone_from(value),
        Err(at) => all.insert(at, Xattr { name: name.clone(), value: value.clone() }),
    }
    let bytes = all.iter().map(|one| one.name.len() + one.value.len() + XATTR_OVERHEAD_BYTES);
    if bytes.sum::<usize>() > XATTR_BYTES_MAX {
        let why = "a file in a write-back tree has room for 4,000 bytes of extended attributes";
        return Err(Failure::errno(libc::ENOSPC, why));
    }
    Ok(all)
}

fn update_to(node: &Node, Rules { mode, uid, gid }: Rules) -> Update {
    Update { version: node.inode.version, mode, uid, gid, ..Update::default() }
}

impl View {
    /// Reads the inode at a place, and starts a plan that the place's partition decides.
    async fn begin_update(
        &self,
        caller: &Credentials,
        place: &Place,
    ) -> Result<(Node, Plan), Failure> {
        let mut plan = Plan::default();
        if place.name.is_empty() {
            return Ok((place.node(caller).await?, plan));
        }
        let slot = place.slot(caller).await?;
        plan.first = Some(slot.partition);
        Ok((slot.existing()?.clone(), plan))
    }

    /// Adds the steps of an update. A directory's stripes get their copies.
    fn add_update(&self, mut plan: Plan, node: &Node, update: Update) -> Plan {
        let (number, home) = (node.number, self.home(node.number));
        let Update { mode, uid, gid, .. } = update;
        let old = &node.inode;
        let sets_only_times =
            [mode, uid, gid] == [old.mode, old.uid, old.gid] && update.xattrs.is_none();
        let resets_time = update.mtime_ns.is_some();
        plan.add(home, number, Action::Update(Box::new(update)));
        plan.result = number;
        if node.inode.is_directory() && node.inode.links > 0 {
            let stripes = u32::try_from(node.partitions().len()).unwrap_or(u32::MAX);
            let access = Access { stripes, mode, uid, gid, resets_time };
            let others = node.partitions().iter().skip(1).map(|it| bb_proto::PartitionId(*it));
            others.chain([home]).for_each(|at| plan.add(at, number, Action::Access(access)));
            // tar sets the times of each directory. Its names and its lease do not depend on them.
            let key = if sets_only_times { listing_key } else { file_key };
            plan.recalls.push(key(self.fid(number)));
        }
        plan
    }

    /// Plans a change of owner, mode and times. The caller sets the mtime of a regular file through
    /// its file record. If nothing else changes, this returns only the inode.
    pub async fn plan_attributes(
        &self,
        caller: &Credentials,
        place: &Place,
        op: &OpSetAttributes,
    ) -> Result<Result<Plan, Node>, Failure> {
        let (node, plan) = self.begin_update(caller, place).await?;
        let mut rules = Rules::from(&node.inode);
        let changes_owner = op.uid.is_some() || op.gid.is_some();
        if changes_owner {
            rules = rules.with_owner(caller, [op.uid, op.gid])?;
        }
        if let Some(mode) = op.mode {
            if node.inode.kind() == libc::S_IFLNK {
                return Err(Failure::errno(EOPNOTSUPP, "a symbolic link has no mode"));
            }
            rules = rules.with_mode(caller, mode)?;
        }
        check_times(&node.inode, caller, [op.atime, op.mtime])?;
        let (now_ns, mut update) = (self.trees.ctx.rt.wall().0, update_to(&node, rules));
        if node.inode.kind() != libc::S_IFREG || op.mtime.is_none() {
            let ns = |time: Option<NewTime>| time.map(|time| time.ns.unwrap_or(now_ns));
            (update.atime_ns, update.mtime_ns) = (ns(op.atime), ns(op.mtime));
        }
        let sets_times = update.atime_ns.is_some() || update.mtime_ns.is_some();
        if !changes_owner && op.mode.is_none() && !sets_times {
            return Ok(Err(node));
        }
        Ok(Ok(self.add_update(plan, &node, update)))
    }

    /// Plans a call that sets or removes an extended attribute.
    pub async fn plan_xattr(
        &self,
        caller: &Credentials,
        place: &Place,
        call: &XattrCall,
    ) -> Result<Plan, Failure> {
        let (node, plan) = self.begin_update(caller, place).await?;
        let xattrs =
            Some(Rare { xattrs: changed_xattrs(&node.inode, caller, call)?, ..Rare::default() });
        if let XattrCall::Set { name, .. } = call {
            self.check_storable(name)?;
        }
        let update = Update { xattrs, ..update_to(&node, Rules::from(&node.inode)) };
        Ok(self.add_update(plan, &node, update))
    }

    /// Refuses an extended attribute with which the file could not be published. An instance without
    /// a backing directory need not publish its files.
    pub fn check_storable(&self, name: &[u8]) -> Result<(), Failure> {
        let properties = self.trees.ctx.bfs.properties();
        let is_stored = if name.starts_with(b"user.") {
            properties.has_user_xattrs
        } else {
            properties.has_trusted_xattrs
        };
        if is_stored || !self.tree.is_publishable() {
            return Ok(());
        }
        Err(Failure::errno(EOPNOTSUPP, "the backing file system has no such extended attributes"))
    }

    /// Gives an inode the permissions that `merge` derives from its own, after a direct change.
    pub async fn import_rules(
        &self,
        inode: u64,
        merge: impl Fn(Rules) -> Rules,
    ) -> Result<(), Failure> {
        // As for a client's change, the read ends any exclusive lease.
        let view = Self { holder: Some(0), ..self.clone() };
        self.retry(async || {
            let node = view.node(inode).await?;
            let update = update_to(&node, merge(Rules::from(&node.inode)));
            let mut plan = self.add_update(Plan::default(), &node, update);
            let affected = plan.take_recalls(self.tree.id);
            Ok(Box::pin(self.trees.ctx.hold(affected, self.commit_own(plan))).await?.then_some(()))
        })
        .await
    }

    /// Clears the setuid and setgid bits that a write clears.
    pub async fn clear_set_id(&self, inode: u64) -> Result<(), Failure> {
        self.retry(async || {
            let node = self.node(inode).await?;
            let (rules, bits) = (Rules::from(&node.inode), bb_bfs::set_id_bits(node.inode.mode));
            let update = update_to(&node, Rules { mode: rules.mode & !bits, ..rules });
            let plan = self.add_update(Plan::default(), &node, update);
            Ok((bits == 0 || self.commit_own(plan).await?).then_some(()))
        })
        .await
    }
}
