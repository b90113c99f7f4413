//! Programs lose nothing when they die, map files, pass descriptors on or rename open files.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bb_testkit::clock::wait;
use rustix::process::{Pid, Signal, kill_process};

use super::preload::shell;
use crate::support::cluster::single;
use crate::support::mount::{TestMount, can_mount, output_of, public_directory};
use crate::support::programs::{Programs, compile_posix, preloaded};
use crate::support::{TestCluster, is_root, not_run, read};

/// Runs a test program on a plain directory, which checks the program, and then in the buffer.
fn run_plain_and_preloaded(cluster: &TestCluster, program: &str, mount_point: &Path) {
    let binary = compile_posix("cc", program, &[], cluster.directory());
    assert_eq!(output_of(Command::new(&binary).arg(cluster.path("plain"))), "done\n");
    let mut command = preloaded(cluster, mount_point);
    assert_eq!(output_of(command.arg(&binary).arg(mount_point.join(program))), "done\n");
}

/// Starts a command, and waits for its first line.
fn start(mut command: Command) -> Child {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("starts");
    expect_line(&mut child);
    child
}

fn expect_line(child: &mut Child) {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("reads");
    assert_eq!(line, "ready\n");
}

fn python(cluster: &TestCluster, script: &str) -> Command {
    let mut command = shell(cluster, "exec /usr/bin/python3 -uc \"$PYTHON\"");
    command.env("PYTHON", script);
    command
}

/// The number of keepers that this cluster's programs have started.
fn keepers(cluster: &TestCluster) -> usize {
    let name = cluster.directory().to_string_lossy().into_owned();
    let is_keeper = |process: &fs::DirEntry| {
        let text = |file| fs::read_to_string(process.path().join(file)).unwrap_or_default();
        text("comm") == "burstbay-keeper\n" && text("environ").contains(&name)
    };
    fs::read_dir("/proc").expect("lists").flatten().filter(is_keeper).count()
}

#[test]
fn real_dying_process_keeps_its_writes_and_frees_its_locks() {
    let cluster = TestCluster::balanced(3, "2+1", None);
    run_plain_and_preloaded(&cluster, "dying", &cluster.path("absent"));
    // A session that is left to expire would last for a minute, and delay the next holder of a lock.
    cluster.wait("all sessions have ended", 20, |status| {
        status["nodes"].as_array().expect("nodes").iter().all(|node| node["sessions"] == 0)
    });
}

#[test]
fn real_dying_process_names_its_unsaved_files_if_the_cluster_is_down() {
    let mut cluster = TestCluster::started(single(64));
    let script = |name: &str, then: &str| {
        format!(
            "import os, signal\nf = os.open('{name}', os.O_WRONLY | os.O_CREAT)\nprint('ready')\n\
             input()\nos.write(f, b'x')\nprint('ready')\n{then}"
        )
    };
    let cases = [("idle", "signal.pause()"), ("closing", "os.close(f)")];
    let mut children =
        cases.map(|(name, then)| (name, start(python(&cluster, &script(name, then)))));
    cluster.pause(0);
    for (_, child) in &mut children {
        child.stdin.take().expect("a pipe").write_all(b"\n").expect("writes");
        expect_line(child);
    }
    for (_, child) in &children {
        kill_process(Pid::from_child(child), Signal::TERM).expect("is sent");
    }
    for (name, mut child) in children {
        // Less than the command timeout.
        wait("the end", 30, || Ok(child.try_wait().expect("a status").is_some())).expect("ends");
        let output = child.wait_with_output().expect("ends");
        assert_eq!(output.status.signal(), Some(libc::SIGTERM), "{output:?}");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains(&format!("/buffer/{name}'")), "{errors}");
    }
}

#[test]
fn real_writes_are_sent_in_the_background() {
    let cluster = TestCluster::started(single(64));
    let script = "f = open('log', 'wb', 0); f.write(b'line'); print('ready'); input()";
    let (mut child, client) = (start(python(&cluster, script)), cluster.client(60));
    let sent = wait("the write", 30, || Ok(read(&client, "/log") == b"line"));
    child.kill().and_then(|()| child.wait()).expect("is killed");
    sent.expect("arrives");
    Programs::new(&cluster, 60).run("write_back", &[]);
}

#[test]
fn real_descriptors_agree_with_a_shared_mapping() {
    if can_mount() {
        let cluster = TestCluster::started(single(256));
        run_plain_and_preloaded(&cluster, "mapped", TestMount::new(&cluster, &[]).path());
    }
}

const NEW_NAMES: &str = r"
import os
os.mkdir('d')
for old, new, call in [('a', 'b', os.rename), ('c', 'e', os.link), ('d/f', 'g/f', os.rename)]:
    with open(old, 'wb', 0) as file:
        file.write(b'new')
        call(old[0], new[0])
        assert open(os.environ['OTHER'] + '/' + new, 'rb').read() == b'new', new
";

#[test]
fn real_new_name_of_an_open_file_shows_its_data_on_another_host() {
    if !can_mount() {
        return;
    }
    let cluster = TestCluster::started(single(64));
    let [first, second] = [(); 2].map(|()| TestMount::new(&cluster, &[]));
    output_of(python(&cluster, NEW_NAMES).env("OTHER", second.path()));
    let mut on_mount = first.shell("mkdir m; cd m; /usr/bin/python3 -c \"$PYTHON\"");
    output_of(on_mount.env("PYTHON", NEW_NAMES).env("OTHER", second.join("m")));

    let client = cluster.client(60);
    let file = client.open(b"/old", libc::O_WRONLY | libc::O_CREAT, 0o644).expect("opens");
    file.pwrite(b"new", 0).and_then(|_| client.rename(b"/old", b"/new", 0)).expect("renames");
    assert_eq!(fs::read(second.join("new")).expect("reads"), b"new");
}

#[test]
fn real_preloaded_programs_refuse_to_copy_a_file_onto_itself() {
    let cluster = TestCluster::started(single(64));
    let script = r#"
        seq 1000 >"$BFS/in"; seq 1000 >out
        for program in cp mv; do
            { $program "$BFS/in" . || $program out "$BFS" || true; } 2>&1 | grep -c 'same file'
        done
        cat in out | wc -l
    "#;
    assert_eq!(output_of(shell(&cluster, script).env("BFS", cluster.bfs())), "2\n2\n2000\n");
}

fn check_heirs(cluster: &TestCluster) {
    run_plain_and_preloaded(cluster, "heirs", &cluster.path("absent"));
    wait("the keepers' exit", 30, || Ok(keepers(cluster) == 0)).expect("they exit");
    let script = "echo input >f; exec sh -c 'rm f; echo ready; read -r _; cat <&3' 3<f";
    let mut child = start(shell(cluster, script));
    assert_eq!(keepers(cluster), 1);
    child.stdin.take().expect("a pipe").write_all(b"\n").expect("writes");
    assert_eq!(child.wait_with_output().expect("ends").stdout, b"input\n");
    wait("the keeper's exit", 30, || Ok(keepers(cluster) == 0)).expect("it exits");
}

#[test]
fn real_inherited_descriptors_outlive_their_opener() {
    let cluster = TestCluster::started(single(64));
    check_heirs(&cluster);
    if !is_root() {
        return not_run("acting as another user needs root");
    }
    let public = public_directory();
    let script = r#"
        cp "$LD_PRELOAD" "$PUBLIC"; export LD_PRELOAD=$PUBLIC/libbb_preload.so
        umask 0 # The new user needs its own permission.
        IM_CLIENT_CFG_FILE=/dev/null setpriv --reuid 4242 --regid 4242 --clear-groups echo other >g
        cat g
    "#;
    assert_eq!(output_of(shell(&cluster, script).env("PUBLIC", public.path())), "other\n");
}

#[test]
#[ignore = "a server keeps older unlinked files during its first minute"]
fn real_long_unlinked_files_live_exactly_as_long_as_their_heirs() {
    let cluster = TestCluster::started(single(64));
    let has_hidden_files = || {
        let mut find = Command::new("find");
        !output_of(find.arg(cluster.bfs()).args(["-type", "f", "-name", "open.*"])).is_empty()
    };
    // A file that the server has created itself is exempt from the grace period.
    fs::write(cluster.bfs().join("first"), "a").expect("written");
    output_of(&mut shell(&cluster, "echo a >>first; rm first"));
    assert!(has_hidden_files());
    wait("the end of the grace period", 120, || Ok(!has_hidden_files())).expect("ends");
    check_heirs(&cluster);
    Programs::new(&cluster, 60).run("inherited", &[]);
    // Some of the sessions end by expiry.
    wait("the deletion", 120, || Ok(!has_hidden_files())).expect("all are deleted");
}

#[test]
fn real_programs_with_address_sanitizer_run_and_keep_their_output() {
    let cluster = TestCluster::started(single(64));
    compile_posix("cc", "sanitized", &["-fsanitize=address"], cluster.directory());
    // Older sanitizers fail at random with the address layout of newer kernels.
    let script = r#"
        run() { setarch -R env "${@:3}" "$OUTSIDE/sanitized" $1 $2; }
        run a ''; run b '' ASAN_OPTIONS=
        run c '' LD_PRELOAD="$(cc -print-file-name=libasan.so):$LD_PRELOAD"
        { run d fail || true; } 2>&1 | grep -c 'ERROR.*heap-use-after-free'
        cat a b c d
    "#;
    assert_eq!(output_of(&mut shell(&cluster, script)), "1\nokokokok");
}
