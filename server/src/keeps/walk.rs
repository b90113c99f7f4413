//! One pass over a kept directory, with its user's credentials.
//!
//! Each call names one entry of a directory that it addresses by handle. The walk therefore follows
//! no symbolic link, even if one replaces a directory meanwhile.

use std::cell::RefCell;
use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_bfs::{BfsError, FoundFile, confirmed};
use bb_cluster::{Footprint, IndexedAnnex, Keep};
use bb_files::FileContext;
use bb_files::context::to_failure;
use bb_files::service::reader_open;
use bb_health::text;
use bb_proto::keep::{KeepFile, KeepFileReply, KeepWalk};
use bb_proto::meta::{BfsHandle, FileOpen, FileStat, FileState};
use bb_proto::write_back::synthetic_key;
use bb_proto::{Code, Failure, Kind};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{KeepRegistry, reason};

const PAGE_ENTRIES: usize = 1_000;
/// The lookups share the threads for the BFS with the requests of clients.
const LOOKUPS_IN_FLIGHT: usize = 8;
const FILES_IN_FLIGHT: usize = 64;
/// A lookup and an open.
const CALLS_PER_ENTRY: u32 = 2;

/// Whether a directory is the root of a write-back tree, or lies in one.
pub(super) fn is_write_back(annex: &IndexedAnnex, directory: &BfsHandle) -> bool {
    synthetic_key(directory.handle_type, &directory.handle).is_some()
        || annex
            .tree_with_root(bb_files::fid_of(directory))
            .is_some_and(|tree| tree.write_back.is_some())
}

/// The results of a walk.
#[derive(Default)]
pub(super) struct Tally {
    /// The tick at its start.
    pub began: u64,
    pub counts: KeepWalk,
    /// The files that have data.
    pub found: Footprint,
    /// Those of them that fit in the keep's room.
    pub kept: Footprint,
    /// The room for files that are not kept yet. They must not displace the others.
    spare: Footprint,
    /// The calls on the BFS.
    pub calls: u32,
}

/// The part of a directory that is still to be read.
struct Cursor {
    directory: BfsHandle,
    /// The path below the root, for messages. It is empty or ends with a slash.
    prefix: Rc<[u8]>,
    after: Vec<u8>,
}

/// A regular file that the user may read.
struct Readable {
    /// The path below the root.
    path: Vec<u8>,
    open: FileOpen,
}

pub(super) struct Walk<'a> {
    registry: &'a KeepRegistry,
    ctx: &'a FileContext,
    keep: &'a Keep,
    /// Whether an earlier walk of this runner has kept any file.
    has_kept: bool,
    tally: RefCell<Tally>,
}

impl<'a> Walk<'a> {
    /// `kept` has the files that the previous walk has kept.
    pub(super) fn new(registry: &'a KeepRegistry, keep: &'a Keep, kept: Footprint) -> Self {
        let ctx = &registry.ctx;
        let spare = keep.reserved.unwrap_or_default().minus(kept);
        let tally = Tally { began: ctx.shared.tick().0, spare, ..Tally::default() };
        Self { registry, ctx, keep, has_kept: kept.files > 0, tally: RefCell::new(tally) }
    }

    pub(super) fn into_tally(self) -> Tally {
        self.tally.into_inner()
    }

    /// Fails if the walk is incomplete. A file that cannot be loaded only appears in the tally.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        let root =
            Cursor { directory: self.keep.root.clone(), prefix: Rc::from([]), after: vec![] };
        let pages = stream::try_unfold(vec![root], async |mut pending| {
            let Some(cursor) = pending.pop() else { return Ok(None) };
            let files = self.read_page(cursor, &mut pending).await?;
            Ok::<_, Failure>(Some((stream::iter(files).map(Ok), pending)))
        });
        pages.try_flatten().try_for_each_concurrent(FILES_IN_FLIGHT, |file| self.visit(file)).await
    }

    /// Changes the tally, and shows it to a waiting command.
    fn count(&self, change: impl FnOnce(&mut Tally)) {
        let mut tally = self.tally.borrow_mut();
        change(&mut tally);
        self.registry.publish(self.keep.id, |figures| figures.latest = Some(tally.counts.clone()));
    }

    /// Returns the files of one page, and adds its subdirectories and the next page to `pending`.
    async fn read_page(
        &self,
        cursor: Cursor,
        pending: &mut Vec<Cursor>,
    ) -> Result<Vec<Readable>, Failure> {
        let Cursor { directory, prefix, after } = &cursor;
        if is_write_back(&self.ctx.shared.annex(), directory) {
            return Ok(Vec::new());
        }
        let tick = self.ctx.shared.tick().0;
        let path = anchored(directory, b"");
        let list = || self.ctx.bfs.readdir(&self.keep.user, &path, after, PAGE_ENTRIES);
        self.count(|tally| tally.calls = tally.calls.saturating_add(1));
        let Some(page) = self.unless_skipped(self.ctx.retry_if_stale(list).await)? else {
            return Ok(Vec::new());
        };
        if let Some(last) = page.entries.last().filter(|_| !page.last) {
            let after = last.name.clone();
            pending.push(Cursor { directory: directory.clone(), prefix: prefix.clone(), after });
        }
        let lookups =
            page.entries.iter().map(|entry| self.look_up(anchored(directory, &entry.name)));
        let all: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_IN_FLIGHT).try_collect().await?;
        let mut files = Vec::new();
        for (entry, found) in page.entries.iter().zip(all) {
            let Some(found) = found else { continue };
            let path = [prefix, &entry.name[..]].concat();
            match found.attributes.mode & libc::S_IFMT {
                libc::S_IFDIR => {
                    let prefix = [&path[..], b"/"].concat().into();
                    pending.push(Cursor { directory: found.bfs_handle, prefix, after: Vec::new() });
                }
                libc::S_IFREG => {
                    let open = reader_open(found.bfs_handle, &found.attributes, tick);
                    files.push(Readable { path, open });
                }
                libc::S_IFLNK => self.count(|tally| tally.counts.symbolic_links += 1),
                _ => {}
            }
        }
        Ok(files)
    }

    /// Returns a regular file only if the user may open it for reading.
    async fn look_up(&self, path: Vec<u8>) -> Result<Option<FoundFile>, Failure> {
        let bfs = &*self.ctx.bfs;
        let user = &self.keep.user;
        let find = async {
            let lookup = bfs.lookup_for_reader(user, &path).await?;
            if lookup.was_opened || lookup.found.attributes.mode & libc::S_IFMT != libc::S_IFREG {
                return Ok(lookup.found);
            }
            bfs.open(user, &path, libc::O_RDONLY | libc::O_NOFOLLOW, 0).await
        };
        self.count(|tally| tally.calls = tally.calls.saturating_add(CALLS_PER_ENTRY));
        self.unless_skipped(confirmed(bfs, find.await).await)
    }

    /// Skips an entry that is private, is gone, or belongs to another file system.
    fn unless_skipped<T>(&self, result: Result<T, BfsError>) -> Result<Option<T>, Failure> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(BfsError::Errno(libc::EACCES | libc::EPERM)) => {
                self.count(|tally| tally.counts.unreadable += 1);
            }
            Err(BfsError::Errno(
                libc::ENOENT | libc::ENOTDIR | libc::ESTALE | libc::ELOOP | libc::EXDEV,
            )) => {}
            Err(error) => return Err(to_failure(&error)),
        }
        Ok(None)
    }

    async fn visit(&self, file: Readable) -> Result<(), Failure> {
        let size = file.open.stamp.size;
        self.count(|tally| {
            tally.counts.files += 1;
            tally.counts.bytes = tally.counts.bytes.saturating_add(size);
        });
        if size == 0 || !self.admit(&file.open).await? {
            return Ok(());
        }
        match self.load(file.open).await {
            Ok(()) => {}
            // The file was removed.
            Err(failure) if failure.kind() == Code::StaleFile => {}
            // The file's primary may not have seen this walk.
            Err(failure) if failure.kind() == Code::Busy => return Err(failure),
            Err(failure) => {
                let errno = match failure.kind() {
                    Code::Errno => failure.errno,
                    Code::NoSpace => libc::ENOSPC,
                    _ => libc::EIO,
                };
                let why = format!("cannot load '{}': {}", text::path(&file.path), reason(&failure));
                self.count(|tally| {
                    tally.counts.failure.get_or_insert(Failure::errno(errno, why));
                });
            }
        }
        Ok(())
    }

    /// Takes room for a file, if there is enough.
    async fn admit(&self, file: &FileOpen) -> Result<bool, Failure> {
        let needed = Footprint::of_file(file.stamp.size);
        let query = FileStat { fid: file.fid, ..FileStat::default() };
        let is_new = !self.has_kept
            || !self
                .ctx
                .call_file::<_, FileState>(Kind::FileStat, file.fid.into(), &query)
                .await?
                .kept;
        let mut tally = self.tally.borrow_mut();
        tally.found = tally.found.plus(needed);
        let kept = tally.kept.plus(needed);
        if !kept.fits(self.keep.reserved.unwrap_or_default()) || is_new && !needed.fits(tally.spare)
        {
            return Ok(false);
        }
        tally.kept = kept;
        if is_new {
            tally.spare = tally.spare.minus(needed);
        }
        Ok(true)
    }

    async fn load(&self, file: FileOpen) -> Result<(), Failure> {
        let fid = file.fid.into();
        let request = KeepFile { keep: self.keep.id, walk: self.tally.borrow().began, file };
        let mut counted = 0;
        loop {
            let reply: KeepFileReply = self.ctx.call_file(Kind::KeepFile, fid, &request).await?;
            let buffered = reply.buffered_bytes.min(request.file.stamp.size);
            self.count(|tally| {
                tally.counts.buffered_bytes = tally.counts.buffered_bytes - counted + buffered;
            });
            counted = buffered;
            if !reply.is_loading {
                return Ok(());
            }
        }
    }
}
