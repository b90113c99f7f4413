//! The user who acts directly on the BFS, and the files that the tree must spare.

use super::model::records;
use super::{OWNER, Run};
use crate::bfs::Listed;
use crate::scenario::write_back::{Outcome, STAGING};
use bb_client::Place;
use bb_proto::meta::BfsHandle;

pub const ARCHIVE: &str = "/archive";

#[derive(Default)]
pub struct Guarded {
    /// The files that must keep their data. Those in the archive must keep their paths and modes too.
    files: Vec<Listed>,
    /// The files that the user has closed to others, until the next chmod in the tree.
    pub closed: Vec<BfsHandle>,
}

impl Guarded {
    pub fn check(&self, listing: &[Listed]) -> Outcome {
        for old in &self.files {
            let is_in_place = |now: &Listed| {
                !old.path.starts_with(ARCHIVE)
                    || now.path == old.path && now.attributes.mode == old.attributes.mode
            };
            if !listing
                .iter()
                .any(|now| now.handle == old.handle && now.data == old.data && is_in_place(now))
            {
                return Err(format!("the direct user's {} was changed or removed", old.path).into());
            }
        }
        match listing
            .iter()
            .find(|file| file.attributes.mode & 0o077 != 0 && self.closed.contains(&file.handle))
        {
            Some(file) => Err(format!("the direct chmod of {} was undone", file.path).into()),
            None => Ok(()),
        }
    }
}

impl Run<'_> {
    /// A random name below the root on the BFS.
    fn published(&self, is_wanted: impl Fn(&Listed) -> bool) -> Option<Listed> {
        let mut listing = self.ctx.world.bfs.listing();
        listing.retain(|file| file.path.starts_with(&self.path("/")) && is_wanted(file));
        self.pick(listing)
    }

    fn note(&self, action: &'static str, path: &str) {
        self.ctx.log_event(|| format!("directly: {action} {path}"));
        self.ctx.count("direct", action);
    }

    fn guard(&self, is_wanted: impl Fn(&Listed) -> bool) {
        let files = &mut self.guarded.borrow_mut().files;
        for file in self.ctx.world.bfs.listing().into_iter().filter(is_wanted) {
            if files.iter().all(|known| known.path != file.path || known.handle != file.handle) {
                files.push(file);
            }
        }
    }

    pub(super) fn guard_archive(&self) {
        self.guard(|file| file.path.starts_with(ARCHIVE));
    }

    /// Makes a change that destroys no data. A call fails if its random names do not fit.
    pub(super) fn act_during_sync(&self) {
        let bfs = &self.ctx.world.bfs;
        let number = self.model.borrow_mut().new_number();
        match self.ctx.world.draw(8) {
            0..3 => {
                let Some(file) = self.published(|file| !file.path.contains(STAGING)) else {
                    return;
                };
                self.note("move out", &file.path);
                let _ = bfs.external_move(&file.path, &format!("{ARCHIVE}/{number}"));
            }
            3..5 => {
                let outside = format!("/foreign{number}");
                let inside = self.path(&self.any_name());
                self.note("move in", &inside);
                let _ = bfs.external_write(outside.as_bytes(), b"foreign!");
                self.guard(|file| file.path == outside);
                let _ = bfs.external_move(&outside, &inside);
            }
            5 => self.move_root(number),
            _ => {
                self.note("purge empty directories", "");
                for file in
                    bfs.listing().iter().rev().filter(|file| !file.path.starts_with(ARCHIVE))
                {
                    let _ = bfs.external_rmdir(&file.path);
                }
            }
        }
    }

    /// Renames the root or its parent, and may put a new directory in its place.
    fn move_root(&self, number: u64) {
        let world = &self.ctx.world;
        let root = self.path("");
        let parent = root.rsplit_once('/').map_or("", |(parent, _)| parent);
        let moved = if parent.is_empty() || world.one_in(2) { &root } else { parent };
        self.note("move root", moved);
        let _ = world.bfs.external_rename(moved.as_bytes(), format!("/moved{number}").as_bytes());
        if world.one_in(2) {
            let _ = world.bfs.external_mkdir(parent, 0o755, OWNER);
            let _ = world.bfs.external_mkdir(&root, 0o755, OWNER);
        }
    }

    pub(super) async fn act_between_calls(&self) -> Outcome {
        let bfs = &self.ctx.world.bfs;
        let kind = self.ctx.world.draw(10);
        let is_purge = kind == 0;
        let is_chmod = kind == 1 || kind == 2;
        let file = self.published(|file| {
            (is_purge || !file.path.contains(STAGING)) && (is_chmod || file.data.is_some())
        });
        match file.filter(|_| kind < 5) {
            None => self.act_during_sync(),
            Some(file) if is_chmod => {
                self.note("chmod", &file.path);
                bfs.external_chmod(&file.path, 0o700)?;
                let mut guarded = self.guarded.borrow_mut();
                guarded.files.retain(|known| {
                    known.handle != file.handle || !known.path.starts_with(ARCHIVE)
                });
                guarded.closed.extend((file.attributes.mode & 0o077 != 0).then_some(file.handle));
            }
            Some(file) if is_purge => {
                self.damage("purge", &file).await?;
                bfs.external_remove(file.path.as_bytes())?;
            }
            Some(file) => {
                self.damage("edit", &file).await?;
                bfs.external_write(
                    file.path.as_bytes(),
                    &vec![b'e'; file.data.map_or(0, |old| old.len()) + 8],
                )?;
                self.guard(|now| now.handle == file.handle && !now.path.contains(STAGING));
            }
        }
        self.guard_archive();
        Ok(())
    }

    /// Records that the user is about to destroy the data of a file.
    async fn damage(&self, action: &'static str, file: &Listed) -> Outcome {
        self.note(action, &file.path);
        self.guarded.borrow_mut().files.retain(|known| known.handle != file.handle);
        let lost = records(file.data.as_deref().unwrap_or_default());
        let paths = self.model.borrow().paths(|file| file.data.is_some());
        for path in paths {
            let backing =
                self.client.backing_in_tree(Place::Path(self.path(&path).as_bytes())).await?;
            let mut model = self.model.borrow_mut();
            let own = model.file(&path, 0);
            own.is_damaged |= backing.is_some_and(|backing| backing.inode == file.attributes.inode);
            if own.saved.take_if(|record| lost.contains(record)).is_some()
                || !lost.is_disjoint(&records(own.data.as_deref().unwrap_or_default()))
            {
                own.predecessor = None;
            }
            own.predecessor.take_if(|record| lost.contains(record));
        }
        Ok(())
    }
}
