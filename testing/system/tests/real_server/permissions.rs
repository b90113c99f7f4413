//! Attributes and permissions as unprivileged users see them: setuid bits, link counts, pins and
//! symbolic links.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use bb_client::blocking::{Client, File};
use bb_proto::meta::{Credentials, Residency};

use crate::support::cluster::single;
use crate::support::{TestCluster, is_root, not_run, read, write};

const OWNER: u32 = 4001;
const OTHER: u32 = 4002;

/// One server, with clients for the owner of the files and for another user.
struct Users {
    owner: Client,
    other: Client,
    cluster: TestCluster,
}

impl Users {
    fn start() -> Option<Self> {
        if !is_root() {
            not_run("a server acts for other users only as root");
            return None;
        }
        let cluster = TestCluster::started(single(64));
        fs::set_permissions(cluster.path("bfs"), PermissionsExt::from_mode(0o777)).expect("mode");
        let root = cluster.client(30);
        let user = |uid| root.acting_as(Credentials { uid, gid: uid, groups: vec![], umask: 0 });
        Some(Self { owner: user(OWNER), other: user(OTHER), cluster })
    }

    fn create(&self, path: &str, mode: u32) {
        write(&self.owner, path, b"old").expect("writes");
        self.owner.chmod(path.as_bytes(), mode).expect("chmod");
    }

    fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.cluster.path(&format!("bfs{path}"))).expect("exists").mode() & 0o7777
    }
}

/// Runs a residency operation, and returns its errno or 0.
fn run(file: &File, residency: Residency, force: u32) -> i32 {
    let ended = file.start(residency, 0, 0, force).and_then(|operation| operation.wait(|_| ()));
    ended.err().map_or(0, |error| error.errno())
}

#[test]
fn real_setuid_bits_are_cleared_by_a_write_and_not_by_an_open() {
    let Some(mut users) = Users::start() else { return };
    let other = users.other.clone();
    let open = |path: &str, flags| other.open(path.as_bytes(), flags, 0o6777).expect("opens");
    users.create("/f", 0o6777);
    let (idle, writer) = (open("/f", libc::O_WRONLY), open("/f", libc::O_RDWR));
    assert_eq!(writer.pread(&mut [0; 9], 0).expect("reads"), 3);
    assert_eq!(writer.pwrite(b"", 0).expect("writes nothing"), 0);
    writer.fsync().expect("fsync");
    assert_eq!(run(&writer, Residency::Sync, 1), 0);
    assert_eq!(run(&writer, Residency::PurgeDirty, 0), 0);
    open("/f", libc::O_WRONLY).close().expect("closes");
    open("/new", libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC).close().expect("closes");
    users.cluster.kill(0);
    users.cluster.start(0);
    assert_eq!((users.mode("/f"), users.mode("/new")), (0o6777, 0o6777));

    writer.pwrite(b"new", 0).expect("writes");
    assert_eq!(users.mode("/f"), 0o777);
    assert_eq!(writer.fstat().expect("fstat").mode & 0o7777, 0o777);
    idle.close().expect("closes while another open has data");
    // The owner sets the bits after the write, so they survive the write-back.
    users.owner.chmod(b"/f", 0o6755).expect("chmod");
    writer.close().expect("closes");
    users.cluster.bbctl_ok(&["sync", "/f"]);
    assert_eq!(fs::read(users.cluster.path("bfs/f")).expect("reads"), b"new");
    assert_eq!(users.mode("/f"), 0o6755);

    let changes: [&dyn Fn(&str); 5] = [
        &|path| open(path, libc::O_WRONLY).truncate(1).expect("truncates"),
        &|path| other.truncate(path.as_bytes(), 1).expect("truncates"),
        &|path| open(path, libc::O_WRONLY | libc::O_TRUNC).close().expect("closes"),
        &|path| open(path, libc::O_RDONLY | libc::O_TRUNC).close().expect("closes"),
        &|path| _ = open(path, libc::O_WRONLY | libc::O_APPEND).pwrite(b"x", 0).expect("appends"),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let path = format!("/{number}");
        users.create(&path, 0o6777);
        change(&path);
        assert_eq!(users.mode(&path), 0o777, "change {number}");
    }

    // Overwriting an out-of-band change is a write too.
    users.create("/conflict", 0o6777);
    fs::write(users.cluster.path("bfs/conflict"), b"direct").expect("writes");
    assert_eq!(run(&open("/conflict", libc::O_WRONLY), Residency::Sync, 1), 0);
    assert_eq!(users.mode("/conflict"), 0o777);

    // Root keeps the bits. Without group execute permission, setgid has another meaning.
    users.create("/kept", 0o6777);
    write(&users.cluster.client(30), "/kept", b"new").expect("writes");
    users.create("/locking", 0o2666);
    write(&other, "/locking", b"new").expect("writes");
    assert_eq!((users.mode("/kept"), users.mode("/locking")), (0o6777, 0o2666));
}

#[test]
fn real_reader_cannot_pin_unpin_or_discard() {
    let Some(users) = Users::start() else { return };
    let open = |client: &Client| client.open(b"/f", libc::O_RDONLY, 0).expect("opens");
    users.create("/f", 0o464);
    let (owners, readers) = (open(&users.owner), open(&users.other));
    let is_pinned = || readers.fragment_statistics().expect("statistics").pinned;
    assert_eq!((run(&readers, Residency::Pin, 0), is_pinned()), (libc::EACCES, false));
    assert_eq!((run(&owners, Residency::Pin, 0), is_pinned()), (0, true));
    assert_eq!((run(&readers, Residency::Unpin, 0), is_pinned()), (libc::EACCES, true));
    assert_eq!(run(&readers, Residency::PurgeDirty, 0), libc::EACCES);
    for residency in [Residency::Sync, Residency::Purge, Residency::Prestage] {
        assert_eq!(
            [1, 2, 0].map(|force| run(&readers, residency, force)),
            [
                libc::EACCES,
                libc::EACCES,
                if residency == Residency::Purge { libc::EACCES } else { 0 }
            ]
        );
    }
    let clean =
        || readers.fragment_statistics().expect("statistics").bytes.map(|bytes| bytes.clean);
    assert_eq!(clean(), Some(3));
    assert_eq!((run(&owners, Residency::Purge, 0), clean()), (0, Some(0)));
    assert_eq!(read(&users.other, "/f"), b"old");
    users.owner.chmod(b"/f", 0o666).expect("chmod");
    assert_eq!((run(&open(&users.other), Residency::Unpin, 0), is_pinned()), (0, false));
}

#[test]
fn real_attributes_and_errors_reveal_no_internal_names() {
    let Some(users) = Users::start() else { return };
    let (owner, bfs) = (&users.owner, users.cluster.path("bfs"));
    users.create("/a", 0o644);
    fs::hard_link(bfs.join("a"), bfs.join("b")).expect("links");
    let file = owner.open(b"/a", libc::O_RDONLY, 0).expect("opens");
    let links = || file.fstat().expect("fstat").links;
    assert_eq!(links(), 2);
    owner.unlink(b"/a").expect("unlinks");
    assert_eq!(fs::metadata(bfs.join("b")).expect("exists").nlink(), 2, "one link is hidden");
    assert_eq!((links(), owner.stat(b"/b").expect("stat").links), (1, 1));
    users.create("/c", 0o644);
    owner.rename(b"/c", b"/b", 0).expect("renames");
    assert_eq!((links(), file.pread(&mut [0; 9], 0).expect("reads")), (0, 3));
    assert_eq!(owner.stat(b"/.burstbay/marker").expect_err("hidden").errno(), libc::ENOENT);

    symlink("/b", bfs.join("out")).expect("a link");
    let output = users.cluster.bbctl(&["cat", "/out"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("leaves the backing"), "{errors}");
}
