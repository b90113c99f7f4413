//! The writers of one file on two mounts, without fsync or locks (invariant 27).

use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use super::one_server;
use crate::support::mount::{TestMount, can_mount};
use crate::support::random;

const CALLS: u32 = 600;

/// Makes random calls on both mounts in turn, and compares each result with a local file's.
fn compare_with_a_local_file(mounts: &[TestMount; 2], name: &str) {
    let open = |mount: &TestMount, appends: bool| -> File {
        let mut options = OpenOptions::new();
        options.read(!appends).write(true).append(appends).create(true).truncate(false);
        options.open(mount.path().join(name)).expect("opens")
    };
    let files = mounts.each_ref().map(|mount| open(mount, false));
    let appenders = mounts.each_ref().map(|mount| open(mount, true));
    println!("comparing {name}");
    let mut model = Vec::new();
    let mut random = random();
    let mut host = 0;
    for call in 0..CALLS {
        if random.u8(..3) == 0 {
            host = 1 - host;
        }
        let mut file = &files[host];
        let offset = random.usize(..model.len() + 5_000);
        let data = vec![random.u8(1..); random.usize(1..6_000)];
        let end = offset + data.len();
        match random.u8(..20) {
            0..7 => {
                file.write_all_at(&data, offset as u64).expect("writes");
                model.resize(model.len().max(end), 0);
                model[offset..end].copy_from_slice(&data);
            }
            7 => {
                (&appenders[host]).write_all(&data).expect("appends");
                model.extend(data);
            }
            8 => {
                file.set_len(offset as u64).expect("truncates");
                model.resize(offset, 0);
            }
            9 => assert_eq!(file.metadata().expect("fstat").len(), model.len() as u64, "{call}"),
            10 => assert_eq!(file.seek(SeekFrom::End(0)).ok(), Some(model.len() as u64), "{call}"),
            _ => {
                let mut read = data;
                let len = file.read_at(&mut read, offset as u64).expect("reads");
                let expected = &model[offset.min(model.len())..end.min(model.len())];
                assert!(read[..len] == *expected, "call {call}: {len} bytes at {offset} differ");
            }
        }
    }
}

/// A file's only writer has its writes answered early. The second writer must get them all.
fn take_over_from_the_only_writer(mounts: &[TestMount; 2], name: &str) {
    let first = File::create(mounts[0].path().join(name)).expect("creates");
    let record = [7; 47_008];
    for number in 0..200 {
        first.write_all_at(&record, number * record.len() as u64).expect("writes");
    }
    let path = mounts[1].path().join(name);
    let second = OpenOptions::new().read(true).write(true).open(path).expect("opens");
    let mut last = [0; 47_009];
    assert_eq!(second.read_at(&mut last, 199 * record.len() as u64).ok(), Some(record.len()));
    assert!(last[..record.len()] == record);
}

#[test]
fn real_writers_on_two_mounts_agree_without_fsync() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    for (name, start) in
        [("new", TestMount::new as fn(_, _) -> _), ("old", TestMount::on_old_kernel)]
    {
        let mounts = [(); 2].map(|()| start(&cluster, &[]));
        compare_with_a_local_file(&mounts, name);
        take_over_from_the_only_writer(&mounts, &format!("{name}-only"));
    }
}
