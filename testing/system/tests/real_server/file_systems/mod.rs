//! The backing file systems that the host can mount. NFS runs in the guest.
//!
//! `./x test --long` also runs the tests named `real_long_*`.

mod gluster;
mod image;
#[path = "../../scenario/mod.rs"]
mod scenario;

use std::path::Path;

use crate::support::{is_root, not_run};
use gluster::{Caches, Gluster};
use image::Image;
use scenario::Length;
use scenario::mounts::{FileSystem, Mounts};

/// Runs the scenario, if the test runs as root and `program` is installed.
fn run<F>(program: &str, servers: usize, length: Length, create: impl FnOnce(&Path) -> F)
where
    F: FileSystem + 'static,
{
    if !is_root() || !Path::new(program).exists() {
        return not_run(&format!("needs root and {program}"));
    }
    scenario::run(Mounts::new(servers, create), length);
}

#[test]
fn real_ext4_serves_data_across_remounts() {
    run(image::MKFS_EXT4, 1, Length::Quick, Image::ext4);
}

#[test]
fn real_xfs_serves_data_across_remounts() {
    run(image::MKFS_XFS, 1, Length::Quick, Image::xfs);
}

#[test]
fn real_glusterfs_serves_data_across_remounts() {
    let create = |directory: &Path| Gluster::new(directory, Caches::Coherent);
    run(gluster::CLIENT, 3, Length::Essential, create);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_ext4_serves_three_servers() {
    run(image::MKFS_EXT4, 3, Length::Full, Image::ext4);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_xfs_serves_three_servers() {
    run(image::MKFS_XFS, 3, Length::Full, Image::xfs);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_glusterfs_serves_three_servers() {
    run(gluster::CLIENT, 3, Length::Full, |directory| Gluster::new(directory, Caches::Coherent));
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_glusterfs_with_default_caches_serves_one_server() {
    let create = |directory: &Path| Gluster::new(directory, Caches::Default);
    run(gluster::CLIENT, 1, Length::Essential, create);
}
