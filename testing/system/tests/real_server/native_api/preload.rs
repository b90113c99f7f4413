//! Unchanged programs under `bbctl run`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::programs::{compile_posix, preloaded};
use crate::support::{TestCluster, read};

/// A bash command that starts in the buffer's root, which does not exist, nor does its parent.
pub fn shell(cluster: &TestCluster, script: &str) -> Command {
    let mut command = preloaded(cluster, &cluster.path("absent/too/buffer"));
    command.args(["bash", "-euo", "pipefail", "-c", &format!("cd \"$BB_FUSE_MOUNT\"\n{script}")]);
    command.env("OUTSIDE", cluster.directory());
    command
}

/// A static program, one without the library in its environment, and one that is in the buffer. A write
/// without the library to one of its descriptors fails.
const ON_THE_MOUNT: &str = r"
    /sbin/ldconfig --version | cat >static; head -n 1 static | cut -d ' ' -f 1
    { LD_PRELOAD= /bin/echo appended 2>&1 >>log || true; } | grep -o 'not permitted'; cat log
    cp /bin/echo copied; ./copied started
";

#[test]
fn real_preloaded_calls_behave_as_those_of_the_kernel() {
    // With several servers, the end of a session does not release its locks at once.
    let cluster = TestCluster::balanced(3, "2+1", None);
    let check = |mut command: Command, directory: &Path, kind| {
        assert_eq!(output_of(command.arg(directory).arg(kind)), "done\n", "{kind}");
    };
    let under = |mount_point: &Path, binary: &Path| {
        let mut command = preloaded(&cluster, mount_point);
        command.arg(binary);
        command
    };
    let binary = compile_posix("cc", "calls", &[], cluster.directory());
    let (outside, absent) =
        (cluster.directory().canonicalize().expect("a path"), cluster.path("absent"));
    check(Command::new(&binary), &outside.join("plain"), "kernel");
    check(under(&absent, &binary), &outside.join("passed-on"), "kernel");
    check(under(&absent, &binary), &absent.join("a"), "unmounted");
    // These options make the program call other functions.
    let options = ["-O2", "-D_FORTIFY_SOURCE=2", "-D_FILE_OFFSET_BITS=64"];
    let binary = compile_posix("cc", "calls", &options, cluster.directory());
    let empty = outside.join("empty");
    fs::create_dir(&empty).expect("mkdir");
    check(under(&empty, &binary), &empty.join("b"), "unmounted");
    assert_eq!(fs::read_dir(&empty).expect("lists").count(), 0);
    assert_eq!(read(&cluster.client(60), "/b/renamed")[..7], *b"1234567");
    if can_mount() {
        let mount = TestMount::new(&cluster, &[]);
        check(under(mount.path(), &binary), &mount.join("c"), "mounted");
        let mut shell = under(mount.path(), Path::new("bash"));
        shell.args(["-euc", ON_THE_MOUNT]).current_dir(mount.path());
        assert_eq!(output_of(&mut shell), "ldconfig\nnot permitted\nstarted\n");
    }
}

#[test]
fn real_preloaded_streams_open_a_fifo_on_the_mount() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(64));
    let mount = TestMount::new(&cluster, &[]);
    let binary = compile_posix("cc", "fifo", &[], cluster.directory());
    assert_eq!(output_of(Command::new(&binary).arg(cluster.path("plain"))), "done\n");
    let mut command = preloaded(&cluster, mount.path());
    assert_eq!(output_of(command.arg(&binary).arg(mount.join("d"))), "done\n");
}

const REDIRECTIONS: &str = r#"
    echo one >f; echo two >>f; { echo three; /bin/echo four; echo five; } >g 2>&1
    exec 3<g; read -r first <&3; test "$first $(head -n 1 <&3)" = "three four"; read -r last <&3
    cat f - <<<"$last" >h; exec 4<>h; printf ONE >&4; rm g
    (cat h; env pwd -P) | sed "s|$BB_FUSE_MOUNT|ROOT|"
    test "$(cat ime://f)" = "$(<f)"; echo through-dev >/dev/fd/4; cat h ./*f
"#;

const TOOLS: &str = r#"
    tree=$OUTSIDE/tree; mkdir -p "$tree/a/b"; seq 200000 >"$tree/a/numbers"; : >"$tree/empty"
    ln -s a/numbers "$tree/link"; ln "$tree/empty" "$tree/a/b/same"; touch -d 2001-02-03 "$tree/a/b"
    describe() { (cd "$1" && find . -printf '%p %y %m %n %T@ %l\n' | sort); }
    cp -a "$tree" copy; diff -r "$tree" copy; test "$(describe "$tree")" = "$(describe copy)"
    tar czf copy.tgz copy; mkdir -p x/y; tar xzf copy.tgz -C x/y; diff -r "$tree" x/y/copy
    gzip copy/a/numbers; gunzip copy/a/numbers.gz; sort -rn -o sorted copy/link; sed -i 2,\$d sorted
    dd if=copy/link of=part bs=1000 skip=1 count=2 status=none; install -m 600 part x/installed
    mv x/installed "$OUTSIDE"; mv "$OUTSIDE/installed" back; cmp part back; df . >/dev/null
    test "$(sha256sum <copy/link)" = "$(sha256sum <"$tree/link")"; du -s copy >/dev/null
    (cd .. && test -d buffer/x && cd ../.. && rsync -a "$tree/" "$BB_FUSE_MOUNT/x/r/") && diff -r "$tree" x/r
    truncate -s 1G x/sparse; test "$(du x/sparse | cut -f 1)" -lt 100; git init -q x/git
    flock part sh -c '! flock -n part true'
    cat sorted; stat -c '%s %a' back; tail -n 1 x/y/copy/link; rm -r x copy; ls
"#;

const PYTHON: &str = r#"
import mmap, multiprocessing, os, pathlib, shutil, sqlite3, subprocess, sys, tempfile
os.makedirs("p/q")
pathlib.Path("p/q/module.py").write_text("value = 7\n")
shutil.copytree("p", "r")
sys.path.insert(0, "r/q")
import module
with open("out", "w+b") as out:
    subprocess.run(["cat", "module.py"], cwd="p/q", stdout=out, check=True)
    assert mmap.mmap(out.fileno(), 0, access=mmap.ACCESS_READ)[:] == b"value = 7\n"
with tempfile.TemporaryFile(dir=".") as scratch:
    scratch.write(b"unnamed")
    scratch.seek(0)
    assert subprocess.check_output("cat", stdin=scratch) == b"unnamed"
def insert(number):
    with sqlite3.connect("db", timeout=60) as db:
        db.execute("insert into t values (?)", [number])
sqlite3.connect("db").execute("create table t (n)")
with multiprocessing.Pool(3) as pool:
    pool.map(insert, range(12))
shutil.rmtree("r")
total = sqlite3.connect("db").execute("select sum(n) from t").fetchone()[0]
print(module.value, total, sorted(os.path.join(top, f) for top, _, files in os.walk("p") for f in files))
"#;

#[test]
fn real_shell_tools_and_python_run_under_the_preload_library() {
    let cluster = TestCluster::started(single(256));
    let run = |script| output_of(shell(&cluster, script).env("PYTHON", PYTHON));
    assert_eq!(run(REDIRECTIONS), "ONE\ntwo\nfive\nROOT\nthrough-dev\none\ntwo\n");
    assert_eq!(run(TOOLS), "200000\n2000 600\n200000\nback\ncopy.tgz\nf\nh\npart\nsorted\n");
    assert_eq!(run("/usr/bin/python3 -c \"$PYTHON\""), "7 66 ['p/q/module.py']\n");
    assert_eq!(read(&cluster.client(60), "/sorted"), b"200000\n");
    assert!(!cluster.path("absent").exists());

    // Each request takes one `sendmsg`.
    fs::create_dir(cluster.bfs().join("many")).expect("mkdir");
    (0..2_000)
        .for_each(|n| fs::write(cluster.bfs().join(format!("many/{n}")), "x").expect("writes"));
    let listing =
        "strace -fqq -e trace=sendmsg -o \"$OUTSIDE/sent\" ls -l many | grep -c ' 1 ... '";
    let start = bb_testkit::clock::now();
    assert_eq!(run(listing), "2000\n");
    let trace = fs::read_to_string(cluster.path("sent")).expect("a trace");
    let requests = trace.matches("sendmsg(").count() as u64;
    // Entries expire after a second, so a slow run needs more requests. Without batches, each file
    // takes at least one.
    let limit = (200 + 20 * start.elapsed().as_secs()).min(2_000);
    assert!((1..limit).contains(&requests), "{requests} requests, limit {limit}");
}

#[test]
fn real_preloaded_program_that_loses_data_at_exit_fails() {
    let mut cluster = TestCluster::started(single(64));
    let script = "exec env IM_CLIENT_COMMAND_TIMEOUT=2 bash -c 'exec 3>f; echo ready; read -r; echo lost >&3'";
    let mut command = shell(&cluster, script);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("reads");
    cluster.kill(0);
    child.stdin.take().expect("a pipe").write_all(b"\n").expect("writes");
    let output = child.wait_with_output().expect("ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("timed out"), "{output:?}");
}

#[test]
fn real_bbctl_run_reports_programs_that_it_cannot_serve() {
    let cluster = TestCluster::unformatted(single(64));
    let run = |words: &[&str]| {
        let output =
            preloaded(&cluster, Path::new("/absent")).args(words).output().expect("starts");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    assert_eq!(run(&["sh", "-c", "exit 9"]), (Some(9), String::new()));
    assert_eq!(run(&["no-such-program"]).0, Some(127));
    assert_eq!(run(&["/etc/passwd"]).0, Some(126));
    let (status, errors) = run(&["/sbin/ldconfig", "--version"]);
    assert!(
        status == Some(0) && errors.contains("'/sbin/ldconfig' is statically linked"),
        "{errors}"
    );
    let mut invalid = preloaded(&cluster, Path::new("/absent"));
    let output = invalid.arg("true").env("IM_CLIENT_PGEOM", "many").output().expect("starts");
    assert!(
        output.status.code() == Some(125) && output.stderr.starts_with(b"bbctl: "),
        "{output:?}"
    );
}
