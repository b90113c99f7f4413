//! The interface to the backing file system (BFS), implemented by [`posix`] and by the simulator.
//!
//! Calls by path run with the caller's credentials. Calls by [`BfsHandle`] run with the server's,
//! except that changes of data obey the limits of the file's owner.
//!
//! A call can hang in the kernel for minutes and complete late, even after its future was dropped or
//! the process was killed. This module does not fence such calls. See invariant 10 (fencing).

pub mod acl;
pub mod anchor;
pub mod fencing;
pub mod framing;
mod fsync_errors;
mod locks;
pub mod ownership;
pub mod posix;
pub mod process_id;

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use crate::ownership::NodeRecord;
use crate::process_id::ProcessId;
use bb_proto::NodeId;
use bb_proto::meta::{Attributes, BfsHandle, Credentials, DirEntry, Space};
use bb_proto::traffic::BfsTraffic;
use bb_runtime::{Buf, BufMut};

pub use fsync_errors::{WriterRegistration, Writers};
pub use locks::{LockOrigin, LockStatus};

/// Lets the fuzz targets measure their memory.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BfsError {
    /// An errno from the file system. From a call by handle, `ESTALE` means only that the file
    /// cannot be reached now: Linux reports most failures to decode a handle that way, including
    /// failed requests to the file system's servers.
    #[error("{}", std::io::Error::from_raw_os_error(*.0))]
    Errno(i32),
    /// The file system is not mounted or does not belong to this cluster. See invariant 11 (BFS
    /// identity). This error implies nothing about any file.
    #[error("backing file system unavailable: {0}")]
    Unavailable(String),
    /// The directory has this cluster's marker, but its files have new identities, because it was
    /// restored or copied. Unlike an outage, this lasts until an administrator acts.
    #[error("backing file system replaced: {0}")]
    Replaced(String),
    /// The file is in a write-back tree, and this shard does not serve its partition now. The
    /// caller retries at the primary.
    #[error("{0}")]
    NotServed(String),
}

/// The properties of a BFS to which the server adapts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct BfsProperties {
    /// Two changes that are at least this far apart get different timestamps, in nanoseconds.
    pub timestamp_granularity_ns: i64,
    /// The largest size that a file can have, in bytes.
    pub file_size_max: u64,
    /// True if an fsync of a directory makes its entries durable.
    pub fsyncs_directories: bool,
    /// False if file locks are known to be local to each host.
    pub locks_are_shared: bool,
    /// False if this mount refuses the extended attributes `user.*`.
    pub has_user_xattrs: bool,
    /// False if this mount refuses the extended attributes `trusted.*`.
    pub has_trusted_xattrs: bool,
    /// True if a new file takes a stripe layout from its directory.
    pub has_layouts: bool,
}

impl Default for BfsProperties {
    /// The properties of an ideal POSIX file system.
    fn default() -> Self {
        Self {
            timestamp_granularity_ns: 1,
            file_size_max: i64::MAX as u64,
            fsyncs_directories: true,
            locks_are_shared: true,
            has_user_xattrs: true,
            has_trusted_xattrs: true,
            has_layouts: false,
        }
    }
}

/// The future that a BFS call returns.
pub type BfsFuture<T> = Pin<Box<dyn Future<Output = Result<T, BfsError>>>>;

/// Returns `result`, but passes on an errno only if the BFS still has this cluster's marker
/// (invariant 11). An unmounted BFS reports `ENOENT` for every path. Use this wherever an error
/// would lead to a conclusion about a file.
///
/// # Errors
/// The error in `result`, or that of [`Bfs::check`].
pub async fn confirmed<T>(bfs: &dyn Bfs, result: Result<T, BfsError>) -> Result<T, BfsError> {
    if let Err(BfsError::Errno(_)) = result
        && !bfs.checks_errors()
    {
        bfs.check().await?;
    }
    result
}

/// The result of a lookup, open or mkdir.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundFile {
    /// The attributes. `size` is the size on the BFS and ignores buffered data.
    pub attributes: Attributes,
    /// The file's identity. Any type of file has one.
    pub bfs_handle: BfsHandle,
    /// True if this call created it.
    pub created: bool,
    /// The birth time in nanoseconds since 1970, if the file was found by name and the file system
    /// records it.
    pub birth_ns: Option<i64>,
    /// The result of [`Bfs::path_of`], if the call had it at hand.
    pub path: Option<Vec<u8>>,
}

/// The changes that a metadata barrier must make durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// The inode of this file.
    File(BfsHandle),
    /// The entries and attributes of the directory at this path.
    Directory(Vec<u8>),
    /// The same, and those of all directories above it.
    Lineage(Vec<u8>),
}

/// A closed file of at most this size gains nothing from further stripes.
pub const UNSTRIPED_BYTES_MAX: u64 = 1 << 20;

/// Decides the layout of a new file, which may later move to another directory.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Destination {
    /// The directory whose layout applies. `None` stands for the one in which the file is created.
    /// Otherwise the file must be created in a subdirectory of a [`STAGING_DIRECTORY`].
    pub directory: Option<BfsHandle>,
    /// True if the file exceeds [`UNSTRIPED_BYTES_MAX`], or may still grow.
    pub may_be_large: bool,
}

/// Statistics of BFS calls since the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct BfsCalls {
    /// Number of completed calls.
    pub count: u64,
    /// Sum of their durations, in microseconds.
    pub took_us: u64,
    /// Number of calls that run or wait for a thread.
    pub in_flight: u64,
    /// The age of the oldest running call, or zero.
    pub oldest: Duration,
    /// For how long no thread of a pool has become free, if calls wait for one. Otherwise zero.
    pub blocked: Duration,
}

/// A page of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirPage {
    /// Entries in byte order of their names, without ".", ".." and Burstbay's private directory.
    pub entries: Vec<DirEntry>,
    /// True if this is the last page.
    pub last: bool,
}

/// Times to set; `None` leaves one as it is. Nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Times {
    /// Access time.
    pub atime_ns: Option<i64>,
    /// Modification time.
    pub mtime_ns: Option<i64>,
}

/// A directory entry that [`Bfs::make`] creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewEntry {
    /// A symbolic link.
    Symlink {
        /// Its text.
        target: Vec<u8>,
    },
    /// A FIFO, socket, device or empty regular file.
    Special {
        /// Type and permissions.
        mode: u32,
        /// The device number of a device.
        rdev: u64,
    },
    /// Another name for a file.
    HardLink {
        /// The file.
        file: BfsHandle,
    },
}

/// A call on extended attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum XattrCall {
    /// Returns a value.
    Get {
        /// The attribute.
        name: Vec<u8>,
    },
    /// Returns the names, each followed by a NUL.
    List,
    /// Sets a value.
    Set {
        /// The attribute.
        name: Vec<u8>,
        /// The value.
        value: Vec<u8>,
        /// The flags of setxattr(2).
        flags: u32,
    },
    /// Removes an attribute.
    Remove {
        /// The attribute.
        name: Vec<u8>,
    },
}

/// Burstbay's private directory in the BFS root, hidden from applications. It holds the marker, the
/// lock files and the hidden links of files that were unlinked while open.
pub const PRIVATE_DIRECTORY: &str = ".burstbay";

/// The interval at which a server calls [`Bfs::release_deleted`].
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the names that Burstbay keeps for itself in any directory.
pub const HIDDEN_PREFIX: &str = ".burstbay-hidden.";

/// The directory in the root of a write-back tree for the files that have no name on the BFS.
pub const STAGING_DIRECTORY: &[u8] = b".burstbay-hidden.tree";

/// Starts the name that a file of `O_TMPFILE` has while it is being created.
pub const TEMPORARY_PREFIX: &str = ".burstbay-hidden.new.";

/// True for the reserved names that a server may use after a handle. A client may not.
pub fn is_for_servers(name: &[u8]) -> bool {
    name == STAGING_DIRECTORY || name.starts_with(TEMPORARY_PREFIX.as_bytes())
}

/// The result of [`Bfs::lookup_for_reader`].
pub struct ReaderLookup {
    /// The file.
    pub found: FoundFile,
    /// As for [`Bfs::lookup_with_xattrs`].
    pub xattr_names: Option<Vec<u8>>,
    /// True if the call has also passed the checks of [`Bfs::open`] for reading.
    pub was_opened: bool,
}

/// True if `name` is reserved for Burstbay in a directory. Ignores case, as some file systems do.
pub fn is_reserved(name: &[u8], in_root: bool) -> bool {
    let start = name.get(..HIDDEN_PREFIX.len()).unwrap_or_default();
    start.eq_ignore_ascii_case(HIDDEN_PREFIX.as_bytes())
        || (in_root && name.eq_ignore_ascii_case(PRIVATE_DIRECTORY.as_bytes()))
}

/// The bits of `mode` that an unprivileged user's write clears. Without group execute permission,
/// the setgid bit has another meaning and stays.
pub const fn set_id_bits(mode: u32) -> u32 {
    let set_gid = if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
    if mode & libc::S_IFMT == libc::S_IFREG { mode & (libc::S_ISUID | set_gid) } else { 0 }
}

/// A backing file system.
///
/// Paths are raw bytes without ".." components. They are absolute within the file system, or
/// [anchored](anchor) at a handle. All changes to file data go through [`Bfs::write`] and
/// [`Bfs::truncate`], so that the simulator sees every one.
pub trait Bfs {
    /// Checks through the held root descriptor that the file system still has this cluster's marker
    /// (invariant 11).
    ///
    /// Call it before each batch of work, and immediately after a result that needs confirming. A
    /// check that starts while another file system is at the path fails, even if the right one is
    /// back when it ends.
    fn check(&self) -> BfsFuture<()>;

    /// True if the last [`Bfs::check`] succeeded. That suffices to begin work which checks again
    /// before it writes or discards data.
    fn passed_last_check(&self) -> bool {
        false
    }

    /// True if the implementation itself confirms, after every call that fails with an errno, that
    /// the right file system is mounted.
    fn checks_errors(&self) -> bool {
        false
    }

    /// UUID from the marker, 16 bytes.
    fn uuid(&self) -> [u8; 16];

    /// The path of the root directory on this machine, which clients are told.
    fn mount_point(&self) -> Option<&str> {
        None
    }

    /// True if the server serves only its own user, as in an ad hoc instance.
    fn is_single_user(&self) -> bool {
        false
    }

    /// The user who owns the files that the server creates for itself.
    fn server_uid(&self) -> u32 {
        0
    }

    /// The properties to which the server adapts.
    fn properties(&self) -> BfsProperties {
        BfsProperties::default()
    }

    /// Call statistics. Zero if the implementation keeps none.
    fn calls(&self) -> BfsCalls {
        BfsCalls::default()
    }

    /// Calls by kind, and bytes transferred. Zero if the implementation keeps no counters.
    fn traffic(&self) -> BfsTraffic {
        BfsTraffic::default()
    }

    /// Takes this incarnation's lock file and holds it until the process exits. Fails with
    /// `EWOULDBLOCK` if another process holds it. A further call takes the lock again if an
    /// eviction or a remount has released it.
    fn hold_lock(&self, process: ProcessId) -> BfsFuture<()>;

    /// Reports the state of another process's lock file. A free lock alone proves nothing: use
    /// [`bb_context::Shared::is_fenced`].
    fn inspect_lock(&self, process: ProcessId) -> BfsFuture<LockStatus>;

    /// Removes the lock file of a process whose host is powered off. It then counts as fenced.
    fn remove_lock(&self, _process: ProcessId) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Leaves a *down notice*, which tells `process` that the cluster has marked it down.
    fn post_down_notice(&self, _process: ProcessId) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Whether a down notice for `process` exists.
    fn has_down_notice(&self, _process: ProcessId) -> BfsFuture<bool> {
        Box::pin(std::future::ready(Ok(false)))
    }

    /// Like [`Bfs::check`], plus a request to the file system's servers. It does not queue behind
    /// other calls, is not counted in [`Bfs::calls`], and works after [`Bfs::retire`].
    fn probe(&self) -> BfsFuture<()> {
        self.check()
    }

    /// Tests that the file system has room, and accepts a new file with data. Each `node` uses a
    /// name of its own. Like [`Bfs::probe`], the call neither queues behind others nor is counted.
    fn probe_writes(&self, _node: NodeId) -> BfsFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Reads what `node` has recorded about its latest start, if that is valid.
    fn node_record(&self, _node: NodeId) -> BfsFuture<Option<NodeRecord>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Ends this process's work on files and names for good. No further change starts. Every call
    /// on a file or a name, in flight or later, fails with [`BfsError::Unavailable`] when it ends.
    fn retire(&self) {}

    /// After [`Bfs::retire`], waits for the changes in flight. An error means that it did not wait.
    fn drain_changes(&self) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Waits until the writeback of all data that this process has written has succeeded or failed.
    /// An error means that the call did not run.
    fn flush_writes(&self) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Creates a file in the private directory, atomically and durably. Fails with `EEXIST` if the
    /// name exists, so only one of several writers succeeds.
    fn create_private(&self, _name: &str, _writer: ProcessId, _bytes: Vec<u8>) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Reads a file that [`Bfs::create_private`] made, if it exists. The file is durable afterwards.
    fn read_private(&self, _name: &str) -> BfsFuture<Option<Vec<u8>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Creates or replaces a *note*: a file in the private directory that is only evidence, so that
    /// a crash may bring its previous version back. Calls on notes run in order. They neither queue
    /// behind other calls nor are counted.
    fn write_note(&self, _name: &str, _bytes: Vec<u8>) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Reads a note, if it exists.
    fn read_note(&self, _name: &str) -> BfsFuture<Option<Vec<u8>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Removes a note. Returns false if it did not exist.
    fn remove_note(&self, _name: &str) -> BfsFuture<bool> {
        Box::pin(std::future::ready(Ok(false)))
    }

    /// False if no name in an absolute path is a symbolic link, as far as the path exists.
    fn may_have_links(&self, _path: &[u8]) -> BfsFuture<bool> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Looks up a path.
    fn lookup(&self, caller: &Credentials, path: &[u8], no_follow: bool) -> BfsFuture<FoundFile>;

    /// Like [`Bfs::lookup`], plus the result of [`XattrCall::List`] if the same call provides it.
    ///
    /// After a restore in place, it describes the restored files until the next [`Bfs::check`], so
    /// nothing may be removed or dropped because of its result.
    fn lookup_with_xattrs(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> BfsFuture<(FoundFile, Option<Vec<u8>>)> {
        let found = self.lookup(caller, path, no_follow);
        Box::pin(async move { Ok((found.await?, None)) })
    }

    /// Like [`Bfs::lookup_with_xattrs`] without following a link. The same call may open a regular
    /// file, which saves a second lookup and two thread switches.
    fn lookup_for_reader(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<ReaderLookup> {
        let lookup = self.lookup_with_xattrs(caller, path, true);
        Box::pin(async move {
            let (found, xattr_names) = lookup.await?;
            Ok(ReaderLookup { found, xattr_names, was_opened: false })
        })
    }

    /// Opens a file with all the checks of open(2), creating it if the flags say so, and closes it
    /// again. `O_TRUNC` is masked out, because truncation has its own protocol. See invariant 7
    /// (truncate).
    fn open(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> BfsFuture<FoundFile>;

    /// Creates a directory.
    fn mkdir(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<FoundFile>;

    /// Creates a directory, or a regular file that the caller then writes and releases. `mode`
    /// includes the type.
    fn create_for(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
        _destination: Destination,
    ) -> BfsFuture<FoundFile> {
        if mode & libc::S_IFMT == libc::S_IFDIR {
            return self.mkdir(caller, path, mode & 0o7777);
        }
        self.open(caller, path, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, mode & 0o7777)
    }

    /// Precedes the writes to a file that may be large. It stripes a file that has no layout yet,
    /// unless its directory has one.
    fn prepare_layout(&self, _bfs_handle: &BfsHandle) -> BfsFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Creates a link or a special file.
    fn make(&self, caller: &Credentials, path: &[u8], entry: NewEntry) -> BfsFuture<FoundFile>;

    /// Reads a symbolic link.
    fn readlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Vec<u8>>;

    /// Reads or changes extended attributes. Burstbay's own are hidden.
    fn xattr(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
        call: XattrCall,
    ) -> BfsFuture<Vec<u8>>;

    /// Removes an empty directory.
    fn rmdir(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()>;

    /// Removes a name. Returns the file's inode number if that was its last link.
    fn unlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Option<u64>>;

    /// Renames; `flags` of renameat2(2). Returns the inode number of the replaced file if the
    /// target was its last link.
    fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> BfsFuture<Option<u64>>;

    /// Like [`Bfs::unlink`] of `path`, or with `from` like [`Bfs::rename`] to it. Fails with `EAGAIN`
    /// if `path` names another file immediately before the removal. `inode` is the number of `file`.
    fn remove_expected(
        &self,
        caller: &Credentials,
        from: Option<&[u8]>,
        path: &[u8],
        file: &BfsHandle,
        inode: u64,
    ) -> BfsFuture<Option<u64>>;

    /// Stands in for `RENAME_NOREPLACE`: links a file and removes its old name, as the server. No
    /// user may be able to replace that name. After `EIO` or a crash, the file can have both names.
    /// Fails with `EOPNOTSUPP` if the file cannot be moved this way.
    fn move_by_link(&self, _from: &[u8], _to: &[u8]) -> BfsFuture<()> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::EOPNOTSUPP))))
    }

    /// Lists names after `after`, at most `limit`.
    fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> BfsFuture<DirPage>;

    /// Changes permissions.
    fn chmod(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()>;

    /// Changes owner and group; `None` leaves one as it is.
    fn chown(
        &self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> BfsFuture<()>;

    /// Sets times as the caller.
    fn utimens(&self, caller: &Credentials, path: &[u8], times: Times) -> BfsFuture<()>;

    /// Sets both times to the current time. Unlike [`Bfs::utimens`], this is permitted to any
    /// caller who may write the file.
    fn touch(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()>;

    /// Checks permissions as access(2).
    fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()>;

    /// Durably clears the [`set_id_bits`] of a file, and returns its new attributes. No other call
    /// clears them on behalf of a write.
    fn clear_set_id(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes>;

    /// Reports file system usage, as statvfs(3).
    fn statvfs(&self) -> BfsFuture<Space>;

    /// Creates a hidden hard link to a file in the private directory, so that the file survives the
    /// removal of its last visible link. Used for files that are unlinked or renamed over while
    /// open. `path` is the link that is about to be removed. Succeeds if the hidden link exists.
    fn link_hidden(&self, bfs_handle: &BfsHandle, name: &str, path: &[u8]) -> BfsFuture<()>;

    /// Looks up a hidden link by its name. Returns the file's attributes, whose link count includes
    /// the hidden link, or `None` if that link does not exist.
    fn hidden_file(&self, name: &str) -> BfsFuture<Option<Attributes>>;

    /// Removes a hidden link. Succeeds if it does not exist.
    fn remove_hidden(&self, name: &str) -> BfsFuture<()>;

    /// Returns a file's attributes, or `ESTALE` if the file cannot be reached.
    fn stat(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes>;

    /// Returns a recent path of a file, if that is cheap to find.
    fn path_of(&self, bfs_handle: &BfsHandle) -> BfsFuture<Option<Vec<u8>>>;

    /// Returns where this node last saw a file, if other nodes need that in order to open it by
    /// handle without a search.
    fn location_of(&self, _bfs_handle: &BfsHandle) -> Option<Vec<u8>> {
        None
    }

    /// Passes on the result of [`Bfs::location_of`] from another node. It may be wrong.
    fn suggest_location(&self, _bfs_handle: &BfsHandle, _location: &[u8]) {}

    /// Returns the first range at or after `offset` that is not a hole.
    fn next_data(&self, bfs_handle: &BfsHandle, offset: u64) -> BfsFuture<Option<Range<u64>>>;

    /// Reads up to `buf.len()` bytes. Returns the buffer and the byte count, which is short only at
    /// end of file.
    fn read(&self, bfs_handle: &BfsHandle, offset: u64, buf: BufMut) -> BfsFuture<(BufMut, usize)>;

    /// Writes each buffer completely at its offset. The buffers are sorted by offset. The caller
    /// must follow up with an fsync.
    fn write(&self, bfs_handle: &BfsHandle, extents: Vec<(u64, Buf)>) -> BfsFuture<()>;

    /// Makes written data durable. A writeback error is reported only once, to one caller. See
    /// [`WriterRegistration::fsync`].
    fn fsync(&self, bfs_handle: &BfsHandle) -> BfsFuture<()>;

    /// Closes the cached writable descriptor of a file. While it is open, the file cannot be
    /// executed.
    fn release(&self, bfs_handle: &BfsHandle) -> BfsFuture<()>;

    /// Releases whatever the implementation keeps in order to find a file by its handle. Called
    /// when the buffer no longer has a record of the file. The handle stays valid.
    fn forget(&self, _bfs_handle: &BfsHandle) -> BfsFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Closes the cached descriptors of files that were deleted out of band, so that their space is
    /// freed.
    fn release_deleted(&self) -> BfsFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes a file's inode and directory entry durable with an fsync of its parent directory.
    fn fsync_name(&self, bfs_handle: &BfsHandle) -> BfsFuture<()>;

    /// Like [`Bfs::fsync_name`] for several files in one directory, with a single fsync. Returns
    /// for each file whether it was found there under the given name. The caller must use
    /// [`Bfs::fsync_name`] for the others.
    fn fsync_names(
        &self,
        directory: &[u8],
        files: Vec<(Vec<u8>, BfsHandle)>,
    ) -> BfsFuture<Vec<bool>>;

    /// Makes removals from `directory` durable. `None` syncs the whole file system, which can take
    /// very long. Returns false, and syncs nothing, if the directory does not exist.
    fn fsync_removals(&self, directory: Option<&[u8]>) -> BfsFuture<bool>;

    /// Checks that a file can still be opened for writing. It may have become immutable or
    /// append-only, or its file system read-only, since it was last opened.
    fn check_writable(&self, _bfs_handle: &BfsHandle) -> BfsFuture<()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The metadata barrier: makes all completed namespace changes durable, whichever node made
    /// them. It replaces the three calls above unless [`BfsProperties::fsyncs_directories`].
    fn commit_metadata(&self) -> BfsFuture<()> {
        let synced = self.fsync_removals(None);
        Box::pin(async move { synced.await.map(drop) })
    }

    /// Like [`Bfs::commit_metadata`], on only those metadata servers that have these changes.
    fn commit_touched(&self, _touched: Vec<Touched>) -> BfsFuture<()> {
        self.commit_metadata()
    }

    /// Sets the size.
    fn truncate(&self, bfs_handle: &BfsHandle, size: u64) -> BfsFuture<()>;

    /// Sets times as the server. Like a write, it may succeed on a file that another node has deleted.
    fn set_times(&self, bfs_handle: &BfsHandle, times: Times) -> BfsFuture<()>;
}
