//! Keeps the size and times of backing files in step with their inodes.

use bb_bfs::Times;
use bb_files::stamp::{UNKNOWN_NS, stamp_of};
use bb_partition::names::mutation::Local;
use bb_partition::names::records::{Backing, Contents, Inode};
use bb_proto::Failure;
use bb_proto::meta::{Attributes, BfsHandle};

use super::Hosted;
use super::fork::Purpose;
use super::permissions::Limit;
use crate::write_back::messages::{FileAction, FileCall, NewTimes, Node};
use crate::write_back::permissions::needs_restriction;
use crate::write_back::survey::Spot;
use crate::write_back::{busy, changed_meanwhile};

impl Hosted {
    pub(super) async fn serve_file(&self, call: FileCall) -> Result<Node, Failure> {
        let number = call.inode;
        match call.action {
            None | Some(FileAction::Get(())) => {}
            Some(FileAction::Stat(())) => drop(self.refresh(number).await?),
            Some(FileAction::BeginWrite(())) => Box::pin(self.begin_write(number)).await?,
            Some(FileAction::EndLoan(())) => {
                self.end_loan_of(number).await?;
                let node = self.node(number).await?.filter(|node| !node.is_deleted);
                return node.ok_or_else(|| self.view.missing(self.partition.id()));
            }
            Some(FileAction::ForgetFormer(nonce)) => {
                return self.forget_former(number, nonce).await.map(|()| Node::default());
            }
            Some(FileAction::Restrict(())) => Box::pin(self.restrict_in_turn(number)).await?,
            Some(action) => {
                let _lock = self.host.backings.lock(self.view.fid(number)).await;
                Box::pin(self.change_file(number, action)).await?;
            }
        }
        Ok(self.describe(number, self.live_inode(number)?, None))
    }

    /// One restriction serves all requests that have arrived before its start. It reads other partitions,
    /// so the retries of slow requests could otherwise arrive faster than they end.
    async fn restrict_in_turn(&self, number: u64) -> Result<(), Failure> {
        let fid = self.view.fid(number);
        let arrivals = &self.host.restrict_requests;
        arrivals.update(|count| count + 1);
        let own = arrivals.get();
        let _lock = self.host.backings.lock(fid).await;
        if self.host.restricted.get(&fid).is_none_or(|served| served < own) {
            let served = arrivals.get();
            self.change_file(number, FileAction::Restrict(())).await?;
            self.host.restricted.set(fid, served);
        }
        Ok(())
    }

    async fn change_file(&self, number: u64, action: FileAction) -> Result<(), Failure> {
        let inode = self.live_inode(number)?;
        match action {
            FileAction::Truncate(size) => self.truncate(number, &inode, size).await,
            FileAction::SetTimes(times) => self.set_times(number, &inode, times).await,
            _ if inode.backing.is_none() => Ok(()),
            FileAction::Claim(()) => self.claim(number, Purpose::Data, u64::MAX).await,
            FileAction::LeaveSubtree(nonce) if self.backing(number)?.nonce == nonce => {
                self.change(self.create(number, &inode, true).await?).await
            }
            FileAction::Close(()) => self.restrict(number, Limit::OwnerOnly).await,
            FileAction::Restrict(()) => match &self.spots(&self.view.survey(), number).await?[..] {
                [] => Ok(()),
                spots if Spot::are_all(spots) => self.restrict(number, Limit::NoWider).await,
                _ => self.import_permissions(number).await.map(drop),
            },
            _ => Ok(()),
        }
    }

    async fn begin_write(&self, number: u64) -> Result<(), Failure> {
        self.check_claim(number).await?;
        let _lock = self.host.backings.lock(self.view.fid(number)).await;
        let inode = self.live_inode(number)?;
        match &inode.backing {
            None => self.change(self.create(number, &inode, false).await?).await,
            // New data must not appear under an old mode.
            Some(_) if needs_restriction(&inode) => self.restrict(number, Limit::NoWider).await,
            Some(_) => Ok(()),
        }
    }

    async fn truncate(&self, number: u64, inode: &Inode, size: u64) -> Result<(), Failure> {
        let now_ns = Some(self.view.trees.ctx.rt.wall().0);
        // A sync only extends the file to the size that the record has already.
        if inode.backing.is_none() {
            let changed_ns = now_ns.filter(|_| !self.is_only_syncing(number));
            return self
                .change(Local {
                    size: Some(size),
                    mtime_ns: changed_ns,
                    ctime_ns: changed_ns,
                    ..self.local(number)
                })
                .await;
        }
        self.view.on_bfs(|| self.bfs().check()).await?;
        let is_sync = self.is_only_syncing(number);
        if !is_sync {
            self.claim(number, Purpose::Data, size).await?;
        }
        let mut local = self
            .change_backing(number, is_sync, |handle| self.bfs().truncate(handle, size))
            .await?;
        if !is_sync {
            // The backing file got its mtime later. A sync would raise an older ctime to it.
            local.ctime_ns = local.ctime_ns.max(now_ns).max(local.mtime_ns);
        }
        self.change(local).await
    }

    async fn set_times(&self, number: u64, inode: &Inode, new: NewTimes) -> Result<(), Failure> {
        let NewTimes { atime_ns, mtime_ns, is_change } = new;
        let now_ns = self.view.trees.ctx.rt.wall().0;
        let mut local = self.local(number);
        if inode.backing.is_some() {
            let is_sync = self.is_only_syncing(number);
            if !is_sync {
                self.claim(number, Purpose::Times, u64::MAX).await?;
            }
            // A file that a sync has created has no access time yet.
            let atime_ns = atime_ns.or((!inode.is_published).then_some(inode.atime_ns));
            let set =
                |handle: &BfsHandle| self.bfs().set_times(handle, Times { atime_ns, mtime_ns });
            local = self.change_backing(number, is_sync, set).await?;
        }
        let shown_ns = self.shown_ctime(number, inode);
        local.atime_ns = atime_ns;
        local.mtime_ns = mtime_ns.or(local.mtime_ns);
        local.ctime_ns = Some(if is_change { now_ns.max(shown_ns) } else { shown_ns });
        self.change(local).await
    }

    /// Runs a call that changes the stamp of a claimed backing file. Returns the change to log.
    async fn change_backing(
        &self,
        number: u64,
        is_sync: bool,
        call: impl Fn(&BfsHandle) -> bb_bfs::BfsFuture<()>,
    ) -> Result<Local, Failure> {
        let mut backing = self.backing(number)?;
        if backing.contents() != Contents::Own {
            return Err(changed_meanwhile());
        }
        // After a crash, the call must not look like a direct change. A sync has its own intent.
        let needs_intent = !is_sync && self.live_inode(number)?.is_published;
        if needs_intent {
            backing.stamp.mtime_ns = UNKNOWN_NS;
            self.store_backing(number, backing.clone()).await?;
        }
        self.view.on_bfs(|| call(&backing.handle)).await?;
        if needs_intent {
            self.flush_file(number, &backing.handle).await?;
        }
        let found = self.view.on_bfs(|| self.bfs().stat(&backing.handle)).await?;
        self.with_stamp(number, backing, &found)
    }

    /// The change that takes an inode's size and mtime from its backing file.
    pub(super) fn with_stamp(
        &self,
        number: u64,
        old: Backing,
        found: &Attributes,
    ) -> Result<Local, Failure> {
        Ok(Local {
            size: Some(found.size),
            mtime_ns: (stamp_of(found) != old.stamp).then_some(found.mtime_ns),
            ctime_ns: Some(self.shown_ctime(number, &self.live_inode(number)?)),
            backing: Some(Backing { stamp: stamp_of(found), blocks: found.blocks, ..old }),
            ..self.local(number)
        })
    }

    pub(super) fn shown_ctime(&self, number: u64, inode: &Inode) -> i64 {
        self.describe(number, inode.clone(), None).attributes.ctime_ns
    }

    /// The record of an inode's backing file, which must exist.
    pub(super) fn backing(&self, number: u64) -> Result<Backing, Failure> {
        let backing = self.live_inode(number)?.backing;
        backing.map(|backing| *backing).ok_or_else(|| busy("the file's partition is moving"))
    }

    /// Logs that record, unless it is unchanged. The caller holds the lock of the backing file.
    pub(super) async fn store_backing(&self, number: u64, new: Backing) -> Result<(), Failure> {
        if self.inode(number).and_then(|inode| inode.backing).as_deref() == Some(&new) {
            return Ok(());
        }
        self.change(Local { backing: Some(new), ..self.local(number) }).await
    }

    pub(super) async fn flush_file(&self, number: u64, handle: &BfsHandle) -> Result<(), Failure> {
        // A writeback error that this reports must also reach a sync of the file.
        let (writers, bfs) = (&self.view.trees.ctx.shared.process_wide.writers, self.bfs());
        let fid = self.view.fid(number);
        self.view.on_bfs(async || writers.begin(fid).fsync(bfs, handle).await).await?;
        let _ = bfs.release(handle).await;
        Ok(())
    }
}
