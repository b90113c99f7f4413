//! Describes files for stat and lookup. The BFS has a file's attributes, and the file's record has
//! the changes that are still in the buffer.

use bb_bfs::anchor::{anchored, is_handle, is_name};
use bb_bfs::{BfsError, FoundFile, XattrCall};
use bb_files::blocks::blocks_with_buffer;
use bb_files::context::hidden_name;
use bb_files::ctime::status_of;
use bb_files::fid_of;
use bb_partition::file::record::reported_mtime;
use bb_proto::meta::{
    Attributes, BfsHandle, BfsStamp, FileCheck, FileState, FoundEntry, LOOKUP_NAMES_MAX,
    Namespace as Request, NamespaceReply, OpLookupNames,
};
use bb_proto::{Code, Failure, Kind};
use futures_util::stream::{self, StreamExt};
use prost::Message;

use super::WriteThrough;
use super::idempotent::with_links;
use super::recheck::FoundAt;
use crate::access::is_regular;

/// Number of concurrent lookups for one request: half of the BFS threads.
const LOOKUPS_IN_FLIGHT: usize = 8;
/// The entries in one reply take at most this many bytes, which leaves room for a page of names.
const ENTRIES_BYTES_MAX: usize = 640 << 10;
/// A longer list of extended attributes is left out of an entry.
const XATTR_NAMES_BYTES_MAX: usize = 256;

impl WriteThrough {
    /// Returns the attributes of a file as applications see them, and the state of a regular file.
    pub(super) async fn current_attributes(
        &self,
        request: &Request,
        found: &FoundFile,
        at: Option<FoundAt<'_>>,
        count_bytes: bool,
    ) -> Result<(Attributes, Option<FileState>), Failure> {
        let mut attributes = self.visible_attributes(found).await?;
        if !is_regular(&attributes) {
            return Ok((attributes, None));
        }
        let mut state =
            self.check_file(request, &found.bfs_handle, &found.attributes, count_bytes).await?;
        // The state goes on to the client, which needs neither field.
        let kept_ctime_ns = state.kept_ctime_ns.take();
        let may_be_deleted = std::mem::take(&mut state.may_be_deleted);
        if may_be_deleted && let Some(at) = at {
            Box::pin(self.check_still_named(request, at, found)).await?;
        }
        if state.known {
            attributes.size = state.size;
        }
        self.apply_times(&mut attributes, state.mtime_ns, kept_ctime_ns);
        Ok((attributes, Some(state)))
    }

    /// Fetches the state of a regular file that has the attributes `found` on the BFS.
    pub(super) async fn check_file(
        &self,
        request: &Request,
        file: &BfsHandle,
        found: &Attributes,
        count_bytes: bool,
    ) -> Result<FileState, Failure> {
        let fid = fid_of(file);
        let check = FileCheck {
            fid: fid.into(),
            stamp: BfsStamp { size: found.size, mtime_ns: found.mtime_ns },
            tick: request.sent_tick,
            bfs_handle: file.clone(),
            count_bytes,
            status: request.keeps_ctime.then(|| status_of(found)),
            file_owner: Some(found.into()),
        };
        self.ctx.call_file(Kind::FileCheck, fid, &check).await
    }

    /// Returns the attributes for an entry, whose blocks include the buffer's, and whether the file
    /// may be open.
    pub(super) async fn described_attributes(
        &self,
        request: &Request,
        found: &FoundFile,
        at: Option<FoundAt<'_>>,
    ) -> Result<(Attributes, bool), Failure> {
        let (attributes, state) = self.current_attributes(request, found, at, true).await?;
        let Some(state) = state else { return Ok((attributes, false)) };
        Ok((
            Attributes { blocks: blocks_with_buffer(&attributes, &state), ..attributes },
            state.open,
        ))
    }

    /// Applies the times in a file's record.
    pub(super) fn apply_times(
        &self,
        attributes: &mut Attributes,
        recorded_mtime_ns: i64,
        kept_ctime_ns: Option<i64>,
    ) {
        attributes.ctime_ns = kept_ctime_ns
            .unwrap_or_else(|| self.ctx.ctime_with_writes(attributes, recorded_mtime_ns));
        attributes.mtime_ns = reported_mtime(recorded_mtime_ns).unwrap_or(attributes.mtime_ns);
    }

    /// Looks up a path and describes its file.
    pub(super) async fn lookup(
        &self,
        request: &Request,
        path: &[u8],
        no_follow: bool,
    ) -> Result<FoundEntry, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let found = match request.with_xattr_names {
            true => bfs.lookup_with_xattrs(caller, path, no_follow).await,
            false => bfs.lookup(caller, path, no_follow).await.map(|found| (found, None)),
        };
        let (found, listed) = self.check_path(found).await?;
        let found = self.check_found(Ok(found)).await?;
        self.describe(request, &found, FoundAt { path, no_follow }, listed).await
    }

    /// Describes the file of a lookup, which may have `listed` its extended attributes.
    pub(super) async fn describe(
        &self,
        request: &Request,
        found: &FoundFile,
        at: FoundAt<'_>,
        listed: Option<Vec<u8>>,
    ) -> Result<FoundEntry, Failure> {
        let path = at.path;
        let (mut attributes, is_open) = self.described_attributes(request, found, Some(at)).await?;
        // Only a handle reaches a file whose one link is the hidden one.
        if is_open && attributes.links == 1 && is_handle(path) {
            let hidden = self.ctx.bfs.hidden_file(&hidden_name(fid_of(&found.bfs_handle)));
            if let Some(file @ Attributes { links: 1, .. }) =
                self.access.check_result(hidden.await).await?
            {
                attributes = with_links(attributes, &file, 0);
            }
        }
        Ok(self.entry_with(request, found, attributes, listed).await)
    }

    /// The entry of a file whose current attributes are known.
    pub(super) async fn entry_with(
        &self,
        request: &Request,
        found: &FoundFile,
        attributes: Attributes,
        listed: Option<Vec<u8>>,
    ) -> FoundEntry {
        let xattr_names = match listed {
            None => self.xattr_names(request, found).await,
            listed => listed.filter(|names| names.len() <= XATTR_NAMES_BYTES_MAX),
        };
        let handle = self.access.sign_handle(request, &found.bfs_handle);
        FoundEntry { attributes, handle, xattr_names, index: 0 }
    }

    pub(super) async fn xattr_names(
        &self,
        request: &Request,
        found: &FoundFile,
    ) -> Option<Vec<u8>> {
        if !request.with_xattr_names {
            return None;
        }
        let path = anchored(&found.bfs_handle, b"");
        match self.ctx.bfs.xattr(&request.credentials, &path, true, XattrCall::List).await {
            Ok(names) => Some(names).filter(|names| names.len() <= XATTR_NAMES_BYTES_MAX),
            Err(BfsError::Errno(libc::EOPNOTSUPP)) => Some(Vec::new()),
            Err(_) => None,
        }
    }

    /// The reply of an operation that has created or opened a file.
    pub(super) fn reply_with_entry(
        &self,
        request: &Request,
        found: &FoundFile,
        attributes: Attributes,
    ) -> NamespaceReply {
        let entry = request.with_entry.then(|| FoundEntry {
            attributes,
            handle: self.access.sign_handle(request, &found.bfs_handle),
            xattr_names: None,
            index: 0,
        });
        NamespaceReply {
            attributes: Some(attributes),
            entry: entry.map(Box::new),
            ..Default::default()
        }
    }

    /// Describes the files with the given names. Leaves out a file whose lookup fails, and those
    /// that do not fit in the reply. The client looks those up one by one if it needs them.
    pub(super) async fn lookup_names(
        &self,
        request: &Request,
        op: &OpLookupNames,
    ) -> Result<Vec<FoundEntry>, Failure> {
        if op.names.len() > LOOKUP_NAMES_MAX || !op.names.iter().all(|name| is_name(name)) {
            let detail = format!("a lookup takes at most {LOOKUP_NAMES_MAX} names without slashes");
            return Err(Failure::new(Code::Invalid, detail));
        }
        let directory = self.ctx.bfs.lookup(&request.credentials, &op.path, false).await;
        let directory = self.check_found(directory).await?.bfs_handle;
        let names = (0..).zip(&op.names).filter(|(_, name)| !bb_bfs::is_for_servers(name));
        let lookups = names.map(|(index, name)| {
            let path = anchored(&directory, name);
            async move { Ok(FoundEntry { index, ..self.lookup(request, &path, true).await? }) }
        });
        let mut results = stream::iter(lookups).buffered(LOOKUPS_IN_FLIGHT);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(result) = results.next().await {
            let entry: FoundEntry = match result {
                Ok(entry) => entry,
                // The other lookups would wait for the same outage.
                Err(failure) if crate::duplicates::is_retryable(&failure) => break,
                Err(_) => continue,
            };
            bytes += entry.encoded_len();
            if bytes > ENTRIES_BYTES_MAX {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }
}
