//! One mount serves several users.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use bb_testkit::ServerSpec;

use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::munged::Munged;
use crate::support::{TestCluster, not_run};

/// The users and the group are in no database. Only Alice is in the group 5000.
const SCRIPT: &str = r#"
    alice() { setpriv --reuid 4242 --regid 4242 --groups 5000 "$@"; }
    bob() { setpriv --reuid 4243 --regid 4243 --clear-groups "$@"; }
    denied() { if "$@" 2>"$OUTSIDE/error"; then echo "allowed: $*"; exit 1; fi; grep -Eq 'denied|not permitted' "$OUTSIDE/error"; }
    alice sh -ec 'umask 077; mkdir private; echo a >secret; mkfifo pipe; umask 022; echo b >private/open; echo c >public'
    test "$(stat -c %u:%g:%a secret public | xargs)" = '4242:4242:600 4242:4242:644'
    # Alice's reads fill the kernel's caches of names, attributes and pages.
    alice cat secret private/open public >/dev/null; alice ls -l private >/dev/null
    denied bob cat secret; denied bob cat private/open; denied bob stat private/open; denied bob ls private
    denied bob sh -c 'exec 3<>pipe'; denied bob rm -f public; denied bob chmod 666 public
    denied bob truncate -s 0 public; denied bob touch public; denied bob setfattr -n user.x public
    test "$(bob cat public)" = c
    alice chmod 600 public; denied bob cat public
    alice setfacl -m u:4243:r public; test "$(bob cat public)" = c
    alice setfacl -b public; denied bob cat public
    mkdir -m 2770 project; chgrp 5000 project; setfacl -dm u:4243:rw project
    alice sh -ec 'umask 077; echo d >project/result'; denied bob touch project/other
    test "$(stat -c %u:%g:%a project/result)" = 4242:5000:660
    cp /bin/true program; chmod 111 program; bob ./program; denied bob cat program
    cp /bin/true setuid; chmod 4777 setuid; bob sh -c 'echo >>setuid'; test "$(stat -c %a setuid)" = 777
    # Root opens the file, and passes the descriptor.
    for change in 'write(3, b"x")' 'ftruncate(3, 1)' 'posix_fallocate(3, 0, 100000)'; do
        chmod 4755 setuid; exec 3<>setuid; echo >&3; sync setuid; test "$(stat -c %a setuid)" = 4755
        bob /usr/bin/python3 -c "import os; os.$change"; exec 3>&-; test "$(stat -c %a setuid)" = 755
    done
    setfattr -n trusted.note -v 1 public; test -z "$(alice getfattr -m - public)"
    denied setfattr -n trusted.burstbay.tag -v 1 public; test ! -e .burstbay; denied mkdir .burstbay
"#;

#[test]
fn real_mount_gives_each_user_their_own_rights() {
    if !can_mount() {
        return;
    }
    let munged = match Munged::start("mount") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let tables = munged.section("cluster.key");
    let mut cluster = TestCluster::formatted(spec(vec![ServerSpec { tables, ..server(4, 256) }]));
    cluster.start(0);
    fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o1777)).expect("chmod");
    for timeout in [0, 3600] {
        let options = format!("entry_timeout={timeout},munge_socket={}", munged.socket().display());
        let mount = TestMount::new(&cluster, &["-o", &options]);
        output_of(&mut mount.shell(SCRIPT));
        output_of(&mut mount.shell("rm -r ./*"));
    }
}

/// Bob opens each file before Alice sets its bits.
const EARLIER_OPENS: &str = r#"
import mmap, os
def as_user(uid, call):
    os.setegid(uid), os.seteuid(uid)
    try: return call()
    finally: os.seteuid(0), os.setegid(0)
def store(fd):
    with mmap.mmap(fd, 3) as mapping: mapping[:3] = b"new"
changes = dict(write=lambda fd: os.pwrite(fd, b"new", 0), append=lambda fd: os.write(fd, b"new"),
               truncate=lambda fd: os.ftruncate(fd, 1), map=store, nothing=lambda fd: None)
os.umask(0)
for name, change in changes.items():
    as_user(4242, lambda: os.close(os.open(name, os.O_CREAT, 0o666)))
    fd = as_user(4243, lambda: os.open(name, os.O_RDWR | (os.O_APPEND if name == "append" else 0)))
    as_user(4243, lambda: os.write(fd, b"old"))
    as_user(4242, lambda: os.chmod(f"{os.environ['OTHER']}/{name}", 0o6755))
    as_user(4243, lambda: (change(fd), os.close(fd)))
    mode = os.stat(f"{os.environ['BFS']}/{name}").st_mode & 0o7777
    assert mode == (0o6755 if name == "nothing" else 0o755), (name, oct(mode))
"#;

#[test]
fn real_change_through_an_earlier_open_clears_the_setuid_bits() {
    if !can_mount() {
        return;
    }
    let cluster = super::one_server();
    let mount = TestMount::new(&cluster, &[]);
    let other = TestMount::new(&cluster, &[]);
    let mut python = std::process::Command::new("/usr/bin/python3");
    python.args(["-c", EARLIER_OPENS]).current_dir(mount.path());
    output_of(python.env("OTHER", other.path()).env("BFS", cluster.bfs()));
}
