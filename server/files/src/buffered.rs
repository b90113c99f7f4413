//! Lists the files under a directory that have data in the buffer.
//!
//! A record's path is missing for a file that was never written, and wrong after its directory was
//! renamed. The names therefore come from the BFS, by handle. The caller learns only the names that
//! a walk of the directory would show it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_bfs::{Bfs, BfsError, confirmed};
use bb_context::authorize::effective_credentials;
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::buffered::{BufferedList, BufferedListReply};
use bb_proto::meta::{Credentials, decode, encode};
use bb_proto::{Failure, Fid};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use super::context::to_failure;
use super::{FileService, fid_of};

/// Number of records that one page covers. Each path takes up to 4 KiB in the reply.
const PAGE_FILES: usize = 128;

/// The names of a file on the BFS.
#[derive(Default)]
struct Names {
    /// One path without symbolic links.
    path: Option<Vec<u8>>,
    /// Whether the file has a name besides `path`.
    has_others: bool,
}

/// What one caller may see under one directory.
struct View<'a> {
    bfs: &'a dyn Bfs,
    caller: Credentials,
    /// The directory's path without symbolic links and without a final slash.
    directory: Vec<u8>,
    /// Whether the caller may list each directory that has been checked.
    listable: BTreeMap<Vec<u8>, bool>,
}

impl FileService {
    /// Handles `BufferedList`.
    ///
    /// # Errors
    /// The error of the directory's lookup, or a failure of the BFS or of a region's partition.
    #[inline(never)]
    pub fn list_buffered(
        &self,
        partition: Rc<Partition>,
        request: Incoming,
    ) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        boxed(|| async move {
            let BufferedList { credentials, directory, after } = decode(&request.body)?;
            let caller =
                effective_credentials(&self.ctx.shared, credentials, &request.peer).await?;
            // A NUL byte would make the path start at a handle that the caller was never issued.
            if !directory.starts_with(b"/") || directory.contains(&0) {
                return Err(Failure::errno(libc::EINVAL, "the directory's path is not absolute"));
            }
            let (mut reply, mut files) = (BufferedListReply::default(), Vec::new());
            {
                let state = partition.state();
                let page = state.files.iter_after(after.map(Fid::from)).take(PAGE_FILES);
                for (count, (fid, record)) in (1..).zip(page) {
                    reply.next = (count == PAGE_FILES).then(|| fid.into());
                    files.extend(may_be_listed(record).then(|| (fid, record.clone())));
                }
            }
            // Most partitions of a small buffer then need no call to the BFS.
            if files.is_empty() {
                return Ok(Response::body(encode(&reply)));
            }
            let failed = |error| to_failure(&error);
            let mut view = View::new(&*self.ctx.bfs, caller, &directory).await.map_err(failed)?;
            for (fid, record) in files {
                let Names { path, has_others } = self.names_of(&record).await.map_err(failed)?;
                let shown = match path {
                    Some(path) => view.relative_path(fid, &path).await.map_err(failed)?,
                    None => None,
                };
                if shown.is_some() || has_others {
                    let bytes = self.records.count(fid, &record).await?;
                    if bytes.dirty + bytes.pending + bytes.clean > 0 {
                        reply.paths.extend(shown);
                        reply.is_incomplete |= has_others;
                    }
                }
            }
            Ok(Response::body(encode(&reply)))
        })
    }

    async fn names_of(&self, record: &FileRecord) -> Result<Names, BfsError> {
        let (bfs, handle) = (&*self.ctx.bfs, self.records.bfs_handle(&record.key));
        let links = match confirmed(bfs, bfs.stat(&handle).await).await {
            // The file was deleted directly on the BFS.
            Err(BfsError::Errno(libc::ESTALE)) => 0,
            found => found?.links,
        };
        // A file keeps its hidden link until its last close, even if it has a name too.
        let is_hidden = record.rare().hidden
            && bfs.hidden_file(&super::context::hidden_name(fid_of(&handle))).await?.is_some();
        let links = links.saturating_sub(is_hidden.into());
        if links == 0 {
            return Ok(Names::default());
        }
        let mut path = unless_refused(bfs.path_of(&handle).await)?.flatten();
        if let (None, Some(last)) = (&path, &record.path) {
            // The lookup brings the name back into the kernel's cache, if it is still right.
            unless_refused(bfs.lookup(&Credentials::default(), last, false).await)?;
            path = unless_refused(bfs.path_of(&handle).await)?.flatten();
        }
        Ok(Names { has_others: path.is_none() || links > 1, path })
    }
}

fn may_be_listed(record: &FileRecord) -> bool {
    let rare = record.rare();
    !(record.runs.is_empty() || rare.dropping || rare.deleted || record.is_unidentified())
}

/// Returns `None` for an error that concerns only one file or one caller.
fn unless_refused<T>(result: Result<T, BfsError>) -> Result<Option<T>, BfsError> {
    use libc::{EACCES, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, EPERM, ESTALE, EXDEV};
    match result {
        Err(BfsError::Errno(
            EACCES | ELOOP | ENAMETOOLONG | ENOENT | ENOTDIR | EPERM | ESTALE | EXDEV,
        )) => Ok(None),
        result => result.map(Some),
    }
}

impl<'a> View<'a> {
    async fn new(bfs: &'a dyn Bfs, caller: Credentials, path: &[u8]) -> Result<Self, BfsError> {
        let found = bfs.lookup(&caller, path, false).await?.bfs_handle;
        let directory = if found == bfs.lookup(&caller, b"/", false).await?.bfs_handle {
            Vec::new()
        } else {
            bfs.path_of(&found).await?.unwrap_or_else(|| path.to_vec())
        };
        Ok(Self { bfs, caller, directory, listable: BTreeMap::new() })
    }

    /// The part of `path` under the directory, if it names the file and the caller may see it.
    async fn relative_path(&mut self, fid: Fid, path: &[u8]) -> Result<Option<Vec<u8>>, BfsError> {
        let rest = path.strip_prefix(&self.directory[..]).and_then(|rest| rest.strip_prefix(b"/"));
        let Some(rest) = rest else { return Ok(None) };
        for end in (self.directory.len()..path.len()).filter(|at| path[*at] == b'/') {
            let parent = &path[..end.max(1)];
            let is_listable = match self.listable.get(parent) {
                Some(known) => *known,
                None => self.may_read(parent).await?,
            };
            self.listable.insert(parent.to_vec(), is_listable);
            if !is_listable {
                return Ok(None);
            }
        }
        let found = unless_refused(self.bfs.lookup(&self.caller, path, true).await)?;
        let is_it = found.is_some_and(|found| fid_of(&found.bfs_handle) == fid);
        Ok((is_it && self.may_read(path).await?).then(|| rest.to_vec()))
    }

    async fn may_read(&self, path: &[u8]) -> Result<bool, BfsError> {
        let access = self.bfs.access(&self.caller, path, libc::R_OK.cast_unsigned()).await;
        Ok(unless_refused(access)?.is_some())
    }
}
