//! Lists directory trees, parents before their children.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_client::{DirectoryCursor, Place};
use bb_proto::meta::{Attributes, DirEntry};
use futures_util::stream::{self, StreamExt};

use crate::error::CommandError;
use crate::location::{display_local, join};
use crate::output;
use crate::session::Session;
use crate::shortcut::Shortcut;

/// The maximum number of namespace requests in flight.
pub const NAMESPACE_REQUESTS_MAX: usize = 64;

/// The setuid and setgid bits.
const SET_IDS: u32 = libc::S_ISUID | libc::S_ISGID;

/// A file type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Link,
    /// A device, socket or FIFO.
    Other,
}

/// An entry of a directory tree.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Path below the root of the tree; empty for the root itself.
    pub relative: Vec<u8>,
    /// The file type.
    pub kind: Kind,
    /// The attributes, if the caller requested them.
    pub attributes: Option<SourceAttributes>,
}

/// Attributes that `cp` needs.
#[derive(Clone, Copy, Debug)]
pub struct SourceAttributes {
    /// Size in bytes.
    pub size: u64,
    /// Permissions.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Inode number.
    pub inode: u64,
    /// The device of a local file; `None` in the buffer.
    pub device: Option<u64>,
    /// Number of hard links.
    pub links: u64,
    /// Allocated space in units of 512 bytes.
    pub blocks: u64,
    /// Access time in nanoseconds since the Unix epoch.
    pub atime_ns: i64,
    /// Modification time in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
}

impl Entry {
    /// The depth below the root of the tree.
    pub fn depth(&self) -> usize {
        if self.relative.is_empty() {
            return 0;
        }
        1 + self.relative.iter().filter(|b| **b == b'/').count()
    }
}

impl From<&Attributes> for SourceAttributes {
    fn from(of: &Attributes) -> Self {
        let Attributes { size, uid, gid, inode, blocks, atime_ns, mtime_ns, .. } = *of;
        let (mode, links) = (of.mode & 0o7777, u64::from(of.links));
        Self { size, mode, uid, gid, inode, device: None, links, blocks, atime_ns, mtime_ns }
    }
}

impl From<&fs::Metadata> for SourceAttributes {
    fn from(of: &fs::Metadata) -> Self {
        Self {
            size: of.len(),
            mode: of.mode() & 0o7777,
            uid: of.uid(),
            gid: of.gid(),
            inode: of.ino(),
            device: Some(of.dev()),
            links: of.nlink(),
            blocks: of.blocks(),
            atime_ns: ns(of.atime(), of.atime_nsec()),
            mtime_ns: ns(of.mtime(), of.mtime_nsec()),
        }
    }
}

const fn ns(seconds: i64, ns: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(ns)
}

/// The ctime of a local file, in nanoseconds since the Unix epoch.
pub fn changed_ns(of: &fs::Metadata) -> i64 {
    ns(of.ctime(), of.ctime_nsec())
}

impl SourceAttributes {
    /// False if the two are certainly different files. A local file can be a file of the buffer,
    /// reached through a mount.
    pub fn may_be_same_file(&self, other: &Self) -> bool {
        self.inode == other.inode && self.device.zip(other.device).is_none_or(|(a, b)| a == b)
    }

    /// Whether a copy should keep the source's owner: if root copies it, or if it is setuid or
    /// setgid.
    pub fn should_preserve_owner(&self) -> bool {
        self.mode & SET_IDS != 0 || rustix::process::geteuid().is_root()
    }

    /// The permissions for a copy. The setuid and setgid bits are dropped if its owner differs from
    /// the source's.
    pub const fn mode_for(&self, same_owner: bool) -> u32 {
        if same_owner { self.mode } else { self.mode & !SET_IDS }
    }
}

/// The file type in an `st_mode`.
pub const fn kind_of_mode(mode: u32) -> Kind {
    match mode & libc::S_IFMT {
        libc::S_IFREG => Kind::File,
        libc::S_IFDIR => Kind::Directory,
        libc::S_IFLNK => Kind::Link,
        _ => Kind::Other,
    }
}

/// The file type in a `d_type`, or `None` if the file system did not report it.
fn kind_of_entry(entry: &DirEntry) -> Option<Kind> {
    match u8::try_from(entry.kind) {
        Ok(libc::DT_REG) => Some(Kind::File),
        Ok(libc::DT_DIR) => Some(Kind::Directory),
        Ok(libc::DT_LNK) => Some(Kind::Link),
        Ok(libc::DT_UNKNOWN) => None,
        _ => Some(Kind::Other),
    }
}

/// Lists the tree at `root` in the buffer. Unreadable entries are reported and skipped.
pub async fn walk_buffer(
    session: &Session,
    root: &[u8],
    recursive: bool,
    with_attributes: bool,
) -> Vec<Entry> {
    let attributes = match stat_root(session, root, with_attributes).await {
        Ok(attributes) => attributes,
        Err(error) => {
            session.report_path_error("stat", root, &error);
            return Vec::new();
        }
    };
    let kind = kind_of_mode(attributes.mode);
    let facts = Some(SourceAttributes::from(&attributes));
    let mut entries = vec![Entry { relative: Vec::new(), kind, attributes: facts }];
    let mut level =
        if recursive && kind == Kind::Directory { vec![Vec::new()] } else { Vec::new() };
    while !level.is_empty() {
        let listed: Vec<Vec<Entry>> = stream::iter(level)
            .map(|directory| list(session, root, directory, with_attributes))
            .buffered(NAMESPACE_REQUESTS_MAX)
            .collect()
            .await;
        let found: Vec<Entry> = listed.into_iter().flatten().collect();
        let below = found.iter().filter(|e| e.kind == Kind::Directory);
        level = below.map(|e| e.relative.clone()).collect();
        entries.extend(found);
    }
    entries
}

/// Only a lookup counts the buffer's data in the blocks, which `cp` uses to detect holes.
async fn stat_root(
    session: &Session,
    root: &[u8],
    with_blocks: bool,
) -> bb_client::Result<Attributes> {
    if with_blocks {
        match session.client.lookup(Place::Path(root)).await {
            Err(error) if error.errno() == libc::EOPNOTSUPP => {}
            found => return found.map(|entry| entry.attributes),
        }
    }
    session.client.stat(root).await
}

/// The error for a directory that is given without `-r`.
pub fn omitted_directory(shown: &str, path: &[u8]) -> CommandError {
    let why = format!("-r not specified; omitting directory '{shown}'");
    CommandError::new(libc::EISDIR, why).at(path)
}

/// The paths of the regular files at or under `root`. Errors are reported.
pub async fn regular_files(session: &Session, root: &[u8], recursive: bool) -> Vec<Vec<u8>> {
    let entries = walk_buffer(session, root, recursive, false).await;
    if !recursive && entries.first().is_some_and(|entry| entry.kind == Kind::Directory) {
        session.report_error(omitted_directory(&output::path(root), root));
    }
    let files = entries.iter().filter(|entry| entry.kind == Kind::File);
    files
        .map(|e| if e.relative.is_empty() { root.to_vec() } else { join(root, &e.relative) })
        .collect()
}

/// A name in a directory of the buffer.
pub struct Listed {
    /// The name.
    pub name: Vec<u8>,
    /// The file type.
    pub kind: Kind,
    /// The attributes. They are present at least if the caller requested them.
    pub attributes: Option<Attributes>,
}

/// Lists the names of a directory in the buffer that `is_wanted` accepts. Errors are reported:
/// `doing` is the verb for an entry that cannot be examined, and an unreadable directory gives
/// `None`.
pub async fn list_directory(
    session: &Session,
    path: &[u8],
    with_attributes: bool,
    is_wanted: impl Fn(&[u8]) -> bool,
    doing: &str,
) -> Option<Vec<Listed>> {
    let entries = read_directory(session, path, with_attributes).await;
    let entries =
        entries.inspect_err(|error| session.report_path_error("open directory", path, error));
    let wanted = entries
        .ok()?
        .into_iter()
        .filter(|(entry, _)| entry.name != b"." && entry.name != b".." && is_wanted(&entry.name));
    let listed = stream::iter(wanted).map(async |(entry, attributes)| {
        let (known, name) = (kind_of_entry(&entry), entry.name);
        let attributes = match (attributes, known) {
            (Some(attributes), _) => attributes,
            (None, Some(kind)) if !with_attributes => {
                return Some(Listed { name, kind, attributes: None });
            }
            (None, _) => {
                let full = join(path, &name);
                let found = session.client.lstat(&full).await;
                found.inspect_err(|error| session.report_path_error(doing, &full, error)).ok()?
            }
        };
        Some(Listed { name, kind: kind_of_mode(attributes.mode), attributes: Some(attributes) })
    });
    Some(listed.buffered(NAMESPACE_REQUESTS_MAX).filter_map(async |entry| entry).collect().await)
}

/// Reads a directory with one request per batch. An older server sends no attributes, and any
/// server may omit some.
async fn read_directory(
    session: &Session,
    path: &[u8],
    with_attributes: bool,
) -> bb_client::Result<Vec<(DirEntry, Option<Attributes>)>> {
    let (mut entries, mut cursor) = (Vec::new(), DirectoryCursor::default());
    while with_attributes && !cursor.is_done() {
        let page = match session.client.read_directory_plus(Place::Path(path), &mut cursor).await {
            Err(error) if error.errno() == libc::EOPNOTSUPP => break,
            page => page?.into_iter(),
        };
        entries.extend(page.map(|(entry, found)| (entry, found.map(|of| of.attributes))));
    }
    if cursor.is_done() {
        return Ok(entries);
    }
    Ok(session.client.readdir(path).await?.into_iter().map(|entry| (entry, None)).collect())
}

async fn list(
    session: &Session,
    root: &[u8],
    directory: Vec<u8>,
    with_attributes: bool,
) -> Vec<Entry> {
    let path = if directory.is_empty() { root.to_vec() } else { join(root, &directory) };
    let listed = list_directory(session, &path, with_attributes, |_| true, "stat").await;
    let entry = |Listed { name, kind, attributes }| Entry {
        relative: if directory.is_empty() { name } else { join(&directory, &name) },
        kind,
        attributes: attributes.as_ref().map(SourceAttributes::from),
    };
    listed.into_iter().flatten().map(entry).collect()
}

/// A local path that has not been visited yet.
struct Unvisited {
    path: PathBuf,
    shortcut: Shortcut,
    relative: Vec<u8>,
    /// Device and inode numbers of its ancestors, to detect symbolic link loops.
    ancestors: Vec<(u64, u64)>,
}

/// Lists the local tree at `root`. Also returns an error for each unreadable entry.
pub fn walk_local(root: &Path, recursive: bool, follow: bool) -> (Vec<Entry>, Vec<CommandError>) {
    let (mut entries, mut errors) = (Vec::new(), Vec::new());
    let mut open = vec![Unvisited {
        path: root.to_owned(),
        shortcut: Shortcut::new(root),
        relative: Vec::new(),
        ancestors: Vec::new(),
    }];
    while let Some(Unvisited { path, shortcut, relative, ancestors: above }) = open.pop() {
        let raw = path.as_os_str().as_bytes();
        let metadata = if raw.len() >= libc::PATH_MAX as usize {
            // The caller could not use the full path.
            Err(std::io::Error::from_raw_os_error(libc::ENAMETOOLONG))
        } else if follow || relative.is_empty() {
            // A symbolic link that is given as the root is always followed.
            shortcut.path().metadata()
        } else {
            shortcut.path().symlink_metadata()
        };
        let metadata = match metadata {
            Ok(metadata) => metadata,
            Err(error) => {
                errors.push(CommandError::from(error).cannot("stat", raw));
                continue;
            }
        };
        let kind = kind_of_mode(metadata.mode());
        let attributes = Some(SourceAttributes::from(&metadata));
        entries.push(Entry { relative: relative.clone(), kind, attributes });
        if kind != Kind::Directory || !recursive {
            continue;
        }
        let id = (metadata.dev(), metadata.ino());
        if above.contains(&id) {
            let why = format!("'{}' leads back to itself", display_local(&path));
            errors.push(CommandError::new(libc::ELOOP, why).at(raw));
            continue;
        }
        let shortcut = shortcut.shortened();
        let listing = fs::read_dir(shortcut.path());
        let mut names = match listing.and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Ok(names) => names,
            Err(error) => {
                errors.push(CommandError::from(error).cannot("open directory", raw));
                continue;
            }
        };
        names.sort_by_key(|entry| std::cmp::Reverse(entry.file_name()));
        for entry in names {
            let name = entry.file_name();
            let below = if relative.is_empty() {
                name.as_bytes().to_vec()
            } else {
                join(&relative, name.as_bytes())
            };
            let ids = if follow { [&above[..], &[id]].concat() } else { Vec::new() };
            let (path, shortcut) = (path.join(&name), shortcut.join(&name));
            open.push(Unvisited { path, shortcut, relative: below, ancestors: ids });
        }
    }
    (entries, errors)
}
