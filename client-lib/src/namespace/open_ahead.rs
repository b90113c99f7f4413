//! Looks up a file and opens it with one request. See decision 53.

use bb_proto::accounting::Call;
use bb_proto::meta::NamespaceOp;

use super::ReplyDetail;
use super::entries::path_op;
use super::place::{Entry, Place};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;

impl Client {
    /// Like [`Self::lookup`] of a name, for a caller that expects to read the file next. If a server
    /// has opened the file, no client changes its data for [`bb_proto::meta::WRITER_HOLD`] from the
    /// start of this call, or until its close. In a tree, the file may be cached instead.
    ///
    /// # Errors
    /// Those of the lookup. An open that is not permitted is left out.
    pub async fn lookup_to_read(&self, place: Place<'_>) -> Result<(Entry, Option<File>)> {
        let client = Self { detail: ReplyDetail::EntryAndOpen, ..self.clone() };
        let op = NamespaceOp::Lookup(path_op(place)?);
        let mut found = None;
        let request = async {
            let lookup = async {
                let mut reply = client.op_at(place, op).await?;
                let entries = reply.entry.take().into_iter().map(|entry| *entry).collect();
                Ok((reply, entries))
            };
            let (reply, entries) = self.with_local_writes(lookup).await?;
            found = Some(entries);
            match reply.file {
                Some(_) => Ok(reply),
                None => Err(Error::errno_of(libc::EAGAIN, "")),
            }
        };
        let opened = self.open_uncounted(b"", libc::O_RDONLY, || request).await;
        let file = match opened {
            Err(error) if found.is_none() => return Err(error),
            opened => opened.ok().inspect(|_| self.meter.count(Call::Open)),
        };
        let entry = match found.and_then(|mut entries| entries.pop()) {
            Some(found) => Entry::new(found),
            // This client has closed the file meanwhile, and the reply may miss its last writes.
            None => Box::pin(self.lookup(place)).await?,
        };
        let file = file.filter(|file| file.fid() == entry.handle.fid());
        Ok((entry, file))
    }
}
