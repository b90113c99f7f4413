//! First attempts, wrong files and closed pipes cause a short and useful message.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::process::Stdio;

use bb_testkit::clock;

use crate::second_cluster::{assert_exit, small};
use crate::support::TestCluster;

/// Runs a script in the backing file system, and checks its status and errors.
#[track_caller]
fn expect(cluster: &TestCluster, script: &str, status: i32, messages: &[&str]) {
    let (links, programs) = (cluster.directory().display(), cluster.programs().display());
    let path = format!("{links}:{programs}:{}", std::env::var("PATH").expect("PATH is set"));
    let mut bash = std::process::Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", script]).current_dir(cluster.bfs()).env("PATH", path);
    bash.env("WRAPPER", concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/ime/wrapper.sh"));
    let output = bash.env("BB_SERVERS", cluster.address()).output().expect("bash starts");
    assert_exit(&output, status, messages);
    assert_eq!(output.stderr.is_empty(), messages.is_empty(), "{output:?}");
}

#[test]
fn real_first_attempts_work_or_name_their_remedy() {
    let mut cluster = TestCluster::unformatted(small(2));
    for name in ["ime-stage-in", "ime-stage-out"] {
        symlink(crate::support::bbctl(), cluster.path(name)).expect("a link");
    }
    cluster.format(0);
    wrong_files(&cluster);
    check_without_a_cluster(&cluster);
    closed_pipes(&cluster);
    format_waits_for_the_first_server(&mut cluster);
    staging(&cluster);
    stage_in_warns_about_evicted_input(&cluster);
}

fn wrong_files(cluster: &TestCluster) {
    let unformatted = cluster.servers[1].command().arg("run").output().expect("starts");
    assert_exit(&unformatted, 3, &["run `bbd format`"]);
    expect(cluster, "bbd run -c <(echo 'ime_bfs { a: b; }')", 2, &["a server needs a bb.conf"]);
    let mount = "bbfs -o config_file=ime.conf absent";
    let script = format!("touch ime.conf; echo A=--pgoem >ime-fuse.conf; {mount}");
    expect(cluster, &script, 1, &["ime-fuse.conf: line 1: '--pgoem' is ignored"]);
    let script = format!("truncate -s 1G ime-fuse.conf; {mount}");
    expect(cluster, &script, 2, &["ime-fuse.conf: the file is larger than 1 MiB"]);
}

fn check_without_a_cluster(cluster: &TestCluster) {
    let check = "IM_CLIENT_INIT_TIMEOUT=1 ime-stage-out --check -f -";
    expect(cluster, &format!("{check} <<<'SYNC a*'"), 0, &["only the syntax", "-:1: wildcards"]);
    expect(cluster, &format!("{check} <<<'SNYC a'"), 2, &["-:1: unknown keyword"]);
    expect(cluster, &format!("{check} --wait <<<'SYNC a'"), 1, &["cannot connect"]);
}

fn closed_pipes(cluster: &TestCluster) {
    let closed = || std::io::pipe().expect("a pipe").1;
    for (mut command, status) in [
        (cluster.bbd(&["check"]), 0),
        (cluster.bbd(&["man"]), 0),
        (cluster.bbctl_command(&["man"]), 1),
    ] {
        let output = command.stdout(closed()).output().expect("starts");
        assert_exit(&output, status, &[]);
        assert!(!String::from_utf8_lossy(&output.stderr).contains("pipe"), "{output:?}");
    }
    let mut command = cluster.bbd(&["check", "-c", "/absent"]);
    assert_eq!(command.stderr(closed()).status().expect("starts").code(), Some(2));
    expect(cluster, "bbd man >/dev/full", 1, &["No space left"]);
}

fn format_waits_for_the_first_server(cluster: &mut TestCluster) {
    let listener = TcpListener::bind(cluster.address()).expect("the first server's port");
    listener.set_nonblocking(true).expect("does not block");
    let mut command = cluster.servers[1].command();
    command.args(["format", "--sparse"]).stdout(Stdio::null()).stderr(Stdio::piped());
    let format = command.spawn().expect("starts");
    clock::wait("a first attempt", 60, || Ok(listener.accept().is_ok())).expect("connects");
    drop(listener);
    cluster.start(0);
    assert_exit(&format.wait_with_output().expect("exits"), 0, &[]);
    cluster.start(1);
}

fn staging(cluster: &TestCluster) {
    let script = "touch tmp results; ime-stage-out -f - <<<'DISCARD tmp ; the results stay'";
    expect(cluster, script, 2, &["-:1: ';' seems to start a remark"]);
    assert!(cluster.bfs().join("results").exists());
    fs::write(cluster.bfs().join("job"), "#!/bin/sh\n#BB SYNC a\nset -e\n#BB_LUA SYNC a")
        .expect("a file");
    expect(cluster, "ime-stage-out --job-script job", 0, &["job:2: the line", "job:4: the dir"]);
    // A hole is not missing input.
    let script = "cp \"$WRAPPER\" ime-stage-in.sh; echo x >sparse; truncate -s 4M sparse
                  ./ime-stage-in.sh sparse";
    expect(cluster, script, 0, &[]);
}

/// The long names fill the pipe, so the command cannot end before the purge.
fn stage_in_warns_about_evicted_input(cluster: &TestCluster) {
    let script = r#"deep=in$(printf '/%0250d' {1..12}); mkdir -p $deep
        count=$(($(getconf PAGESIZE) / 128))
        for name in $(seq $count); do echo x >$deep/$name; done
        ime-stage-in -v in | {
            while IFS=\' read -r _ path state && [[ $state != *done* ]]; do :; done
            bbctl purge "$path"; cat
        }"#;
    expect(cluster, script, 0, &["are in the buffer; the rest will be read"]);
}
