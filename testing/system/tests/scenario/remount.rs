//! The steps that remount the file system while the buffer has dirty data.

use std::fs;

use bb_proto::meta::Residency;
use rustix::mount::UnmountFlags;

use super::{Site, apply};
use crate::support::bytes;

const FILES: u64 = 6;

/// The path and the expected contents of each file.
type Expected = Vec<(String, Vec<u8>)>;

pub fn while_stopped(site: &mut Site, directory: &str) {
    let mut expected = write_files(site, directory);
    site.cluster.shut_down(60);
    site.mounts.remount(UnmountFlags::empty());
    create_other_files(site, directory, &mut expected);
    move_first_file(site, directory, &mut expected);

    (0..site.cluster.servers.len()).for_each(|index| site.cluster.spawn(index));
    wait_until_available(site);
    site.reconnect();
    verify(site, directory, &expected);
}

/// An administrator replaces a hung mount with `umount --lazy`, or restarts a FUSE client.
pub fn while_running(site: &mut Site, directory: &str) {
    let mut expected = write_files(site, directory);
    let held: Vec<_> = expected.iter().map(|(path, _)| site.open(path, libc::O_RDONLY)).collect();
    site.mounts.remount(UnmountFlags::DETACH);
    create_other_files(site, directory, &mut expected);
    move_first_file(site, directory, &mut expected);

    // These syncs must find their files without a new lookup by the client.
    for (file, (path, data)) in held.into_iter().zip(&expected) {
        apply(&file, Residency::Sync).expect(path);
        file.close().expect(path);
        site.assert_stored(path, data);
    }
    wait_until_available(site);
    verify(site, directory, &expected);
}

/// Writes dirty files. Every second one has a tail that is only on the backing file system.
fn write_files(site: &Site, directory: &str) -> Expected {
    site.mkdir(&format!("{directory}/dirty"));
    let write = |number: u64| {
        let (path, data) = (format!("{directory}/dirty/{number}"), bytes(number, 70_000));
        if number.is_multiple_of(2) {
            site.write(&path, &data);
        } else {
            fs::write(site.direct(&path), [&[0; 100], &data[100..]].concat()).expect(&path);
            site.write(&path, &data[..100]);
        }
        (path, data)
    };
    (0..FILES).map(write).collect()
}

/// Creates files on each server's new mount before Burstbay uses it. On FUSE they take the node
/// numbers that the dirty files had on the old mount.
fn create_other_files(site: &Site, directory: &str, expected: &mut Expected) {
    for node in 1..site.mounts.count() {
        for number in 0..FILES {
            let path = format!("{directory}/other-{node}-{number}");
            fs::write(site.mounts.point(node).join(&path[1..]), &path).expect(&path);
            expected.push((path.clone(), path.into_bytes()));
        }
    }
}

/// Leaves a dirty file with a name that Burstbay has never seen.
fn move_first_file(site: &Site, directory: &str, expected: &mut Expected) {
    let (path, moved) = (&mut expected[0].0, format!("{directory}/moved"));
    fs::rename(site.direct(path), site.direct(&moved)).expect("renames directly");
    *path = moved;
}

fn wait_until_available(site: &Site) {
    site.cluster.wait("every server has the backing file system", 120, |status| {
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        status["partitions"]["down"] == 0
            && nodes.all(|node| node["state"] == "active" && node["bfs_problem"] == "")
    });
}

fn verify(site: &Site, directory: &str, expected: &Expected) {
    for (path, data) in expected {
        site.assert_reads(path, data);
    }
    site.cluster.bbctl_ok(&["sync", "-r", directory]);
    for (path, data) in expected {
        site.assert_stored(path, data);
    }
}
