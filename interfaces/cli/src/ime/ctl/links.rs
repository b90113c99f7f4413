//! Follows the symbolic links in a mount that lead to the backing file system. The kernel would
//! leave the mount there, and `ime-ctl` can reach a file only through a mount.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_hosted::paths::links::LINKS_MAX;
use bb_staging::paths::mounts::BufferMount;

/// A path in a mount for the file that `path` names. Returns `None` if the file is neither in the
/// buffer of the link that leads to it nor on that buffer's backing file system.
pub fn into_mount(mounts: &[BufferMount], path: &Path) -> io::Result<Option<PathBuf>> {
    let mount_of = |device| mounts.iter().find(|mount| mount.device == device);
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let last_link = path.ancestors().find_map(|at| {
            let of = at.symlink_metadata().ok().filter(std::fs::Metadata::is_symlink)?;
            Some((at, mount_of(of.dev())?))
        });
        let reached = path.metadata().map(|of| mount_of(of.dev()));
        let Some((link, home)) = last_link else { return Ok(reached?.map(|_| path)) };
        match reached {
            Ok(Some(mount)) => return Ok(mount.has_cluster_of(home).then_some(path)),
            Err(error) if error.raw_os_error() == Some(libc::ELOOP) => return Err(error),
            _ => {}
        }
        // The backing file system need not be mounted on this host.
        let target = path.canonicalize().or_else(|_| {
            let mut target = link.with_file_name("").join(link.read_link()?);
            target.extend(path.components().skip(link.components().count()));
            io::Result::Ok(target)
        })?;
        path = match below_bfs(home, &target) {
            Some(in_buffer) => local_path(mounts, home, &in_buffer)?,
            None => target,
        };
    }
    Err(io::Error::from_raw_os_error(libc::ELOOP))
}

/// The path in the buffer for one on the backing file system.
fn below_bfs(mount: &BufferMount, path: &Path) -> Option<PathBuf> {
    let bfs =
        Some(PathBuf::from(mount.cluster()?.bfs_mount_point)).filter(|at| at.is_absolute())?;
    let below = path.strip_prefix(&bfs).ok();
    Some(Path::new("/").join(below.or_else(|| path.strip_prefix(bfs.canonicalize().ok()?).ok())?))
}

fn local_path(mounts: &[BufferMount], home: &BufferMount, path: &Path) -> io::Result<PathBuf> {
    let mut own = mounts.iter().rev().filter(|mount| mount.has_cluster_of(home));
    let local = own.find_map(|mount| Some(mount.path.join(path.strip_prefix(&mount.root).ok()?)));
    local.ok_or_else(|| {
        io::Error::other("its target is in a part of the buffer that is not mounted")
    })
}
