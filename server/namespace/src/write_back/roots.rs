//! A tree is its root directory, and its registered path only a shortcut. This module checks that
//! shortcut, and creates the directories that take the place of lost ones.

use super::moves::with_suffix;
use super::permissions::Rules;
use super::routing::Place;
use super::staging::LOOKUP_ATTEMPTS;
use super::view::View;
use super::{TreeRef, WriteBack, busy};
use bb_bfs::anchor::anchored;
use bb_bfs::{BfsError, confirmed};
use bb_files::context::to_failure;
use bb_mutants::Mutant;
use bb_partition::names::records::ROOT;
use bb_proto::Failure;
use bb_proto::meta::{BfsHandle, Credentials};
use std::time::Duration;

/// How long a caller's lookup of a root is trusted.
const ADMISSION_TIME: Duration = Duration::from_secs(1);
/// The most names that are tried for a private directory.
const NAMES_MAX: u32 = 100;

/// A caller's way to one revision of a tree.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Admission {
    revision: u64,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl WriteBack {
    /// Whether the registered path has led the caller to the root within the last second.
    pub(super) async fn reaches_root(
        &self,
        tree: &TreeRef,
        caller: &Credentials,
    ) -> Result<bool, Failure> {
        let key = Admission {
            revision: tree.revision(),
            uid: caller.uid,
            gid: caller.gid,
            groups: caller.groups.clone(),
        };
        let now = self.ctx.rt.now();
        if self.admitted.get(&key).is_some_and(|until| now < until) {
            return Ok(true);
        }
        let is_there = match Box::pin(self.look_up_root(tree, caller)).await {
            // Root may enter any tree, so it can work during an outage of the BFS.
            Err(failure) if caller.uid == 0 && failure.kind() == bb_proto::Code::BfsUnavailable => {
                return Ok(true);
            }
            result => result?,
        };
        if is_there {
            self.admitted.set(key, now + ADMISSION_TIME);
        }
        Ok(is_there)
    }

    async fn look_up_root(&self, tree: &TreeRef, caller: &Credentials) -> Result<bool, Failure> {
        if tree.is_whole_namespace() || Mutant::TrustRootPath.is_active() {
            return Ok(true);
        }
        let bfs = &*self.ctx.bfs;
        for _ in 0..LOOKUP_ATTEMPTS {
            match confirmed(bfs, bfs.lookup(caller, &tree.path, true).await).await {
                Ok(found) if found.bfs_handle == tree.details().root => {
                    self.rerouted.remove(&tree.revision());
                    return Ok(true);
                }
                Err(BfsError::Errno(libc::ENOENT)) => {}
                Ok(_) | Err(BfsError::Errno(libc::ENOTDIR | libc::ELOOP | libc::EXDEV)) => break,
                Err(error) => return Err(to_failure(&error)),
            }
        }
        Ok(false)
    }
}

impl Place {
    /// Precedes the removal or the overwriting of a file. If it `is_published` and the root has just
    /// been moved, a cached route may have led here, so the caller must resolve its path again.
    pub(super) async fn confirm_route(&self, is_published: bool) -> Result<(), Failure> {
        let View { trees, tree, .. } = &self.view;
        // While the BFS fails, no user moves the root.
        if !is_published
            || Box::pin(trees.look_up_root(tree, &Credentials::default())).await.unwrap_or(true)
            || trees.rerouted.get(&tree.revision()).is_some()
        {
            return Ok(());
        }
        Box::pin(self.view.reroute()).await?;
        let why = "the root of the write-back tree was moved directly";
        Err(if self.is_anchored { Failure::errno(libc::ESTALE, why) } else { busy(why) })
    }
}

impl View {
    /// After a move of the root, waits until no server or client enters the tree by its old path.
    pub async fn reroute(&self) -> Result<(), Failure> {
        self.trees.ctx.rt.sleep(ADMISSION_TIME).await;
        self.trees.ctx.recall_tree(self.tree.id).await?;
        self.trees.rerouted.set(self.tree.revision(), ());
        Ok(())
    }

    /// Finds or creates a directory that only the user of `owner` can enter. If another file has the
    /// name, this appends a number. Returns the name and the directory.
    pub(super) async fn private_directory(
        &self,
        parent: &BfsHandle,
        stem: &[u8],
        owner: Rules,
    ) -> Result<(Vec<u8>, BfsHandle), Failure> {
        let bfs = &*self.trees.ctx.bfs;
        let server = &Credentials::default();
        let numbered = (1..NAMES_MAX).map(|number| with_suffix(stem, &format!("-{number}")));
        for name in [stem.to_vec()].into_iter().chain(numbered) {
            let found = self.own_directory(parent, &name, 0o700).await?;
            let path = &anchored(&found.bfs_handle, b"");
            if found.attributes.mode & (libc::S_IFMT | 0o077) != libc::S_IFDIR {
                continue;
            }
            if found.attributes.uid != owner.uid {
                // A user could have put a private directory of root under this name.
                if found.attributes.uid != bfs.server_uid()
                    || !self.on_bfs(|| bfs.readdir(server, path, b"", 1)).await?.entries.is_empty()
                {
                    continue;
                }
                self.on_bfs(|| bfs.chown(server, path, Some(owner.uid), Some(owner.gid))).await?;
            }
            self.flush(parent).await?;
            return Ok((name, found.bfs_handle));
        }
        Err(Failure::errno(libc::EEXIST, "other files have all the names for a private directory"))
    }

    /// Creates a new root below `parent`, and returns its relative path. A private directory takes
    /// the place of the ancestors that may have protected the old root.
    pub async fn create_substitute(&self, parent: &BfsHandle) -> Result<Vec<u8>, Failure> {
        let rules = match self.nodes([ROOT]).await?.get(&ROOT) {
            Some(root) => Rules::from(&root.inode),
            None => Rules { mode: 0o700, uid: self.tree.uid, gid: 0 },
        };
        let stem = format!("recovered-tree-{}", self.tree.revision());
        let (outer, cover) = self.private_directory(parent, stem.as_bytes(), rules).await?;
        let old_name = self.tree.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        // Another server may be creating the same substitute.
        if self
            .find(&anchored(&cover, old_name))
            .await?
            .is_some_and(|found| Rules::from(&found.attributes) == rules)
        {
            return Ok([&outer, old_name].join(&b'/'));
        }
        let (inner, root) = self.private_directory(&cover, old_name, rules).await?;
        self.on_bfs(|| {
            self.trees.ctx.bfs.chmod(
                &Credentials::default(),
                &anchored(&root, b""),
                rules.mode & 0o7777,
            )
        })
        .await?;
        // A site's purge of empty directories may remove it again. It then gets another substitute.
        self.flush(&root).await?;
        Ok([outer, inner].join(&b'/'))
    }
}
