//! Finds the buffer's mounts in the kernel's mount table, so that a host with a mount needs no
//! configuration.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bb_client::Client;
use bb_hosted::job_mount::existing::cluster_of;
use bb_hosted::paths::strip_ime_prefix;
use bb_proto::mount_control::MountedCluster;
use bb_runtime::mount_table::{self, MountEntry};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::store::location::join;

/// The servers' directory in the backing directory.
pub const PRIVATE: &str = ".burstbay";

/// Whether `directory` is the backing directory of any cluster.
pub fn is_buffered(directory: &Path) -> bool {
    directory.join(PRIVATE).exists()
}

/// A mount of `bbfs`, or a bind mount of a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BufferMount {
    /// The mount point.
    pub path: PathBuf,
    /// The path in the buffer that appears at the mount point.
    pub root: PathBuf,
    /// The device number, as in `st_dev`.
    pub device: u64,
    /// The first of the servers that the mount was given.
    server: String,
}

impl BufferMount {
    /// Asks `bbfs` for its cluster. An older one does not tell.
    pub fn cluster(&self) -> Option<MountedCluster> {
        cluster_of(&self.path)
    }

    /// The servers that the mount knows.
    pub fn servers(&self) -> Vec<String> {
        self.cluster().map_or_else(|| vec![self.server.clone()], |cluster| cluster.servers)
    }

    /// Whether both mounts belong to one cluster.
    pub fn has_cluster_of(&self, other: &Self) -> bool {
        self.server == other.server
            || self.cluster().zip(other.cluster()).is_some_and(|(a, b)| a.uuid == b.uuid)
    }

    /// Whether the mount shows the whole buffer.
    pub fn is_whole(&self) -> bool {
        self.root == Path::new("/")
    }

    /// The device and inode numbers at the mount point. This sends no request to `bbfs`.
    fn numbers(&self) -> Option<(u64, u64)> {
        let of = statx(CWD, &self.path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some((makedev(of.stx_dev_major, of.stx_dev_minor), of.stx_ino))
    }
}

/// The mounts that no other mount hides, the latest first.
pub fn all() -> Vec<BufferMount> {
    let mut visible: Vec<BufferMount> = Vec::new();
    for mount in select(mount_table::read().unwrap_or_default()).into_iter().rev() {
        let is_hidden = visible.iter().any(|later| later.path == mount.path)
            || mount.numbers().is_some_and(|(device, _)| device != mount.device);
        visible.extend((!is_hidden).then_some(mount));
    }
    visible
}

/// Whether the root of a bind mount now names another file. The table keeps the old name after a
/// rename on another host.
async fn is_replaced(client: &Client, mount: &BufferMount) -> bool {
    let named = client.stat(mount.root.as_os_str().as_bytes()).await;
    named.is_ok_and(|of| mount.numbers() != Some((mount.device, of.inode)))
}

/// The mount that contains one of the `arguments`. If there is none, any mount will do, provided
/// that all belong to one cluster.
pub fn find(arguments: &[OsString]) -> Option<BufferMount> {
    let local = arguments.iter().filter(|text| strip_ime_prefix(text.as_bytes()).is_none());
    choose(&all(), local.filter_map(|text| existing_ancestor(text))).cloned()
}

/// The longest start of a path that exists, without symbolic links. The rest may be a pattern.
pub fn existing_ancestor(text: &OsStr) -> Option<PathBuf> {
    std::path::absolute(text).ok()?.ancestors().find_map(|path| path.canonicalize().ok())
}

fn choose(
    mounts: &[BufferMount],
    mut paths: impl Iterator<Item = PathBuf>,
) -> Option<&BufferMount> {
    let first = mounts.first()?;
    let containing = |path: &Path| mounts.iter().find(|mount| path.starts_with(&mount.path));
    let only = || mounts.iter().all(|mount| mount.has_cluster_of(first)).then_some(first);
    paths.find_map(|path| containing(&path)).or_else(only)
}

/// The mounts of `bbfs` in a table.
fn select(table: Vec<MountEntry>) -> Vec<BufferMount> {
    let convert = |MountEntry { device, root, path, source, .. }| {
        let (major, minor) = device.split_once(':')?;
        let device = makedev(major.parse().ok()?, minor.parse().ok()?);
        Some(BufferMount { path, root, device, server: source })
    };
    table
        .into_iter()
        .filter(|entry| entry.kind == mount_table::BUFFER_TYPE)
        .filter_map(convert)
        .collect()
}

/// The directories in which this machine sees the files of the buffer.
#[derive(Clone, Debug, Default)]
pub struct Mounts {
    /// The mount point of the backing file system.
    pub bfs: Option<PathBuf>,
    /// The mount point of the buffer.
    pub fuse: Option<PathBuf>,
    /// The cluster's mounts in the mount table.
    pub table: Vec<BufferMount>,
    /// The other mounts of `bbfs`. One is asked for its cluster only if a path leads there, so that a
    /// hung mount delays no other command.
    pub others: Vec<BufferMount>,
    /// The UUID of the cluster.
    pub cluster: Vec<u8>,
    /// Whether a path without a prefix must lie under one of them. Otherwise it can also start at
    /// the root of the buffer.
    pub has_posix_paths: bool,
}

impl Mounts {
    /// Adds the mount table, and the defaults of the cluster that `client` has reached through
    /// `servers`.
    pub async fn discover(&mut self, client: &Client, servers: &[String]) {
        let map = client.map();
        self.cluster.clone_from(&map.cluster);
        for mount in all() {
            let is_ours = servers.contains(&mount.server)
                || map.nodes.iter().any(|node| node.address == mount.server)
                || (self.has_posix_paths || !mount.is_whole()) && self.confirm(&mount);
            if is_ours && (mount.is_whole() || !is_replaced(client, &mount).await) {
                self.table.push(mount);
            } else if !self.has_posix_paths {
                self.others.push(mount);
            }
        }
        let whole = self.table.iter().rfind(|mount| mount.is_whole());
        self.fuse = self.fuse.take().or_else(|| whole.map(|mount| mount.path.clone()));
        self.bfs = self.bfs.take().or_else(|| client.mount_point().map(PathBuf::from));
    }

    /// Asks a mount whether it belongs to this cluster.
    pub fn confirm(&self, mount: &BufferMount) -> bool {
        mount.cluster().is_some_and(|cluster| cluster.uuid == self.cluster)
    }

    /// A name for a path in the buffer that all commands but `ime-ctl` accept on any host.
    pub fn full_path(&self, path: &[u8]) -> Vec<u8> {
        let root = self.bfs.as_ref().map_or(&b"ime://"[..], |root| root.as_os_str().as_bytes());
        join(root, path.strip_prefix(b"/").unwrap_or(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(table: &[u8]) -> Vec<BufferMount> {
        select(mount_table::parse(table))
    }

    #[test]
    fn argument_selects_among_mounts_of_different_clusters() {
        let mounts = parse(
            b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
              2 1 0:40 / /mnt/a\\040b rw shared:2 - fuse.bbfs one:7400 rw,user_id=0\n\
              3 1 0:40 /job /bound rw - fuse.bbfs one:7400 rw\n\
              4 1 0:41 / /mnt/c rw - fuse.bbfs two:7400 rw\n",
        );
        let server = |mounts: &[BufferMount], path: &str| {
            choose(mounts, [path.into()].into_iter()).map(|mount| mount.server.clone())
        };
        assert_eq!(server(&mounts, "/mnt/a b/file").as_deref(), Some("one:7400"));
        assert_eq!(server(&mounts, "/mnt/c").as_deref(), Some("two:7400"));
        assert_eq!(server(&mounts, "/bound/file").as_deref(), Some("one:7400"));
        assert_eq!(server(&mounts, "/mnt/cc"), None);
        assert_eq!(server(&mounts[2..], "/scratch").as_deref(), Some("two:7400"));
    }

    bb_fuzz::parser!(
        fuzz_mount_tables,
        ["2 1 0:40 / /mnt/a\\040b rw - fuse.bbfs one:7400 rw\n"],
        |bytes: bytes| !parse(bytes).is_empty()
    );
}
