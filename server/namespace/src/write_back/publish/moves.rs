//! The changes of names on the BFS. Each starts at a directory's handle and follows no link. None
//! replaces or removes a file without a check of its identity.

use bb_bfs::NewEntry;
use bb_bfs::anchor::{anchored, split};
use bb_files::stamp::{UNKNOWN_NS, stamp_of};
use bb_mutants::Mutant;
use bb_partition::names::records::{Backing, ROOT};
use bb_proto::meta::{BfsHandle, Credentials};
use bb_proto::write_back::NAME_BYTES_MAX;
use bb_proto::{Code, Failure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use libc::{EEXIST, ENOENT, ENOTEMPTY};

use super::pass::{IN_FLIGHT, Pass};
use crate::write_back::deleted_directly;
use crate::write_back::errno;
use crate::write_back::messages::{Call, Name, Node, Numbers};
use crate::write_back::view::View;

/// The most numbers that are tried for the name of a conflict.
const CONFLICTS_MAX: u32 = 1_000;

/// How often a pass puts off a directory that has not left its old name.
const WAITS_MAX: u32 = 8;

/// The result of placing a file.
pub enum Placed {
    Done,
    /// The directory must first leave its old name.
    Later,
}

fn backing_of(node: &Node) -> Result<&Backing, Failure> {
    node.inode.backing.as_deref().ok_or_else(|| errno(libc::EIO))
}

fn is_gone(failure: &Failure) -> bool {
    failure.errno == ENOENT || failure.kind() == Code::StaleFile
}

impl View {
    /// Removes a name. A missing one is no failure.
    pub(in crate::write_back) async fn remove(
        &self,
        path: &[u8],
        is_directory: bool,
    ) -> Result<(), Failure> {
        let (bfs, server) = (&*self.trees.ctx.bfs, &Credentials::default());
        let remove = async || match is_directory {
            true => bfs.rmdir(server, path).await,
            false => bfs.unlink(server, path).await.map(drop),
        };
        match self.despite_modes([path], || self.on_bfs(remove)).await {
            Err(failure) if is_gone(&failure) => Ok(()),
            Err(failure) if failure.errno == EEXIST => Err(errno(ENOTEMPTY)),
            result => result,
        }
    }

    /// Runs a change of names. A server without privileges first needs the right to write their
    /// directories, whose modes the pass sets again afterwards.
    async fn despite_modes<const N: usize, F: Future<Output = Result<(), Failure>>>(
        &self,
        paths: [&[u8]; N],
        call: impl Fn() -> F,
    ) -> Result<(), Failure> {
        let (bfs, server) = (&*self.trees.ctx.bfs, &Credentials::default());
        match call().await {
            Err(failure) if failure.errno == libc::EACCES && bfs.is_single_user() => {}
            result => return result,
        }
        let parents = paths.iter().filter_map(|path| Some(anchored(&split(path).ok()??.0, b"")));
        for path in parents.chain(paths.iter().map(|path| path.to_vec())) {
            let mode = self.find(&path).await?.map_or(0, |found| found.attributes.mode);
            if mode & libc::S_IFMT == libc::S_IFDIR && mode & libc::S_IRWXU != libc::S_IRWXU {
                self.on_bfs(|| bfs.chmod(server, &path, mode & 0o7777 | libc::S_IRWXU)).await?;
            }
        }
        call().await
    }

    /// Renames. Without `replaces`, this fails with `EEXIST` if the target exists.
    pub(super) async fn rename(
        &self,
        from: &[u8],
        to: &[u8],
        replaces: bool,
    ) -> Result<(), Failure> {
        let (bfs, server) = (&*self.trees.ctx.bfs, &Credentials::default());
        let rename = |flags| {
            let call = move || {
                self.on_bfs(
                    move || async move { bfs.rename(server, from, to, flags).await.map(drop) },
                )
            };
            self.despite_modes([from, to], call)
        };
        if !replaces {
            match rename(libc::RENAME_NOREPLACE).await {
                // The BFS may not know the flag.
                Err(failure) if failure.errno == libc::EINVAL => {}
                result => return result,
            }
            if self.find(to).await?.is_some() {
                return Err(errno(EEXIST));
            }
        }
        rename(0).await
    }

    /// Moves a file to a free name `NAME.conflict-N` in `directory`, and returns that name.
    pub(super) async fn set_aside(
        &self,
        from: &[u8],
        directory: &BfsHandle,
        name: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        for number in 1..=CONFLICTS_MAX {
            let suffix = format!(".conflict-{number}");
            let stem = &name[..name.len().min(NAME_BYTES_MAX - suffix.len())];
            let new = [stem, suffix.as_bytes()].concat();
            match self.rename(from, &anchored(directory, &new), false).await {
                Err(failure) if failure.errno == EEXIST => {}
                result => return result.map(|()| new),
            }
        }
        Err(Failure::errno(EEXIST, "the name has too many conflicts on the backing file system"))
    }

    /// Whether the name has this file.
    async fn has(&self, path: &[u8], file: &BfsHandle) -> Result<bool, Failure> {
        Ok(self.find(path).await?.is_some_and(|found| found.bfs_handle == *file))
    }
}

impl Pass<'_> {
    /// Takes `old` from a name. Returns true if it stays there until `new` replaces it atomically.
    pub async fn withdraw(
        &self,
        key: &Name,
        directory: &BfsHandle,
        old: &Node,
        new: Option<&Node>,
    ) -> Result<bool, Failure> {
        let (view, backing, path) = (&self.view, backing_of(old)?, anchored(directory, &key.name));
        let is_deleted =
            old.inode.is_dropped || Mutant::SkipWithdrawal.is_active() && new.is_some();
        if is_deleted && old.inode.is_directory() {
            match view.remove(&path, true).await {
                // Its own names may be in a later batch.
                Err(failure) if failure.errno == ENOTEMPTY => {}
                result => return result.map(|()| false),
            }
        } else if is_deleted {
            if self.is_changed_directly(&path, backing).await? {
                let aside = view.set_aside(&path, directory, &key.name).await?;
                self.conflict(key, old, "the removed file was changed directly", &aside).await;
            } else if new.is_some_and(|new| !new.inode.is_directory()) {
                return Ok(true);
            } else {
                view.remove(&path, false).await?;
            }
            return Ok(false);
        }
        let staged = view.staged_path(old.number, backing.nonce).await?;
        match view.rename(&path, &staged, false).await {
            // Another name of the file has gone there first.
            Err(failure)
                if failure.errno == EEXIST && view.has(&staged, &backing.handle).await? =>
            {
                view.remove(&path, false).await?;
            }
            result => result.inspect_err(|_| view.forget_staging(old.number))?,
        }
        if old.inode.links > 0 {
            self.withdrawn.borrow_mut().insert(old.number);
            self.is_unfinished.set(self.is_unfinished.get() || !self.needs_outdated.replace(true));
        }
        Ok(false)
    }

    async fn is_changed_directly(&self, path: &[u8], backing: &Backing) -> Result<bool, Failure> {
        let found = self.view.find(path).await?.map(|found| found.attributes);
        let regular = found.filter(|found| found.mode & libc::S_IFMT == libc::S_IFREG);
        Ok(backing.stamp.mtime_ns != UNKNOWN_NS
            && regular.is_some_and(|it| stamp_of(&it) != backing.stamp))
    }

    /// Gives `new` a name. With `replaces`, that name has a deleted file of the tree.
    pub async fn place(
        &self,
        key: &Name,
        directory: &BfsHandle,
        new: &Node,
        replaces: bool,
    ) -> Result<Placed, Failure> {
        let (view, backing, path) = (&self.view, backing_of(new)?, anchored(directory, &key.name));
        let staged = view.staged_path(new.number, backing.nonce).await?;
        if !view.has(&staged, &backing.handle).await? {
            let (bfs, server) = (&*view.trees.ctx.bfs, &Credentials::default());
            let found = view.on_bfs(|| bfs.stat(&backing.handle)).await;
            let found = found.map_err(|it| if is_gone(&it) { deleted_directly() } else { it })?;
            // A renamed file moves from its old name, so the BFS needs no hard links for that.
            let waits = new.inode.is_directory() || found.links >= new.inode.links;
            if waits && (!self.has_seen_outdated.get() || new.inode.is_directory()) {
                return self.wait_for_withdrawal(new);
            }
            let link =
                || bfs.make(server, &staged, NewEntry::HardLink { file: backing.handle.clone() });
            view.on_bfs(link).await.inspect_err(|_| view.forget_staging(new.number))?;
        }
        let mut placed = view.rename(&staged, &path, replaces).await;
        if placed.as_ref().is_err_and(|failure| failure.errno == EEXIST) {
            if view.has(&path, &backing.handle).await? {
                return view.remove(&staged, false).await.map(|()| Placed::Done);
            }
            let aside = view.set_aside(&path, directory, &key.name).await?;
            self.conflict(key, new, "another file had this name", &aside).await;
            placed = view.rename(&staged, &path, false).await;
        }
        match placed {
            // The new parent is still below this directory on the BFS.
            Err(failure) if failure.errno == libc::EINVAL && new.inode.is_directory() => {
                Ok(Placed::Later)
            }
            Err(failure) if is_gone(&failure) => Err(deleted_directly()),
            Err(failure) => Err(failure),
            Ok(()) => {
                self.withdrawn.borrow_mut().remove(&new.number);
                Ok(Placed::Done)
            }
        }
    }

    /// A directory that is under none of its names even then was moved directly.
    fn wait_for_withdrawal(&self, new: &Node) -> Result<Placed, Failure> {
        let mut waits = self.waits.borrow_mut();
        let count = waits.entry(new.number).or_default();
        *count += 1;
        if *count <= WAITS_MAX {
            return Ok(Placed::Later);
        }
        Err(Failure::errno(
            libc::EIO,
            "the directory was moved directly on the backing file system",
        ))
    }

    /// Removes the staged links of files that have their other names on the BFS.
    pub async fn tidy_staging(&self) -> Result<(), Failure> {
        let view = &self.view;
        for node in view.nodes(self.withdrawn.take()).await?.values() {
            let Some(backing) = node.inode.backing.as_ref().filter(|_| !node.inode.is_directory())
            else {
                continue;
            };
            let staged = view.staged_path(node.number, backing.nonce).await?;
            let links = view.find(&staged).await?.map_or(0, |found| found.attributes.links);
            if links > node.inode.links.max(1) {
                view.remove(&staged, false).await?;
            }
        }
        Ok(())
    }

    /// Removes the backing files and the inodes of deleted files that have left all their names.
    pub async fn remove_dropped(&self, inodes: Vec<u64>) -> Result<(), Failure> {
        let view = &self.view;
        let remove = async |node: &Node| {
            let staged = view.staged_path(node.number, backing_of(node)?.nonce).await?;
            match view.remove(&staged, node.inode.is_directory()).await {
                Err(failure) if failure.errno == ENOTEMPTY => self.rescue(&staged, node).await,
                result => result,
            }
        };
        for some in inodes.chunks(1_000) {
            let nodes = view.nodes(some.iter().copied()).await?;
            let removals = stream::iter(nodes.values()).map(remove);
            removals.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
            let forget = |(host, inodes)| view.call(host, Call::Remove(Numbers { inodes }));
            try_join_all(view.by_host(nodes.into_keys()).into_iter().map(forget)).await?;
        }
        Ok(())
    }

    /// Moves a removed directory that has foreign files to the root.
    async fn rescue(&self, staged: &[u8], node: &Node) -> Result<(), Failure> {
        if Mutant::HideForeignFiles.is_active() {
            return Ok(());
        }
        let root = &self.view.tree.details().root;
        let aside = self.view.set_aside(staged, root, &node.inode.name).await?;
        self.view.flush(root).await?;
        let key = Name { directory: ROOT, name: node.inode.name.clone() };
        self.conflict(&key, node, "a removed directory had other files", &aside).await;
        Ok(())
    }
}
