//! The steps that work on files while the file system stays mounted.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use bb_client::Error;
use bb_client::blocking::File;
use bb_proto::meta::{Credentials, Residency};

use super::{Site, Step, apply, assert_same};
use crate::support::{bytes, write};

/// The data of a small file is stored in the metadata, and that of a large one in parity groups.
const SMALL: usize = 100;
const LARGE: usize = 700_001;
/// A step uses this many files if its result can depend on which server is a file's primary.
const SPREAD: u64 = 6;

pub fn round_trip(site: &mut Site, directory: &str) {
    for len in [0, SMALL, LARGE] {
        let (path, mut data) = (format!("{directory}/{len}"), bytes(1, len));
        site.write(&path, &data);
        site.assert_stored(&path, b"");
        site.assert_syncs(&path, &data);
        assert_eq!(site.apply(Residency::Prestage, &path).clean, len as u64);
        site.assert_reads(&path, &data);

        // Burstbay's own sync must not count as a direct change, which would be a conflict now.
        let patch = bytes(2, len / 3);
        data[..patch.len()].copy_from_slice(&patch);
        site.write(&path, &patch);
        site.assert_syncs(&path, &data);
    }
}

pub fn truncate(site: &mut Site, directory: &str) {
    let (path, mut data) = (format!("{directory}/file"), bytes(1, LARGE));
    site.write(&path, &data);
    site.assert_syncs(&path, &data);
    // Shrinking and growing again must leave zeros, not the old bytes.
    for len in [LARGE / 2, LARGE] {
        site.client.truncate(path.as_bytes(), len as u64).expect("truncates");
        data.resize(len, 0);
    }
    site.assert_syncs(&path, &data);

    let file = site.open(&path, libc::O_WRONLY | libc::O_TRUNC);
    file.pwrite(b"short", 0).expect("writes");
    file.close().expect("closes");
    site.assert_syncs(&path, b"short");
}

pub fn rename_through_the_buffer(site: &mut Site, directory: &str) {
    renames(site, directory, |from, to| {
        site.client.rename(from.as_bytes(), to.as_bytes(), 0).expect(from);
    });
}

pub fn rename_directly(site: &mut Site, directory: &str) {
    renames(site, directory, |from, to| {
        fs::rename(site.direct(from), site.direct(to)).expect(from);
    });
}

/// Moves dirty files over other files, then renames their directory and reuses the old names.
fn renames(site: &Site, directory: &str, rename: impl Fn(&str, &str)) {
    let path = |parent: &str, number: u64| format!("{directory}/{parent}/{number}");
    site.mkdir(&format!("{directory}/a"));
    site.mkdir(&format!("{directory}/b"));
    let mut held = Vec::new();
    for number in 0..SPREAD {
        site.write(&path("a", number), &bytes(number, 70_000));
        site.write(&path("b", number), b"replaced");
        site.apply(Residency::Sync, &path("b", number));
        held.push(site.open(&path("a", number), libc::O_RDONLY));
        rename(&path("a", number), &path("b", number));
        site.write(&path("a", number), &bytes(100 + number, SMALL));
    }
    rename(&format!("{directory}/b"), &format!("{directory}/c"));
    for (number, file) in (0..).zip(held) {
        // Half of the files are synced before Burstbay has looked up their new name.
        if number % 2 == 0 {
            apply(&file, Residency::Sync).expect("syncs a file that was renamed while open");
            site.assert_stored(&path("c", number), &bytes(number, 70_000));
        }
        file.close().expect("closes");
        site.assert_syncs(&path("c", number), &bytes(number, 70_000));
        site.assert_syncs(&path("a", number), &bytes(100 + number, SMALL));
    }
}

pub fn hard_links(site: &mut Site, directory: &str) {
    site.mkdir(&format!("{directory}/other"));
    for number in 0..SPREAD {
        let (first, second) =
            (format!("{directory}/{number}"), format!("{directory}/other/{number}"));
        let data = bytes(number, 70_000);
        site.write(&first, &data);
        fs::hard_link(site.direct(&first), site.direct(&second)).expect("links");
        // Burstbay sees only half of the second names before it removes the first.
        if number % 2 == 0 {
            site.assert_reads(&second, &data);
        }
        site.client.unlink(first.as_bytes()).expect("unlinks");
        site.assert_syncs(&second, &data);
    }
}

pub fn unlink_while_open(site: &mut Site, directory: &str) {
    let path = |name: &str| format!("{directory}/{name}");
    let (stored, tail) = (bytes(1, LARGE), bytes(2, 70_000));
    // The first part is only on the backing file system, and the tail only in the buffer.
    site.write(&path("open"), &stored);
    site.assert_syncs(&path("open"), &stored);
    let file = site.open(&path("open"), libc::O_RDWR);
    site.client.unlink(path("open").as_bytes()).expect("unlinks");
    file.pwrite(&tail, LARGE as u64).and_then(|_| file.fsync()).expect("writes after the unlink");
    assert_same("the unlinked file", &read_open(&file), &[stored, tail].concat());
    file.close().expect("closes");

    for number in 0..SPREAD {
        let path = path(&number.to_string());
        site.write(&path, b"synced");
        site.apply(Residency::Sync, &path);
        site.write(&path, &bytes(number, 70_000));
        site.client.unlink(path.as_bytes()).expect("unlinks");
    }
    // NFS keeps a hidden name for as long as a server has the unlinked file open.
    site.client.rmdir(directory.as_bytes()).expect("removes the empty directory");
}

/// During the grace period after a start, every file counts as open and its data is kept. The end
/// of that period shows in the earlier steps' data being dropped. Later unlinks take another path.
pub fn unlinked_data_is_dropped(site: &mut Site, directory: &str) {
    let wait = |site: &Site| {
        site.cluster.wait("no dirty data is left", 120, |status| status["bytes"]["dirty"] == 0);
    };
    wait(site);
    let steps: [Step; 3] = [unlink_while_open, rename_through_the_buffer, hard_links];
    for (number, step) in steps.into_iter().enumerate() {
        let directory = format!("{directory}/{number}");
        site.mkdir(&directory);
        step(site, &directory);
        wait(site);
    }
}

pub fn direct_change(site: &mut Site, directory: &str) {
    let path = format!("{directory}/file");
    let change = |data: &[u8]| {
        let file = fs::File::options().write(true).open(site.direct(&path)).expect("opens");
        file.write_all_at(data, 0).and_then(|()| file.sync_all()).expect("writes directly");
    };
    fs::write(site.direct(&path), bytes(0, 70_000)).expect("creates a file directly");
    site.assert_reads(&path, &bytes(0, 70_000));
    for (seed, len) in [(1, 70_000), (2, 80_000)] {
        assert_eq!(site.apply(Residency::Prestage, &path).clean, 70_000);
        change(&bytes(seed, len));
        site.assert_reads(&path, &bytes(seed, len));
    }

    site.write(&path, b"dirty");
    change(&bytes(3, 90_000));
    let refused = site.cluster.bbctl(&["sync", &path]);
    let errors = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(1) && errors.contains("--force"), "{errors}");
    site.cluster.bbctl_ok(&["sync", "--force", "backing", &path]);
    site.assert_syncs(&path, &bytes(3, 90_000));
}

/// A new file usually gets the inode number, or the FUSE node number, of the one just deleted.
pub fn direct_replacement(site: &mut Site, directory: &str) {
    for number in 0..SPREAD {
        let path = format!("{directory}/{number}");
        site.write(&path, &bytes(number, 70_000));
        fs::remove_file(site.direct(&path)).expect("removes a file directly");
        fs::write(site.direct(&path), b"successor").expect("creates a file directly");
        site.assert_syncs(&path, b"successor");
    }
}

pub fn ordinary_user(site: &mut Site, directory: &str) {
    const USER: u32 = 4242;
    let (own, secret) = (format!("{directory}/own"), format!("{directory}/secret"));
    site.write(&secret, b"secret");
    site.client.chmod(secret.as_bytes(), 0o600).expect("changes the mode");
    site.client.chown(directory.as_bytes(), Some(USER), Some(USER)).expect("changes the owner");

    let credentials = Credentials { uid: USER, gid: USER, groups: Vec::new(), umask: 0o022 };
    let user = site.client.acting_as(credentials);
    let denied = user.open(secret.as_bytes(), libc::O_RDONLY, 0).err();
    assert!(matches!(denied, Some(Error::Errno { errno: libc::EACCES, .. })), "{denied:?}");
    let data = bytes(1, LARGE);
    write(&user, &own, &data).expect("writes as a user");
    // Data that was written earlier must reach a file that has become read-only since.
    user.chmod(own.as_bytes(), 0o400).expect("changes the mode");
    let file = user.open(own.as_bytes(), libc::O_RDONLY, 0).expect("opens");
    apply(&file, Residency::Sync).expect("syncs as a user");
    file.close().expect("closes");
    site.assert_stored(&own, &data);
    let found = fs::metadata(site.direct(&own)).expect("exists");
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (USER, USER, 0o400));
    site.assert_syncs(&secret, b"secret");
}

fn read_open(file: &File) -> Vec<u8> {
    let mut data = vec![0; 2 * LARGE];
    let len = file.pread(&mut data, 0).expect("reads");
    data.truncate(len);
    data
}
