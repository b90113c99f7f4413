//! Detects the copy of a file onto itself, between the mount and the backing file system or a
//! second mount.
//!
//! The kernel gives the mount a device number of its own, so `cp` takes the two names for two files.
//! It opens the source, and then destroys it by truncating the destination. The caller's open files
//! reveal such a copy by any program. Other copies show only in the [command line](crate::copiers).

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;

use bb_client::{Client, Place};
use bb_hosted::self_copy::{ADVICE, SelfCopies};
use bb_proto::meta::Attributes;
use bb_proto::write_back::may_be_in_tree;
use fuser::Errno;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::{Call, FileCall};
use crate::caller::status_field;
use crate::copiers::OwnMount;
use crate::mount::{Mount, lock};
use crate::mount_point::{MountPoint, device_of};
use crate::nodes::{Name, Node};

/// Number of the caller's descriptors that are examined, because each delays its call.
const DESCRIPTORS_MAX: usize = 256;

/// A descriptor of a file on the backing file system or on a second mount.
struct BackingOpen {
    path: PathBuf,
    is_write_only: bool,
    size: u64,
}

impl Call {
    /// Fails with `EBUSY` if the caller's command copies the file with this name onto itself.
    pub(super) async fn refuse_copier(&self, name: &Name) -> Result<(), Errno> {
        self.refuse_command(name, |_| true).await
    }

    /// Precedes a lookup. Fails if the caller's command would remove the file after it has found it.
    pub(super) async fn refuse_removing_copier(&self, name: &Name) -> Result<(), Errno> {
        self.refuse_command(name, SelfCopies::removes_sources).await
    }

    async fn refuse_command(
        &self,
        name: &Name,
        is_harmful: fn(&SelfCopies) -> bool,
    ) -> Result<(), Errno> {
        let (mount, pid) = (&self.mount, self.caller.pid);
        let own = || OwnMount {
            device: mount.device.get().cloned().unwrap_or_default(),
            backing: backing_root(mount, &self.client),
        };
        let Some(copies) = mount.copiers.of(&self.caller, own).await else { return Ok(()) };
        let Some(directory) = lock(&mount.nodes).path_of(name.0) else { return Ok(()) };
        let path = [directory.strip_suffix(b"/").unwrap_or(&directory), b"/", &name.1].concat();
        if !copies.covers(&path) || !is_harmful(&copies) {
            return Ok(());
        }
        tracing::warn!(pid, "refused to change '{}': {ADVICE}", path.escape_ascii());
        Err(Errno::EBUSY)
    }

    /// Fails with `EBUSY` if the file has data, and the caller is reading its backing file.
    pub(super) async fn refuse_self_copy(&self, id: u64) -> Result<(), Errno> {
        let pid = self.caller.pid;
        let opens = backing_opens(&self.mount, &self.client, pid, id).await;
        let Some(source) = opens.iter().find(|open| !open.is_write_only) else { return Ok(()) };
        tracing::warn!(
            pid,
            path = ?source.path,
            "refused to replace a file that the process is reading on the backing file system \
             or on a second mount; \
             use `bbctl prestage` to load a file into the buffer"
        );
        if let Some(node) = lock(&self.mount.nodes).get(id) {
            node.had_self_copy = true;
        }
        Err(Errno::EBUSY)
    }

    /// After that refusal, `cp -f` removes the destination and creates it again. Other unlinks do
    /// not pay for the check.
    pub(super) async fn refuse_forced_self_copy(&self, name: &Name) -> Result<(), Errno> {
        let suspect = {
            let mut nodes = lock(&self.mount.nodes);
            nodes
                .id_by_name(name)
                .filter(|id| nodes.get(*id).is_some_and(|node| node.had_self_copy))
        };
        match suspect {
            Some(id) => Box::pin(self.refuse_self_copy(id)).await,
            None => Ok(()),
        }
    }
}

impl FileCall {
    /// Fails with `EIO` if the file's `first_bytes` are zeros and the reader has emptied the backing
    /// file to write it. The copy would otherwise report success.
    pub async fn report_self_copy(
        &self,
        pid: u32,
        first_bytes: &[IoSlice<'_>],
    ) -> Result<(), Errno> {
        if first_bytes.is_empty()
            || first_bytes.iter().any(|part| part.iter().any(|byte| *byte != 0))
        {
            return Ok(());
        }
        check_not_emptied(&self.mount, &self.worker.client, pid, self.open.node).await
    }

    /// Fails the reads of such a copy too, because a program may ignore the error of its stat.
    pub async fn refuse_read_of_self_copy(&self, pid: u32) -> Result<(), Errno> {
        let id = self.open.node;
        if !lock(&self.mount.nodes).get(id).is_some_and(|node| node.is_emptied_by_reader) {
            return Ok(());
        }
        Box::pin(check_not_emptied(&self.mount, &self.worker.client, pid, id)).await
    }
}

/// Fails with `EIO` if the open file `id` has become empty because a thread is copying it onto its
/// backing file. The copy would otherwise find no data, and report success.
pub(super) async fn refuse_size_of_self_copy(
    mount: &Arc<Mount>,
    client: &Client,
    pid: u32,
    id: u64,
) -> Result<(), Errno> {
    let had_data = |node: &mut Node| node.opens > 0 && node.attributes.size > 0;
    if !lock(&mount.nodes).get(id).is_some_and(had_data) {
        return Ok(());
    }
    let checked = Box::pin(check_not_emptied(mount, client, pid, id)).await;
    if let Some(node) = lock(&mount.nodes).get(id) {
        node.is_emptied_by_reader = checked.is_err();
    }
    checked
}

/// Fails with `EIO` if a thread has emptied the backing file of the node `id`, and is writing it.
async fn check_not_emptied(
    mount: &Arc<Mount>,
    client: &Client,
    pid: u32,
    id: u64,
) -> Result<(), Errno> {
    let opens = backing_opens(mount, client, pid, id).await;
    let emptied = opens.iter().find(|open| open.is_write_only && open.size == 0);
    let Some(target) = emptied else { return Ok(()) };
    tracing::warn!(
        pid,
        path = ?target.path,
        "the process is copying a file onto its own backing file, and has emptied that; \
         `bbctl data list` shows the data that can be recovered; use `bbctl sync` to copy a file \
         to the backing file system"
    );
    Err(Errno::EIO)
}

/// This host's path of the backing file system.
fn backing_root(mount: &Mount, client: &Client) -> Option<String> {
    let configured = Some(mount.backing_path.clone()).filter(|path| !path.is_empty());
    configured.or_else(|| client.mount_point())
}

/// A thread's descriptors of the backing file of the node `id`, unless that node is empty.
async fn backing_opens(mount: &Arc<Mount>, client: &Client, pid: u32, id: u64) -> Vec<BackingOpen> {
    let found = lock(&mount.nodes).get(id).map(|node| (node.attributes, node.handle.clone()));
    let Some((node, handle)) = found.filter(|(file, _)| file.size > 0) else { return Vec::new() };
    let root = backing_root(mount, client);
    let helpers = &mount.copiers.helpers;
    let find = |file: Attributes| {
        let mount = mount.clone();
        let root = root.clone();
        helpers.run(move || Ok(opens_of(&mount, root.as_deref(), pid, &file)))
    };
    let mut opens = find(node).await.unwrap_or_default();
    // The backing file of a file in a write-back tree has another inode number.
    if let Some((handle, root)) = handle.zip(root.clone()).filter(|_| may_be_in_tree(node.inode))
        && helpers.run(move || Ok(has_file_below(pid, &root))).await.unwrap_or(false)
        && let Ok(Some(backing)) = client.backing_in_tree(Place::Handle(&handle)).await
    {
        opens.extend(find(backing).await.unwrap_or_default());
    }
    opens
}

fn descriptors(pid: u32) -> impl Iterator<Item = std::fs::DirEntry> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.take(DESCRIPTORS_MAX)
}

fn has_file_below(pid: u32, root: &str) -> bool {
    let root = std::fs::canonicalize(root).unwrap_or_else(|_| root.into());
    descriptors(pid)
        .any(|it| std::fs::read_link(it.path()).is_ok_and(|path| path.starts_with(&root)))
}

/// A thread's descriptors of `node` on a second mount, or on the file system of `root`.
fn opens_of(mount: &Mount, root: Option<&str>, pid: u32, node: &Attributes) -> Vec<BackingOpen> {
    let inode = node.inode;
    let examine = |entry: std::fs::DirEntry| {
        let info =
            mount.callers.read_proc(pid, &format!("fdinfo/{}", entry.file_name().display()))?;
        let flags = i32::from_str_radix(status_field(&info, "flags")?, 8).ok()?;
        // Since Linux 5.14, this rules other files out without a call to their file system.
        let is_other = status_field(&info, "ino").is_some_and(|ino| ino.parse() != Ok(inode));
        if is_other || flags & libc::O_PATH != 0 {
            return None;
        }
        // This flag sends no request to a FUSE server, such as this one.
        let (cached, wanted) = (AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS);
        let file =
            statx(CWD, entry.path(), cached, wanted).ok().filter(|it| it.stx_ino == inode)?;
        let device = device_of(&entry.path()).filter(|it| mount.device.get() != Some(it))?;
        let is_same_file = if MountPoint::covers(&entry.path()) {
            // The inode numbers of another cluster's mount mean other files.
            let mtime = file.stx_mtime;
            let mtime_ns = i128::from(mtime.tv_sec) * 1_000_000_000 + i128::from(mtime.tv_nsec);
            (file.stx_size, mtime_ns) == (node.size, node.mtime_ns.into())
        } else {
            device == device_of(root?.as_ref())?
        };
        is_same_file.then(|| BackingOpen {
            path: std::fs::read_link(entry.path()).unwrap_or_default(),
            is_write_only: flags & libc::O_ACCMODE == libc::O_WRONLY,
            size: file.stx_size,
        })
    };
    descriptors(pid).filter_map(examine).collect()
}
