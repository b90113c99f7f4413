//! The type and options of the mount that holds the BFS.
//!
//! Only facts that a probe on one node cannot observe are taken from here.

use std::os::fd::BorrowedFd;

use bb_runtime::mount_table::{self, MountEntry};

use super::sys;
use crate::BfsError;

const FUSE_MAGIC: u32 = 0x6573_5546;
const LUSTRE_MAGIC: u32 = 0x0bd0_0bd0;
const NFS_MAGIC: u32 = 0x6969;

/// Options that confine fcntl(2) locks to one node, each with its remedy. NFS's `local_lock=flock`
/// is absent because it affects only flock(2).
const LOCAL_LOCK_OPTIONS: [(&str, &str); 7] = [
    ("localflock", "replace the mount option localflock with flock"),
    ("noflock", "replace the mount option noflock with flock"),
    ("nolock", "remove the mount option nolock"),
    ("local_lock=all", "mount with local_lock=none"),
    ("local_lock=posix", "mount with local_lock=none"),
    ("localflocks", "remove the mount option localflocks"),
    ("nobrl", "remove the mount option nobrl"),
];

/// A mount.
#[derive(Clone, Debug, Default)]
pub(super) struct Mount {
    /// `f_type` of statfs(2).
    magic: u32,
    /// The type in the mount table, such as "ext4". Empty if the table does not list the mount.
    pub kind: String,
    /// The device or server.
    pub source: String,
    /// The options of the mount and of its file system.
    options: Vec<String>,
}

impl Mount {
    /// Describes the mount of an open file.
    pub(super) fn of(fd: BorrowedFd<'_>) -> Result<Self, BfsError> {
        // `f_type` is signed, and its width depends on the architecture.
        let magic = i128::from(rustix::fs::fstatfs(fd)?.f_type) & 0xffff_ffff;
        let table = std::fs::read("/proc/thread-self/mountinfo")
            .map_err(|error| super::root::io_error(&error))?;
        let id = sys::mount_id(fd)?;
        Ok(Self::parse(u32::try_from(magic).unwrap_or(0), id, &String::from_utf8_lossy(&table)))
    }

    /// Finds the mount `id` in a table with the format of proc_pid_mountinfo(5).
    pub(super) fn parse(magic: u32, id: u64, table: &str) -> Self {
        let entry = mount_table::parse(table.as_bytes()).into_iter().find(|entry| entry.id == id);
        let MountEntry { kind, source, options, .. } = entry.unwrap_or_default();
        Self { magic, kind, source, options }
    }

    pub(super) fn has(&self, option: &str) -> bool {
        self.options.iter().any(|present| present == option)
    }

    /// A FUSE file handle names a node of one mount. After a remount, or after the kernel evicts
    /// the inode, the same handle can open another file.
    pub(super) const fn is_fuse(&self) -> bool {
        self.magic == FUSE_MAGIC
    }

    pub(super) const fn is_lustre(&self) -> bool {
        self.magic == LUSTRE_MAGIC
    }

    pub(super) const fn is_nfs(&self) -> bool {
        self.magic == NFS_MAGIC
    }

    /// True if the client resolves names from a cache that other nodes do not invalidate, and
    /// revalidating the parent directory refreshes that cache.
    pub(super) fn caches_names(&self) -> bool {
        self.is_nfs() && !self.has("lookupcache=none")
    }

    /// True if the client renames a file that it has open, instead of unlinking it.
    pub(super) const fn may_silly_rename(&self) -> bool {
        self.is_nfs() || self.is_fuse()
    }

    /// True if the file system is known to refuse a handle whose generation is not the inode's.
    pub(super) fn verifies_generations(&self) -> bool {
        matches!(self.kind.as_str(), "ext4" | "xfs" | "btrfs" | "tmpfs")
    }

    /// True if only the user who mounted the file system can access it.
    pub(super) fn excludes_other_users(&self) -> bool {
        self.options.iter().any(|option| option.starts_with("user_id=")) && !self.has("allow_other")
    }

    /// Returns the remedy if an option confines locks to this node.
    pub(super) fn local_lock_remedy(&self) -> Option<&'static str> {
        // Lustre's `nolock` concerns extent locks, and release 2.17 shows it when it is off.
        let applies = |option: &str| self.has(option) && !(self.is_lustre() && option == "nolock");
        LOCAL_LOCK_OPTIONS.iter().find(|(option, _)| applies(option)).map(|(_, remedy)| *remedy)
    }

    /// Since release 2.16, Lustre's fsync of a directory does not reach the metadata server.
    pub(super) const fn fsyncs_directories(&self) -> bool {
        !self.is_lustre()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
3 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
31 3 0:40 / /a\\040-\\040b rw shared:2 master:3 - lustre 10.0.0.1@tcp:/fs rw,localflock,lazystatfs
32 3 0:41 / /b rw - lustre 10.0.0.1@tcp:/fs rw,flock
33 3 0:42 / /c rw - nfs server:/x rw,vers=3,nolock,local_lock=all
34 3 0:43 / /d rw - nfs4 server:/x rw,lookupcache=none,local_lock=flock
35 3 0:44 / /e rw - fuse.glusterfs server:v rw,user_id=0,group_id=0,allow_other
36 3 0:45 / /f rw - fuse.sshfs server: rw,user_id=0,group_id=0
37 3 0:46 / /g rw - lustre 0@lo:/fs rw,checksum,flock,nolock,nouser_xattr
";

    #[test]
    fn node_local_locks_are_recognised_by_their_option() {
        let remedy = |id| Mount::parse(0, id, TABLE).local_lock_remedy();
        assert_eq!(remedy(31), Some("replace the mount option localflock with flock"));
        assert_eq!(remedy(33), Some("remove the mount option nolock"));
        assert_eq!([3, 32, 34, 35, 99].map(remedy), [None; 5]);
        assert_eq!(Mount::parse(LUSTRE_MAGIC, 37, TABLE).local_lock_remedy(), None);
    }

    #[test]
    fn type_and_options_come_from_the_line_of_the_mount() {
        assert_eq!(Mount::parse(0, 3, TABLE).kind, "ext4");
        assert_eq!(Mount::parse(0, 99, TABLE).kind, "");
        assert!(!Mount::parse(LUSTRE_MAGIC, 32, TABLE).fsyncs_directories());
        assert!(Mount::parse(NFS_MAGIC, 33, TABLE).caches_names());
        assert!(!Mount::parse(NFS_MAGIC, 34, TABLE).caches_names());
        let excludes = |id| Mount::parse(FUSE_MAGIC, id, TABLE).excludes_other_users();
        assert_eq!([3, 35, 36].map(excludes), [false, false, true]);
    }

    bb_fuzz::parser!(
        fuzz_bfs_mounts,
        ["7 1 0:4 / /b rw - nfs4 a:/ rw,vers=4.2\n"],
        |text: text| {
            let _ = Mount::parse(0x6969, 7, text);
            true
        }
    );
}
