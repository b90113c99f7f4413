//! Everyday programs and system calls on the mount.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::one_server;
use crate::support::bytes;
use crate::support::mount::{TestMount, can_mount, output_of};

/// Each script runs in a directory of its own. `$OUTSIDE/tree` has all types of files.
const SCRIPTS: &[(&str, &str)] = &[
    (
        "tar",
        r#"tar -C "$OUTSIDE" --format=posix --sparse --xattrs --acls -cf tree.tar tree
           tar --xattrs --acls -xpf tree.tar && tar -df tree.tar
           tar --sparse -cf "$OUTSIDE/back.tar" tree && tar -C "$OUTSIDE" -df "$OUTSIDE/back.tar"
           test "$(stat -c %h.%Y tree/hard)" = 2.0 && test "$(du -k tree/sparse | cut -f1)" -lt 2048
           test "$(getfattr --only-values -n user.colour tree/data)" = blue
           getfacl -n tree/data | grep -q '^user:4242:r--'
           rm -r tree tree.tar && test -z "$(ls -A)""#,
    ),
    (
        "rsync",
        r#"rsync -aHAXS "$OUTSIDE/tree" .
           test -z "$(rsync -aHAXSnci "$OUTSIDE/tree" .)"
           cp -a tree copy && test -z "$(rsync -aHAXSnci tree/ copy)""#,
    ),
    (
        "git",
        r#"export HOME=$OUTSIDE; git config --global user.name Test; git config --global user.email test@example.invalid
           git init -q -b main one && cp "$OUTSIDE"/tree/{data,small} one && cd one
           git add . && git commit -qm first && git checkout -qb side && seq 1000 >more && git add more
           git commit -qm second && git checkout -q main && git merge -q side && git gc -q && git fsck
           git clone -q . ../two && cmp more ../two/more && test -z "$(git -C ../two status --porcelain)""#,
    ),
    (
        "sqlite",
        r#"for mode in delete wal; do
               sqlite3 $mode.db "pragma journal_mode=$mode; create table t(n, text)" >/dev/null
               for writer in 1 2 3; do
                   for n in $(seq 8); do echo "insert into t values($n, randomblob(3000));"; done |
                       sqlite3 -bail -cmd '.timeout 60000' $mode.db &
               done; wait
               test "$(sqlite3 $mode.db 'pragma integrity_check; select sum(n) from t' | xargs)" = 'ok 108'
           done"#,
    ),
    (
        "c-build",
        r#"echo 'int part(void) { return 42; }' >part.c
           echo 'int part(void); int main(void) { return part() - 42; }' >main.c
           printf 'main: main.o libpart.so\n\tcc -o $@ main.o -L. -lpart\nlibpart.so: part.c\n\tcc -shared -fPIC -o $@ $<\n' >Makefile
           make -s && LD_LIBRARY_PATH=. ./main && make -q
           sed -i s/42/43/ part.c && if make -q; then exit 1; fi
           make -s && if LD_LIBRARY_PATH=. ./main; then exit 1; fi"#,
    ),
    (
        "h5py",
        r#"/usr/bin/python3 -c '
import h5py, numpy
data = numpy.arange(300_000).reshape(300, 1000)
for step in range(5):
    with h5py.File("a.h5", "a") as file:
        file.create_dataset(f"step{step}", data=data + step, chunks=(50, 100), compression="gzip")
with h5py.File("a.h5") as file:
    assert all((file[f"step{step}"][:] == data + step).all() for step in range(5))'"#,
    ),
    (
        "unlinked",
        r#"exec 3<>gone && echo kept >&3 && rm gone && test -z "$(ls -A)"
           test "$(stat -Lc %h.%s /dev/fd/3)" = 0.5 && test "$(cat /dev/fd/3)" = kept
           mkdir old && cd old && mv ../old ../new && echo x >here && test -f ../new/here
           rm here && rmdir ../new && test -z "$(ls -A)" && cd .."#,
    ),
];

const TREE: &str = r#"cd "$OUTSIDE" && mkdir -p tree/sub/empty && cd tree
    head -c 3000000 /dev/urandom >data && echo text >small && echo x >'sub/odd name
ä' && ln -s ../data sub/link && ln -s /nowhere dangling && mkfifo fifo && ln small hard
    truncate -s 40M sparse && echo middle | dd of=sparse bs=1M seek=20 conv=notrunc status=none
    setfattr -n user.colour -v blue data && setfacl -m u:4242:r data && chown -h 7:8 dangling
    touch -d @0 small && chmod 2750 sub"#;

#[test]
fn real_mount_serves_everyday_programs() {
    if !can_mount() {
        return;
    }
    let cluster = one_server();
    let mount = TestMount::new(&cluster, &[]);
    output_of(&mut mount.shell(TREE));
    for (name, script) in SCRIPTS {
        fs::create_dir(mount.join(name)).expect("a directory");
        // In a list with `&&`, bash would not stop at a failure.
        output_of(mount.shell(&script.replace(" && ", "; ")).current_dir(mount.join(name)));
    }
    direct_io_and_holes(&mount, &cluster);
    assert_eq!(mount.log(), "");
    mount.mount.unmount().expect("unmounts");
}

fn direct_io_and_holes(mount: &TestMount, cluster: &crate::support::TestCluster) {
    const MIB: u64 = 1 << 20;
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).custom_flags(libc::O_DIRECT);
    let (file, data) = (file.open(mount.join("holes")).expect("opens"), bytes(1, 8192));
    file.write_all_at(&data, MIB).expect("writes");
    file.sync_all().expect("syncs");
    // One range is then only on the backing file system, and the other only in the buffer.
    cluster.bbctl_ok(&["sync", "bb:/holes"]);
    cluster.bbctl_ok(&["purge", "bb:/holes"]);
    file.write_all_at(&data, 200 * MIB).expect("writes");
    fallocate(&file, FallocateFlags::empty(), 0, 300 * MIB).expect("extends");
    fallocate(&file, FallocateFlags::empty(), 0, 1).expect("does not shrink");
    assert_eq!(file.metadata().expect("stat").size(), 300 * MIB);
    let collapse = FallocateFlags::COLLAPSE_RANGE;
    assert_eq!(fallocate(&file, collapse, 0, 4096), Err(Errno::OPNOTSUPP));
    let mut at = 0;
    for start in [MIB, 200 * MIB] {
        assert_eq!(seek(&file, SeekFrom::Data(at)), Ok(start));
        at = seek(&file, SeekFrom::Hole(start)).expect("a hole");
        assert_eq!(at, start + 8192);
        let mut back = vec![0; 8192];
        file.read_exact_at(&mut back, start).expect("reads");
        assert!(back == data);
    }
    assert_eq!(seek(&file, SeekFrom::Data(at)), Err(Errno::NXIO));
    // A direct write must reach a reader that has the page in its cache.
    let (reader, mut byte) = (fs::File::open(mount.join("holes")).expect("opens"), [0]);
    for value in [1, 2] {
        file.write_all_at(&[value], 5).expect("writes");
        reader.read_exact_at(&mut byte, 5).expect("reads");
        assert_eq!(byte, [value]);
    }
}
