//! `bbctl` and `bbadm`, run as a user would run them.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::cluster::single;
use crate::support::{TestCluster, bytes, is_root, now, pause};

#[test]
fn real_commands_copy_list_move_and_remove() {
    let cluster = TestCluster::started(single(64));
    let source = cluster.path("source");
    fs::create_dir_all(source.join("a/b")).expect("directories");
    for (name, len) in [("empty", 0), ("a/small", 100), ("a/b/larger", 3 << 20)] {
        fs::write(source.join(name), bytes(len as u64, len)).expect("a file");
    }
    fs::set_permissions(source.join("a/small"), fs::Permissions::from_mode(0o640)).expect("mode");
    std::os::unix::fs::symlink("small", source.join("a/link")).expect("a link");
    if is_root() {
        // A copy by root preserves the owner. Otherwise a user's setuid program would become setuid
        // root.
        std::os::unix::fs::chown(source.join("a/small"), Some(1234), Some(1234)).expect("owner");
        let mode = fs::Permissions::from_mode(0o4640);
        fs::set_permissions(source.join("a/small"), mode).expect("mode");
    }
    fs::set_permissions(source.join("a/b"), fs::Permissions::from_mode(0o700)).expect("mode");
    let from = source.display().to_string();

    let line = cluster.bbctl_ok(&["--json", "cp", "-rp", &from, "bb:/tree"]);
    let summary: Value = serde_json::from_str(&line).expect("JSON");
    let figure = |name: &str| summary[name].as_u64().expect("a number");
    assert_eq!((figure("files"), figure("directories"), figure("skipped")), (3, 3, 1), "{line}");
    assert_eq!(figure("bytes"), 100 + (3 << 20));

    assert_eq!(cluster.bbctl_ok(&["ls", "/tree"]), "a\nempty\n");
    let long = cluster.bbctl_ok(&["ls", "-l", "bb:/tree/a"]);
    assert!(
        (long.contains("-rw-r-----") || long.contains("-rwSr-----")) && long.contains(" 100 "),
        "{long}"
    );
    assert!(cluster.bbctl_ok(&["stat", "/tree/a/b/larger"]).contains("Size: 3145728"));
    assert_eq!(cluster.bbctl(&["cat", "/tree/a/small"]).stdout, bytes(100, 100));

    let back = cluster.path("back");
    cluster.bbctl_ok(&["cp", "-rp", "bb:/tree", &back.display().to_string()]);
    assert_eq!(fs::read(back.join("a/b/larger")).expect("read"), bytes(3 << 20, 3 << 20));
    let attributes = |path: &std::path::Path| {
        let of = fs::metadata(path).expect("is there");
        (of.uid(), of.mode(), of.mtime(), of.mtime_nsec())
    };
    for name in ["empty", "a", "a/small", "a/b", "a/b/larger"] {
        assert_eq!(attributes(&source.join(name)), attributes(&back.join(name)), "{name}");
    }

    // A private directory stays private, even without -p.
    let plain = cluster.path("plain").display().to_string();
    cluster.bbctl_ok(&["cp", "-r", "bb:/tree", &plain]);
    cluster.bbctl_ok(&["mkdir", "/ways"]);
    cluster.bbctl_ok(&["cp", "--parents", &format!("{from}/a/b/larger"), "bb:/ways"]);
    cluster.bbctl_ok(&["cp", "--parents", "bb:/tree/a/b/larger", &plain]);
    for private in ["a/b", "tree/a/b"] {
        let mode = fs::metadata(cluster.path("plain").join(private)).expect("is there").mode();
        assert_eq!(mode & 0o777, 0o700, "{private}");
    }
    assert!(cluster.bbctl_ok(&["stat", &format!("/ways{from}/a/b")]).contains("(0700/"));
    cluster.bbctl_ok(&["rm", "-r", "/ways"]);

    // With several sources, one must not overwrite the copy of another.
    let other = cluster.path("other");
    fs::create_dir_all(other.join("a")).expect("directories");
    fs::write(other.join("a/small"), b"another").expect("a file");
    fs::write(other.join("a/more"), b"more").expect("a file");
    let (first, second) = (source.join("a"), other.join("a"));
    let (first, second) = (first.display().to_string(), second.display().to_string());
    cluster.bbctl_ok(&["mkdir", "/both"]);
    let output = cluster.bbctl(&["cp", "-r", &first, &second, "bb:/both"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("will not overwrite just-created 'bb:/both/a/small'"), "{error}");
    assert_eq!(cluster.bbctl(&["cat", "/both/a/small"]).stdout, bytes(100, 100));
    assert_eq!(cluster.bbctl(&["cat", "/both/a/more"]).stdout, b"more");
    cluster.bbctl_ok(&["rm", "-r", "/both"]);

    cluster.bbctl_ok(&["mv", "/tree/empty", "/tree/a"]);
    cluster.bbctl_ok(&["mkdir", "-p", "/tree/x/y", "/tree/a"]);
    assert_eq!(cluster.bbctl_ok(&["ls", "/tree/a"]), "b\nempty\nlink\nsmall\n");
    cluster.bbctl_ok(&["pin", "-r", "/tree"]);
    assert!(cluster.bbctl_ok(&["frag-stat", "/tree/a/small"]).contains("(pinned)"));
    cluster.bbctl_ok(&["unpin", "-r", "/tree"]);
    cluster.bbctl_ok(&["sync", "-r", "/tree"]);
    copies_onto_themselves_are_refused(&cluster);
    cluster.bbctl_ok(&["purge", "-r", "/tree"]);
    cluster.bbctl_ok(&["prestage", "-r", "/tree"]);
    assert_eq!(cluster.bbctl(&["cat", "/tree/a/small"]).stdout, bytes(100, 100));
    cluster.bbctl_ok(&["rm", "-r", "/tree"]);
    assert_eq!(cluster.bbctl_ok(&["ls", "/"]), "");
}

/// `/tree` must already be synced to the backing file system.
fn copies_onto_themselves_are_refused(cluster: &TestCluster) {
    let on_bfs = cluster.path("bfs/tree").display().to_string();
    let root = cluster.path("bfs").display().to_string();
    for (from, to) in [
        ("bb:/tree/a/small", "bb:/tree/a"),
        ("bb:/tree", "bb:/"),
        (&on_bfs, "bb:/"),
        ("bb:/tree", &root),
    ] {
        let output = cluster.bbctl(&["cp", "-r", from, to]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{from} {to}: {error}");
        assert!(error.contains("small' are the same file"), "{from} {to}: {error}");
        assert_eq!(cluster.bbctl(&["cat", "/tree/a/small"]).stdout, bytes(100, 100), "{from} {to}");
        let larger = fs::read(cluster.path("bfs/tree/a/b/larger")).expect("read");
        assert_eq!(larger, bytes(3 << 20, 3 << 20), "{from} {to}");
    }
    // Copying over a longer file truncates it.
    let short = cluster.path("short");
    fs::write(&short, "short").expect("a file");
    let short = short.display().to_string();
    cluster.bbctl_ok(&["cp", "bb:/tree/a/small", "bb:/long"]);
    cluster.bbctl_ok(&["cp", &short, "bb:/long"]);
    assert_eq!(cluster.bbctl(&["cat", "/long"]).stdout, b"short");
    let long = cluster.path("long");
    fs::write(&long, bytes(1, 100)).expect("a file");
    cluster.bbctl_ok(&["cp", "bb:/long", &long.display().to_string()]);
    assert_eq!(fs::read(&long).expect("read"), b"short");
    cluster.bbctl_ok(&["rm", "/long"]);
}

/// Runs a program whose standard output is a closed pipe. Returns its exit code and standard error.
fn run_with_closed_stdout(
    cluster: &TestCluster,
    program: &str,
    arguments: &[&str],
) -> (Option<i32>, String) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = Command::new(program);
    command.args(["--server", cluster.address()]).args(arguments).stdout(writer);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("starts");
    let start = now();
    while child.try_wait().expect("a child").is_none() {
        if start.elapsed().as_secs() > 20 {
            child.kill().expect("killed");
        }
        pause(5);
    }
    let output = child.wait_with_output().expect("gone");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn real_commands_fail_with_coreutils_messages_and_codes() {
    let mut cluster = TestCluster::started(single(64));
    cluster.bbctl_ok(&["mkdir", "/d"]);
    let fails = |arguments: &[&str], code: i32, message: &str| {
        let output = cluster.bbctl(arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {error}");
        assert!(error.contains(message), "{arguments:?}: {error}");
    };
    fails(&["stat", "/x"], 1, "bbctl: cannot stat '/x': No such file or directory");
    fails(&["mkdir", "/d"], 1, "bbctl: cannot create directory '/d': File exists");
    fails(&["rm", "/d"], 1, "bbctl: cannot remove '/d': Is a directory");
    fails(&["cp", "bb:/d", "/nowhere"], 1, "-r not specified; omitting directory 'bb:/d'");
    fails(&["cp", "/nowhere", "bb:/x"], 1, "cannot stat '/nowhere': No such file or directory");
    fails(&["cp", "/etc/passwd", "bb:/x/y"], 1, "cannot create 'bb:/x/y': No such file");
    fails(&["cp", "/etc/passwd", "/tmp/x"], 2, "must be in the buffer");
    fails(&["cp", "/etc/passwd"], 2, "Usage");
    fails(&["stat", "relative"], 1, "paths in the buffer are absolute");
    // A trailing slash requires a directory.
    fails(&["cp", "/etc/passwd", "bb:/x/"], 1, "cannot create 'bb:/x/': Not a directory");
    cluster.bbctl_ok(&["cp", "/etc/passwd", "bb:/d/"]);
    fails(&["mv", "/d/passwd", "/x/"], 1, "cannot move '/d/passwd' to '/x/': Not a directory");
    fails(&["stat", "/x"], 1, "No such file or directory");
    cluster.bbctl_ok(&["mv", "/d", "/x/"]);
    cluster.bbctl_ok(&["cp", "-r", "bb:/x", "bb:/d/"]);

    let (bbctl, bbadm) = (crate::support::bbctl(), crate::support::bbadm());
    let quiet = (Some(1), String::new());
    assert_eq!(run_with_closed_stdout(&cluster, bbctl, &["ls", "-R", "/"]), quiet);
    assert_eq!(run_with_closed_stdout(&cluster, bbctl, &["cat", "/d/passwd"]), quiet);
    assert_eq!(
        run_with_closed_stdout(&cluster, bbadm, &["cluster", "status", "--watch", "0.1"]),
        quiet
    );
    let mut cat = Command::new(bbctl);
    cat.args(["--server", cluster.address(), "cat", "/short"]);
    let short = cluster.path("short");
    fs::write(&short, "no line").expect("a file");
    cluster.bbctl_ok(&["cp", &short.display().to_string(), "bb:/short"]);
    let full = fs::OpenOptions::new().write(true).open("/dev/full").expect("a device");
    let output = cat.stdout(full).output().expect("bbctl starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("No space left"), "{error}");

    // Even --force cannot format the devices of a running server.
    let inode = || fs::metadata(cluster.server_file("device0")).expect("is there").ino();
    let before = inode();
    let format = cluster.bbd(&["format", "--sparse", "--force"]).output().expect("bbd starts");
    let error = String::from_utf8_lossy(&format.stderr);
    assert_eq!(format.status.code(), Some(3), "{error}");
    assert!(error.contains("in use by another process"), "{error}");
    assert_eq!(inode(), before);

    let status = |address: &str| {
        let mut bbadm = Command::new(crate::support::bbadm());
        bbadm.args(["--server", address, "--timeout", "2", "cluster", "status", "--devices"]);
        bbadm.output().expect("bbadm starts")
    };
    let healthy = status(cluster.address());
    let text = String::from_utf8_lossy(&healthy.stdout);
    assert!(text.contains("2+1") && text.contains("device3"), "{text}");
    // The server is healthy, but a single server gives no redundancy across nodes.
    assert_eq!(healthy.status.code(), Some(3), "{text}");
    assert!(text.contains("protect against the loss of devices only"), "{text}");
    assert!(!text.contains("backing file system:"), "{text}");

    let own = cluster.path("bfs/.burstbay");
    fs::rename(&own, cluster.path("bfs/away")).expect("as if another were mounted");
    let text = String::from_utf8_lossy(&status(cluster.address()).stdout).into_owned();
    assert!(text.contains("node 1: backing file system: "), "{text}");
    fs::rename(cluster.path("bfs/away"), &own).expect("back again");
    let text = String::from_utf8_lossy(&status(cluster.address()).stdout).into_owned();
    assert!(!text.contains("backing file system:"), "{text}");

    cluster.stop(0);
    let down = status(cluster.address());
    let stderr = String::from_utf8_lossy(&down.stderr);
    assert_eq!(down.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("bbadm: cannot connect to"), "{stderr}");

    // Formatting follows a symbolic link to a device file, and keeps the link.
    let (link, away) = (cluster.server_file("device0"), cluster.path("away"));
    fs::rename(&link, &away).expect("moved");
    std::os::unix::fs::symlink(&away, &link).expect("a link");
    cluster.format(0);
    assert_eq!(fs::read_link(&link).expect("still a link"), away);
}

#[test]
fn real_force_resolves_conflicts_with_the_bfs() {
    let cluster = TestCluster::started(single(64));
    let source = cluster.path("source");
    let from = source.display().to_string();
    let cases: [(&str, &[u8]); 2] = [("buffer", b"second"), ("backing", b"changed below")];
    for (winner, bytes) in cases {
        let path = format!("/{winner}");
        let on_bfs = cluster.path("bfs").join(winner);
        for text in ["first", "second"] {
            fs::write(&source, text).expect("a file");
            cluster.bbctl_ok(&["cp", &from, &format!("bb:{path}")]);
            if text == "first" {
                cluster.bbctl_ok(&["sync", &path]);
            }
        }
        fs::write(&on_bfs, "changed below").expect("an out-of-band change");
        let refused = cluster.bbctl(&["sync", &path]);
        let stderr = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("force"), "{stderr}");
        assert_eq!(fs::read(&on_bfs).expect("read"), b"changed below");
        assert!(cluster.bbctl_ok(&["frag-stat", &path]).contains("changed on the backing"));
        cluster.bbctl_ok(&["sync", "--force", winner, &path]);
        assert_eq!(fs::read(&on_bfs).expect("read"), bytes, "{winner}");
        assert_eq!(cluster.bbctl(&["cat", &path]).stdout, bytes, "{winner}");
        assert!(!cluster.bbctl_ok(&["frag-stat", &path]).contains("changed on the backing"));
    }
}
