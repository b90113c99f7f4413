//! Opens the files of a tree, and stores the data of deferred creates.

use bb_partition::Mutation;
use bb_partition::names::records::{Contents, Inode};
use bb_partition::pg::mutation::{PgMutation, PgOutcome};
use bb_proto::meta::{BfsStamp, FileHandle, FileOpen};
use bb_proto::write_back::{DEFERRED_BYTES_MAX, FirstData};
use bb_proto::{
    Capability, Code, Commit, Failure, Fragment, OpId, PgBody, PgDescriptor, Rights, ServiceClass,
    TruncateEpoch,
};

use super::Hosted;
use crate::write_back::bfs::FIXED_CTIME_NS;
use crate::write_back::data_is_gone;
use crate::write_back::messages::{Opened, Opening};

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
        Ok(Opened { file, node, is_written })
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
        if let Some(data) = &opening.data {
            is_written = self.store(data, &file).await?;
            file.size = files.records.state_of(&self.partition, fid).size;
            file.start = None;
        }
        if opening.closes && is_written {
            files.close(&self.partition, fid, opening.open_id);
        }
        Ok((file, is_written))
    }

    /// Commits the data of a deferred create. Returns false if the client must write it again.
    async fn store(&self, data: &FirstData, file: &FileHandle) -> Result<bool, Failure> {
        let granted = Capability::from(&file.capability);
        let len =
            u32::try_from(data.bytes.len()).ok().filter(|_| granted.rights.allows(Rights::WRITE));
        let Some(len) = len.filter(|len| (1..=DEFERRED_BYTES_MAX).contains(&(*len as usize)))
        else {
            return Err(Failure::new(Code::Invalid, "the create cannot carry this data"));
        };
        let pg = data.pg(granted.session, self.partition.id());
        let commit = Commit {
            capability: Capability::server(granted.fid),
            epoch: TruncateEpoch(file.epoch),
            size_raise: len.into(),
            mtime_ns: data.mtime_ns,
            closes: 0,
            stage: OpId(0),
            packed: Vec::new(),
            descriptor: PgDescriptor { pg, body: PgBody::Inline { len, crc: data.crc } },
            participants: Vec::new(),
            fragments: vec![Fragment { offset: 0, pg_offset: 0, len }],
        };
        let partitions = &self.host.partitions;
        match partitions.commit(&self.partition, commit, &data.bytes, ServiceClass::Client).await {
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
