//! The writers and readers of one file on two mounts, without fsync (invariants 27 and 28).

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use bb_testkit::clock;

use super::one_server;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::{TestCluster, random};

const CALLS: u32 = 600;
const ROTATIONS: u32 = 60;

fn open_for_update(mount: &TestMount, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(mount.path().join(name)).expect("opens")
}

/// Makes random calls on both mounts in turn, and compares each result with a local file's.
fn compare_with_a_local_file(mounts: &[TestMount; 2], name: &str, mut random: fastrand::Rng) {
    let open = |mount: &TestMount, appends: bool| -> File {
        let mut options = OpenOptions::new();
        options.read(!appends).write(true).append(appends).create(true).truncate(false);
        options.open(mount.path().join(name)).expect("opens")
    };
    let files = mounts.each_ref().map(|mount| open(mount, false));
    let readers =
        mounts.each_ref().map(|mount| File::open(mount.path().join(name)).expect("opens"));
    let appenders = mounts.each_ref().map(|mount| open(mount, true));
    println!("comparing {name}");
    let mut model = Vec::new();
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
                let file = if random.bool() { file } else { &readers[host] };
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

/// The kernel discards the reply with the size if another thread writes or locks meanwhile.
fn read_beside_a_busy_thread(mounts: &[TestMount; 2], name: &str) {
    let [remote, mut local] = mounts.each_ref().map(|mount| open_for_update(mount, name));
    let is_done = AtomicBool::new(false);
    let disturb = || {
        while !is_done.load(Ordering::Relaxed) {
            let file = open_for_update(&mounts[1], name);
            file.lock().expect("locks");
            file.write_all_at(b"busy", 0).expect("writes");
        }
    };
    let mut check = |number: u8| -> std::io::Result<bool> {
        let end = 10_000 + 1_000 * u64::from(number);
        remote.write_all_at(&[number; 2_000], end - 2_000)?;
        if number.is_multiple_of(2) {
            return Ok(local.seek(SeekFrom::End(0))? == end);
        }
        let mut data = [0; 2_001];
        Ok(local.read_at(&mut data, end - 2_000)? == 2_000 && data[..2_000] == [number; 2_000])
    };
    let wrong: Vec<u8> = std::thread::scope(|scope| {
        scope.spawn(disturb);
        let wrong = (1..=100).filter(|number| !check(*number).unwrap_or(false)).collect();
        is_done.store(true, Ordering::Relaxed);
        wrong
    });
    assert!(wrong.is_empty(), "{name}: wrong results after the writes {wrong:?}");
}

/// The writer has the file open, but does not write. The pages stay claimed while a reader is open.
fn keep_the_pages_of_an_unchanged_file(mounts: &[TestMount; 2], name: &str) {
    let paths = mounts.each_ref().map(|mount| mount.path().join(name));
    std::fs::write(&paths[0], vec![1; 1 << 20]).expect("writes");
    let _writer = OpenOptions::new().write(true).open(&paths[0]).expect("opens");
    let _reader = File::open(&paths[1]).expect("opens");
    let is_kept = || {
        std::fs::read(&paths[1]).expect("reads");
        let pages = output_of(Command::new("fincore").args(["-no", "PAGES"]).arg(&paths[1]));
        Ok(pages.trim() != "0")
    };
    clock::wait("a new open keeps the pages", 30, is_kept).expect("the pages stay");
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
        compare_with_a_local_file(&mounts, name, random());
        // With this seed, a reader reads across the end of a file that the other host has truncated.
        let truncating = fastrand::Rng::with_seed(2_881_470_531_577_652_084);
        compare_with_a_local_file(&mounts, &format!("{name}-truncated"), truncating);
        take_over_from_the_only_writer(&mounts, &format!("{name}-only"));
        read_beside_a_busy_thread(&mounts, &format!("{name}-busy"));
        keep_the_pages_of_an_unchanged_file(&mounts, &format!("{name}-unchanged"));
    }
}

/// What keeps a file busy while one mount looks for the end that the other has set.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    LocalWrite,
    LocalAppend,
    RemoteWrite,
}

/// Returns the calls that have gone beyond the end of the truncated file.
fn calls_beyond_the_end(mounts: &[TestMount; 2], disturbance: Disturbance) -> Vec<&'static str> {
    const END: u64 = 20_000;
    let name = format!("truncated-{disturbance:?}");
    let [remote, local] = mounts.each_ref().map(|mount| open_for_update(mount, &name));
    let path = mounts[1].path().join(&name);
    let reader = File::open(&path).expect("opens");
    let appender = OpenOptions::new().append(true).open(&path).expect("opens");
    let is_done = AtomicBool::new(false);
    let disturb = || {
        while !is_done.load(Ordering::Relaxed) {
            match disturbance {
                Disturbance::LocalWrite => local.write_all_at(b"busy", 0),
                Disturbance::LocalAppend => (&appender).write_all(b"a"),
                Disturbance::RemoteWrite => remote.write_all_at(b"busy", 0),
            }
            .expect("writes");
        }
    };
    let is_right = |call: &str| -> std::io::Result<bool> {
        local.write_all_at(&[1; 20_100], END - 100)?;
        remote.set_len(END)?;
        // On an old kernel, the pages of this write are dropped after it has returned.
        local.write_all_at(&[2; 8_192], 0)?;
        let mut data = Vec::new();
        match call {
            "seek" => return Ok((&local).seek(SeekFrom::End(0))? < END + 19_000),
            "read" => {
                data.resize(30_000, 0);
                let len = reader.read_at(&mut data, END - 100)?;
                data.truncate(len);
            }
            _ => {
                let (mut output, input) = std::io::pipe()?;
                rustix::fs::sendfile(input, &reader, Some(&mut (END - 100)), 30_000)?;
                output.read_to_end(&mut data)?;
            }
        }
        Ok(data.len() >= 100 && !data.contains(&0))
    };
    std::thread::scope(|scope| {
        scope.spawn(disturb);
        let calls = ["seek", "read", "sendfile"].into_iter().cycle().take(12);
        let wrong = calls.filter(|call| !is_right(call).unwrap_or(false)).collect();
        is_done.store(true, Ordering::Relaxed);
        wrong
    })
}

#[test]
fn real_busy_file_ends_where_another_mount_has_truncated_it() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    for (name, start) in
        [("new", TestMount::new as fn(_, _) -> _), ("old", TestMount::on_old_kernel)]
    {
        let mounts = [(); 2].map(|()| start(&cluster, &[]));
        for disturbance in
            [Disturbance::LocalWrite, Disturbance::LocalAppend, Disturbance::RemoteWrite]
        {
            let wrong = calls_beyond_the_end(&mounts, disturbance);
            assert!(wrong.is_empty(), "{name} kernel, beside {disturbance:?}: {wrong:?}");
        }
    }
}

/// Follows a log on the first mount while the mounts with these numbers extend and truncate it.
/// Returns the lengths of the reads that had zeros.
fn reads_with_zeros(mounts: &[TestMount; 2], appender: usize, truncater: usize) -> Vec<usize> {
    let name = format!("log-{appender}-{truncater}");
    let path = mounts[0].path().join(&name);
    std::fs::write(&path, b"").expect("creates");
    let readers = [(); 3].map(|()| File::open(&path).expect("opens"));
    let truncater = open_for_update(&mounts[truncater], &name);
    let mut log =
        OpenOptions::new().append(true).open(mounts[appender].path().join(&name)).expect("opens");
    let is_done = AtomicBool::new(false);
    let follow = |reader: &File, asks_for_size: bool| {
        let mut wrong = Vec::new();
        let mut data = [0; 4_096];
        while !is_done.load(Ordering::Relaxed) {
            if asks_for_size {
                reader.metadata().expect("fstat");
            }
            let len = reader.read_at(&mut data, 0).expect("reads");
            wrong.extend(data[..len].contains(&0).then_some(len));
        }
        wrong
    };
    std::thread::scope(|scope| {
        let start = |(number, reader)| scope.spawn(move || follow(reader, number == 0));
        let followers: Vec<_> = readers.iter().enumerate().map(start).collect();
        let rotation = scope.spawn(|| {
            (0..ROTATIONS).try_for_each(|_| {
                truncater.read_at(&mut [0], 0)?;
                truncater.set_len(0)
            })
        });
        let mut appended = Ok(());
        while appended.is_ok() && !rotation.is_finished() {
            appended = log.write_all(b"a record\n");
        }
        is_done.store(true, Ordering::Relaxed);
        appended.and(rotation.join().expect("rotates")).expect("appends and truncates");
        followers.into_iter().flat_map(|follower| follower.join().expect("follows")).collect()
    })
}

#[test]
fn real_followers_of_a_rotated_log_read_no_zeros() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mounts = [(); 2].map(|()| TestMount::new(&cluster, &[]));
    for (appender, truncater) in [(0, 0), (0, 1), (1, 0)] {
        let wrong = reads_with_zeros(&mounts, appender, truncater);
        assert!(wrong.is_empty(), "appends on {appender}, truncates on {truncater}: {wrong:?}");
    }
}

#[test]
fn real_mappings_and_splices_on_two_mounts_agree() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    for (name, start) in
        [("new", TestMount::new as fn(_, _) -> _), ("old", TestMount::on_old_kernel)]
    {
        let mounts = [(); 2].map(|()| start(&cluster, &[]));
        let directories = mounts.each_ref().map(|mount| mount.join(name));
        std::fs::create_dir(&directories[0]).expect("mkdir");
        let script = include_str!("shared_pages.py");
        output_of(Command::new("python3").args(["-I", "-c", script]).args(directories));
    }
}

#[test]
#[ignore = "needs LAMMPS and Open MPI: ./x test --long"]
fn real_long_lammps_is_killed_and_restarted_on_two_mounts() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::balanced(4, "2+1", None);
    let mounts = [(); 2].map(|()| TestMount::new(&cluster, &[]));
    let plain = cluster.path("plain");
    std::fs::create_dir(&plain).expect("mkdir");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real_server/mount/lammps.sh");
    output_of(Command::new(script).args([mounts[0].path(), mounts[1].path(), &plain]));
}
