//! Creates backing files, in the staging directory or in a subtree below it.

use bb_bfs::anchor::{anchored, split};
use bb_bfs::{Destination, NewEntry, UNSTRIPED_BYTES_MAX, confirmed};
use bb_files::context::to_failure;
use bb_files::stamp::stamp_of;
use bb_mutants::Mutant;
use bb_partition::names::mutation::Local;
use bb_partition::names::records::{Backing, Inode};
use bb_proto::Failure;
use bb_proto::meta::{Attributes, BfsHandle, Credentials};

use super::Hosted;
use crate::write_back::messages::SubtreePlace;
use crate::write_back::permissions::Rules;

/// A backing file that is neither complete nor durable yet.
struct NewFile {
    handle: BfsHandle,
    nonce: u32,
    /// The directory that has its name.
    directory: BfsHandle,
}

impl Hosted {
    /// Creates a durable backing file in the staging directory, with the data of any earlier one.
    /// Returns the change that records it. Without `is_complete`, the fsync of a sync follows.
    pub(super) async fn create(
        &self,
        number: u64,
        inode: &Inode,
        is_complete: bool,
    ) -> Result<Local, Failure> {
        if self.view.tree.scratch().is_some() {
            return Err(bb_proto::scratch::sync_refusal());
        }
        let place =
            self.host.places.get(&self.view.fid(number)).filter(|_| inode.backing.is_none());
        let in_subtree = match place {
            // After a failure, the pass sees the other nonce and gives the subtree up.
            Some(place) => Box::pin(self.make_in_subtree(number, inode, place)).await.ok(),
            None => None,
        };
        let made = match in_subtree {
            Some(made) => made,
            None => {
                Box::pin(self.make_staged(number, inode, number, self.view.new_nonce())).await?
            }
        };
        let completed = Box::pin(self.complete(number, inode, &made, is_complete)).await;
        let mut backing = Backing { handle: made.handle, nonce: made.nonce, ..Backing::default() };
        if completed.is_err() {
            let _ = self.bfs().release(&backing.handle).await;
            let _ = self.view.remove_staged(number, &backing, inode.is_directory()).await;
        }
        let found = completed?;
        backing.stamp = stamp_of(&found);
        backing.blocks = found.blocks;
        backing.permissions = Some(Rules::from(&found).into());
        backing.edit_rare(|rare| rare.xattr_names = inode.rare().xattr_names());
        Ok(Local {
            backing: Some(backing),
            applied: Some(if inode.is_directory() { 0 } else { inode.version }),
            ctime_ns: Some(self.shown_ctime(number, inode)),
            ..self.local(number)
        })
    }

    /// Makes a file in the staging directory, under the name of the inode `staged_as`.
    async fn make_staged(
        &self,
        number: u64,
        inode: &Inode,
        staged_as: u64,
        nonce: u32,
    ) -> Result<NewFile, Failure> {
        let model = self.layout_directory(inode).await?;
        let make = async |path: &[u8]| {
            let handle = self.make(number, inode, path, model.clone()).await?;
            let (directory, _) = split(path).ok().flatten().expect("a staged path is anchored");
            Ok(NewFile { handle, nonce, directory })
        };
        self.view.stage(staged_as, nonce, make).await
    }

    async fn make_in_subtree(
        &self,
        number: u64,
        inode: &Inode,
        place: SubtreePlace,
    ) -> Result<NewFile, Failure> {
        let SubtreePlace { nonce, directory, name } = place;
        let Some(directory) = directory else {
            return self.make_staged(number, inode, nonce.into(), nonce).await;
        };
        self.view.check_subtree(nonce).await?;
        let handle = self.make(number, inode, &anchored(&directory, &name), None).await?;
        Ok(NewFile { handle, nonce, directory })
    }

    /// The backing directory whose layout a new backing file gets. A directory without a backing file
    /// will inherit the layout of its parent.
    async fn layout_directory(&self, inode: &Inode) -> Result<Option<BfsHandle>, Failure> {
        if !self.bfs().properties().has_layouts {
            return Ok(None);
        }
        let ancestors = self.view.survey().ancestry(inode.parent).await?;
        let nearest = ancestors.iter().find_map(|directory| directory.backing());
        Ok(Some(nearest.unwrap_or(&self.view.tree.details().root).clone()))
    }

    async fn make(
        &self,
        number: u64,
        inode: &Inode,
        path: &[u8],
        layout_directory: Option<BfsHandle>,
    ) -> Result<BfsHandle, Failure> {
        let bfs = self.bfs();
        let owner = Credentials { uid: inode.uid, gid: inode.gid, ..Credentials::default() };
        let call = match inode.kind() {
            kind @ (libc::S_IFREG | libc::S_IFDIR) => {
                // No user reaches the file yet. Its final mode usually saves a chmod.
                let writable = if kind == libc::S_IFREG { 0o600 } else { 0 };
                let mode = kind | (inode.mode & 0o777) | writable;
                let may_be_large = inode.size > UNSTRIPED_BYTES_MAX
                    || self.host.files.may_be_large(&self.partition, self.view.fid(number));
                bfs.create_for(
                    &owner,
                    path,
                    mode,
                    Destination { directory: layout_directory, may_be_large },
                )
            }
            libc::S_IFLNK => {
                bfs.make(&owner, path, NewEntry::Symlink { target: inode.rare().link.clone() })
            }
            kind => bfs.make(
                &Credentials::default(),
                path,
                NewEntry::Special { mode: kind, rdev: inode.rare().number },
            ),
        };
        Ok(confirmed(bfs, call.await).await.map_err(|error| to_failure(&error))?.bfs_handle)
    }

    async fn complete(
        &self,
        number: u64,
        inode: &Inode,
        made: &NewFile,
        is_complete: bool,
    ) -> Result<Attributes, Failure> {
        let handle = &made.handle;
        let view = &self.view;
        let is_regular = inode.kind() == libc::S_IFREG;
        if is_regular && inode.size > 0 {
            self.copy_data(number, inode, handle).await?;
            view.on_bfs(|| self.bfs().truncate(handle, inode.size)).await?;
        }
        self.initialize(inode, handle).await?;
        // A sync sets the times at its end, and a directory gets them once it has its names.
        if is_complete && !inode.is_directory() {
            self.set_backing_times(inode, handle, Some(inode.mtime_ns)).await?;
        }
        if is_regular && is_complete {
            self.flush_file(number, handle).await?;
        }
        if !Mutant::LogUnflushedHandle.is_active() {
            view.flush(&made.directory).await?;
        }
        view.on_bfs(|| self.bfs().stat(handle)).await
    }
}
