//! `bbctl keep`, the keyword KEEP, and a prestage that does not fit.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::Value;

use crate::privacy::{ANN, BEN, ROOT, Site};
use crate::support::bytes;

#[test]
fn real_reader_keeps_a_directory_and_learns_what_does_not_fit() {
    let Some(site) = Site::start("keep") else { return };
    let create = |path: &str, len: u64| {
        let path = site.cluster.bfs().join(path);
        fs::write(&path, bytes(1, 100_000)).expect("writes");
        File::options()
            .write(true)
            .open(&path)
            .and_then(|file| file.set_len(len))
            .expect("extends");
        fs::set_permissions(path, Permissions::from_mode(0o644)).expect("sets");
    };
    let json = |line: &str| -> Value {
        let output = site.run(ANN, 0, &format!("bbctl --json {line}"));
        output.lines().next().expect("a line").parse().expect("JSON")
    };
    for directory in ["set", "set/sub", "large"] {
        site.mkdir(directory, ROOT, 0o755);
    }
    create("set/a", 1 << 20);
    create("set/sub/b", 1 << 20);
    std::os::unix::fs::symlink("a", site.cluster.bfs().join("set/link")).expect("links");
    site.run(ANN, 1, "bbctl keep /set 2d");
    assert!(!site.run(ANN, 0, "bbctl keep").contains("/set"));
    let kept = site.run(ANN, 0, "bbctl keep /set --for 2d");
    assert!(kept.contains("100%") && kept.contains("skipped 1 symbolic link"), "{kept}");
    assert!(site.run(BEN, 0, "bbctl purge -r /set").contains("left 2 kept files"));
    assert!(site.run(BEN, 0, "bbctl frag-stat /set/a").contains("(kept)"));
    assert!(site.run(BEN, 1, "bbctl keep --off /set").contains("you do not keep it"));
    let listed = &json("keep")["keeps"][0];
    assert!(listed["path"] == "/set" && listed["uid"] == ANN, "{listed}");
    assert_eq!(listed["buffered_bytes"], 2 << 20);

    site.mkdir("private", BEN, 0o700);
    site.run(BEN, 0, "bbctl keep /private");
    assert!(!site.run(ANN, 0, "bbctl keep").contains("/private"));
    site.run(BEN, 0, "bbctl keep --off /private");

    // The four devices have 256 MiB.
    for number in 0..20 {
        create(&format!("large/{number}"), 16 << 20);
    }
    let refusal = site.run(ANN, 1, "bbctl keep /large");
    assert!(refusal.contains("it does not fit: it needs 320"), "{refusal}");
    assert_eq!(json("frag-stat /large/0")["clean"], 0);
    let failure = site.run(ANN, 1, "bbctl prestage -r /large");
    assert_eq!(failure.matches("the prestage does not fit").count(), 1, "{failure}");
    assert!(failure.contains(" of 320") && !failure.contains("cannot prestage"), "{failure}");
    assert_eq!(json("frag-stat /set/a")["clean"], 1 << 20);

    site.run(ANN, 0, "bbctl keep --off /set");
    assert!(!site.run(ANN, 0, "bbctl keep").contains("/set"));
    let script = site.munged.path("job");
    fs::write(&script, "#!/bin/sh\n#BB_LUA KEEP ime://set/sub 12h\n").expect("writes");
    fs::set_permissions(&script, Permissions::from_mode(0o644)).expect("sets");
    for name in ["ime-stage-in", "ime-stage-out"] {
        let mut command = Command::new(site.munged.path("bbctl"));
        command.arg0(name).arg("--job-script").arg(&script).current_dir(site.munged.path(""));
        command.env("BB_SERVERS", site.cluster.address());
        command.env("BB_MUNGE_SOCKET", site.munged.socket());
        let output = command.uid(BEN).gid(BEN).output().expect("starts");
        assert!(output.status.success(), "{name}: {output:?}");
    }
    let listed = &json("keep")["keeps"][0];
    assert!(listed["path"] == "/set/sub" && listed["uid"] == BEN, "{listed}");
}
