//! Presents the files of write-back trees as files of the BFS, so that file records, truncates and
//! syncs treat them like any other. An inode without a backing file is a file of holes.

use std::future::ready;
use std::ops::Range;
use std::rc::Rc;

use bb_bfs::process_id::ProcessId;
use bb_bfs::{
    Bfs, BfsCalls, BfsError, BfsFuture, BfsProperties, DirPage, FoundFile, LockStatus, NewEntry,
    Times, Touched, XattrCall, anchor,
};
use bb_mutants::Mutant;
use bb_proto::meta::{Attributes, BfsHandle, Credentials, Space};
use bb_proto::traffic::BfsTraffic;
use bb_proto::write_back::synthetic;
use bb_proto::{Code, Failure};
use bb_runtime::{Buf, BufMut};

use super::WriteBack;
use super::messages::{FileAction, NewTimes, Node};
use super::permissions::Rules;
use super::routing::{Place, Target, Walker};
use super::view::View;

/// The ctime that the rest of the server sees. Publishing changes the real one, which must not make
/// the file's clean data suspect.
pub(super) const FIXED_CTIME_NS: i64 = 1;

/// The backing file system, with the write-back trees on top. Changes of names pass through.
pub struct TreeBfs(Rc<WriteBack>);

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
fn from_failure(failure: Failure) -> BfsError {
    match failure.kind() {
        Code::Errno => BfsError::Errno(failure.errno),
        Code::StaleFile => BfsError::Errno(libc::ESTALE),
        _ => BfsError::Unavailable(failure.to_string()),
    }
}

/// The attributes without the buffered writes.
fn unbuffered(node: &Node) -> Attributes {
    // An unlinked file that is open counts as having a hidden link.
    let (inode, links) = (&node.inode, node.inode.links.max(1));
    let (size, mtime_ns) = (inode.size, inode.mtime_ns);
    Attributes { size, mtime_ns, ctime_ns: FIXED_CTIME_NS, links, ..node.attributes }
}

/// A file in a tree.
struct File {
    view: View,
    inode: u64,
}

impl File {
    async fn call(&self, action: FileAction) -> Result<Node, BfsError> {
        self.view.call_file(self.inode, action).await.map_err(from_failure)
    }

    async fn change(self, action: FileAction) -> Result<(), BfsError> {
        self.view.change_file(self.inode, action).await.map_err(|failure| match failure.kind() {
            Code::Busy | Code::Fenced => BfsError::NotServed(failure.to_string()),
            _ => from_failure(failure),
        })
    }

    async fn backing(&self) -> Result<Option<BfsHandle>, BfsError> {
        Ok(self.call(FileAction::Get(())).await?.backing().cloned())
    }

    fn bfs(&self) -> &dyn Bfs {
        &*self.view.trees.ctx.bfs
    }

    /// Has the deleted files removed if `result` shows that the BFS is full.
    fn free_space<T>(&self, result: Result<T, BfsError>) -> Result<T, BfsError> {
        if let Err(BfsError::Errno(errno)) = result {
            self.view.free_space_after(errno);
        }
        result
    }

    async fn read(&self, offset: u64, mut buf: BufMut) -> Result<(BufMut, usize), BfsError> {
        let node = self.call(FileAction::Get(())).await?;
        // Only the buffer has the tree's version of the file.
        if node.has_diverged() {
            return if offset < node.inode.size {
                Err(BfsError::Errno(libc::EIO))
            } else {
                Ok((buf, 0))
            };
        }
        let mut backing = node.backing();
        if let Some(lost) = backing.filter(|_| Mutant::ZerosForLostBacking.is_active()) {
            backing = self.bfs().stat(lost).await.ok().and(backing);
        }
        let Some(backing) = backing else {
            let rest = usize::try_from(node.inode.size.saturating_sub(offset));
            let len = buf.len().min(rest.unwrap_or(usize::MAX));
            buf[..len].fill(0);
            return Ok((buf, len));
        };
        match self.bfs().read(backing, offset, buf).await {
            // The name still exists in the tree, so the data is lost and not the handle outdated.
            Err(stale @ BfsError::Errno(libc::ESTALE)) => {
                let found = self.view.trees.ctx.retry_if_stale(|| self.bfs().stat(backing)).await;
                Err(if found.as_ref() == Err(&stale) { BfsError::Errno(libc::EIO) } else { stale })
            }
            result => result,
        }
    }
}

impl TreeBfs {
    /// Wraps the backing file system of `trees`.
    pub const fn new(trees: Rc<WriteBack>) -> Self {
        Self(trees)
    }

    fn real(&self) -> &dyn Bfs {
        &*self.0.ctx.bfs
    }

    /// Runs `call` if the handle is synthetic.
    fn on_file<T: 'static>(
        &self,
        handle: &BfsHandle,
        call: impl AsyncFnOnce(File) -> Result<T, BfsError> + 'static,
    ) -> Option<BfsFuture<T>> {
        synthetic(handle)?;
        Some(match self.0.inode_of(handle).transpose()? {
            Ok((tree, inode)) => {
                let file = File { view: self.0.view(tree), inode };
                Box::pin(async move { call(file).await })
            }
            Err(failure) => Box::pin(ready(Err(from_failure(failure)))),
        })
    }

    /// Runs `call` on the backing file of a synthetic handle, if it has one.
    fn on_backing(
        &self,
        handle: &BfsHandle,
        call: fn(&dyn Bfs, &BfsHandle) -> BfsFuture<()>,
    ) -> BfsFuture<()> {
        let mapped = async move |file: File| match file.backing().await? {
            Some(backing) => file.free_space(call(file.bfs(), &backing).await),
            None => Ok(()),
        };
        self.on_file(handle, mapped).unwrap_or_else(|| call(self.real(), handle))
    }

    /// Runs `call` if the path is a synthetic handle, or lies below a root by its names alone. If
    /// such a path leads to the BFS after all, this runs `outside`.
    fn on_path<T: 'static>(
        &self,
        (caller, path, follows): (&Credentials, &[u8], bool),
        call: impl FnOnce(&Place, Node, &Credentials) -> Result<T, Failure> + 'static,
        outside: impl FnOnce(&dyn Bfs, &Credentials, &[u8]) -> BfsFuture<T> + 'static,
    ) -> Option<BfsFuture<T>> {
        if !self.0.is_in_use() {
            return None;
        }
        match anchor::split(path).ok()? {
            Some((base, _)) => synthetic(&base).map(drop)?,
            None => self.0.tree_above(path).filter(|tree| tree.path != path).map(drop)?,
        }
        let (trees, caller, path) = (self.0.clone(), caller.clone(), path.to_vec());
        Some(Box::pin(async move {
            let walker = Walker { caller: &caller, holder: None, follows: Some(follows) };
            match trees.route(&path, walker).await.map_err(from_failure)? {
                Target::Tree(place) => place
                    .node(&caller)
                    .await
                    .and_then(|node| call(&place, node, &caller))
                    .map_err(from_failure),
                Target::Bfs(other) => {
                    outside(&*trees.ctx.bfs, &caller, &other.unwrap_or(path)).await
                }
            }
        }))
    }

    /// Sets the times at an anchored synthetic handle. The coordinator has checked the permission.
    fn change_times(&self, path: &[u8], times: Times) -> Option<BfsFuture<()>> {
        let (Times { atime_ns, mtime_ns }, (handle, _)) = (times, anchor::split(path).ok()??);
        let action = FileAction::SetTimes(NewTimes { atime_ns, mtime_ns, is_change: true });
        self.on_file(&handle, async move |file| file.change(action).await)
    }
}

/// Passes methods on unchanged.
macro_rules! pass {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result { self.real().$name($($argument),*) })*
    };
}

impl Bfs for TreeBfs {
    pass! {
        check() -> BfsFuture<()>;
        passed_last_check() -> bool;
        checks_errors() -> bool;
        uuid() -> [u8; 16];
        mount_point() -> Option<&str>;
        is_single_user() -> bool;
        server_uid() -> u32;
        properties() -> BfsProperties;
        calls() -> BfsCalls;
        traffic() -> BfsTraffic;
        hold_lock(process: ProcessId) -> BfsFuture<()>;
        inspect_lock(process: ProcessId) -> BfsFuture<LockStatus>;
        remove_lock(process: ProcessId) -> BfsFuture<()>;
        post_down_notice(process: ProcessId) -> BfsFuture<()>;
        has_down_notice(process: ProcessId) -> BfsFuture<bool>;
        probe() -> BfsFuture<()>;
        probe_writes(node: bb_proto::NodeId) -> BfsFuture<()>;
        node_record(node: bb_proto::NodeId) -> BfsFuture<Option<bb_bfs::ownership::NodeRecord>>;
        retire() -> ();
        drain_changes() -> BfsFuture<()>;
        flush_writes() -> BfsFuture<()>;
        create_private(name: &str, writer: ProcessId, bytes: Vec<u8>) -> BfsFuture<()>;
        read_private(name: &str) -> BfsFuture<Option<Vec<u8>>>;
        write_note(name: &str, bytes: Vec<u8>) -> BfsFuture<()>;
        read_note(name: &str) -> BfsFuture<Option<Vec<u8>>>;
        remove_note(name: &str) -> BfsFuture<bool>;
        may_have_links(path: &[u8]) -> BfsFuture<bool>;
        lookup_with_xattrs(caller: &Credentials, path: &[u8], no_follow: bool)
            -> BfsFuture<(FoundFile, Option<Vec<u8>>)>;
        lookup_for_reader(caller: &Credentials, path: &[u8]) -> BfsFuture<bb_bfs::ReaderLookup>;
        open(caller: &Credentials, path: &[u8], flags: i32, mode: u32) -> BfsFuture<FoundFile>;
        mkdir(caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<FoundFile>;
        make(caller: &Credentials, path: &[u8], entry: NewEntry) -> BfsFuture<FoundFile>;
        readlink(caller: &Credentials, path: &[u8]) -> BfsFuture<Vec<u8>>;
        xattr(caller: &Credentials, path: &[u8], no_follow: bool, call: XattrCall)
            -> BfsFuture<Vec<u8>>;
        rmdir(caller: &Credentials, path: &[u8]) -> BfsFuture<()>;
        unlink(caller: &Credentials, path: &[u8]) -> BfsFuture<Option<u64>>;
        rename(caller: &Credentials, from: &[u8], to: &[u8], flags: u32) -> BfsFuture<Option<u64>>;
        remove_expected(
            caller: &Credentials, from: Option<&[u8]>, path: &[u8], file: &BfsHandle, inode: u64
        ) -> BfsFuture<Option<u64>>;
        readdir(caller: &Credentials, path: &[u8], after: &[u8], limit: usize)
            -> BfsFuture<DirPage>;
        chmod(caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()>;
        chown(caller: &Credentials, path: &[u8], uid: Option<u32>, gid: Option<u32>)
            -> BfsFuture<()>;
        statvfs() -> BfsFuture<Space>;
        link_hidden(handle: &BfsHandle, name: &str, path: &[u8]) -> BfsFuture<()>;
        hidden_file(name: &str) -> BfsFuture<Option<Attributes>>;
        remove_hidden(name: &str) -> BfsFuture<()>;
        release_deleted() -> BfsFuture<()>;
        fsync_name(handle: &BfsHandle) -> BfsFuture<()>;
        fsync_names(directory: &[u8], files: Vec<(Vec<u8>, BfsHandle)>) -> BfsFuture<Vec<bool>>;
        fsync_removals(directory: Option<&[u8]>) -> BfsFuture<bool>;
        commit_metadata() -> BfsFuture<()>;
        commit_touched(touched: Vec<Touched>) -> BfsFuture<()>;
    }

    /// A backing file gets its layout when it is created.
    fn prepare_layout(&self, handle: &BfsHandle) -> BfsFuture<()> {
        if synthetic(handle).is_some() {
            Box::pin(ready(Ok(())))
        } else {
            self.real().prepare_layout(handle)
        }
    }

    fn lookup(&self, caller: &Credentials, path: &[u8], no_follow: bool) -> BfsFuture<FoundFile> {
        let found = |place: &Place, node: Node, _: &Credentials| {
            let (attributes, bfs_handle) = (unbuffered(&node), place.view.handle(node.number));
            Ok(FoundFile { attributes, bfs_handle, created: false, birth_ns: None, path: None })
        };
        self.on_path((caller, path, !no_follow), found, move |bfs, caller, path| {
            bfs.lookup(caller, path, no_follow)
        })
        .unwrap_or_else(|| self.real().lookup(caller, path, no_follow))
    }

    fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let check = move |_: &Place, node: Node, caller: &Credentials| {
            Rules::from(&node.inode).check(caller, mode)
        };
        self.on_path((caller, path, true), check, move |bfs, caller, path| {
            bfs.access(caller, path, mode)
        })
        .unwrap_or_else(|| self.real().access(caller, path, mode))
    }

    fn utimens(&self, caller: &Credentials, path: &[u8], times: Times) -> BfsFuture<()> {
        self.change_times(path, times).unwrap_or_else(|| self.real().utimens(caller, path, times))
    }

    fn touch(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let now_ns = Some(self.0.ctx.rt.wall().0);
        self.change_times(path, Times { atime_ns: now_ns, mtime_ns: now_ns })
            .unwrap_or_else(|| self.real().touch(caller, path))
    }

    fn clear_set_id(&self, handle: &BfsHandle) -> BfsFuture<Attributes> {
        let clear = async |file: File| {
            file.view.clear_set_id(file.inode).await.map_err(from_failure)?;
            Ok(unbuffered(&file.call(FileAction::Restrict(())).await?))
        };
        self.on_file(handle, clear).unwrap_or_else(|| self.real().clear_set_id(handle))
    }

    fn stat(&self, handle: &BfsHandle) -> BfsFuture<Attributes> {
        let stat = async |file: File| Ok(unbuffered(&file.call(FileAction::Stat(())).await?));
        self.on_file(handle, stat).unwrap_or_else(|| self.real().stat(handle))
    }

    fn path_of(&self, handle: &BfsHandle) -> BfsFuture<Option<Vec<u8>>> {
        let path = async |file: File| file.view.path_of(file.inode).await.map_err(from_failure);
        self.on_file(handle, path).unwrap_or_else(|| self.real().path_of(handle))
    }

    fn location_of(&self, handle: &BfsHandle) -> Option<Vec<u8>> {
        synthetic(handle).is_none().then(|| self.real().location_of(handle))?
    }

    fn suggest_location(&self, handle: &BfsHandle, location: &[u8]) {
        if synthetic(handle).is_none() {
            self.real().suggest_location(handle, location);
        }
    }

    fn next_data(&self, handle: &BfsHandle, offset: u64) -> BfsFuture<Option<Range<u64>>> {
        let next = async move |file: File| {
            let node = file.call(FileAction::Get(())).await?;
            let Some(backing) = node.backing() else { return Ok(None) };
            match file.bfs().next_data(backing, offset).await {
                found if !node.has_diverged() && found != Err(BfsError::Errno(libc::ESTALE)) => {
                    found
                }
                // The holes of the tree's version are unknown.
                _ => Ok(Some(offset..node.inode.size).filter(|data| !data.is_empty())),
            }
        };
        self.on_file(handle, next).unwrap_or_else(|| self.real().next_data(handle, offset))
    }

    fn read(&self, handle: &BfsHandle, offset: u64, buf: BufMut) -> BfsFuture<(BufMut, usize)> {
        if synthetic(handle).is_none() {
            return self.real().read(handle, offset, buf);
        }
        let read = async move |file: File| file.read(offset, buf).await;
        self.on_file(handle, read).expect("the handle is synthetic")
    }

    fn write(&self, handle: &BfsHandle, extents: Vec<(u64, Buf)>) -> BfsFuture<()> {
        if synthetic(handle).is_none() {
            return self.real().write(handle, extents);
        }
        let write = async move |file: File| {
            let node = file.free_space(file.call(FileAction::BeginWrite(())).await)?;
            let backing = node.backing().ok_or(BfsError::Errno(libc::ESTALE))?;
            file.free_space(file.bfs().write(backing, extents).await)
        };
        self.on_file(handle, write).expect("the handle is synthetic")
    }

    fn fsync(&self, handle: &BfsHandle) -> BfsFuture<()> {
        self.on_backing(handle, |bfs, handle| bfs.fsync(handle))
    }

    fn release(&self, handle: &BfsHandle) -> BfsFuture<()> {
        self.on_backing(handle, |bfs, handle| bfs.release(handle))
    }

    fn check_writable(&self, handle: &BfsHandle) -> BfsFuture<()> {
        self.on_backing(handle, |bfs, handle| bfs.check_writable(handle))
    }

    /// The inode still needs the way to its backing file.
    fn forget(&self, handle: &BfsHandle) -> BfsFuture<()> {
        if synthetic(handle).is_some() {
            Box::pin(ready(Ok(())))
        } else {
            self.real().forget(handle)
        }
    }

    fn truncate(&self, handle: &BfsHandle, size: u64) -> BfsFuture<()> {
        let truncate = async move |file: File| file.change(FileAction::Truncate(size)).await;
        self.on_file(handle, truncate).unwrap_or_else(|| self.real().truncate(handle, size))
    }

    fn set_times(&self, handle: &BfsHandle, times: Times) -> BfsFuture<()> {
        let Times { atime_ns, mtime_ns } = times;
        let action = FileAction::SetTimes(NewTimes { atime_ns, mtime_ns, is_change: false });
        self.on_file(handle, async move |file| file.change(action).await)
            .unwrap_or_else(|| self.real().set_times(handle, times))
    }
}
