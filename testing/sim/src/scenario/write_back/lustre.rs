//! Directed tests of what write-back trees do for a parallel file system: staged subtrees, and
//! attributes that it refuses.

use std::time::Duration;

use bb_client::Place;
use futures_util::future::select;

use super::{Outcome, STAGING, Test, ensure, errno};
use crate::bfs::Personality;

const FILES: [&str; 4] = ["d/a", "d/e/b", "d/e/f/c", "d/z"];

impl Test<'_> {
    async fn put_subtree(&self) -> Outcome {
        for directory in ["d", "d/e", "d/e/f"] {
            self.mkdir(directory).await?;
        }
        for name in FILES {
            self.put(name, name.as_bytes()).await?;
        }
        Ok(())
    }

    /// The paths on the backing file system that start with this one in the tree.
    fn backing_paths(&self, prefix: &str) -> Vec<String> {
        let paths = self.ctx.world.bfs.listing().into_iter().map(|file| file.path);
        paths.filter(|path| path.starts_with(&self.path(prefix))).collect()
    }

    /// Starts a sync, and returns as soon as a condition holds.
    async fn publish_until(&self, condition: impl Fn() -> bool) {
        let watch = async {
            while !condition() {
                self.ctx.rt().sleep(Duration::from_millis(1)).await;
            }
        };
        select(Box::pin(self.publish()), Box::pin(watch)).await;
    }

    pub(super) async fn new_subtree_appears_at_once(&self) -> Outcome {
        self.put_subtree().await?;
        let epoch = self.ctx.world.map().map(|map| map.epoch);
        self.publish_until(|| !self.backing_paths("d").is_empty()).await;
        let is_whole = self.backing_paths("d").len() == 3 + FILES.len();
        self.sync().await?;
        // A change of the cluster makes the pass give the subtree up.
        ensure(
            is_whole || self.ctx.world.map().map(|map| map.epoch) != epoch,
            "the names appear one by one",
        )?;
        self.expect_files(&FILES.map(|name| (name, name))).await
    }

    pub(super) async fn interrupted_subtree_shows_no_old_name(&self) -> Outcome {
        let world = &self.ctx.world;
        self.put_subtree().await?;
        let last = if world.one_in(2) { "/e/b" } else { "/f/c" };
        self.publish_until(|| self.backing_paths(STAGING).iter().any(|path| path.ends_with(last)))
            .await;
        world.sleep_up_to(Duration::from_millis(100)).await;
        match world.draw(3) {
            0 => self.cut_power().await?,
            1 => world.machines.iter().for_each(|machine| machine.kill()),
            _ => {}
        }
        self.client().unlink(self.path("d/a").as_bytes()).await?;
        self.rename("d/e/f", "f", 0).await?;
        self.rename("d/e/b", "d/b", 0).await?;
        self.client().rmdir(self.path("d/e").as_bytes()).await?;
        self.sync().await?;
        self.expect_files(&[("d/b", "d/e/b"), ("d/z", "d/z"), ("f/c", "d/e/f/c")]).await?;
        self.client().end_tree(self.root.as_bytes()).await?;
        ensure(self.backing_paths(STAGING).is_empty(), "the staging directory has stayed")
    }

    pub(super) async fn refused_xattr_loses_no_file(&self) -> Outcome {
        let bfs = &self.ctx.world.bfs;
        let personality = bfs.personality();
        let path = self.path("f");
        let set = async |lacks_user_xattrs| {
            bfs.set_personality(Personality { lacks_user_xattrs, ..personality });
            self.client().set_xattr(Place::Path(path.as_bytes()), b"user.a", b"1", 0).await
        };
        self.put("f", b"data").await?;
        set(false).await?;
        ensure(errno(set(true).await) == libc::EOPNOTSUPP, "the tree accepts the attribute")?;
        ensure(
            self.sync().await.is_err_and(|why| why.contains("user.a")),
            "the sync hides its loss",
        )?;
        self.client().abandon_tree(self.root.as_bytes()).await?;
        bfs.set_personality(personality);
        self.expect_files(&[("f", "data")]).await
    }
}
