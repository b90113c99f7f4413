//! What both back ends do for an open. `handles`, `rights` and `limits` add their parts.

use bb_bfs::{BfsError, confirmed};
use bb_files::FileContext;
use bb_files::context::to_failure;
use bb_proto::meta::{
    Attributes, FileHandle, FileSize, FileState, FileTruncate, Namespace as Request,
};
use bb_proto::{
    Capability, Code, Commit, Failure, Fid, Kind, Rights, SessionId, partition_of_session,
};

/// Issues handles and rights, and reaches the records of files.
pub(crate) struct FileAccess {
    pub ctx: FileContext,
}

impl FileAccess {
    pub const fn new(ctx: FileContext) -> Self {
        Self { ctx }
    }

    /// Converts a BFS result. An errno such as `ENOENT` or `EEXIST` is trusted only if the file
    /// system is still the BFS. See invariant 11 (BFS identity).
    pub(super) async fn check_result<T>(&self, result: Result<T, BfsError>) -> Result<T, Failure> {
        confirmed(&*self.ctx.bfs, result).await.map_err(|error| to_failure(&error))
    }

    /// The value of [`bb_proto::meta::FileOpen::sender`]. Any node opens files for reading to answer
    /// the query of a lease, and closes them itself.
    pub(super) fn open_sender(&self, request: &Request, rights: Rights) -> u32 {
        let node = self.ctx.shared.node.0;
        let map = self.ctx.shared.map();
        let partition = partition_of_session(SessionId(request.session), map.partition_count());
        let is_primary = map.partition(partition).is_some_and(|entry| entry.primary == node);
        if is_primary || rights.allows(Rights::WRITE) { node } else { 0 }
    }

    /// Truncates under the request's operation id, so that a delayed duplicate is recognized.
    pub(super) async fn truncate_file(
        &self,
        request: &Request,
        fid: Fid,
        size: u64,
    ) -> Result<FileState, Failure> {
        let message = FileTruncate {
            capability: (&Capability::server(fid)).into(),
            size,
            session: request.session,
            sequence: request.sequence,
        };
        self.ctx.call_file(Kind::FileTruncate, fid, &message).await
    }

    /// Ends an open that this server made for the duration of an operation.
    pub(super) async fn close_record(&self, fid: Fid, handle: &FileHandle) -> Result<(), Failure> {
        let close = FileSize {
            capability: (&Capability::server(fid)).into(),
            open_id: handle.open_id,
            ends_holder: handle.open_id,
            ..FileSize::default()
        };
        self.ctx.call_file::<_, FileState>(Kind::FileClose, fid, &close).await.map(drop)
    }
}

pub(super) const fn is_regular(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFREG
}

/// A `FileHandle` that identifies a file but grants no rights.
pub(super) fn handle_without_rights(fid: Fid, state: &FileState) -> FileHandle {
    let session = SessionId(0);
    let rights = Rights(0);
    FileHandle {
        capability: (&Capability { session, fid, rights, signature: [0; 16] }).into(),
        region_log2: state.region_log2,
        epoch: state.epoch,
        size: state.size,
        open_id: 0,
        runs: Vec::new(),
        bfs_handle: None,
        start: None,
        size_max: None,
        contents: None,
        claim_stamp: 0,
    }
}

pub(super) fn unsupported_operation() -> Failure {
    Failure::new(Code::Unsupported, "this server does not support the namespace operation")
}

pub(super) fn needs_directory_handle() -> Failure {
    Failure::errno(libc::EINVAL, "O_TMPFILE needs the handle of a directory")
}

/// mknod(2) creates a regular file if the mode has no type.
pub(super) const fn with_type(mode: u32) -> u32 {
    if mode & libc::S_IFMT == 0 { mode | libc::S_IFREG } else { mode }
}

pub(super) fn crosses_boundary() -> Failure {
    let why = "a rename or hard link cannot cross the boundary of this tree; copy the file instead";
    Failure::errno(libc::EXDEV, why)
}

/// Derives the open id from the operation id. It differs between requests and is never 0. It is the
/// same for a retry, whether by the client or towards the file's partition.
pub(super) fn open_id(session: u64, sequence: u64) -> u64 {
    // The factor is odd, so the requests of one session never collide.
    (session ^ sequence.wrapping_mul(0x9E37_79B9_7F4A_7C15)).clamp(1, Commit::NO_OPEN - 1)
}

/// True if an open that a lookup has made holds off writers. Only then may the client get it.
pub(super) fn holds_writers(file: &FileHandle) -> bool {
    file.contents.is_some_and(|contents| contents.held_unsynced_bytes.is_some())
}

/// The directory part of a path, which is empty for the root, and its last name.
pub(super) fn split_last(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (path, b""),
    }
}
