//! Gives backing files the attributes of their inodes, and keeps a direct chmod or chown.
//!
//! The caller holds the lock of the backing file, and has checked that the file is in its place.

use bb_bfs::anchor::anchored;
use bb_bfs::{Times, XattrCall};
use bb_mutants::Mutant;
use bb_partition::names::mutation::Local;
use bb_partition::names::records::{Backing, Inode, ROOT};
use bb_proto::Failure;
use bb_proto::meta::{BfsHandle, Credentials};

use super::Hosted;
use crate::write_back::permissions::Rules;

/// Limits the permissions that a backing file gets. Wider ones could reveal old data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    None,
    NoWider,
    OwnerOnly,
}

impl Hosted {
    async fn found_rules(&self, handle: &BfsHandle) -> Result<Rules, Failure> {
        let path = anchored(handle, b"");
        let found =
            self.view.on_bfs(|| self.bfs().lookup(&Credentials::default(), &path, true)).await?;
        Ok(Rules::from(&found.attributes))
    }

    /// Brings a direct chmod or chown into the tree, and returns the permissions on the BFS. If the
    /// mode has changed in both places, only the common permissions remain.
    pub(super) async fn import_permissions(&self, number: u64) -> Result<Rules, Failure> {
        let inode = self.live_inode(number)?;
        let backing = self.backing(number)?;
        let found = self.found_rules(&backing.handle).await?;
        // A backing file from before format 16 has no record.
        let is_current = inode.applied == inode.version || number == ROOT && inode.version == 1;
        let assumed = if is_current { Rules::from(&inode) } else { found };
        let seen = backing.permissions.map_or(assumed, Rules::from);
        let own = [seen, backing.rare().intent.map_or(seen, Rules::from)];
        // A write clears the setuid bits, and a server without privileges adds bits for the owner.
        let (cleared, borrowed) = if inode.is_directory() { (0, 0o700) } else { (0o6000, 0o200) };
        let borrowed = if self.bfs().is_single_user() { borrowed & found.mode } else { 0 };
        let has_new_mode =
            own.iter().all(|own| (own.mode ^ found.mode) & !(cleared | borrowed) != 0);
        let merge = |mut rules: Rules| {
            if has_new_mode {
                rules.mode =
                    if rules.mode == seen.mode { found.mode } else { rules.mode & found.mode };
            }
            if own.iter().all(|own| own.uid != found.uid) {
                rules.uid = found.uid;
                rules.mode &= !cleared;
            }
            if own.iter().all(|own| own.gid != found.gid) {
                rules.gid = found.gid;
                rules.mode &= !cleared;
            }
            rules
        };
        if merge(Rules::from(&inode)) != Rules::from(&inode) && !Mutant::UndoDirectChmod.is_active()
        {
            Box::pin(self.view.import_rules(number, merge)).await?;
        }
        Ok(found)
    }

    /// Changes only the owner and the mode, durably.
    pub(super) async fn restrict(&self, number: u64, limit: Limit) -> Result<(), Failure> {
        let found = self.import_permissions(number).await?;
        let inode = self.live_inode(number)?;
        let backing = self.set_permissions(number, &inode, found, limit).await?;
        if backing.permissions != Some(found.into()) {
            self.flush_attributes(number, &inode, &backing.handle).await?;
        }
        self.store_backing(number, backing).await
    }

    /// Changes all attributes, durably. A directory gets wider permissions only at the version
    /// `widens`. Returns false if it lacks them.
    pub(super) async fn apply(&self, number: u64, widens: Option<u32>) -> Result<bool, Failure> {
        let mut found = self.import_permissions(number).await?;
        let inode = self.live_inode(number)?;
        let may_widen = !inode.is_directory()
            || widens == Some(inode.version)
            || Mutant::WidenEarly.is_active();
        let limit = if may_widen { Limit::None } else { Limit::NoWider };
        let mut backing = self.backing(number)?;
        if inode.rare.is_some() && matches!(inode.kind(), libc::S_IFREG | libc::S_IFDIR) {
            let mut names =
                [backing.rare().xattr_names.clone(), inode.rare().xattr_names()].concat();
            names.sort_unstable();
            names.dedup();
            backing.edit_rare(|rare| rare.xattr_names = names);
            self.store_backing(number, backing.clone()).await?;
            found = self.set_xattrs(&inode, &backing, found).await?;
        }
        backing = self.set_permissions(number, &inode, found, limit).await?;
        backing.edit_rare(|rare| rare.xattr_names = inode.rare().xattr_names());
        let mtime_ns = match inode.kind() {
            libc::S_IFREG => None,
            _ => Some(
                self.view.attributes(&self.describe(number, inode.clone(), None)).await?.mtime_ns,
            ),
        };
        self.set_backing_times(&inode, &backing.handle, mtime_ns).await?;
        self.flush_attributes(number, &inode, &backing.handle).await?;
        let is_complete = limited(&inode, found, limit) == Rules::from(&inode);
        let applied = Some(if is_complete { inode.version } else { 0 });
        self.change(Local { backing: Some(backing), applied, ..self.local(number) }).await?;
        Ok(is_complete)
    }

    /// Gives a new backing file its permissions, and a regular one its extended attributes.
    pub(super) async fn initialize(
        &self,
        inode: &Inode,
        handle: &BfsHandle,
    ) -> Result<(), Failure> {
        let mut found = self.found_rules(handle).await?;
        if inode.kind() == libc::S_IFREG && !inode.rare().xattrs.is_empty() {
            let new = Backing {
                handle: handle.clone(),
                permissions: Some(found.into()),
                ..Backing::default()
            };
            found = self.set_xattrs(inode, &new, found).await?;
        }
        self.change_rules(handle, found, Rules::from(inode)).await
    }

    pub(super) async fn set_backing_times(
        &self,
        inode: &Inode,
        handle: &BfsHandle,
        mtime_ns: Option<i64>,
    ) -> Result<(), Failure> {
        let times = Times { atime_ns: Some(inode.atime_ns), mtime_ns };
        self.view
            .on_bfs(|| self.bfs().utimens(&Credentials::default(), &anchored(handle, b""), times))
            .await
    }

    /// Returns the record to log once the change is durable.
    async fn set_permissions(
        &self,
        number: u64,
        inode: &Inode,
        found: Rules,
        limit: Limit,
    ) -> Result<Backing, Failure> {
        let wanted = limited(inode, found, limit);
        let mut backing = Backing { permissions: Some(found.into()), ..self.backing(number)? };
        if wanted != found {
            backing.edit_rare(|rare| rare.intent = Some(wanted.into()));
            self.change(Local {
                backing: Some(backing.clone()),
                applied: Some(0),
                ..self.local(number)
            })
            .await?;
            self.change_rules(&backing.handle, found, wanted).await?;
            backing.permissions = Some(wanted.into());
        }
        backing.edit_rare(|rare| rare.intent = None);
        Ok(backing)
    }

    async fn change_rules(
        &self,
        handle: &BfsHandle,
        found: Rules,
        wanted: Rules,
    ) -> Result<(), Failure> {
        let server = &Credentials::default();
        let path = &anchored(handle, b"");
        if found.uid != wanted.uid || found.gid != wanted.gid {
            self.view
                .on_bfs(|| self.bfs().chown(server, path, Some(wanted.uid), Some(wanted.gid)))
                .await?;
        }
        if found != wanted && wanted.mode & libc::S_IFMT != libc::S_IFLNK {
            self.view.on_bfs(|| self.bfs().chmod(server, path, wanted.mode & 0o7777)).await?;
        }
        Ok(())
    }

    async fn flush_attributes(
        &self,
        number: u64,
        inode: &Inode,
        handle: &BfsHandle,
    ) -> Result<(), Failure> {
        match inode.kind() {
            libc::S_IFREG => self.flush_file(number, handle).await,
            libc::S_IFDIR => self.view.flush(handle).await,
            _ => Ok(()),
        }
    }

    /// Returns the permissions that the file has afterwards.
    async fn set_xattrs(
        &self,
        inode: &Inode,
        backing: &Backing,
        mut found: Rules,
    ) -> Result<Rules, Failure> {
        let path = &anchored(&backing.handle, b"");
        let wanted = &inode.rare().xattrs;
        let call = async |call: XattrCall| {
            self.view
                .on_bfs(|| self.bfs().xattr(&Credentials::default(), path, true, call.clone()))
                .await
        };
        let listed = match call(XattrCall::List).await {
            Err(failure) if failure.errno == libc::EOPNOTSUPP => Vec::new(),
            listed => listed?,
        };
        if self.bfs().is_single_user() {
            let writable = Rules { mode: found.mode | libc::S_IWUSR, ..found };
            self.change_rules(&backing.handle, found, writable).await?;
            found = writable;
        }
        for name in listed.split(|byte| *byte == 0) {
            // A backing file from before format 16 has no list.
            let is_own = backing.rare().xattr_names.iter().any(|own| own == name)
                || backing.permissions.is_none() && name.starts_with(b"user.");
            if is_own && wanted.iter().all(|xattr| xattr.name != name) {
                call(XattrCall::Remove { name: name.to_vec() }).await?;
            }
        }
        for xattr in wanted {
            let set =
                XattrCall::Set { name: xattr.name.clone(), value: xattr.value.clone(), flags: 0 };
            if let Err(failure) = call(set).await {
                self.skip_refused_xattr(&xattr.name, failure)?;
            }
        }
        Ok(found)
    }

    /// The BFS may refuse a stored attribute, for example if a server with other mount options has
    /// accepted it. A forced end then saves the file without it.
    pub(super) fn skip_refused_xattr(&self, name: &[u8], failure: Failure) -> Result<(), Failure> {
        let name = name.escape_ascii();
        let is_refused = matches!(failure.errno, libc::EOPNOTSUPP | libc::E2BIG | libc::ERANGE);
        if self.view.tree.details().is_forced && (is_refused || failure.errno == libc::ENOSPC) {
            tracing::warn!(tree = self.view.tree.label(), %name, "a forced end drops an extended attribute");
            return Ok(());
        }
        if !is_refused {
            return Err(failure);
        }
        let why = format!(
            "the backing file system refuses the extended attribute {name}; remove it with `setfattr -x`"
        );
        Err(Failure::errno(failure.errno, why))
    }
}

/// The permissions that a backing file gets in place of `found`.
fn limited(inode: &Inode, found: Rules, limit: Limit) -> Rules {
    let guarded = if inode.is_directory() { 0o077 } else { 0o6077 };
    let withheld = match limit {
        Limit::None => 0,
        Limit::NoWider => guarded & !found.mode,
        Limit::OwnerOnly => guarded,
    };
    Rules { mode: inode.mode & !withheld, ..Rules::from(inode) }
}
