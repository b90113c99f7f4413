//! An in-memory POSIX directory tree with inode generations, permissions and timestamps. It tracks
//! which changes are durable.

pub mod history;
mod journal;
mod links;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::meta::{Attributes, BfsHandle, Credentials, DirEntry};
use bb_server::bfs::{BfsError, DirPage, FoundFile, PRIVATE_DIRECTORY, Times, anchor};

use self::journal::Undo;
use super::{HandleShape, Personality};

/// The maximum number of symbolic links that one lookup follows.
const LINKS_MAX: usize = 40;
/// The length of an opaque handle, which is the longest that Linux allows.
const OPAQUE_HANDLE_BYTES: usize = 128;
const ROOT: u64 = 1;
const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;

type FsResult<T> = Result<T, BfsError>;

fn err<T>(errno: i32) -> FsResult<T> {
    Err(BfsError::Errno(errno))
}

#[derive(Clone, Debug)]
enum Kind {
    File {
        data: Vec<u8>,
        /// The durable contents and mtime, if the file has unflushed changes.
        durable: Option<(Vec<u8>, i64)>,
        name_durable: bool,
    },
    Dir(BTreeMap<Vec<u8>, u64>),
    Link(Vec<u8>),
    /// A FIFO or socket.
    Special,
}

#[derive(Clone, Debug)]
struct SimInode {
    generation: u32,
    shape: HandleShape,
    /// False while the file can be found only by name.
    is_reachable: Cell<bool>,
    mode: u32,
    uid: u32,
    gid: u32,
    links: u32,
    kind: Kind,
    /// A file ends in a hole up to this size, which takes no memory.
    sparse_size: u64,
    atime_ns: i64,
    mtime_ns: i64,
    ctime_ns: i64,
    birth_ns: i64,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The state of one file system.
#[derive(Debug)]
pub(super) struct Tree {
    uuid: [u8; 16],
    inodes: BTreeMap<u64, SimInode>,
    generation: u32,
    /// Entries of the servers' private directory, which no path can reach.
    hidden: BTreeMap<String, u64>,
    /// Unlinked files with their parent directories. A power cut could undo these unlinks.
    removed: Vec<(BfsHandle, u64)>,
    journal: Vec<Undo>,
    pub history: Option<Rc<RefCell<history::History>>>,
    pub personality: Personality,
    pub capacity_bytes: u64,
    pub now_ns: i64,
}

/// A resolved path: the parent directory, the last component, and its inode if it exists.
struct ResolvedPath {
    dir: u64,
    name: Vec<u8>,
    inode: Option<u64>,
}

impl Tree {
    pub(super) fn new(uuid: [u8; 16]) -> Self {
        let root = SimInode {
            generation: 1,
            shape: HandleShape::Generation,
            is_reachable: Cell::new(true),
            mode: libc::S_IFDIR | 0o777,
            uid: 0,
            gid: 0,
            links: 2,
            kind: Kind::Dir(BTreeMap::new()),
            atime_ns: 0,
            mtime_ns: 0,
            ctime_ns: 0,
            birth_ns: 0,
            sparse_size: 0,
            xattrs: BTreeMap::new(),
        };
        Self {
            uuid,
            inodes: BTreeMap::from([(ROOT, root)]),
            generation: 1,
            hidden: BTreeMap::new(),
            removed: Vec::new(),
            journal: Vec::new(),
            history: None,
            personality: Personality::default(),
            capacity_bytes: u64::MAX,
            now_ns: 0,
        }
    }

    fn inode(&self, inode: u64) -> &SimInode {
        &self.inodes[&inode]
    }

    fn inode_mut(&mut self, inode: u64) -> &mut SimInode {
        self.inodes.get_mut(&inode).expect("directory entries refer to existing inodes")
    }

    fn entries(&self, dir: u64) -> FsResult<&BTreeMap<Vec<u8>, u64>> {
        match &self.inode(dir).kind {
            Kind::Dir(entries) => Ok(entries),
            _ => err(libc::ENOTDIR),
        }
    }

    fn entries_mut(&mut self, dir: u64) -> &mut BTreeMap<Vec<u8>, u64> {
        let now = self.now_ns;
        let node = self.inode_mut(dir);
        (node.mtime_ns, node.ctime_ns) = (now, now);
        match &mut node.kind {
            Kind::Dir(entries) => entries,
            _ => unreachable!("checked by the lookup"),
        }
    }

    fn check_access(&self, caller: &Credentials, inode: u64, wanted: u32) -> FsResult<()> {
        let node = self.inode(inode);
        let shift = if caller.uid == node.uid {
            6
        } else if caller.gid == node.gid || caller.groups.contains(&node.gid) {
            3
        } else {
            0
        };
        let allowed = if caller.uid == 0 {
            let any_execute = node.mode & 0o111 != 0 || matches!(node.kind, Kind::Dir(_));
            READ | WRITE | if any_execute { SEARCH } else { 0 }
        } else {
            node.mode >> shift & 7
        };
        if wanted & !allowed == 0 { Ok(()) } else { err(libc::EACCES) }
    }

    /// Resolves a path. A symbolic link in the last component is followed only if `follow` is set.
    fn walk(&self, caller: &Credentials, path: &[u8], follow: bool) -> FsResult<ResolvedPath> {
        if let Some((base, name)) = anchor::split(path)? {
            let dir = self.inode_of(&base)?;
            if name.is_empty() {
                return Ok(ResolvedPath { dir, name: Vec::new(), inode: Some(dir) });
            }
            let inode = self.entries(dir)?.get(name).copied();
            self.check_access(caller, dir, SEARCH)?;
            return Ok(ResolvedPath { dir, name: name.to_vec(), inode });
        }
        let mut left: Vec<Vec<u8>> = split(path);
        if left.iter().any(|part| part == b"..") {
            return err(libc::EINVAL);
        }
        left.reverse();
        let mut stack = vec![ROOT];
        let mut resolved = ResolvedPath { dir: ROOT, name: Vec::new(), inode: Some(ROOT) };
        let mut links = 0;
        while let Some(part) = left.pop() {
            let dir = *stack.last().unwrap_or(&ROOT);
            let entries = self.entries(dir)?;
            self.check_access(caller, dir, SEARCH)?;
            if part == b".." {
                if stack.len() == 1 {
                    return err(libc::EXDEV);
                }
                stack.pop();
                let here = *stack.last().unwrap_or(&ROOT);
                resolved = ResolvedPath { dir: here, name: Vec::new(), inode: Some(here) };
                continue;
            }
            let last = left.is_empty();
            let Some(&inode) = entries.get(&part) else {
                if last {
                    return Ok(ResolvedPath { dir, name: part, inode: None });
                }
                return err(libc::ENOENT);
            };
            match &self.inode(inode).kind {
                Kind::Link(target) if follow || !last => {
                    links += 1;
                    if links > LINKS_MAX {
                        return err(libc::ELOOP);
                    }
                    // The tree has no mount point, so every absolute link leaves it.
                    if target.starts_with(b"/") {
                        return err(libc::EXDEV);
                    }
                    left.extend(split(target).into_iter().rev());
                    let here = *stack.last().unwrap_or(&ROOT);
                    resolved = ResolvedPath { dir: here, name: Vec::new(), inode: Some(here) };
                }
                Kind::Dir(_) => {
                    resolved = ResolvedPath { dir, name: part, inode: Some(inode) };
                    stack.push(inode);
                }
                _ if last => resolved = ResolvedPath { dir, name: part, inode: Some(inode) },
                _ => return err(libc::ENOTDIR),
            }
        }
        Ok(resolved)
    }

    /// Resolves a path whose entry is to be created, removed or renamed. Fails with `of_root` for
    /// the root directory.
    fn walk_to_change(
        &self,
        caller: &Credentials,
        path: &[u8],
        of_root: i32,
    ) -> FsResult<ResolvedPath> {
        let resolved = self.walk(caller, path, false)?;
        if resolved.name.is_empty() {
            return err(of_root);
        }
        if resolved.dir == ROOT && resolved.name == PRIVATE_DIRECTORY.as_bytes() {
            return err(libc::EACCES);
        }
        Ok(resolved)
    }

    fn existing(&self, caller: &Credentials, path: &[u8], follow: bool) -> FsResult<u64> {
        self.walk(caller, path, follow)?.inode.ok_or(BfsError::Errno(libc::ENOENT))
    }

    fn attributes(&self, inode: u64) -> Attributes {
        let node = self.inode(inode);
        let size = match &node.kind {
            Kind::File { data, .. } => node.sparse_size.max(data.len() as u64),
            Kind::Dir(_) => 4096,
            Kind::Link(target) => target.len() as u64,
            Kind::Special => 0,
        };
        Attributes {
            inode,
            mode: node.mode,
            links: node.links,
            uid: node.uid,
            gid: node.gid,
            size,
            atime_ns: node.atime_ns,
            mtime_ns: node.mtime_ns,
            ctime_ns: node.ctime_ns,
            blocks: size.div_ceil(512),
            rdev: 0,
        }
    }

    /// The result of a lookup by name, which makes the file reachable by handle.
    fn found(&self, inode: u64, created: bool) -> FoundFile {
        self.inode(inode).is_reachable.set(true);
        let node = self.inode(inode);
        let birth_ns = (node.shape != HandleShape::Opaque).then_some(node.birth_ns);
        FoundFile {
            path: None,
            attributes: self.attributes(inode),
            bfs_handle: self.handle_of(inode),
            created,
            birth_ns,
        }
    }

    fn handle_of(&self, inode: u64) -> BfsHandle {
        let node = self.inode(inode);
        let mut handle = [&inode.to_le_bytes()[..], &node.generation.to_le_bytes()].concat();
        let (handle_type, len, birth_ns) = match node.shape {
            HandleShape::Generation => (1, handle.len(), 0),
            HandleShape::BirthTime => (2, size_of::<u64>(), i64::from(node.generation)),
            HandleShape::Opaque => (3, OPAQUE_HANDLE_BYTES, 0),
        };
        handle.resize(len, 0xA5);
        BfsHandle { bfs: self.uuid.to_vec(), handle_type, handle, birth_ns }
    }

    /// The inode number for a BFS handle, or ESTALE.
    fn inode_of(&self, binding: &BfsHandle) -> FsResult<u64> {
        let inode = binding.handle.first_chunk().map_or(0, |inode| u64::from_le_bytes(*inode));
        match self.inodes.get(&inode) {
            Some(node) if node.is_reachable.get() && self.handle_of(inode) == *binding => Ok(inode),
            _ => err(libc::ESTALE),
        }
    }

    /// Makes a file with an opaque handle unreachable until its next lookup. Returns false for
    /// other handles, which stay valid.
    pub(super) fn invalidate_handle(&self, path: &[u8]) -> FsResult<bool> {
        let node = self.inode(self.existing(&Credentials::default(), path, false)?);
        node.is_reachable.set(node.shape != HandleShape::Opaque);
        Ok(!node.is_reachable.get())
    }

    fn create_inode(
        &mut self,
        caller: &Credentials,
        resolved: &ResolvedPath,
        mode: u32,
        kind: Kind,
    ) -> FsResult<u64> {
        self.check_access(caller, resolved.dir, WRITE | SEARCH)?;
        // Take the lowest free number, as real file systems do, so that a deleted file's number is
        // reused at once.
        let inode = (2..).find(|n| !self.inodes.contains_key(n)).expect("an inode number is free");
        self.generation += 1;
        let now = self.now_ns;
        let dir = matches!(kind, Kind::Dir(_));
        let node = SimInode {
            generation: self.generation,
            shape: self.personality.handles,
            is_reachable: Cell::new(true),
            mode,
            uid: caller.uid,
            gid: caller.gid,
            links: if dir { 2 } else { 1 },
            kind,
            atime_ns: now,
            mtime_ns: now,
            ctime_ns: now,
            birth_ns: now,
            sparse_size: 0,
            xattrs: BTreeMap::new(),
        };
        self.inodes.insert(inode, node);
        self.journal.push(Undo::Allocated(inode));
        self.set_entry(resolved.dir, &resolved.name, Some(inode));
        Ok(inode)
    }

    /// Updates the ctime, as every change of an inode's links or names does.
    fn touch(&mut self, inode: u64) {
        self.inode_mut(inode).ctime_ns = self.now_ns;
    }

    /// Drops one link of an inode.
    fn unlinked(&mut self, inode: u64) {
        let node = self.inode(inode);
        let links = if matches!(node.kind, Kind::Dir(_)) { 0 } else { node.links - 1 };
        self.set_links(inode, links);
    }

    pub(super) fn lookup(
        &self,
        caller: &Credentials,
        path: &[u8],
        follow: bool,
    ) -> FsResult<FoundFile> {
        Ok(self.found(self.existing(caller, path, follow)?, false))
    }

    pub(super) fn open(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> FsResult<FoundFile> {
        let create = flags & libc::O_CREAT != 0;
        let exclusive = create && flags & libc::O_EXCL != 0;
        let resolved = self.walk(caller, path, flags & libc::O_NOFOLLOW == 0 && !exclusive)?;
        let Some(inode) = resolved.inode else {
            if !create {
                return err(libc::ENOENT);
            }
            if resolved.dir == ROOT && resolved.name == PRIVATE_DIRECTORY.as_bytes() {
                return err(libc::EACCES);
            }
            let mode = libc::S_IFREG | (mode & 0o7777 & !caller.umask);
            let kind = Kind::File { data: Vec::new(), durable: None, name_durable: false };
            let inode = self.create_inode(caller, &resolved, mode, kind)?;
            return Ok(self.found(inode, true));
        };
        if exclusive {
            return err(libc::EEXIST);
        }
        let access = flags & libc::O_ACCMODE;
        let writes = access != libc::O_RDONLY || flags & libc::O_TRUNC != 0;
        match &self.inode(inode).kind {
            Kind::Link(_) => return err(libc::ELOOP),
            Kind::Special => return err(libc::ENXIO),
            Kind::Dir(_) if writes || create => return err(libc::EISDIR),
            Kind::File { .. } if flags & libc::O_DIRECTORY != 0 => return err(libc::ENOTDIR),
            _ => {}
        }
        let reads = if access == libc::O_WRONLY { 0 } else { READ };
        self.check_access(caller, inode, reads | if writes { WRITE } else { 0 })?;
        Ok(self.found(inode, false))
    }

    pub(super) fn mkdir(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
    ) -> FsResult<FoundFile> {
        let resolved = self.walk_to_change(caller, path, libc::EEXIST)?;
        if resolved.inode.is_some() {
            return err(libc::EEXIST);
        }
        let mode = libc::S_IFDIR | (mode & 0o7777 & !caller.umask);
        let inode = self.create_inode(caller, &resolved, mode, Kind::Dir(BTreeMap::new()))?;
        Ok(self.found(inode, true))
    }

    fn check_removable(
        &self,
        caller: &Credentials,
        resolved: &ResolvedPath,
        inode: u64,
    ) -> FsResult<()> {
        self.check_access(caller, resolved.dir, WRITE | SEARCH)?;
        let (dir, node) = (self.inode(resolved.dir), self.inode(inode));
        let sticky = dir.mode & libc::S_ISVTX != 0;
        if sticky && ![0, dir.uid, node.uid].contains(&caller.uid) {
            return err(libc::EPERM);
        }
        Ok(())
    }

    pub(super) fn remove(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        dir: bool,
    ) -> FsResult<Option<u64>> {
        let of_root = if dir { libc::EBUSY } else { libc::EISDIR };
        let resolved = self.walk_to_change(caller, path, of_root)?;
        let inode = resolved.inode.ok_or(BfsError::Errno(libc::ENOENT))?;
        self.check_removable(caller, &resolved, inode)?;
        match (&self.inode(inode).kind, dir) {
            (Kind::Dir(entries), true) if !entries.is_empty() => return err(libc::ENOTEMPTY),
            (Kind::Dir(_), false) => return err(libc::EISDIR),
            (Kind::File { .. } | Kind::Link(_) | Kind::Special, true) => return err(libc::ENOTDIR),
            _ => {}
        }
        self.set_entry(resolved.dir, &resolved.name, None);
        self.removed.push((self.handle_of(inode), resolved.dir));
        let was_last = self.inode(inode).links == 1;
        self.unlinked(inode);
        Ok(was_last.then_some(inode))
    }

    pub(super) fn rename(
        &mut self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> FsResult<Option<u64>> {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return err(libc::EINVAL);
        }
        let source = self.walk_to_change(caller, from, libc::EBUSY)?;
        let target = self.walk_to_change(caller, to, libc::EBUSY)?;
        let inode = source.inode.ok_or(BfsError::Errno(libc::ENOENT))?;
        self.check_removable(caller, &source, inode)?;
        self.check_access(caller, target.dir, WRITE | SEARCH)?;
        if self.is_below(target.dir, inode) {
            return err(libc::EINVAL);
        }
        let Some(victim) = target.inode else {
            if flags & libc::RENAME_EXCHANGE != 0 {
                return err(libc::ENOENT);
            }
            self.set_entry(source.dir, &source.name, None);
            self.set_entry(target.dir, &target.name, Some(inode));
            self.touch(inode);
            return Ok(None);
        };
        self.check_removable(caller, &target, victim)?;
        if flags & libc::RENAME_NOREPLACE != 0 {
            return err(libc::EEXIST);
        }
        if flags & libc::RENAME_EXCHANGE != 0 {
            self.set_entry(source.dir, &source.name, Some(victim));
            self.set_entry(target.dir, &target.name, Some(inode));
            self.touch(inode);
            self.touch(victim);
            return Ok(None);
        }
        if victim == inode {
            return Ok(None);
        }
        match (&self.inode(inode).kind, &self.inode(victim).kind) {
            (Kind::Dir(_), Kind::Dir(entries)) if !entries.is_empty() => {
                return err(libc::ENOTEMPTY);
            }
            (Kind::Dir(_), Kind::Dir(_)) => {}
            (Kind::Dir(_), _) => return err(libc::ENOTDIR),
            (_, Kind::Dir(_)) => return err(libc::EISDIR),
            _ => {}
        }
        self.set_entry(source.dir, &source.name, None);
        self.set_entry(target.dir, &target.name, Some(inode));
        self.removed.push((self.handle_of(victim), target.dir));
        self.touch(inode);
        let was_last = self.inode(victim).links == 1;
        self.unlinked(victim);
        Ok(was_last.then_some(victim))
    }

    /// Whether `dir` is `above` or one of its descendants.
    fn is_below(&self, dir: u64, above: u64) -> bool {
        dir == above
            || match &self.inode(above).kind {
                Kind::Dir(entries) => entries.values().any(|child| self.is_below(dir, *child)),
                _ => false,
            }
    }

    pub(super) fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> FsResult<DirPage> {
        let dir = self.existing(caller, path, true)?;
        let entries = self.entries(dir)?;
        self.check_access(caller, dir, READ)?;
        let mut rest = entries.iter().filter(|(name, _)| name.as_slice() > after);
        let entry = |(name, inode): (&Vec<u8>, &u64)| DirEntry {
            name: name.clone(),
            inode: *inode,
            kind: self.inode(*inode).mode >> 12 & 0xF,
        };
        let entries = rest.by_ref().take(limit).map(entry).collect();
        Ok(DirPage { entries, last: rest.next().is_none() })
    }

    pub(super) fn chmod(&mut self, caller: &Credentials, path: &[u8], mode: u32) -> FsResult<()> {
        let inode = self.existing(caller, path, true)?;
        let now = self.now_ns;
        let node = self.inode_mut(inode);
        if ![0, node.uid].contains(&caller.uid) {
            return err(libc::EPERM);
        }
        node.mode = node.mode & libc::S_IFMT | mode & 0o7777;
        node.ctime_ns = now;
        Ok(())
    }

    pub(super) fn clear_set_id(&mut self, binding: &BfsHandle) -> FsResult<Attributes> {
        let (inode, now) = (self.inode_of(binding)?, self.now_ns);
        let node = self.inode_mut(inode);
        let bits = bb_server::bfs::set_id_bits(node.mode);
        if bits != 0 {
            (node.mode, node.ctime_ns) = (node.mode & !bits, now);
        }
        Ok(self.attributes(inode))
    }

    pub(super) fn chown(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> FsResult<()> {
        let inode = self.existing(caller, path, true)?;
        let now = self.now_ns;
        let node = self.inode_mut(inode);
        let own_group = gid.is_none_or(|gid| gid == caller.gid || caller.groups.contains(&gid));
        let same_owner = uid.is_none_or(|uid| uid == node.uid);
        if caller.uid != 0 && !(caller.uid == node.uid && same_owner && own_group) {
            return err(libc::EPERM);
        }
        node.uid = uid.unwrap_or(node.uid);
        node.gid = gid.unwrap_or(node.gid);
        node.ctime_ns = now;
        Ok(())
    }

    pub(super) fn utimens(
        &mut self,
        caller: &Credentials,
        path: &[u8],
        times: Times,
    ) -> FsResult<()> {
        let inode = self.existing(caller, path, true)?;
        if ![0, self.inode(inode).uid].contains(&caller.uid) {
            return err(libc::EPERM);
        }
        self.apply_times(inode, times);
        Ok(())
    }

    fn apply_times(&mut self, inode: u64, times: Times) {
        let (now, personality) = (self.now_ns, self.personality);
        let node = self.inode_mut(inode);
        node.atime_ns = times.atime_ns.map_or(node.atime_ns, |ns| personality.round(ns));
        node.mtime_ns = times.mtime_ns.map_or(node.mtime_ns, |ns| personality.round(ns));
        node.ctime_ns = now;
    }

    pub(super) fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> FsResult<()> {
        self.check_access(caller, self.existing(caller, path, true)?, mode & 7)
    }

    pub(super) fn link_hidden(&mut self, binding: &BfsHandle, name: &str) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        match self.hidden.get(name) {
            Some(there) if *there == inode => return Ok(()),
            Some(_) => return err(libc::EEXIST),
            None => {}
        }
        self.set_hidden(name, Some(inode));
        self.set_links(inode, self.inode(inode).links + 1);
        Ok(())
    }

    pub(super) fn hidden_file(&self, name: &str) -> Option<Attributes> {
        self.hidden.get(name).map(|inode| self.attributes(*inode))
    }

    pub(super) fn remove_hidden(&mut self, name: &str) {
        if let Some(inode) = self.set_hidden(name, None) {
            self.unlinked(inode);
        }
    }

    pub(super) fn hidden_names(&self) -> Vec<String> {
        self.hidden.keys().cloned().collect()
    }

    pub(super) fn stat(&self, binding: &BfsHandle) -> FsResult<Attributes> {
        Ok(self.attributes(self.inode_of(binding)?))
    }

    pub(super) fn read(&self, binding: &BfsHandle, offset: u64, out: &mut [u8]) -> FsResult<usize> {
        let Kind::File { data, .. } = &self.inode(self.inode_of(binding)?).kind else {
            return err(libc::EISDIR);
        };
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(data.len());
        let len = out.len().min(data.len() - from);
        out[..len].copy_from_slice(&data[from..from + len]);
        let size = self.attributes(self.inode_of(binding)?).size;
        let stored_len = len;
        let len = out.len().min(to_usize(size.saturating_sub(offset))?);
        out[stored_len..len].fill(0);
        Ok(len)
    }

    /// The total size of all files.
    pub(super) fn used_bytes(&self) -> u64 {
        self.inodes
            .values()
            .map(
                |node| if let Kind::File { data, .. } = &node.kind { data.len() as u64 } else { 0 },
            )
            .sum()
    }

    /// Returns a file's data for modification, after saving its durable state.
    fn data_mut(&mut self, inode: u64) -> FsResult<&mut Vec<u8>> {
        let now = self.now_ns;
        let node = self.inode_mut(inode);
        let mtime_ns = std::mem::replace(&mut node.mtime_ns, now);
        node.ctime_ns = now;
        match &mut node.kind {
            Kind::File { data, durable, .. } => {
                durable.get_or_insert_with(|| (data.clone(), mtime_ns));
                Ok(data)
            }
            _ => err(libc::EISDIR),
        }
    }

    pub(super) fn write(&mut self, binding: &BfsHandle, offset: u64, bytes: &[u8]) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        let size = self.attributes(inode).size;
        let end = offset + bytes.len() as u64;
        let grows = end.saturating_sub(size);
        if self.used_bytes().saturating_add(grows) > self.capacity_bytes {
            return err(libc::ENOSPC);
        }
        let data = self.data_mut(inode)?;
        let (from, end) = (to_usize(offset)?, to_usize(end)?);
        if data.len() < end {
            data.resize(end, 0);
        }
        data[from..end].copy_from_slice(bytes);
        Ok(())
    }

    pub(super) fn truncate(&mut self, binding: &BfsHandle, size: u64) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        let size = to_usize(size)?;
        self.data_mut(inode)?.resize(size, 0);
        self.inode_mut(inode).sparse_size = 0;
        Ok(())
    }

    /// Extends a file with a hole, durably.
    pub(super) fn extend_sparse(&mut self, binding: &BfsHandle, size: u64) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        self.inode_mut(inode).sparse_size = size;
        self.fsync(binding, true)
    }

    pub(super) fn fsync(&mut self, binding: &BfsHandle, name: bool) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        if let Kind::File { durable, name_durable, .. } = &mut self.inode_mut(inode).kind {
            *durable = None;
            *name_durable |= name;
        }
        if name {
            self.journal.clear();
        }
        Ok(())
    }

    /// Simulates a failed writeback: unflushed data reverts to the old contents, which then count
    /// as durable.
    pub(super) fn fail_writeback(&mut self, binding: &BfsHandle) {
        let Ok(inode) = self.inode_of(binding) else { return };
        let Kind::File { data, durable, .. } = &mut self.inode_mut(inode).kind else { return };
        // A truncated file is left unchanged, because a writeback error affects pages and not the
        // size.
        if let Some((old, _)) = durable.take_if(|(old, _)| old.len() <= data.len()) {
            data[..old.len()].copy_from_slice(&old);
            data[old.len()..].fill(0);
        }
    }

    /// Makes the unlinks in one directory durable, or in all if `directory` is `None`. Returns
    /// false if the directory does not exist.
    pub(super) fn fsync_removals(&mut self, directory: Option<&[u8]>) -> bool {
        let Some(path) = directory else {
            self.commit_metadata();
            return true;
        };
        let dir = self.existing(&Credentials::default(), path, true);
        dir.is_ok_and(|dir| {
            self.removed.retain(|(_, from)| dir != *from);
            self.journal.clear();
            true
        })
    }

    /// Whether a power cut could undo an unlink of a matching file.
    pub(super) fn has_unflushed_unlink(&self, is_match: impl Fn(&BfsHandle) -> bool) -> bool {
        self.removed.iter().any(|(binding, _)| is_match(binding))
    }

    pub(super) fn set_times(&mut self, binding: &BfsHandle, times: Times) -> FsResult<()> {
        let inode = self.inode_of(binding)?;
        let node = self.inode_mut(inode);
        let mtime_ns = node.mtime_ns;
        if let Kind::File { data, durable, .. } = &mut node.kind {
            durable.get_or_insert_with(|| (data.clone(), mtime_ns));
        }
        self.apply_times(inode, times);
        Ok(())
    }

    /// Reverts the unflushed data, size and mtime of each file for which `lose` returns true, and
    /// returns the number of such files. `roll_back` reverts directory entries.
    pub(super) fn power_cut(&mut self, mut lose: impl FnMut() -> bool) -> u64 {
        let mut affected = 0;
        for node in self.inodes.values_mut() {
            let Kind::File { data, durable, .. } = &mut node.kind else { continue };
            if let Some(old) = durable.take()
                && lose()
            {
                (*data, node.mtime_ns) = old;
                affected += 1;
            }
        }
        affected
    }

    /// Whether any file has data, a size or an mtime that is not durable.
    pub(super) fn has_unflushed_data(&self) -> bool {
        let is_unflushed =
            |node: &SimInode| matches!(node.kind, Kind::File { durable: Some(_), .. });
        self.inodes.values().any(is_unflushed)
    }

    /// Whether a matching file has a directory entry that is not durable yet.
    pub(super) fn has_unflushed_name(&self, is_match: impl Fn(&BfsHandle) -> bool) -> bool {
        let names = self.inodes.values().filter_map(|node| match &node.kind {
            Kind::Dir(entries) => Some(entries.values()),
            _ => None,
        });
        names.flatten().any(|inode| {
            matches!(self.inode(*inode).kind, Kind::File { name_durable: false, .. })
                && is_match(&self.handle_of(*inode))
        })
    }

    /// See [`super::SimBfs::listing`].
    pub(super) fn listing(&self) -> Vec<super::Listed> {
        let mut all = Vec::new();
        let mut left = vec![(String::new(), ROOT, true)];
        while let Some((path, inode, is_reached)) = left.pop() {
            let node = self.inode(inode);
            for (name, child) in self.entries(inode).into_iter().flatten() {
                left.push((
                    format!("{path}/{}", name.escape_ascii()),
                    *child,
                    is_reached && node.mode & SEARCH != 0,
                ));
            }
            let data =
                if let Kind::File { data, .. } = &node.kind { Some(data.clone()) } else { None };
            all.push(super::Listed {
                path,
                handle: self.handle_of(inode),
                attributes: self.attributes(inode),
                data,
                is_public: is_reached && node.mode & READ != 0,
            });
        }
        all
    }

    /// The path and contents of every file.
    pub(super) fn files(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut left = vec![(Vec::new(), ROOT)];
        while let Some((path, inode)) = left.pop() {
            match &self.inode(inode).kind {
                Kind::Dir(entries) => left.extend(
                    entries.iter().map(|(name, child)| ([&path, &b"/"[..], name].concat(), *child)),
                ),
                Kind::File { data, .. } => {
                    files.insert(path, data.clone());
                }
                Kind::Link(_) | Kind::Special => {}
            }
        }
        files
    }
}

fn to_usize(value: u64) -> FsResult<usize> {
    usize::try_from(value).map_err(|_| BfsError::Errno(libc::EFBIG))
}

fn split(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|b| *b == b'/')
        .filter(|part| !part.is_empty() && *part != b".")
        .map(<[u8]>::to_vec)
        .collect()
}
