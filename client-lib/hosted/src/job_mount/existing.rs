//! Examines the mounts of the buffer that a process sees already.

use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;

use bb_client::config::Config;
use bb_proto::meta;
use bb_proto::mount_control::{CLUSTER_XATTR, MountedCluster};
use bb_runtime::mount_table::{self, GUARD_TYPE, MountEntry};

use super::message::{address, instance_of};

/// The kernel's limit for the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Asks the `bbfs` that serves `path` for its cluster. That needs no reply from a server.
pub fn cluster_of(path: &Path) -> Option<MountedCluster> {
    let mut value = vec![0; XATTR_BYTES_MAX];
    let len = rustix::fs::getxattr(path, CLUSTER_XATTR, &mut value[..]).ok()?;
    meta::decode(&value[..len]).ok()
}

/// The mount of a buffer that this process sees on `point`.
pub fn mount_on(point: &Path) -> Option<MountEntry> {
    let table = mount_table::read().unwrap_or_default();
    let at = |path: &Path| table.iter().rfind(|mount| mount.path == path).cloned();
    // A call on a mount would wait while its cluster is down, so the plain path comes first.
    let resolved = || at(&point.canonicalize().ok()?);
    at(point).or_else(resolved).filter(MountEntry::is_of_buffer)
}

fn is_own(mount: &MountEntry) -> bool {
    mount.options.contains(&format!("user_id={}", rustix::process::geteuid().as_raw()))
}

fn is_for_all_users(mount: &MountEntry) -> bool {
    mount.options.iter().any(|option| option == "allow_other")
}

/// Whether the kernel lets this user enter a mount.
pub(super) fn admits_user(mount: &MountEntry) -> bool {
    is_own(mount) || is_for_all_users(mount)
}

/// Whether a mount is one of this user alone, and its program has been killed.
pub fn is_left_behind(mount: &MountEntry) -> bool {
    is_own(mount)
        && !is_for_all_users(mount)
        && rustix::fs::statfs(&mount.path).is_err_and(|errno| errno == rustix::io::Errno::NOTCONN)
}

/// Whether a mount shows the whole buffer of the configured cluster.
pub(super) fn shows_cluster(mount: &MountEntry, config: &Config) -> bool {
    // Every program of the host fails on a guard, until the site's mount is back.
    if mount.kind == GUARD_TYPE {
        return instance_of(config).is_none();
    }
    let known = || cluster_of(&mount.path).map(|cluster| cluster.servers).unwrap_or_default();
    mount.root == Path::new("/")
        && (has_source_of(mount, config) || share_a_server(&known(), config))
}

/// Whether a job can rely on the mount on `point`: it works, admits this user, and ends with no
/// other job.
pub fn is_host_mount(point: &Path) -> bool {
    let has_keeper =
        || address(point).is_ok_and(|keeper| UnixStream::connect_addr(&keeper).is_ok());
    mount_on(point).is_some_and(|mount| mount.root == Path::new("/") && admits_user(&mount))
        && !has_keeper()
        && cluster_of(point).is_some()
}

/// Such a mount of the configured cluster. This asks no mount of another cluster, which may hang.
pub(super) fn host_mount(config: &Config) -> Option<MountEntry> {
    mount_table::read().ok()?.into_iter().find(|mount| {
        mount.is_of_buffer()
            && has_source_of(mount, config)
            && mount_on(&mount.path).is_some_and(|top| top.id == mount.id)
            && is_host_mount(&mount.path)
    })
}

/// Without a configured server, the host's mount names the cluster, as it does for the commands.
fn has_source_of(mount: &MountEntry, config: &Config) -> bool {
    !config.is_set("servers") || share_a_server(std::slice::from_ref(&mount.source), config)
}

fn share_a_server(servers: &[String], config: &Config) -> bool {
    let configured = config.valid_settings().servers;
    if servers.iter().any(|server| configured.contains(server)) {
        return true;
    }
    let resolved = |names: &[String]| -> Vec<SocketAddr> {
        names.iter().filter_map(|name| name.to_socket_addrs().ok()).flatten().collect()
    };
    let addresses = resolved(servers);
    !addresses.is_empty() && resolved(&configured).iter().any(|other| addresses.contains(other))
}
