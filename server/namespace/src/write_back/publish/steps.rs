//! Changes one name on the BFS. See invariant 26 (direct changes).
//!
//! A renamed file moves straight from its old name to its new one. A file leaves the BFS only after
//! its successor is in place, and only if it is unchanged and where the tree has put it.

use std::rc::Rc;

use bb_bfs::NewEntry;
use bb_bfs::anchor::anchored;
use bb_files::stamp::{UNKNOWN_NS, stamp_of};
use bb_mutants::Mutant;
use bb_partition::names::records::{Backing, Contents};
use bb_proto::meta::{Attributes, Credentials};
use bb_proto::{Failure, Fid};

use super::batch::{Batch, Event, Halt, Task};
use super::phases::Phase;
use crate::write_back::messages::{FileAction, Node, Prepare};
use crate::write_back::permissions::is_as_strict;
use crate::write_back::scans::Item;
use crate::write_back::survey::Trace;
use crate::write_back::{changed_meanwhile, errno};

/// Where the new file of a name comes from.
enum Source {
    /// Its old name.
    Name(Rc<Task>),
    /// This path in the staging directory.
    Staged(Vec<u8>),
    /// A further hard link.
    Link,
    /// A user has given it the name already.
    There,
}

fn backing_of(node: &Node) -> Result<&Backing, Failure> {
    node.inode.backing.as_deref().ok_or_else(|| errno(libc::EIO))
}

impl Batch<'_> {
    /// Gives a name its intent. This runs again after each wait.
    pub async fn step(&self, task: &Task) -> Result<(), Halt> {
        let directory = task.item.key.directory;
        let trace = self.trace(task).await?;
        if task.holds.get().ok_or_else(changed_meanwhile)? == task.intent {
            return Ok(());
        }
        let Some(new) = self.survey.loaded(task.intent) else {
            if self.vacate(task).await? {
                self.change(task, 0, self.view.remove(&task.path(), false)).await?;
            }
            return Ok(());
        };
        assert!(self.round.phase != Phase::Remove, "a file is placed before the removals");
        if trace == Trace::Displaced {
            let ancestors = self.survey.ancestry(directory).await?;
            return Err(self
                .round
                .request_repair(
                    [new.number].into_iter().chain(ancestors.iter().map(|node| node.number)),
                )
                .into());
        }
        self.await_directory(directory, &new, &trace).await?;
        let _turn = self.turns.lock(Fid(new.number.into())).await;
        let source = self.source(task, &new).await?;
        let mut replaces = self.vacate(task).await?;
        if replaces && new.inode.is_directory() {
            self.change(task, 0, self.view.remove(&task.path(), false)).await?;
            replaces = false;
        }
        Ok(self.place(task, &new, source, replaces).await?)
    }

    /// Finds a task's directory. The files in a displaced one no longer belong to the tree.
    async fn trace(&self, task: &Task) -> Result<Trace, Failure> {
        let trace = self.survey.trace(task.item.key.directory).await?;
        if trace == Trace::Displaced && Mutant::FollowMovedDirectory.is_active() {
            return Ok(Trace::Staged);
        }
        if trace == Trace::Displaced
            && let Some(old) = task.holds.replace(Some(0))
        {
            self.report_moved(task, old).await;
        }
        Ok(trace)
    }

    /// Reports a file that has left its name, unless it was deleted.
    pub async fn report_moved(&self, task: &Task, old: u64) {
        if let Some(old) = self.survey.loaded(old)
            && let Some(handle) = old.backing()
            && self
                .view
                .trees
                .ctx
                .bfs
                .stat(handle)
                .await
                .is_ok_and(|found| found.links >= old.inode.links)
        {
            self.round.conflict(&task.item, "the file was moved directly", None).await;
        }
    }

    /// Runs a call after which a name has the inode `holds`.
    pub async fn change<T>(
        &self,
        task: &Task,
        holds: u64,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        assert!(holds == 0 || holds == task.intent, "a name gets an inode without an intent");
        self.touched.borrow_mut().insert(task.item.key.directory);
        // A call that fails may have taken effect.
        task.holds.set(None);
        call.await.inspect(|_| task.holds.set(Some(holds)))
    }

    /// Checks that a name still has the file that the batch has seen there.
    pub async fn confirm(&self, task: &Task, old: &Node) -> Result<Attributes, Failure> {
        let found = self.view.find(&task.path()).await?;
        let found = found.filter(|found| {
            old.backing() == Some(&found.bfs_handle) || Mutant::SkipIdentityCheck.is_active()
        });
        found.map(|found| found.attributes).ok_or_else(changed_meanwhile)
    }

    /// Waits until a directory is visible, is not below `new`, and admits no more users than in the tree.
    async fn await_directory(&self, directory: u64, new: &Node, trace: &Trace) -> Result<(), Halt> {
        let is_usable = matches!(trace, Trace::Visible(chain) if !chain.contains_key(&new.number));
        if is_usable
            && (Mutant::ExposeNewData.is_active()
                || self.survey.is_safe(directory, directory).await?)
        {
            return Ok(());
        }
        for ancestor in self.survey.ancestry(directory).await? {
            let event = Event::Placed(ancestor.number);
            if self.is_pending(event)? {
                return Err(Halt::Waits(event));
            }
        }
        self.survey.restrict(directory).await?;
        if is_usable && self.survey.is_safe(directory, directory).await? {
            return Ok(());
        }
        Err(changed_meanwhile().into())
    }

    async fn source(&self, task: &Task, new: &Node) -> Result<Source, Failure> {
        for holder in self.holders.get(&new.number).into_iter().flatten() {
            self.trace(holder).await?;
            if holder.holds.get() == Some(new.number) && holder.item.entry.current != new.number {
                return Ok(Source::Name(holder.clone()));
            }
        }
        if let Some(spot) = self.view.find_staged(new.number, backing_of(new)?).await? {
            return Ok(Source::Staged(spot.path));
        }
        let spots = self.survey.spots(new).await?;
        if spots.is_empty() {
            return Err(self.round.request_repair([new.number]));
        }
        if spots.iter().any(|spot| spot.path == task.path()) {
            return Ok(Source::There);
        }
        // A renamed file needs no hard links on the BFS. The next round knows its old name.
        if spots.len() < new.inode.links as usize {
            Ok(Source::Link)
        } else {
            Err(changed_meanwhile())
        }
    }

    /// Deals with the old file of a name. Returns true if it is still there, and may be unlinked.
    async fn vacate(&self, task: &Task) -> Result<bool, Halt> {
        // Another task may just have failed to move the file away, so the name need not be free.
        let holds = task.holds.get().ok_or_else(changed_meanwhile)?;
        let Some(old) = self.survey.loaded(holds) else { return Ok(false) };
        let is_live = old.inode.links > 0;
        if is_live && task.intent != 0 && Mutant::SkipWithdrawal.is_active() {
            return Ok(true);
        }
        let successor = if is_live {
            Some(old.number)
        } else {
            self.round.successor_of(&self.survey, &old.inode).await?
        };
        if let Some(successor) = successor.filter(|successor| *successor != task.intent) {
            self.await_names(successor).await?;
            // A successor that has returned to its published name may still lack its data.
            if !is_live && !self.touched.borrow().contains(&successor) {
                let request = Prepare { inodes: vec![successor], ..Prepare::default() };
                Box::pin(self.round.prepare(request))
                    .await?
                    .remove(&successor)
                    .ok_or_else(changed_meanwhile)??;
                if self.view.node(successor).await?.inode.former().is_some() {
                    return Err(changed_meanwhile().into());
                }
            }
        }
        if old.inode.is_directory() && !is_live {
            return self.remove_directory(task, &old).await.map(|()| false);
        }
        let _turn = self.turns.lock(Fid(old.number.into())).await;
        if is_live {
            return Ok(self.release_link(task, &old).await?);
        }
        if self.is_edited(task, &old).await? {
            self.set_aside(task, "the file was changed directly").await?;
            return Ok(false);
        }
        if old.inode.is_dropped {
            return Ok(true);
        }
        // The file is still open, and needs its data.
        if task.intent != 0 && self.link_into_staging(&old).await.is_ok() {
            return Ok(true);
        }
        Ok(self.move_into_staging(task, &old).await?)
    }

    /// Waits until a live inode has all its current names on the BFS.
    async fn await_names(&self, inode: u64) -> Result<(), Halt> {
        if self.is_pending(Event::Placed(inode))? {
            return Err(Halt::Occupied(Event::Placed(inode)));
        }
        let items = self.round.entries_of(&self.survey, &[inode].into()).await?;
        let is_placed = |item: &Item| match self.tasks.get(&item.key) {
            Some(task) => task.holds.get() == Some(inode),
            None => !item.entry.differs(),
        };
        if !items.is_empty() && items.iter().all(is_placed) {
            Ok(())
        } else {
            Err(changed_meanwhile().into())
        }
    }

    /// Like [`Self::vacate`], for a spare name of a live file.
    async fn release_link(&self, task: &Task, old: &Node) -> Result<bool, Failure> {
        let items = self.round.entries_of(&self.survey, &[old.number].into()).await?;
        if items.iter().any(|item| item.key == task.item.key) {
            return Err(changed_meanwhile());
        }
        for item in items {
            if let Some(directory) = self.survey.node(item.key.directory).await?
                && let Some(directory) = directory.backing()
                && self
                    .view
                    .spot_at(
                        item.key.directory,
                        anchored(directory, &item.key.name),
                        &backing_of(old)?.handle,
                    )
                    .await?
                    .is_some()
            {
                return self.confirm(task, old).await.map(|_| true);
            }
        }
        // A user has removed the other names directly.
        Err(self.round.request_repair([old.number]))
    }

    async fn is_edited(&self, task: &Task, old: &Node) -> Result<bool, Failure> {
        if old.inode.kind() != libc::S_IFREG {
            return self.confirm(task, old).await.map(|_| false);
        }
        if old.inode.is_dropped {
            let backing = backing_of(old)?;
            let found = self.confirm(task, old).await?;
            return Ok(backing.contents() != Contents::Own
                || backing.stamp.mtime_ns != UNKNOWN_NS && stamp_of(&found) != backing.stamp);
        }
        // Only the host can tell a direct change from a sync in progress.
        let now = self.view.call_file(old.number, FileAction::Stat(())).await?;
        self.confirm(task, &now).await?;
        Ok(backing_of(&now)?.contents() != Contents::Own)
    }

    async fn remove_directory(&self, task: &Task, old: &Node) -> Result<(), Halt> {
        if self.is_pending(Event::Cleared(old.number))? {
            return Err(Halt::Occupied(Event::Cleared(old.number)));
        }
        self.confirm(task, old).await?;
        match self.change(task, 0, self.view.remove(&task.path(), true)).await {
            Err(failure) if failure.errno == libc::ENOTEMPTY => task.holds.set(Some(old.number)),
            result => return Ok(result?),
        }
        // Only a scan that began after the directory's removal has found all its own names.
        let round = self.round.agenda.number;
        if *self.round.pass.nonempty.borrow_mut().entry(old.number).or_insert(round) == round {
            return Err(changed_meanwhile().into());
        }
        if Mutant::HideForeignFiles.is_active() {
            return Ok(self.move_into_staging(task, old).await.map(drop)?);
        }
        Ok(self.set_aside(task, "a removed directory had other files").await?)
    }

    /// Keeps the file of a name beside it, where the same users reach it.
    async fn set_aside(&self, task: &Task, why: &str) -> Result<(), Failure> {
        let aside = self
            .change(
                task,
                0,
                self.view.set_aside(&task.path(), &task.directory, &task.item.key.name),
            )
            .await?;
        self.round.conflict(&task.item, why, Some(&aside)).await;
        Ok(())
    }

    /// Returns the path of the new link.
    async fn link_into_staging(&self, node: &Node) -> Result<Vec<u8>, Failure> {
        let backing = backing_of(node)?;
        self.touched.borrow_mut().insert(node.number);
        let link = |path: &[u8]| {
            self.view.trees.ctx.bfs.make(
                &Credentials::default(),
                path,
                NewEntry::HardLink { file: backing.handle.clone() },
            )
        };
        self.view
            .stage(node.number, backing.nonce, async |path| {
                self.view.on_bfs(|| link(path)).await.map(|_| path.to_vec())
            })
            .await
    }

    /// Like [`Self::vacate`], for a deleted file that is still open.
    async fn move_into_staging(&self, task: &Task, old: &Node) -> Result<bool, Failure> {
        assert!(old.inode.links == 0, "a file with a name leaves the BFS");
        let backing = backing_of(old)?;
        if self.view.find_staged(old.number, backing).await?.is_some() {
            return Ok(true);
        }
        self.touched.borrow_mut().insert(old.number);
        let rename = async |staged: &[u8]| self.view.rename(&task.path(), staged, false).await;
        self.change(task, 0, self.view.stage(old.number, backing.nonce, rename))
            .await
            .map(|()| false)
    }

    async fn place(
        &self,
        task: &Task,
        new: &Node,
        source: Source,
        replaces: bool,
    ) -> Result<(), Failure> {
        assert!(
            new.inode.former().is_none(),
            "a fork is placed before its former file is dealt with"
        );
        let directory = task.item.key.directory;
        // The survey must not search for a directory while it moves.
        if new.inode.is_directory() {
            self.survey.spot_of_directory(new.number).await?;
        }
        match source {
            Source::There => task.holds.set(Some(new.number)),
            Source::Staged(path) => self.unstage_to(task, new, &path, replaces).await?,
            Source::Link => {
                self.unstage_to(task, new, &self.link_into_staging(new).await?, replaces).await?;
            }
            Source::Name(old) => {
                if new.inode.is_directory() {
                    self.close_if_revealed(new, old.item.key.directory, directory).await?;
                }
                self.confirm(&old, new).await?;
                self.touched.borrow_mut().insert(old.item.key.directory);
                // The old name's task waits meanwhile, as long as it appears to hold the file.
                let moved = self.rename_to(task, &old.path(), replaces).await;
                old.holds.set(moved.is_ok().then_some(0));
                moved?;
            }
        }
        self.touched.borrow_mut().insert(new.number);
        self.survey.edit_spot(new.number, |spot| spot.directory = directory);
        Ok(())
    }

    /// Closes a directory before it moves to a more public place. The last phase opens it again.
    async fn close_if_revealed(&self, moved: &Node, from: u64, to: u64) -> Result<(), Failure> {
        let before = self.survey.trace(from).await?.gates().unwrap_or_default();
        let after = self.survey.trace(to).await?.gates().unwrap_or_default();
        if !is_as_strict(&after, &before) {
            self.view.call_file(moved.number, FileAction::Close(())).await?;
            self.touched.borrow_mut().insert(moved.number);
        }
        Ok(())
    }

    async fn unstage_to(
        &self,
        task: &Task,
        new: &Node,
        from: &[u8],
        replaces: bool,
    ) -> Result<(), Failure> {
        if replaces || new.inode.is_directory() {
            return self.rename_to(task, from, replaces).await;
        }
        self.occupy(task, async || self.view.unstage(from, &task.path()).await).await
    }

    async fn rename_to(&self, task: &Task, from: &[u8], replaces: bool) -> Result<(), Failure> {
        self.occupy(task, async || self.view.rename(from, &task.path(), replaces).await).await
    }

    /// Runs a call that gives a name its intent, and repeats it if another file had to make way.
    async fn occupy(
        &self,
        task: &Task,
        call: impl AsyncFn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        match self.change(task, task.intent, call()).await {
            Err(failure) if failure.errno == libc::EEXIST => {
                self.set_aside(task, "another file had this name").await?;
                self.change(task, task.intent, call()).await
            }
            result => result,
        }
    }
}
