//! A *staged subtree* is a new directory that a pass builds in the staging directory, with its files
//! under their final names. One rename then publishes them all. See `publish::building`.
//!
//! Its backing files share one nonce, which also forms its name. If the pass gives it up, or is
//! interrupted, it is never published. Its files are then moved out one by one, like other staged
//! files, and its directories get new backing files.

use bb_bfs::anchor::anchored;
use bb_partition::names::records::Backing;
use bb_proto::Failure;
use bb_proto::meta::{BfsHandle, Credentials};

use super::messages::Node;
use super::moves::is_gone;
use super::staging::{CHECK_INTERVAL, staged_inode, staged_name};
use super::survey::Spot;
use super::view::View;

/// The most names that a pass builds at a time. A single change to a subtree makes it give that up.
pub const SUBTREE_NAMES_MAX: usize = 10_000;
/// Set in the nonce of a subtree, and in no other new nonce.
pub const SUBTREE_BIT: u32 = 1 << 31;

/// A name in a subtree on the BFS.
pub struct Member {
    /// The anchored path.
    pub path: Vec<u8>,
    /// The inode number on the BFS.
    number: u64,
    pub is_directory: bool,
}

/// True if this name in the staging directory is that of a subtree. A subtree is staged as if its
/// nonce were also its inode number.
pub fn is_subtree(name: &[u8]) -> bool {
    let nonce = staged_inode(name).and_then(|number| u32::try_from(number).ok());
    nonce.is_some_and(|nonce| name == staged_name(nonce.into(), nonce))
}

impl View {
    /// A random nonce for a single backing file.
    pub(super) fn new_nonce(&self) -> u32 {
        u32::try_from(self.trees.ctx.rt.random_u64() >> 32).unwrap_or_default() & !SUBTREE_BIT
    }

    /// The path and the handle of the subtree with this nonce, if it is still staged.
    pub(super) async fn find_subtree(
        &self,
        nonce: u32,
    ) -> Result<Option<(Vec<u8>, BfsHandle)>, Failure> {
        let now = self.trees.ctx.rt.now();
        let key = (self.tree.id, nonce);
        let is_absent = self.trees.absent_subtrees.get(&key).is_some_and(|until| now < until);
        if nonce & SUBTREE_BIT == 0 || is_absent {
            return Ok(None);
        }
        let found = self.find_staged_name(nonce.into(), nonce).await?;
        if found.is_none() {
            self.trees.absent_subtrees.set(key, now + CHECK_INTERVAL);
        }
        Ok(found.map(|(path, found)| (path, found.bfs_handle)))
    }

    /// Fails unless a subtree was in a closed staging directory within the last second.
    pub(super) async fn check_subtree(&self, nonce: u32) -> Result<(), Failure> {
        let _turn = self.trees.subtree_checks.lock(bb_proto::Fid(nonce.into())).await;
        let rt = &self.trees.ctx.rt;
        let key = (self.tree.id, nonce);
        if self.trees.present_subtrees.get(&key).is_none_or(|until| rt.now() >= until) {
            self.find_subtree(nonce).await?.ok_or_else(super::changed_meanwhile)?;
            self.trees.present_subtrees.set(key, rt.now() + CHECK_INTERVAL);
        }
        Ok(())
    }

    /// The nonce of the staged subtree that has the backing file of a directory.
    pub(super) async fn subtree_of(&self, node: &Node) -> Result<Option<u32>, Failure> {
        let Some(backing) = node.inode.backing.as_ref().filter(|_| node.inode.is_directory())
        else {
            return Ok(None);
        };
        Ok(self.find_subtree(backing.nonce).await?.map(|_| backing.nonce))
    }

    /// Looks for a backing file in the subtree in which it was created.
    pub(super) async fn find_in_subtree(&self, backing: &Backing) -> Result<Option<Spot>, Failure> {
        let Some((path, top)) = self.find_subtree(backing.nonce).await? else { return Ok(None) };
        if top == backing.handle {
            return self.spot_at(0, path, &top).await;
        }
        let Some(file) = self.backing_attributes(backing).await? else { return Ok(None) };
        if let Some(path) = self.trees.subtree_paths.get(&(backing.nonce, file.inode))
            && let Some(spot) = self.spot_at(0, path, &backing.handle).await?
        {
            return Ok(Some(spot));
        }
        let mut spot = None;
        for member in self.members(top).await? {
            if member.number == file.inode {
                spot = self.spot_at(0, member.path.clone(), &backing.handle).await?;
            }
            self.trees.subtree_paths.set((backing.nonce, member.number), member.path);
        }
        Ok(spot)
    }

    /// Lists a subtree, with each directory before its contents.
    pub(super) async fn members(&self, top: BfsHandle) -> Result<Vec<Member>, Failure> {
        let server = &Credentials::default();
        let mut members = Vec::new();
        let mut directories = vec![top];
        while let Some(directory) = directories.pop() {
            let path = anchored(&directory, b"");
            let list = || self.trees.ctx.bfs.readdir(server, &path, b"", SUBTREE_NAMES_MAX);
            let page = match self.on_bfs(list).await {
                // A site may purge empty directories.
                Err(failure) if is_gone(&failure) && self.find(&path).await?.is_none() => continue,
                Err(failure) if is_gone(&failure) => self.on_bfs(list).await?,
                page => page?,
            };
            for entry in page.entries {
                let path = anchored(&directory, &entry.name);
                let mut is_directory = false;
                if [libc::DT_DIR, libc::DT_UNKNOWN].map(u32::from).contains(&entry.kind)
                    && let Some(found) = self.find(&path).await?
                    && found.attributes.mode & libc::S_IFMT == libc::S_IFDIR
                {
                    is_directory = true;
                    directories.push(found.bfs_handle);
                }
                members.push(Member { path, number: entry.inode, is_directory });
            }
        }
        Ok(members)
    }

    /// Removes a subtree that was given up, if all its files have left it.
    pub(super) async fn prune_subtree(&self, nonce: u32) -> Result<(), Failure> {
        let Some((path, top)) = self.find_subtree(nonce).await? else { return Ok(()) };
        let members = self.members(top).await?;
        if members.iter().any(|member| !member.is_directory) {
            return Ok(());
        }
        for member in members.iter().rev() {
            self.remove(&member.path, true).await?;
        }
        self.remove(&path, true).await
    }
}
