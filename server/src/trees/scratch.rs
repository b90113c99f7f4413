//! Starts, changes and lists scratch directories.

use bb_cluster::{Shares, Tree};
use bb_context::authorize::is_in_admin_group;
use bb_health::text::bytes;
use bb_proto::Failure;
use bb_proto::meta::Credentials;
use bb_proto::scratch::{BYTES_MIN, Scratch, ScratchStart};
use bb_proto::tree::{TreeInfo, TreeMode};
use bb_residency::room_of;
use bb_transport::Peer;

use super::TreeRegistry;

/// The most scratch directories in one reply.
const PAGE_TREES: usize = 512;

impl TreeRegistry {
    pub(super) async fn start_scratch(
        &self,
        caller: &Credentials,
        start: &ScratchStart,
        cause: &str,
    ) -> Result<Tree, Failure> {
        let settings = start.settings;
        if settings.size_bytes < BYTES_MIN {
            let why = format!("the size must be at least {}", bytes(BYTES_MIN));
            return Err(Failure::errno(libc::EINVAL, why));
        }
        if settings.idle_seconds.is_some_and(|seconds| seconds == 0 || !settings.evicts) {
            return Err(Failure::errno(libc::EINVAL, "the time for eviction is invalid"));
        }
        let mut new = self.new_tree(caller, &start.path, TreeMode::WriteBack).await?;
        if new.path == b"/" {
            let why =
                "the whole file system cannot be a scratch directory; choose a directory in it";
            return Err(Failure::errno(libc::EINVAL, why));
        }
        new.write_back.get_or_insert_default().scratch = Some(settings);
        // A change by root still counts against the limit of the first user.
        if let Some(old) = self.ctx.shared.annex().tree_with_root(new.root()) {
            if old.scratch().is_some() && caller.uid != 0 && caller.uid != old.uid {
                let why =
                    format!("it counts against the limit of user {}, who must change it", old.uid);
                return Err(Failure::errno(libc::EPERM, why));
            }
            new.uid = old.uid;
        }
        self.start(new, cause).await
    }

    /// Checks that the size fits. Returns the limits for [`bb_cluster::Admission::space`].
    pub(super) async fn space_for_scratch(
        &self,
        new: &Tree,
        settings: Scratch,
    ) -> Result<Shares, Failure> {
        let id = self.ctx.shared.annex().tree_with_root(new.root()).map(|old| old.id);
        let old = id.and_then(|id| self.write_back.tree(id));
        let old_bytes = old.as_ref().and_then(|old| old.scratch()).map_or(0, |old| old.size_bytes);
        if let Some(old) = old.filter(|_| settings.size_bytes < old_bytes) {
            let used_bytes = self.write_back.view(old).used_bytes().await?;
            if used_bytes > settings.size_bytes {
                let why = format!("its files have {}; remove some first", bytes(used_bytes));
                return Err(Failure::errno(libc::EINVAL, why));
            }
        }
        let room = room_of(&self.ctx, new.uid).await?.without(old_bytes);
        if settings.size_bytes > old_bytes {
            room.check(settings.size_bytes)?;
        }
        Ok(room.limits.minus(room.pinned))
    }

    pub(super) async fn list_scratch(
        &self,
        after: u64,
        caller: &Credentials,
        peer: &Peer,
    ) -> Result<Vec<TreeInfo>, Failure> {
        let is_admin = caller.uid == 0 || is_in_admin_group(&self.ctx.shared, peer).await?;
        let annex = self.ctx.shared.annex();
        let is_listed =
            |tree: &&Tree| tree.scratch().is_some() && (is_admin || tree.uid == caller.uid);
        Ok(annex.trees_after(after).filter(is_listed).take(PAGE_TREES).map(Tree::info).collect())
    }
}
