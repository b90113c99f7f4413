//! Spares the backing files that the tree may not change. See invariant 26 (direct changes).
//!
//! A host *claims* a backing file before it changes it. If a user has edited, moved, linked or
//! deleted that file, or if new data would get more readers there than in the tree, the inode
//! *forks*: it gets a copy in the staging directory. A pass later treats the former backing file as
//! a replaced one.

use bb_files::context::to_failure;
use bb_files::stamp::{UNKNOWN_NS, stamp_of};
use bb_mutants::Mutant;
use bb_partition::names::records::{Contents, Inode, ROOT};
use bb_proto::meta::BfsHandle;
use bb_proto::{Capability, Failure, Fragment, PgDescriptor, RegionIndex};

use super::Hosted;
use crate::write_back::messages::Node;
use crate::write_back::permissions::{Rules, is_as_strict};
use crate::write_back::survey::{Spot, Survey};
use crate::write_back::{busy, changed_meanwhile, data_is_gone, root_is_missing};

/// The size of each read and write of a copy.
const COPY_BYTES: usize = 1 << 20;

/// What a claim precedes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Attributes,
    Times,
    Data,
}

impl Hosted {
    /// True during a sync, unless a truncate has stopped its writes.
    pub(super) fn is_only_syncing(&self, number: u64) -> bool {
        self.partition.file(self.view.fid(number)).is_some_and(|record| {
            record.rare().sync.is_some() && record.rare().truncating.is_none()
        })
    }

    /// Compares an inode with its backing file, and returns it. Fails with `StaleFile` if that file
    /// is gone, and the buffer cannot replace it.
    pub(super) async fn refresh(&self, number: u64) -> Result<Inode, Failure> {
        let _lock = self.host.backings.lock(self.view.fid(number)).await;
        if !Box::pin(self.compare(number)).await?
            && (self.is_only_syncing(number) || !self.is_buffered(number).await?)
        {
            return Err(to_failure(&bb_bfs::BfsError::Errno(libc::ESTALE)));
        }
        self.live_inode(number)
    }

    /// Records any new stamp of the backing file. Returns false if that file is gone.
    async fn compare(&self, number: u64) -> Result<bool, Failure> {
        let inode = self.live_inode(number)?;
        let Some(mut backing) = inode.backing.as_deref().cloned() else { return Ok(true) };
        let Some(found) = self.view.backing_attributes(&backing).await? else { return Ok(false) };
        let is_same = stamp_of(&found) == backing.stamp;
        if inode.kind() != libc::S_IFREG || is_same && found.blocks <= backing.blocks {
            return Ok(true);
        }
        let record = self.partition.file(self.view.fid(number));
        let is_expected = backing.stamp.mtime_ns == UNKNOWN_NS
            || record.is_some_and(|record| {
                record.rare().sync.is_some() || record.stamp.mtime_ns == UNKNOWN_NS
            });
        let is_own = is_same
            || !inode.is_published
            || is_expected && backing.contents() == Contents::Own
            || Mutant::OwnDirectEdit.is_active();
        if !is_own {
            if !Box::pin(self.may_adopt(number, &inode)).await? {
                backing.set_contents(Contents::Diverged);
                return self.store_backing(number, backing).await.map(|()| true);
            }
            backing.set_contents(Contents::Adopted);
        }
        self.change(self.with_stamp(number, backing, &found)?).await?;
        if !is_own {
            let nothing = std::future::ready(Ok(()));
            Box::pin(self.view.trees.ctx.change_file(&self.view.handle(number), nothing)).await?;
        }
        Ok(true)
    }

    /// Whether the tree shows a direct edit. It does not if it has a whole version of its own, or if
    /// the edit would get more readers.
    async fn may_adopt(&self, number: u64, inode: &Inode) -> Result<bool, Failure> {
        if self.host.files.has_changes(&self.partition, self.view.fid(number)).await?
            && self.is_buffered(number).await?
        {
            return Ok(false);
        }
        let survey = self.view.survey();
        let mut on_bfs = Vec::new();
        for spot in self.spots(&survey, number).await? {
            on_bfs.extend(
                survey
                    .trace(spot.directory)
                    .await?
                    .gates()
                    .map(|gates| [gates, vec![Rules::from(&spot.found)]].concat()),
            );
        }
        for directory in self.directories_of(number).await? {
            let mut in_tree = survey.gates_in_tree(directory).await?;
            in_tree.push(Rules::from(inode));
            if !on_bfs.iter().any(|gates| is_as_strict(&in_tree, gates)) {
                return Ok(false);
            }
        }
        Ok(!on_bfs.is_empty())
    }

    /// The directories with the current names of a file.
    async fn directories_of(&self, number: u64) -> Result<Vec<u64>, Failure> {
        let names = self.view.current_names(number, &self.live_inode(number)?).await?;
        Ok(names.into_iter().map(|name| name.directory).collect())
    }

    pub(super) async fn spots(&self, survey: &Survey, number: u64) -> Result<Vec<Spot>, Failure> {
        Box::pin(survey.spots(&Node::of_new(number, self.live_inode(number)?))).await
    }

    /// Forks an inode unless the tree may change its backing file. The copy has at most `size_max`
    /// bytes. The caller holds the locks of the file and of the backing file.
    pub(super) async fn claim(
        &self,
        number: u64,
        purpose: Purpose,
        size_max: u64,
    ) -> Result<(), Failure> {
        self.host.claimed.remove(&self.view.fid(number));
        if Box::pin(self.compare(number)).await?
            && Box::pin(self.may_change(number, purpose)).await?
        {
            return Ok(());
        }
        if self.is_only_syncing(number) {
            return Err(changed_meanwhile());
        }
        Box::pin(self.fork(number, size_max)).await
    }

    /// Stops a sync whose file has become more private in the tree since its claim.
    pub(super) async fn check_claim(&self, number: u64) -> Result<(), Failure> {
        let inode = self.live_inode(number)?;
        if !inode.is_published {
            return Ok(());
        }
        let gates = self.view.survey().gates_in_tree(inode.parent).await?;
        let is_unchanged = self.host.claimed.get(&self.view.fid(number)) == Some(gates)
            && self.backing(number)?.contents() == Contents::Own;
        if is_unchanged || Box::pin(self.may_change(number, Purpose::Data)).await? {
            Ok(())
        } else {
            Err(changed_meanwhile())
        }
    }

    async fn may_change(&self, number: u64, purpose: Purpose) -> Result<bool, Failure> {
        let inode = self.live_inode(number)?;
        let backing = self.backing(number)?;
        match backing.contents() {
            // A recursive chmod or chown may have opened the staging directory, which this closes.
            _ if !inode.is_published && purpose == Purpose::Data => {
                return Ok(self.view.find_staged(number, &backing).await?.is_some());
            }
            _ if !inode.is_published => return Ok(true),
            Contents::Own => {}
            Contents::Adopted if purpose == Purpose::Attributes => {}
            Contents::Adopted | Contents::Diverged => return Ok(false),
        }
        let survey = self.view.survey();
        let spots = self.spots(&survey, number).await?;
        if !Spot::are_all(&spots) && !Mutant::FollowMovedFile.is_active() {
            return Ok(false);
        }
        if purpose != Purpose::Data || Mutant::ExposeNewData.is_active() {
            return Ok(true);
        }
        let directories = self.directories_of(number).await?;
        for spot in spots {
            let mut is_covered = spot.directory == 0;
            for directory in &directories {
                is_covered = is_covered || survey.is_safe(spot.directory, *directory).await?;
            }
            if !is_covered && !directories.is_empty() {
                survey.restrict(directories[0]).await?;
                is_covered = survey.is_safe(spot.directory, directories[0]).await?;
            }
            if !is_covered {
                return Ok(false);
            }
        }
        self.host.claimed.set(self.view.fid(number), survey.gates_in_tree(inode.parent).await?);
        Ok(true)
    }

    async fn fork(&self, number: u64, size_max: u64) -> Result<(), Failure> {
        if number == ROOT {
            return Err(root_is_missing());
        }
        if !self.spots(&self.view.survey(), number).await?.is_empty() {
            self.import_permissions(number).await?;
        }
        let old = self.backing(number)?;
        let mut inode = self.live_inode(number)?;
        inode.size = inode.size.min(size_max);
        let mut local = self.create(number, &inode, true).await?;
        // A pass places a copy only after it has dealt with the former file.
        let former = inode.is_published.then(|| inode.former().unwrap_or(&old).clone());
        local.backing.get_or_insert_default().edit_rare(|rare| rare.former = former);
        local.size = Some(inode.size);
        tracing::debug!(number, contents = ?old.contents(), "forked a backing file");
        self.change(local).await?;
        let _ = self.bfs().release(&old.handle).await;
        Ok(())
    }

    pub(super) async fn forget_former(&self, number: u64, nonce: u32) -> Result<(), Failure> {
        let _lock = self.host.backings.lock(self.view.fid(number)).await;
        let Some(mut backing) = self.inode(number).and_then(|inode| inode.backing) else {
            return Ok(());
        };
        backing.edit_rare(|rare| drop(rare.former.take_if(|former| former.nonce == nonce)));
        self.store_backing(number, *backing).await
    }

    /// Fills a fork from the old backing file, or else from the buffer.
    pub(super) async fn copy_data(
        &self,
        number: u64,
        inode: &Inode,
        to: &BfsHandle,
    ) -> Result<(), Failure> {
        let Some(old) = &inode.backing else { return Ok(()) };
        let is_intact = async || {
            Ok::<_, Failure>(
                self.view
                    .backing_attributes(old)
                    .await?
                    .is_some_and(|found| stamp_of(&found) == old.stamp),
            )
        };
        if old.contents() != Contents::Diverged && is_intact().await? {
            self.copy_file(&old.handle, to, inode.size).await?;
            return if is_intact().await? { Ok(()) } else { Err(changed_meanwhile()) };
        }
        let capability = Capability::server(self.view.fid(number));
        let copy = async |group: &PgDescriptor, fragment: Fragment| {
            let data = self
                .host
                .reader
                .read_fragment(&capability, group, fragment)
                .await
                .ok_or_else(changed_meanwhile)?;
            for (offset, bytes) in
                (fragment.offset..).step_by(COPY_BYTES).zip(data.chunks(COPY_BYTES))
            {
                let mut buffer = self.buffer(bytes.len()).await;
                buffer.copy_from_slice(bytes);
                self.write(to, offset, buffer.freeze()).await?;
            }
            Ok(())
        };
        if self.each_fragment(number, inode.size, copy).await? {
            Ok(())
        } else {
            Err(data_is_gone())
        }
    }

    async fn copy_file(&self, from: &BfsHandle, to: &BfsHandle, size: u64) -> Result<(), Failure> {
        let mut next = 0;
        while next < size
            && let Some(data) = self.view.on_bfs(|| self.bfs().next_data(from, next)).await?
        {
            next = data.end.min(size);
            for offset in (data.start..next).step_by(COPY_BYTES) {
                let wanted = usize::try_from(next - offset).unwrap_or(COPY_BYTES).min(COPY_BYTES);
                let read = async || self.bfs().read(from, offset, self.buffer(wanted).await).await;
                let (buffer, len) = self.view.on_bfs(read).await?;
                if len != wanted {
                    return Err(changed_meanwhile());
                }
                self.write(to, offset, buffer.freeze()).await?;
            }
        }
        Ok(())
    }

    async fn buffer(&self, len: usize) -> bb_runtime::BufMut {
        let mut buffer = self.host.reader.pool.alloc(len).await;
        buffer.set_len(len);
        buffer
    }

    async fn write(
        &self,
        to: &BfsHandle,
        offset: u64,
        bytes: bb_runtime::Buf,
    ) -> Result<(), Failure> {
        self.view.on_bfs(|| self.bfs().write(to, vec![(offset, bytes.clone())])).await
    }

    /// True if a read of the file needs no data of its backing file.
    pub(super) async fn is_buffered(&self, number: u64) -> Result<bool, Failure> {
        Box::pin(self.each_fragment(number, self.live_inode(number)?.size, async |_, _| Ok(())))
            .await
    }

    /// Visits the buffered data of the first `size` bytes in order. Returns false at the first gap.
    async fn each_fragment(
        &self,
        number: u64,
        size: u64,
        visit: impl AsyncFn(&PgDescriptor, Fragment) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let capability = Capability::server(self.view.fid(number));
        let Some(record) = self.partition.file(capability.fid) else { return Ok(size == 0) };
        let mut offset = 0;
        while offset < size {
            let region = offset >> record.region_log2;
            let end = size.min((region + 1) << record.region_log2);
            let region = RegionIndex(u32::try_from(region).unwrap_or(u32::MAX));
            let page = self.host.reader.lookup(&capability, region, offset..end).await;
            let page = page.ok_or_else(|| busy("a region of the file does not reply"))?;
            for (fragment, group) in page.fragments {
                if fragment.offset != offset {
                    return Ok(false);
                }
                visit(&page.groups[group as usize].0, fragment).await?;
                offset += u64::from(fragment.len);
            }
            if offset < page.end {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
