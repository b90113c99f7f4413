//! Creates symbolic links, hard links and special files. `exactly_once` logs their intents.

use bb_bfs::anchor::anchored;
use bb_bfs::{FoundFile, NewEntry};
use bb_files::context::hidden_name;
use bb_files::fid_of;
use bb_partition::session::NamespaceIntent;
use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpLink};
use bb_proto::{Code, Failure, Rights};

use super::WriteThrough;
use crate::access::{is_regular, with_type};

/// The path that an operation creates, and the type of the file unless the operation is a hard
/// link. A create without `O_EXCL` has no intent and does not get here.
pub(super) fn created_by(op: Option<&NamespaceOp>) -> Option<(&[u8], Option<u32>)> {
    match op? {
        NamespaceOp::Open(op) => Some((&op.path, Some(libc::S_IFREG))),
        NamespaceOp::Mkdir(op) => Some((&op.path, Some(libc::S_IFDIR))),
        NamespaceOp::Symlink(op) => Some((&op.path, Some(libc::S_IFLNK))),
        NamespaceOp::Mknod(op) => Some((&op.path, Some(with_type(op.mode) & libc::S_IFMT))),
        NamespaceOp::Link(op) => Some((&op.to, None)),
        _ => None,
    }
}

impl WriteThrough {
    /// Creates the entry at `path`.
    pub(super) async fn make(
        &self,
        intent: &NamespaceIntent,
        path: &[u8],
        entry: NewEntry,
    ) -> Result<FoundFile, Failure> {
        let is_new = !matches!(entry, NewEntry::HardLink { .. });
        let made = self.ctx.bfs.make(&intent.request.credentials, path, entry).await;
        let found = self.check_created(intent, made).await?;
        if is_new && is_regular(&found.attributes) && self.abandoned_at(&found) != 0 {
            // Only an open by its creator keeps a file out of quarantine.
            let handle =
                self.open_record(&intent.request, &found, Rights(0), (&[], 0), true).await?;
            self.access.close_record(fid_of(&found.bfs_handle), &handle).await?;
        }
        Ok(found)
    }

    /// Links the file that the intent names. A regular file is held open meanwhile. Otherwise its
    /// last close could drop its data just before the link gives it a name again.
    pub(super) async fn link(
        &self,
        intent: &NamespaceIntent,
        op: &OpLink,
    ) -> Result<NamespaceReply, Failure> {
        let (request, bfs) = (&intent.request, &self.ctx.bfs);
        let file = intent.source.clone();
        let file = file.ok_or_else(|| Failure::new(Code::Invalid, "the link has no source"))?;
        let path = anchored(&file, b"");
        let found = self.check_found(bfs.lookup(&request.credentials, &path, true).await).await?;
        let (fid, entry) = (fid_of(&file), NewEntry::HardLink { file });
        if !is_regular(&found.attributes) {
            let linked = self.make(intent, &op.to, entry).await?;
            return self.linked_reply(request, &linked).await;
        }
        let handle = self.open_record(request, &found, Rights(0), (&[], 0), true).await?;
        let may_lack_name =
            op.is_temporary && [0, found.attributes.uid].contains(&request.credentials.uid);
        let linked = match self.access.check_result(bfs.hidden_file(&hidden_name(fid)).await).await
        {
            Ok(Some(file)) if file.links == 1 && !may_lack_name => {
                Err(Failure::errno(libc::ENOENT, "the file was deleted"))
            }
            Ok(_) => self.make(intent, &op.to, entry).await,
            Err(failure) => Err(failure),
        };
        self.access.close_record(fid, &handle).await?;
        self.linked_reply(request, &linked?).await
    }

    /// The reply to a link. Unlike a new file, the linked one may have data in the buffer.
    pub(super) async fn linked_reply(
        &self,
        request: &Request,
        found: &FoundFile,
    ) -> Result<NamespaceReply, Failure> {
        if let Some(NamespaceOp::Link(op)) = &request.op
            && op.is_temporary
        {
            Box::pin(self.flush_first_name(&op.to, found)).await?;
        }
        let (attributes, _) = self.described_attributes(request, found, None).await?;
        Ok(self.reply_with_entry(request, found, attributes))
    }
}
