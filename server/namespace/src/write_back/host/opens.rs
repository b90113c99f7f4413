//! Opens the files of a tree, and stores the data of deferred creates.

use bb_partition::Mutation;
use bb_partition::names::records::{Contents, Inode};
use bb_partition::pg::mutation::{PgMutation, PgOutcome};
use bb_proto::meta::{BfsStamp, FileHandle, FileOpen};
use bb_proto::write_back::{DEFERRED_BYTES_MAX, FIRST_DATA_BYTES_MAX, FirstData, FirstGroup};
use bb_proto::{
    Capability, Code, Commit, Failure, Fragment, OpId, PgBody, PgDescriptor, Reader, Rights,
    ServiceClass, SessionId, TruncateEpoch,
};

use super::Hosted;
use crate::write_back::bfs::FIXED_CTIME_NS;
use crate::write_back::data_is_gone;
use crate::write_back::messages::{Opened, Opening};

/// The data of a deferred create.
struct FirstContents<'a> {
    descriptor: PgDescriptor,
    len: u32,
    mtime_ns: i64,
    /// The bytes of an inline group.
    payload: &'a [u8],
}

impl FirstContents<'_> {
    fn of_group(group: &FirstGroup) -> Option<Self> {
        let FirstGroup { len, mtime_ns, .. } = *group;
        let descriptor = PgDescriptor::decode(&mut Reader::new(&group.descriptor)).ok()?;
        let len_max = descriptor.data_bytes().min(DEFERRED_BYTES_MAX as u64);
        let is_valid = !descriptor.members().is_empty() && u64::from(len) <= len_max;
        is_valid.then_some(Self { descriptor, len, mtime_ns, payload: &[] })
    }
}

impl Hosted {
    pub(super) async fn open(&self, opening: &Opening) -> Result<Opened, Failure> {
        let _lifetime = self.host.lifetimes.lock(self.view.fid(opening.inode)).await;
        self.unlocked(bb_partition::names::Key::Inode(opening.inode)).await?;
        let mut inode = self.live_inode(opening.inode)?;
        if inode.links == 0 && self.describe(opening.inode, inode.clone(), None).is_deleted {
            return Err(self.view.missing(self.partition.id()));
        }
        if inode.backing.is_some() {
            let writes = Rights(opening.rights).allows(Rights::WRITE);
            inode = match self.refresh(opening.inode).await {
                // New data could never be synced.
                Err(failure) if writes && failure.kind() == Code::StaleFile => {
                    self.live_inode(opening.inode)?;
                    return Err(data_is_gone());
                }
                // Without the backing file, the buffered data is still readable.
                refreshed => refreshed.unwrap_or(inode),
            };
            if writes
                && self.backing(opening.inode)?.contents() == Contents::Diverged
                && !self.is_buffered(opening.inode).await?
            {
                return Err(data_is_gone());
            }
        }
        let opened = self.open_inode(opening, &inode, false).await?;
        if self.view.tree.evicts() {
            Box::pin(self.note_use(opening.inode)).await?;
        }
        let mut opened = self.opened(opening, opened)?;
        if opening.is_ahead {
            // The reply stands for a lookup too, which counts the file's blocks.
            opened.node = self.node(opening.inode).await?.unwrap_or(opened.node);
        }
        Ok(opened)
    }

    /// Completes the reply, once the inode is applied.
    pub(super) fn opened(
        &self,
        opening: &Opening,
        (file, is_written): (FileHandle, bool),
    ) -> Result<Opened, Failure> {
        let node = self.describe(opening.inode, self.live_inode(opening.inode)?, None);
        Ok(Opened { file, node, is_written, has_group: opening.group.is_some() })
    }

    /// Returns the open, and whether its data is stored. The caller holds the lifetime lock.
    pub(super) async fn open_inode(
        &self,
        opening: &Opening,
        inode: &Inode,
        is_new: bool,
    ) -> Result<(FileHandle, bool), Failure> {
        let (files, fid) = (&self.host.files, self.view.fid(opening.inode));
        let shared = &self.view.trees.ctx.shared;
        // The path only labels recovered data. The real one would take a request per directory.
        let label = format!("#{:x}", opening.inode);
        let writes = Rights(opening.rights).allows(Rights::WRITE);
        let open = FileOpen {
            fid: fid.into(),
            bfs_handle: self.view.handle(opening.inode),
            session: opening.session,
            rights: opening.rights,
            stamp: BfsStamp { size: inode.size, mtime_ns: inode.mtime_ns },
            owner: opening.owner,
            open_id: opening.open_id,
            path: if writes { self.view.path([label.as_bytes()]) } else { Vec::new() },
            ctime_ns: FIXED_CTIME_NS,
            tick: shared.tick().0,
            with_contents: true,
            is_new,
            is_set_id: bb_bfs::set_id_bits(inode.mode) != 0,
            is_ahead: opening.is_ahead,
            uid: Some(opening.uid),
            path_rule: opening.path_rule,
            sender: opening.sender,
            sender_epoch: opening.sender_epoch,
            // The inode would have been lost with any earlier record.
            created_after: shared.map().partition(self.partition.id()).map_or(0, |it| it.born),
            ..FileOpen::default()
        };
        self.check_active()?;
        let mut file = files.open(&self.partition, open).await?;
        let mut is_written = true;
        if let Err(failure) = self.check_active() {
            // The end of the tree may have looked for opens before this one was registered.
            files.close(&self.partition, fid, opening.open_id);
            return Err(failure);
        }
        let contents = match (&opening.data, &opening.group) {
            (Some(data), _) => Some(self.inline_contents(data, SessionId(opening.session))),
            (None, group) => group.as_ref().map(FirstContents::of_group),
        };
        if let Some(contents) = contents {
            is_written = self.store(contents, &file).await?;
            file.size = files.records.state_of(&self.partition, fid).size;
            file.start = None;
        }
        if is_written && opening.group.as_ref().map_or(opening.closes, |group| group.closes) {
            files.close(&self.partition, fid, opening.open_id);
        }
        Ok((file, is_written))
    }

    fn inline_contents<'a>(
        &self,
        data: &'a FirstData,
        session: SessionId,
    ) -> Option<FirstContents<'a>> {
        let payload = Some(&data.bytes[..]).filter(|bytes| bytes.len() <= FIRST_DATA_BYTES_MAX)?;
        let len = u32::try_from(payload.len()).ok()?;
        let pg = data.pg(session, self.partition.id());
        let descriptor = PgDescriptor { pg, body: PgBody::Inline { len, crc: data.crc } };
        Some(FirstContents { descriptor, len, mtime_ns: data.mtime_ns, payload })
    }

    /// Commits the data of a deferred create, which is `None` if it is invalid. Returns false if the
    /// client must write it again.
    async fn store(
        &self,
        contents: Option<FirstContents<'_>>,
        file: &FileHandle,
    ) -> Result<bool, Failure> {
        let granted = Capability::from(&file.capability);
        let is_permitted = |FirstContents { descriptor, len, .. }: &FirstContents<'_>| {
            granted.rights.allows(Rights::WRITE)
                && (descriptor.pg.session, descriptor.pg.home)
                    == (granted.session, self.partition.id())
                && *len > 0
        };
        let Some(FirstContents { descriptor, len, mtime_ns, payload }) =
            contents.filter(is_permitted)
        else {
            return Err(Failure::new(Code::Invalid, "the create cannot carry this data"));
        };
        let pg = descriptor.pg;
        let commit = Commit {
            capability: Capability::server(granted.fid),
            epoch: TruncateEpoch(file.epoch),
            size_raise: len.into(),
            mtime_ns,
            closes: 0,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor,
            participants: Vec::new(),
            fragments: vec![Fragment { offset: 0, pg_offset: 0, len }],
        };
        let partitions = &self.host.partitions;
        match partitions.commit(&self.partition, commit, payload, ServiceClass::Client).await {
            Ok(_) => Ok(true),
            Err(failure) if matches!(failure.kind(), Code::Busy | Code::Fenced) => Err(failure),
            // A repetition of this request must not store the data after the client's next write.
            Err(_) => {
                let cancel = Mutation::Pg(PgMutation::Cancel { pg });
                let outcome = self.partition.submit(ServiceClass::Client, cancel).await?.pg()?;
                Ok(outcome == PgOutcome::Cancelled { committed: true })
            }
        }
    }
}
