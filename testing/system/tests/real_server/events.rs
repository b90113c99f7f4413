//! `bbadm events`.

use std::fs::{self, File};

use bb_testkit::{Process, clock};
use serde_json::Value;

use crate::support::cluster::{DEVICE_FAILED, single};
use crate::support::mount::output_of;
use crate::support::{TestCluster, bytes, write};

fn bbadm(cluster: &TestCluster, arguments: &str) -> String {
    output_of(cluster.client_command("bbadm").args(arguments.split_whitespace()))
}

/// The events that `filters` select.
pub fn events(cluster: &TestCluster, filters: &str) -> Vec<Value> {
    let output = bbadm(cluster, &format!("events --json {filters}"));
    output.lines().map(|line| line.parse().expect("JSON")).collect()
}

#[test]
fn real_events_are_filtered_and_followed_across_a_restart() {
    let mut cluster = TestCluster::started(single(64));
    let (path, mut follow) = (cluster.path("followed"), cluster.client_command("bbadm"));
    follow.args(["events", "--follow", "--json"]).stdout(File::create(&path).expect("creates"));
    let _follower = Process::spawn(&mut follow, "bbadm events").expect("starts");
    let followed = || fs::read_to_string(&path).expect("reads");
    let expect = |text: &str| clock::wait(text, 90, || Ok(followed().contains(text))).expect(text);

    bbadm(&cluster, "cluster set eject-after 1h");
    expect("set eject-after to 3600 s");
    write(&cluster.client(60), "/f", &bytes(1, 8 << 20)).expect("writes");
    let status = cluster.status();
    let devices = status["nodes"][0]["devices"].as_array().expect("devices");
    let fullest = devices.iter().max_by_key(|device| device["blocks"].as_u64()).expect("a device");
    cluster.kill(0);
    cluster.start(0);
    expect("restarted as incarnation 2");
    cluster.allow_errors(DEVICE_FAILED);
    fs::remove_file(fullest["name"].as_str().expect("a path")).expect("pulls the device");
    expect("rebuild ended");
    let so_far = followed();
    assert!(bbadm(&cluster, "events --json").starts_with(&so_far), "{so_far}");

    let failure = format!("device {} failed", fullest["device"]);
    let rebuild = events(&cluster, "--kind rebuild");
    assert_eq!(rebuild[0]["cause"], format!("{failure} (node 1)"));
    let filters = format!("--kind UP,device,rebuild --node {} --since 1h -n 2", cluster.address());
    let found = events(&cluster, &filters);
    assert!(found.len() == 2 && found[1]["text"] == failure, "{found:?}");
    let after = events(&cluster, &format!("--kind up,device --after {}", found[0]["sequence"]));
    assert_eq!(after[..], found[1..]);
    assert!(events(&cluster, "--until 1h").is_empty());
    assert!(bbadm(&cluster, "events").contains("3600 s: requested from host "));
}
