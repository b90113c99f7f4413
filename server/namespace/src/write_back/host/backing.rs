//! Creates backing files, and keeps their size, times and attributes in step with their inodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::anchor::anchored;
use bb_bfs::{NewEntry, Times, XattrCall, confirmed};
use bb_files::context::to_failure;
use bb_files::stamp::stamp_of;
use bb_mutants::Mutant;
use bb_partition::names::mutation::Local;
use bb_partition::names::records::{Backing, Inode};
use bb_proto::meta::{Attributes, BfsHandle, Credentials};
use bb_proto::{Code, Failure};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use super::Hosted;
use crate::write_back::messages::{Failed, FileAction, FileCall, NewTimes, Node, Prepare, Reply};

/// A request waits no longer for preparations, because its caller's timeout is near.
const PREPARE_WAIT: Duration = Duration::from_secs(3);
/// A result that no request has fetched for this long belongs to a pass that has ended.
const RESULT_RETENTION: Duration = Duration::from_secs(120);

/// The synced bytes of a preparation, once it has ended.
type Outcome = Rc<RefCell<Option<Result<u64, Failure>>>>;

/// The preparations whose results have not been fetched.
#[derive(Default)]
pub(super) struct Preparations {
    /// By request and inode, with the time of the last request.
    all: RefCell<BTreeMap<(u64, u64), (Outcome, Instant)>>,
    ended: Notify,
}

impl Preparations {
    pub fn expire(&self, now: Instant) {
        self.all.borrow_mut().retain(|_, (_, asked_at)| now < *asked_at + RESULT_RETENTION);
    }
}

impl Hosted {
    fn bfs(&self) -> &dyn bb_bfs::Bfs {
        &*self.view.trees.ctx.bfs
    }

    pub(super) async fn serve_file(&self, call: FileCall) -> Result<Node, Failure> {
        let number = call.inode;
        let inode = match call.action {
            None | Some(FileAction::Get(())) => self.live_inode(number)?,
            Some(FileAction::Stat(())) => self.refresh(number).await?,
            Some(action) => {
                let _lock = self.host.backings.lock(self.view.fid(number)).await;
                self.change_file(number, self.live_inode(number)?, action).await?;
                self.live_inode(number)?
            }
        };
        Ok(self.describe(number, inode, None))
    }

    async fn change_file(
        &self,
        number: u64,
        inode: Inode,
        action: FileAction,
    ) -> Result<(), Failure> {
        let (view, now_ns) = (&self.view, self.view.trees.ctx.rt.wall().0);
        let backing = inode.backing.as_ref().map(|backing| &backing.handle);
        let mut local = self.local(number);
        match (action, backing) {
            (FileAction::BeginWrite(()), None) => {
                local = self.create(number, &inode, false).await?;
            }
            // New data must not appear under an old mode.
            (FileAction::BeginWrite(()) | FileAction::Apply(()), Some(backing)) => {
                if inode.applied == inode.version {
                    return Ok(());
                }
                self.apply(number, &inode, backing).await?;
                local.applied = Some(inode.version);
            }
            (FileAction::Truncate(size), None) => {
                (local.size, local.mtime_ns, local.ctime_ns) =
                    (Some(size), Some(now_ns), Some(now_ns));
            }
            (FileAction::Truncate(size), Some(backing)) => {
                view.on_bfs(|| self.bfs().check()).await?;
                view.on_bfs(|| self.bfs().truncate(backing, size)).await?;
                local = self.adopt(number, &inode).await?.unwrap_or(local);
                // A sync only extends the file to the size that the record has already.
                let is_sync = self.host.files.is_syncing(&self.partition, view.fid(number));
                local.ctime_ns = local.ctime_ns.max(Some(now_ns).filter(|_| !is_sync));
            }
            (FileAction::SetTimes(NewTimes { atime_ns, mtime_ns, is_change }), backing) => {
                if let Some(backing) = backing {
                    let times = Times { atime_ns, mtime_ns };
                    view.on_bfs(|| self.bfs().set_times(backing, times)).await?;
                    local = self.adopt(number, &inode).await?.unwrap_or(local);
                }
                let shown_ns = self.describe(number, inode, None).attributes.ctime_ns;
                (local.atime_ns, local.mtime_ns) = (atime_ns, mtime_ns.or(local.mtime_ns));
                local.ctime_ns = Some(if is_change { now_ns.max(shown_ns) } else { shown_ns });
            }
            _ => return Ok(()),
        }
        self.change(local).await
    }

    /// Takes the size and the mtime from the backing file, and returns the inode.
    pub(super) async fn refresh(&self, number: u64) -> Result<Inode, Failure> {
        let _lock = self.host.backings.lock(self.view.fid(number)).await;
        if let Some(local) = self.adopt(number, &self.live_inode(number)?).await? {
            self.change(local).await?;
        }
        self.live_inode(number)
    }

    /// The change that brings an inode up to date with its backing file, if it needs one.
    async fn adopt(&self, number: u64, inode: &Inode) -> Result<Option<Local>, Failure> {
        let Some(old) = inode.backing.as_deref() else { return Ok(None) };
        let found = self.view.on_bfs(|| self.bfs().stat(&old.handle)).await?;
        let new = Backing { stamp: stamp_of(&found), blocks: found.blocks, ..old.clone() };
        if new.stamp == old.stamp && new.blocks <= old.blocks {
            return Ok(None);
        }
        Ok(Some(Local {
            size: Some(found.size),
            mtime_ns: (new.stamp != old.stamp).then_some(found.mtime_ns),
            ctime_ns: Some(self.describe(number, inode.clone(), None).attributes.ctime_ns),
            backing: Some(new),
            ..self.local(number)
        }))
    }

    /// Creates a durable backing file in the staging directory, and returns the change that records
    /// it. Without `is_complete`, a sync follows, whose fsync covers the size and the times.
    async fn create(
        &self,
        number: u64,
        inode: &Inode,
        is_complete: bool,
    ) -> Result<Local, Failure> {
        let (view, bfs) = (&self.view, self.bfs());
        let nonce = u32::try_from(view.trees.ctx.rt.random_u64() >> 32).unwrap_or_default();
        let path = view.staged_path(number, nonce).await?;
        let owner = Credentials { uid: inode.uid, gid: inode.gid, ..Credentials::default() };
        let created = match inode.kind() {
            libc::S_IFREG => {
                bfs.open(&owner, &path, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, 0o600).await
            }
            libc::S_IFDIR => bfs.mkdir(&owner, &path, 0o700).await,
            libc::S_IFLNK => {
                bfs.make(&owner, &path, NewEntry::Symlink { target: inode.rare().link.clone() })
                    .await
            }
            kind => {
                let special = NewEntry::Special { mode: kind, rdev: inode.rare().number };
                bfs.make(&Credentials::default(), &path, special).await
            }
        };
        let created = confirmed(bfs, created).await.map_err(|error| to_failure(&error));
        let handle = created.inspect_err(|_| view.forget_staging(number))?.bfs_handle;
        let completed = self.complete(number, inode, &handle, is_complete).await;
        let Ok(found) = completed else {
            let _ = view.remove(&path, inode.is_directory()).await;
            return completed.map(|_| self.local(number));
        };
        let (stamp, blocks) = (stamp_of(&found), found.blocks);
        Ok(Local {
            backing: Some(Backing { handle, nonce, stamp, blocks }),
            applied: Some(if inode.is_directory() { 0 } else { inode.version }),
            ctime_ns: Some(self.describe(number, inode.clone(), None).attributes.ctime_ns),
            ..self.local(number)
        })
    }

    async fn complete(
        &self,
        number: u64,
        inode: &Inode,
        handle: &BfsHandle,
        is_complete: bool,
    ) -> Result<Attributes, Failure> {
        let (view, is_regular) = (&self.view, inode.kind() == libc::S_IFREG);
        if is_regular && inode.size > 0 {
            view.on_bfs(|| self.bfs().truncate(handle, inode.size)).await?;
        }
        if !inode.is_directory() {
            self.set_attributes(inode, handle, Some(inode.mtime_ns)).await?;
        }
        if is_regular && is_complete {
            self.flush_file(number, handle).await?;
        }
        if !Mutant::LogUnflushedHandle.is_active() {
            view.flush(&view.staging(number).await?).await?;
        }
        view.on_bfs(|| self.bfs().stat(handle)).await
    }

    async fn flush_file(&self, number: u64, handle: &BfsHandle) -> Result<(), Failure> {
        // A writeback error that this reports must also reach a sync of the file.
        let (writers, bfs) = (&self.view.trees.ctx.shared.process_wide.writers, self.bfs());
        let fid = self.view.fid(number);
        self.view.on_bfs(async || writers.begin(fid).fsync(bfs, handle).await).await?;
        let _ = bfs.release(handle).await;
        Ok(())
    }

    /// Gives a backing file the inode's attributes, durably.
    async fn apply(&self, number: u64, inode: &Inode, backing: &BfsHandle) -> Result<(), Failure> {
        let is_regular = inode.kind() == libc::S_IFREG;
        self.set_attributes(inode, backing, (!is_regular).then_some(inode.mtime_ns)).await?;
        match inode.kind() {
            libc::S_IFREG => self.flush_file(number, backing).await,
            libc::S_IFDIR => self.view.flush(backing).await,
            _ => Ok(()),
        }
    }

    async fn set_attributes(
        &self,
        inode: &Inode,
        backing: &BfsHandle,
        mtime_ns: Option<i64>,
    ) -> Result<(), Failure> {
        let (view, bfs, server) = (&self.view, self.bfs(), &Credentials::default());
        let path = &anchored(backing, b"");
        let found = view.on_bfs(|| bfs.lookup(server, path, true)).await?.attributes;
        let changes_owner = (found.uid, found.gid) != (inode.uid, inode.gid);
        if changes_owner {
            view.on_bfs(|| bfs.chown(server, path, Some(inode.uid), Some(inode.gid))).await?;
        }
        // Only an inode that has had extended attributes can have some on the BFS.
        let has_xattrs =
            inode.rare.is_some() && matches!(inode.kind(), libc::S_IFREG | libc::S_IFDIR);
        if has_xattrs {
            self.set_xattrs(inode, path, found.mode).await?;
        }
        if inode.kind() != libc::S_IFLNK
            && (changes_owner || has_xattrs || found.mode != inode.mode)
        {
            view.on_bfs(|| bfs.chmod(server, path, inode.mode & 0o7777)).await?;
        }
        let times = Times { atime_ns: Some(inode.atime_ns), mtime_ns };
        view.on_bfs(|| bfs.utimens(server, path, times)).await
    }

    async fn set_xattrs(&self, inode: &Inode, path: &[u8], mode: u32) -> Result<(), Failure> {
        let (bfs, server, wanted) = (self.bfs(), &Credentials::default(), &inode.rare().xattrs);
        let call = async |call: XattrCall| {
            self.view.on_bfs(|| bfs.xattr(server, path, true, call.clone())).await
        };
        let listed = match call(XattrCall::List).await {
            Err(failure) if failure.errno == libc::EOPNOTSUPP && wanted.is_empty() => Vec::new(),
            listed => listed?,
        };
        if mode & libc::S_IWUSR == 0 {
            // A server without privileges needs this.
            self.view.on_bfs(|| bfs.chmod(server, path, mode & 0o777 | libc::S_IWUSR)).await?;
        }
        // The file system may keep attributes of its own in the other namespaces.
        for name in listed.split(|byte| *byte == 0).filter(|name| name.starts_with(b"user.")) {
            if wanted.iter().all(|xattr| xattr.name != name) {
                call(XattrCall::Remove { name: name.to_vec() }).await?;
            }
        }
        for xattr in wanted.iter().cloned() {
            call(XattrCall::Set { name: xattr.name, value: xattr.value, flags: 0 }).await?;
        }
        Ok(())
    }

    /// Handles [`Prepare`].
    pub(super) async fn prepare(&self, request: Prepare) -> Result<Reply, Failure> {
        let (preparations, rt) = (&self.host.preparations, &self.view.trees.ctx.rt);
        let start = |number: u64| {
            let (this, outcome) = (self.clone(), Outcome::default());
            let result = outcome.clone();
            rt.spawn(async move {
                let prepared = Box::pin(this.prepare_inode(number, request.completes)).await;
                result.replace(Some(prepared));
                this.host.preparations.ended.notify_all();
            });
            (outcome, rt.now())
        };
        let find = |number: &u64| {
            let mut all = preparations.all.borrow_mut();
            let found = all.entry((request.id, *number)).or_insert_with(|| start(*number));
            found.1 = rt.now();
            (*number, found.0.clone())
        };
        let outcomes: Vec<(u64, Outcome)> = request.inodes.iter().map(find).collect();
        let ended = async {
            while outcomes.iter().any(|(_, outcome)| outcome.borrow().is_none()) {
                preparations.ended.notified().await;
            }
        };
        let _ = rt.timeout(PREPARE_WAIT, ended).await;
        let mut reply = Reply::default();
        for (number, outcome) in outcomes {
            let Some(result) = outcome.borrow().clone() else {
                reply.inodes.push(number);
                continue;
            };
            preparations.all.borrow_mut().remove(&(request.id, number));
            let inode = self.inode(number).filter(|inode| inode.links > 0);
            match (result, inode) {
                (Err(failure), _) if failure.kind() == Code::Fenced => reply.inodes.push(number),
                (_, None) => {}
                (Ok(bytes), Some(inode)) => {
                    reply.bytes += bytes;
                    reply.nodes.push(self.describe(number, inode, None));
                }
                (Err(failure), Some(_)) => reply.failed.push(Failed { inode: number, failure }),
            }
        }
        Ok(reply)
    }

    async fn prepare_inode(&self, number: u64, completes: bool) -> Result<u64, Failure> {
        let fid = self.view.fid(number);
        let bytes = self.host.residency.sync_to_publish(&self.partition, fid).await?;
        let _lock = self.host.backings.lock(fid).await;
        let mut inode = self.live_inode(number)?;
        let mut local = match &inode.backing {
            None => self.create(number, &inode, true).await?,
            Some(_) => self.local(number),
        };
        let backing =
            local.backing.as_ref().or(inode.backing.as_deref()).map(|it| it.handle.clone());
        let is_due = match inode.is_directory() {
            true => completes,
            false => local.backing.is_none() && inode.applied != inode.version,
        };
        if let Some(backing) = backing.filter(|_| is_due) {
            let node = self.describe(number, inode.clone(), None);
            inode.mtime_ns = self.view.attributes(&node).await?.mtime_ns;
            self.apply(number, &inode, &backing).await?;
            local.applied = Some(inode.version);
        }
        local.publishes = !inode.is_published;
        if local != self.local(number) {
            self.change(local).await?;
        }
        Ok(bytes)
    }
}
