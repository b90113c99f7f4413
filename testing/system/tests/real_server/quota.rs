//! Quotas through the commands, with munge and two shards.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use bb_client::ClientOptions;
use bb_testkit::{ServerSpec, clock};
use serde_json::{Value, json};

use crate::settings::assert_output;
use crate::support::cluster::{server, spec};
use crate::support::munged::Munged;
use crate::support::{TestCluster, bytes, not_run, read, write};

const ROOT: u32 = 0;
/// A user, and that user's group.
const PROJECT: u32 = 4242;

#[test]
fn real_quota_syncs_and_purges_one_group_and_survives_a_restart() {
    let munged = match Munged::start("quota") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let tables = munged.section("cluster.key");
    let mut cluster =
        TestCluster::started(spec(vec![ServerSpec { tables, ..server(4, 64).with_shards(2) }]));
    for program in ["bbadm", "bbctl"] {
        // The user runs a copy, from a directory that the user can access.
        let mut copy = Command::new("cp");
        assert!(
            copy.arg(cluster.programs().join(program))
                .arg(munged.path(""))
                .status()
                .expect("starts")
                .success()
        );
    }
    let address = cluster.address().to_owned();
    let run = |id: u32, line: &str| {
        let mut words = line.split(' ');
        let mut command = Command::new(munged.path(words.next().expect("a program")));
        command.args(["--server", &address]).args(words).stdin(Stdio::null());
        command.env("BB_MUNGE_SOCKET", munged.socket()).current_dir(munged.path(""));
        command.uid(id).gid(id).output().expect("starts")
    };
    let groups = |id| {
        let output = run(id, "bbctl --json quota");
        assert_output(&output, 0, "\"complete\":true");
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["groups"].clone()
    };
    let options = ClientOptions { auth: munged.authentication(), ..ClientOptions::default() };
    let client = cluster.client_with(options.clone());
    write(&client, "/root", &bytes(99, 5_000_000)).expect("written");
    for file in 0..8 {
        write(&client, &format!("/f{file}"), &bytes(file, 1_000_000)).expect("written");
        chown(cluster.bfs().join(format!("f{file}")), None, Some(PROJECT)).expect("changed");
    }
    client.disconnect().expect("disconnects");
    let own = json!({
        "gid": PROJECT, "group": null, "used_bytes": 8_000_000, "dirty_bytes": 8_000_000,
        "clean_bytes": 0, "limit_bytes": null, "over_limit": false,
    });
    assert_eq!(groups(PROJECT), json!([own]));
    assert_eq!(groups(ROOT)[0]["group"], "root");
    assert_output(&run(PROJECT, "bbctl quota root"), 1, "only members and administrators");
    assert_output(&run(PROJECT, "bbadm quota set 4242 1TB"), 1, "may not change the cluster");
    assert_output(&run(ROOT, "bbadm quota set no-such-group 1TB"), 2, "no such group");
    assert_output(&run(ROOT, "bbadm quota set 4242 0"), 2, "removes a quota");
    assert_output(&run(ROOT, "bbadm quota set 4242 20"), 2, "give a unit");
    assert_output(&run(ROOT, "bbadm quota set 4242 lots"), 2, "lots");

    assert_output(&run(ROOT, "bbadm quota set 4242 4MiB"), 0, "group 4242 has a quota of 4");
    let is_within = || Ok(groups(PROJECT)[0]["over_limit"] == false);
    clock::wait("the group is within its limit", 60, is_within).expect("enforced");
    assert_eq!(groups(ROOT)[0]["dirty_bytes"], 5_000_000);
    let size = |file| fs::metadata(cluster.bfs().join(format!("f{file}"))).expect("exists").len();
    assert!((0..8).map(size).sum::<u64>() >= 4_000_000);

    cluster.kill(0);
    cluster.start(0);
    let client = cluster.client_with(options);
    (0..8).for_each(|file| assert!(read(&client, &format!("/f{file}")) == bytes(file, 1_000_000)));
    assert_output(&run(PROJECT, "bbctl quota"), 0, "4.00 MiB");
    assert_output(&run(ROOT, "bbadm quota set 4242 None"), 0, "has no quota");
    assert_output(&run(ROOT, "bbadm quota list 4242"), 0, "none");
}
