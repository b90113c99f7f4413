//! Reads and writes the files that show which cluster uses the backing file system: the marker, the
//! node records and the lock files. [`crate::ownership`] makes the decisions. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bb_commitlog::ClusterUuid;

use super::lock_files::try_shared_lock;
use super::root::display_path;
use super::{SetupError, marker, node_record};
use crate::ownership::{Evidence, Marker, NodeRecord, NodeTrace, Owner};
use crate::{BfsError, PRIVATE_DIRECTORY};

type Result<T> = std::result::Result<T, SetupError>;

/// The ownership files of one backing file system.
#[derive(Clone, Debug)]
pub struct OwnershipFiles {
    root: PathBuf,
    private: PathBuf,
}

/// The marker, locked against changes by other processes until this is dropped.
pub struct LockedMarker {
    file: File,
    path: PathBuf,
    /// The marker's contents when it was locked.
    pub marker: Marker,
}

impl LockedMarker {
    /// Changes the owner durably.
    ///
    /// This is one write within one sector, so a crash leaves the old or the new marker. A rename
    /// would change the marker's file identity, which running servers compare.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn set_owner(self, owner: Owner) -> Result<()> {
        let bytes = marker::encode_marker(Marker { owner, ..self.marker });
        let written = self.file.write_all_at(&bytes, 0).and_then(|()| self.file.sync_all());
        written.map_err(failed("write", &self.path))
    }
}

impl OwnershipFiles {
    /// The files of the backing file system at `root`.
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), private: root.join(PRIVATE_DIRECTORY) }
    }

    /// Reads the marker. Returns `None` if there is none.
    ///
    /// # Errors
    /// The marker is unreadable or invalid.
    pub fn marker(&self) -> Result<Option<Marker>> {
        let path = self.private.join(marker::NAME);
        let read = || {
            let bytes = unless_missing(fs::read(&path)).map_err(failed("read", &path))?;
            bytes.map(|bytes| self.decode(&bytes)).transpose()
        };
        // A read that overlaps a change of the owner can return parts of both versions.
        read().or_else(|_| read())
    }

    /// Locks and reads the marker.
    ///
    /// # Errors
    /// The marker is missing, unreadable or invalid.
    pub fn lock_marker(&self) -> Result<LockedMarker> {
        let path = self.private.join(marker::NAME);
        let file = open_for_locking(&path).map_err(failed("open", &path))?;
        write_lock(&file).map_err(failed("lock", &path))?;
        let mut bytes = [0; 4096];
        let len = file.read_at(&mut bytes, 0).map_err(failed("read", &path))?;
        Ok(LockedMarker { marker: self.decode(&bytes[..len])?, file, path })
    }

    /// Creates the private directory unless it exists.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn create_directory(&self) -> Result<()> {
        match fs::DirBuilder::new().mode(0o700).create(&self.private) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created.map_err(failed("create", &self.private)),
        }
    }

    /// Removes the private directory if it is empty.
    pub fn remove_directory(&self) {
        let _ = fs::remove_dir(&self.private);
    }

    /// Creates the marker durably. Returns false if a marker exists. Of several machines that call
    /// this at once, only one gets true.
    ///
    /// # Errors
    /// [`SetupError::Os`]. No marker was created.
    pub fn create_marker(&self, marker: Marker) -> Result<bool> {
        let path = self.private.join(marker::NAME);
        let draft = path.with_extension(format!("{:032x}", u128::from_be_bytes(marker.bfs)));
        // Unlike a rename, a link does not replace an existing file.
        let linked = write_durably(&draft, &marker::encode_marker(marker))
            .and_then(|()| fs::hard_link(&draft, &path));
        let _ = fs::remove_file(&draft);
        let result = match linked {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
            Err(error) => Err(error),
            // On Lustre, only an fsync of the file makes its name durable.
            Ok(()) => [&path, &self.private, &self.root]
                .iter()
                .try_for_each(|path| File::open(path)?.sync_all())
                .inspect_err(|_| drop(fs::remove_file(&path))),
        };
        result.map(|()| true).map_err(failed("write", &path))
    }

    /// Collects the traces of the nodes of `marker`'s cluster.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn evidence(&self, marker: Marker) -> Result<Evidence> {
        let mut nodes = BTreeMap::<u32, NodeTrace>::new();
        let mut latest = BTreeMap::<u32, u64>::new();
        for (entry, _) in self.entries()? {
            match entry {
                Entry::Record { node } => {
                    let record = self.record(node)?;
                    if record.as_ref().is_none_or(|r| marker.owner.admit(r.cluster).is_ok()) {
                        nodes.entry(node).or_default().record = record;
                    }
                }
                Entry::Lock { node, incarnation } => {
                    let latest = latest.entry(node).or_default();
                    *latest = incarnation.max(*latest);
                }
            }
        }
        for (node, incarnation) in latest {
            nodes.entry(node).or_default().is_running = self.is_locked(node, incarnation)?;
        }
        Ok(Evidence { marker, nodes })
    }

    /// The traces of one node of `cluster`.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn trace(&self, cluster: ClusterUuid, node: u32) -> Result<NodeTrace> {
        let record = self.record(node)?.filter(|record| record.cluster == cluster);
        let is_running = match &record {
            Some(record) => self.is_locked(node, record.incarnation)?,
            None => false,
        };
        Ok(NodeTrace { record, is_running })
    }

    /// Creates or replaces a node's record, atomically and durably.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn write_record(&self, record: &NodeRecord) -> Result<()> {
        let path = self.record_path(record.node);
        let draft = self.private.join(format!("node.{}.new", record.node));
        write_durably(&draft, &node_record::encode(record))
            .and_then(|()| fs::rename(&draft, &path))
            .and_then(|()| {
                [&path, &self.private].iter().try_for_each(|p| File::open(p)?.sync_all())
            })
            .inspect_err(|_| drop(fs::remove_file(&draft)))
            .map_err(failed("write", &path))
    }

    /// Removes a node's record, if it has one.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn remove_record(&self, node: u32) -> Result<()> {
        remove(&self.record_path(node))
    }

    /// Removes all node records and lock files, after a new cluster has replaced theirs. The new
    /// cluster uses the same node ids and incarnation numbers, so it would find its own lock files
    /// held by any old process that has not exited.
    ///
    /// # Errors
    /// [`SetupError::Os`].
    pub fn remove_traces(&self) -> Result<()> {
        self.entries()?.iter().try_for_each(|(_, path)| remove(path))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Marker> {
        marker::decode_marker(bytes)
            .map_err(|error| SetupError::Marker { path: display_path(&self.root), error })
    }

    fn record_path(&self, node: u32) -> PathBuf {
        self.private.join(format!("node.{node}"))
    }

    pub(super) fn record(&self, node: u32) -> Result<Option<NodeRecord>> {
        let path = self.record_path(node);
        let bytes = unless_missing(fs::read(&path)).map_err(failed("read", &path))?;
        Ok(bytes.and_then(|bytes| node_record::decode(&bytes)))
    }

    /// Tests a lock file. Its server may be about to take the lock, so this holds it only briefly.
    fn is_locked(&self, node: u32, incarnation: u64) -> Result<bool> {
        let path = self.private.join(format!("lock.{node}.{incarnation}"));
        let opened = unless_missing(open_for_locking(&path)).map_err(failed("open", &path))?;
        let Some(file) = opened else { return Ok(false) };
        let doing = format!("test the lock on {}", path.display());
        try_shared_lock(&file)
            .map(|is_free| !is_free)
            .map_err(|error| SetupError::Os { doing, error })
    }

    fn entries(&self) -> Result<Vec<(Entry, PathBuf)>> {
        let list = || {
            let mut entries = Vec::new();
            for found in fs::read_dir(&self.private)? {
                let found = found?;
                let entry = found.file_name().to_str().and_then(Entry::parse);
                entries.extend(entry.map(|entry| (entry, found.path())));
            }
            Ok(entries)
        };
        list().map_err(failed("list", &self.private))
    }
}

/// A file that a node has left in the private directory.
enum Entry {
    Record { node: u32 },
    Lock { node: u32, incarnation: u64 },
}

impl Entry {
    fn parse(name: &str) -> Option<Self> {
        if let Some(node) = name.strip_prefix("node.") {
            return Some(Self::Record { node: node.parse().ok()? });
        }
        let (node, incarnation) = name.strip_prefix("lock.")?.split_once('.')?;
        Some(Self::Lock { node: node.parse().ok()?, incarnation: incarnation.parse().ok()? })
    }
}

fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> SetupError + use<> {
    let doing = format!("{verb} {}", path.display());
    |error| SetupError::Os {
        doing,
        error: BfsError::Errno(error.raw_os_error().unwrap_or(libc::EIO)),
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn remove(path: &Path) -> Result<()> {
    unless_missing(fs::remove_file(path)).map(drop).map_err(failed("remove", path))
}

fn open_for_locking(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(path)
}

fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    let mut file = options.open(path)?;
    file.write_all(bytes).and_then(|()| file.sync_all())
}

/// Waits for a write lock on the whole file.
fn write_lock(file: &File) -> io::Result<()> {
    // SAFETY: all zeros is a valid flock, and means the whole file.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::c_short::try_from(libc::F_WRLCK).expect("small");
    // SAFETY: the call reads only the flock.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLKW, &raw mut lock) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
