//! `bbctl scratch`, the keyword SCRATCH, `bbadm usage` and the limits of users.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::{Value, json};

use crate::privacy::{ANN, BEN, ROOT, Site};
use crate::support::bytes;

const MIB: u64 = 1 << 20;

fn json(site: &Site, user: u32, line: &str) -> Value {
    let output = site.run(user, 0, &line.replacen(' ', " --json ", 1));
    output.lines().next().expect("a line").parse().expect("JSON")
}

/// Creates the local file `name` for `bbctl cp`.
fn local_file(site: &Site, name: &str, contents: &[u8]) {
    let path = site.munged.path(name);
    fs::write(&path, contents).expect("writes");
    fs::set_permissions(path, Permissions::from_mode(0o644)).expect("sets");
}

#[test]
fn real_scratch_directory_has_a_size_and_stays_off_the_backing_file_system() {
    let Some(site) = Site::start("scratch") else { return };
    site.mkdir("work", ROOT, 0o1777);
    local_file(&site, "data", &bytes(1, 3 << 20));
    let on_bfs = |path: &str| fs::read_dir(site.cluster.bfs().join(path)).map(Iterator::count).ok();

    assert!(site.run(ANN, 1, "bbctl scratch /work/s --size 1T").contains("it does not fit"));
    assert_eq!(on_bfs("work/s"), None);
    site.run(ANN, 0, "bbctl scratch /work/s --size 4M");
    site.run(ANN, 0, "bbctl cp data bb:/work/s/a");
    assert!(site.run(ANN, 1, "bbctl cp data bb:/work/s/b").contains("No space left"));
    let space = &json(&site, ANN, "bbctl df /work/s")["scratch"];
    assert!(space["capacity_bytes"] == 4 * MIB && space["used_bytes"].as_u64() >= Some(3 * MIB));
    for line in ["bbctl sync /work/s/a", "bbctl sync -r /work/s"] {
        assert_eq!(site.run(ANN, 1, line).matches("never reach the backing").count(), 1, "{line}");
    }
    site.run(ANN, 0, "bbctl sync -r /work");
    assert!(!site.run(ANN, 0, "bbctl purge -r /work").contains("dirty"));
    site.run(ROOT, 0, "bbadm cluster flush");
    assert_eq!(on_bfs("work/s"), Some(0));

    site.run(ANN, 0, "bbctl scratch /work/s --size 4M --evict 6h");
    site.run(ANN, 0, "bbctl cp data bb:/work/s/c");
    assert!(site.run(ANN, 1, "bbctl stat /work/s/a").contains("No such file"));
    assert!(site.run(ANN, 1, "bbctl pin /work/s/c").contains("evicting"));
    assert!(site.run(ANN, 0, "bbctl scratch").contains("6h"));
    assert_eq!(site.run(BEN, 0, "bbctl scratch"), "");
    site.run(BEN, 1, "bbctl scratch --off --yes /work/s");
    assert!(site.run(ANN, 1, "bbctl tree off /work/s").contains("bbctl scratch --off"));
    assert!(site.run(ANN, 1, "bbctl scratch --off /work/s").contains("--yes"));
    site.run(ANN, 0, "bbctl stat /work/s/c");
    site.run(ANN, 0, "bbctl scratch --off --yes /work/s");
    assert_eq!(site.run(ANN, 0, "bbctl ls /work/s"), "");

    site.run(ROOT, 0, "bbctl scratch /work/s --size 1M");
    assert!(site.run(ANN, 1, "bbctl scratch /work/s --size 50M").contains("limit of user 0"));
    site.run(ANN, 0, "bbctl scratch --off --yes /work/s");

    local_file(&site, "job", b"#!/bin/sh\n#BB_LUA SCRATCH 2M\n");
    let stage = |name: &str| {
        let mut command = Command::new(site.munged.path("bbctl"));
        command.arg0(name).args(["--job-script", "job"]).current_dir(site.munged.path(""));
        command.env("BB_SERVERS", site.cluster.address()).env("BB_SCRATCH", "ime://work/job-7");
        command.env("BB_MUNGE_SOCKET", site.munged.socket());
        let output = command.uid(BEN).gid(BEN).output().expect("starts");
        assert!(output.status.success(), "{name}: {output:?}");
    };
    stage("ime-stage-in");
    site.run(BEN, 0, "bbctl cp job bb:/work/job-7/file");
    assert_eq!(json(&site, BEN, "bbctl scratch")["directories"][0]["size_bytes"], 2 * MIB);
    for _ in 0..2 {
        stage("ime-stage-out");
        assert_eq!(on_bfs("work/job-7"), None);
    }
}

#[test]
fn real_administrator_sees_limits_and_releases_the_data_of_a_user() {
    let Some(site) = Site::start("usage") else { return };
    site.mkdir("work", ROOT, 0o1777);
    site.mkdir("work/ann", ANN, 0o700);
    local_file(&site, "data", &bytes(1, 2 << 20));
    for name in ["clean", "dirty", "pinned"] {
        site.run(ANN, 0, &format!("bbctl cp data bb:/work/ann/{name}"));
    }
    site.run(ANN, 0, "bbctl sync /work/ann/clean");
    site.run(ANN, 0, "bbctl pin /work/ann/pinned");
    site.run(ROOT, 0, &format!("bbadm usage limit {ANN} 3MiB"));
    let refusal = site.run(ANN, 1, "bbctl pin /work/ann/dirty");
    assert!(refusal.contains("it does not fit") && refusal.contains("3.0"), "{refusal}");

    let row = |by: &str| json(&site, ROOT, &format!("bbadm usage --by {by}"))["rows"][0].clone();
    for by in ["user", "group", "directory"] {
        let sizes = ["dirty_bytes", "clean_bytes", "kept_bytes"].map(|name| row(by)[name].clone());
        assert_eq!(sizes, [2 * MIB; 3].map(|size| json!(size)), "{by}");
    }
    assert!(row("user")["id"] == ANN && row("user")["limit_bytes"] == 3 * MIB);
    assert_eq!(row("directory")["name"], "/work/ann");
    for line in ["bbadm usage", "bbadm usage release 4242", "bbadm usage limit 4243 1TB"] {
        let refusal = site.run(BEN, 1, line);
        assert!(
            refusal.contains("only administrators") || refusal.contains("needs root"),
            "{refusal}"
        );
    }

    assert_eq!(json(&site, ROOT, &format!("bbadm usage release {ANN}"))["files"], 1);
    site.run(ANN, 0, "bbctl pin /work/ann/dirty");
}
