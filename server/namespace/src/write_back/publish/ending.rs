//! The start and the end of a write-back tree. `bb_server::trees` takes it through its states.

use std::time::Duration;

use bb_bfs::anchor::anchored;
use bb_bfs::{Bfs, STAGING_DIRECTORY, XattrCall, acl, confirmed};
use bb_files::context::to_failure;
use bb_files::needs_barrier;
use bb_partition::names::mutation::Action;
use bb_partition::names::records::{Backing, Inode, ROOT, Rare, Xattr};
use bb_proto::meta::{Attributes, BfsHandle, Credentials};
use bb_proto::qos::Payer;
use bb_proto::{Code, Failure, PartitionId};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::pass::Pass;
use super::phases::Agenda;
use super::round::Round;
use crate::write_back::messages::{Call, Check, Job, Scope};
use crate::write_back::moves::with_suffix;
use crate::write_back::permissions::Rules;
use crate::write_back::scans::IN_FLIGHT;
use crate::write_back::staging::staged_inode;
use crate::write_back::subtrees::is_subtree;
use crate::write_back::transaction::Plan;
use crate::write_back::view::View;
use crate::write_back::{WriteBack, busy};

/// A close does not wait for the server, so an open may outlast its program by a moment.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
const LOST_AND_FOUND: &str = "lost+found";

async fn xattr(bfs: &dyn Bfs, directory: &BfsHandle, call: XattrCall) -> Result<Vec<u8>, Failure> {
    let result = bfs.xattr(&Credentials::default(), &anchored(directory, b""), true, call).await;
    match confirmed(bfs, result).await.map_err(|error| to_failure(&error)) {
        Err(failure) if matches!(failure.errno, libc::EOPNOTSUPP | libc::ENODATA) => Ok(Vec::new()),
        result => result,
    }
}

impl WriteBack {
    /// Checks that a directory can be the root of a write-back tree.
    pub async fn check_root(&self, root: &BfsHandle, is_whole: bool) -> Result<(), Failure> {
        let bfs = &*self.ctx.bfs;
        let page = bfs.readdir(&Credentials::default(), &anchored(root, b""), b"", 2).await;
        let page = confirmed(bfs, page).await.map_err(|error| to_failure(&error))?;
        if page.entries.iter().any(|entry| entry.name != STAGING_DIRECTORY) {
            let why = "the directory must be empty; copy the files in afterwards";
            return Err(Failure::errno(libc::ENOTEMPTY, why));
        }
        if is_whole { Ok(()) } else { check_without_acl(bfs, root).await }
    }
}

/// A tree checks only modes, so the grants and denials of an ACL would stop applying.
async fn check_without_acl(bfs: &dyn Bfs, root: &BfsHandle) -> Result<(), Failure> {
    let names = xattr(bfs, root, XattrCall::List).await?;
    let names = String::from_utf8_lossy(&names);
    let is_acl = |name: &&str| name.starts_with("system.") && name.contains("acl");
    let acls: Vec<&str> = names.split('\0').filter(is_acl).collect();
    let nfs4 = xattr(bfs, root, XattrCall::Get { name: acl::NFS4_ACL.into() }).await?;
    let has_other = if nfs4.is_empty() { !acls.is_empty() } else { !acl::is_trivial(&nfs4) };
    let remedy = if acls.iter().any(|name| name.starts_with("system.posix_acl_")) {
        "remove them with `setfacl -b`"
    } else if has_other {
        "remove the named and inheritable entries on the backing file system"
    } else {
        return Ok(());
    };
    let why = format!("the directory must have no access control lists; {remedy}");
    Err(Failure::errno(libc::EOPNOTSUPP, why))
}

impl View {
    /// Gives the root an inode with its attributes on the BFS, unless it has one.
    pub async fn create_root(&self) -> Result<(), Failure> {
        let (bfs, root) = (&*self.trees.ctx.bfs, &self.tree.details().root);
        self.retry(async || {
            if !self.nodes([ROOT]).await?.is_empty() {
                return Ok(Some(()));
            }
            let (found, mut xattrs) = (self.on_bfs(|| bfs.stat(root)).await?, Vec::new());
            let names = xattr(bfs, root, XattrCall::List).await?;
            for name in names.split(|byte| *byte == 0).filter(|name| name.starts_with(b"user.")) {
                let value = xattr(bfs, root, XattrCall::Get { name: name.to_vec() }).await?;
                xattrs.push(Xattr { name: name.to_vec(), value });
            }
            xattrs.sort_by(|a, b| a.name.cmp(&b.name));
            // The buffer's files would be stranded if a power cut undid the mkdir of the root.
            if needs_barrier(bfs) {
                self.on_bfs(|| bfs.commit_metadata()).await?;
            }
            self.flush(root).await?;
            for (path, _) in self.tree.chain() {
                self.on_bfs(|| bfs.fsync_removals(Some(path))).await?;
            }
            let rare = Rare { number: found.inode, xattrs, ..Rare::default() };
            let mut backing = Backing {
                handle: root.clone(),
                permissions: Some(Rules::from(&found).into()),
                ..Default::default()
            };
            backing.edit_rare(|own| own.xattr_names = rare.xattr_names());
            let inode = Inode {
                mode: found.mode,
                uid: found.uid,
                gid: found.gid,
                links: 1,
                atime_ns: found.atime_ns,
                mtime_ns: found.mtime_ns,
                ctime_ns: found.ctime_ns,
                version: 1,
                applied: 1,
                is_published: true,
                backing: Some(Box::new(backing)),
                rare: Some(Box::new(rare)),
                ..Inode::default()
            };
            let mut plan = Plan::default();
            plan.add(self.home(ROOT), ROOT, Action::Create(Box::new(inode)));
            Ok(self.commit_own(plan).await?.then_some(()))
        })
        .await
    }

    /// Fails with `EBUSY` if a file of the tree is open.
    pub async fn check_closed(&self) -> Result<(), Failure> {
        let ctx = &self.trees.ctx;
        let deadline = ctx.rt.now() + CLOSE_WAIT;
        let check = async |partition| loop {
            match self.call(PartitionId(partition), Call::CheckClosed(())).await {
                Err(failure) if failure.errno == libc::EBUSY && ctx.rt.now() < deadline => {
                    ctx.rt.sleep(CLOSE_WAIT / 20).await;
                }
                result => return result.map(drop),
            }
        };
        let checks = stream::iter(0..ctx.shared.map().partition_count()).map(check);
        checks.buffer_unordered(IN_FLIGHT).try_collect().await
    }

    /// Publishes a tree that is ending. Returns the reason why it must stay, if there is one.
    ///
    /// # Errors
    /// The attempt must be repeated.
    pub async fn publish_all(&self) -> Result<Option<Failure>, Failure> {
        let details = self.tree.details();
        if details.scratch.is_some() {
            return Ok(None);
        }
        let published = async {
            if !details.is_forced {
                self.check_closed().await?;
            }
            let payer = Some(Payer { uid: self.tree.uid, ..Payer::default() });
            let job = Job { id: details.ending, payer, ..self.job(Scope::End, ROOT) };
            let state = self.publish(job).await?;
            // All users can read a tree's failure, so this names no path.
            state.failures.into_iter().next().map_or(Ok(()), |first| {
                let why = match state.failed {
                    _ if first.failure.errno == libc::EEXIST => {
                        "a name had a conflict, and both versions are kept; repeat the command"
                            .to_owned()
                    }
                    1 => "1 name cannot be published; `bbctl sync -r` shows it".to_owned(),
                    all => format!("{all} names cannot be published; `bbctl sync -r` shows them"),
                };
                Err(if is_transient(&first.failure) {
                    first.failure
                } else {
                    Failure::errno(libc::EIO, why)
                })
            })
        };
        match published.await {
            // Even a forced end discards nothing because of an outage.
            Err(failure) if details.is_forced && is_transient(&failure) => Err(failure),
            result => Ok(result.err().filter(|_| !details.is_forced)),
        }
    }

    /// Removes the staging directory of a sealed tree.
    pub async fn clean_up(&self) -> Result<(), Failure> {
        if self.tree.scratch().is_some() {
            return Ok(());
        }
        let state = self.publish(self.job(Scope::CleanUp, ROOT)).await?;
        // Any other failure has been logged, and leaves the directory behind.
        match state.failures.iter().any(|it| is_transient(&it.failure)) {
            true => Err(busy("the staging directory cannot be removed yet")),
            false => Ok(()),
        }
    }
}

fn is_transient(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::Busy | Code::Fenced | Code::BfsUnavailable)
}

impl Pass<'_> {
    /// Calls `visit` with the path and the name of each entry of a directory.
    async fn each_entry(
        &self,
        directory: &BfsHandle,
        visit: impl AsyncFn(Vec<u8>, Vec<u8>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (bfs, path, mut after) =
            (&*self.view.trees.ctx.bfs, anchored(directory, b""), Vec::new());
        loop {
            let page = self
                .view
                .on_bfs(|| bfs.readdir(&Credentials::default(), &path, &after, 10_000))
                .await?;
            let Some(last) = page.entries.last() else { return Ok(()) };
            after.clone_from(&last.name);
            for entry in page.entries {
                visit(anchored(directory, &entry.name), entry.name).await?;
            }
        }
    }

    pub async fn remove_staging(&self) -> Result<(), Failure> {
        let (view, root) = (&self.view, &self.view.tree.details().root);
        let path = anchored(root, STAGING_DIRECTORY);
        let Some(top) = view.staging_top().await? else { return Ok(()) };
        let empty = async |path: Vec<u8>, _| {
            let Some(found) = view.find(&path).await? else { return Ok(()) };
            self.each_entry(&found.bfs_handle, async |path, name| self.clear(&path, &name).await)
                .await?;
            view.remove(&path, true).await
        };
        self.each_entry(&top, empty).await?;
        view.remove(&path, true).await?;
        Round::new(self, Agenda::default()).complete(vec![ROOT], Check::Never).await
    }

    /// Removes a file from the staging directory. One that may be wanted goes to `lost+found`.
    async fn clear(&self, path: &[u8], name: &[u8]) -> Result<(), Failure> {
        let view = &self.view;
        let Some(found) = view.find(path).await? else { return Ok(()) };
        if is_subtree(name) {
            return Box::pin(self.clear_subtree(path, found.bfs_handle)).await;
        }
        let number = staged_inode(name).unwrap_or(ROOT);
        let node = view.nodes([number]).await?.remove(&number);
        let is_wanted = number == ROOT
            || node.map_or(view.may_have_lost(view.home(number)), |node| {
                node.inode.links > 0 && node.backing() == Some(&found.bfs_handle)
            });
        let is_directory = found.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        if !is_wanted || !is_directory && found.attributes.links > 1 {
            match view.remove(path, is_directory).await {
                Err(failure) if failure.errno == libc::ENOTEMPTY => {}
                result => return result,
            }
        }
        self.rescue(path, name, &found.attributes).await
    }

    /// Removes a subtree that was given up. Only a forced end can leave wanted files in it.
    async fn clear_subtree(&self, path: &[u8], top: BfsHandle) -> Result<(), Failure> {
        let view = &self.view;
        for member in view.members(top).await?.iter().rev() {
            let Some(found) = view.find(&member.path).await? else { continue };
            if view.tree.details().is_forced && !member.is_directory && found.attributes.links == 1
            {
                let name = member.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
                let name = with_suffix(name, &format!(".{}", found.attributes.inode));
                self.rescue(&member.path, &name, &found.attributes).await?;
            } else {
                view.remove(&member.path, member.is_directory).await?;
            }
        }
        view.remove(path, true).await
    }

    /// Moves a staged file to `lost+found`.
    async fn rescue(&self, path: &[u8], name: &[u8], file: &Attributes) -> Result<(), Failure> {
        let view = &self.view;
        let target = self.lost_and_found(file).await?;
        tracing::warn!(tree = view.tree.label(), "a file without a name goes to lost+found");
        match view.rename(path, &anchored(&target, name), false).await {
            Err(failure) if failure.errno == libc::EEXIST => {
                view.set_aside(path, &target, name).await.map(drop)?;
            }
            result => result?,
        }
        view.flush(&target).await
    }

    /// Finds or creates a directory that only the owner of a file can enter.
    async fn lost_and_found(&self, file: &Attributes) -> Result<BfsHandle, Failure> {
        let view = &self.view;
        let root = &view.tree.details().root;
        let owns_root = view.on_bfs(|| view.trees.ctx.bfs.stat(root)).await?.uid == file.uid;
        let name = if owns_root {
            LOST_AND_FOUND.to_owned()
        } else {
            format!("{LOST_AND_FOUND}.{}", file.uid)
        };
        Ok(view.private_directory(root, name.as_bytes(), Rules::from(file)).await?.1)
    }
}
