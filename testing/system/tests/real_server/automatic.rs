//! Automatic sync and purge, `bbctl ops`, `bbadm cluster flush` and `auto-prestage`.

use std::fs;
use std::os::unix::process::{CommandExt, ExitStatusExt};

use bb_client::admin::{Change, Policy};
use bb_testkit::{Process, clock};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::settings::{admin, admin_json, assert_output};
use crate::support::cluster::{server, single, spec};
use crate::support::mount::output_of;
use crate::support::{TestCluster, bytes, read, write};

fn bbctl_json(cluster: &TestCluster, arguments: &[&str]) -> Value {
    serde_json::from_slice(&cluster.bbctl(&[&["--json"], arguments].concat()).stdout).expect("JSON")
}

#[test]
fn real_buffer_empties_itself_by_default_and_a_flush_syncs_the_rest() {
    let cluster = TestCluster::started(spec(vec![server(3, 64)]));
    let settings = admin_json(&cluster, "get");
    assert_eq!(
        (&settings["sync-threshold"], &settings["purge-threshold"]),
        (&json!(50), &json!(20))
    );
    let (client, pinned) = (cluster.client(60), bytes(0, 3 << 20));
    write(&client, "/pinned", &pinned).expect("written");
    write(&client, "/conflict", b"in the buffer").expect("written");
    cluster.bbctl_ok(&["pin", "/pinned"]);
    fs::write(cluster.bfs().join("conflict"), "directly").expect("written");
    let data = bytes(1, 1 << 20).repeat(70);
    for name in ["/a", "/b", "/c", "/d"] {
        write(&client, name, &data).expect("written");
    }
    assert!(read(&client, "/a") == data && read(&client, "/d") == data);
    assert_eq!(fs::read(cluster.bfs().join("pinned")).expect("exists"), b"");
    let status = cluster.status();
    assert_eq!(status["engine"]["pinned_bytes"], pinned.len(), "{status:#}");
    assert!(status["engine"]["purged_bytes"].as_u64() > Some(100 << 20), "{status:#}");

    assert_output(&admin(&cluster, "set sync-threshold 0%"), 0, "sync-threshold is 0% (was 50%)");
    assert_output(&admin(&cluster, "set purge-threshold 101"), 2, "a percentage from 0 to 100");
    cluster.wait("a paused file", 30, |status| status["engine"]["paused_files"] == 1);
    assert_output(&admin(&cluster, "status"), 3, "the automatic sync of 1 file has failed");
    assert_output(&admin(&cluster, "flush"), 1, "cannot sync '/conflict': ");
    assert!(fs::read(cluster.bfs().join("pinned")).expect("exists") == pinned);

    let never = Policy { sync_percent: Some(-1), ..Policy::default() };
    client.change_cluster(Change::Policy(never)).expect("changed");
    cluster.bbctl_ok(&["purge", "--dirty", "/conflict"]);
    write(&client, "/last", b"last").expect("written");
    assert_output(&admin(&cluster, "flush"), 0, "no dirty data is left");
    assert_eq!(
        admin_json(&cluster, "flush"),
        json!({"files": 0, "bytes": 0, "dirty_bytes": 0, "names": 0, "unpublished_names": 0})
    );
    assert!(fs::read(cluster.bfs().join("d")).expect("exists") == data);
    assert_eq!(fs::read(cluster.bfs().join("last")).expect("exists"), b"last");
}

#[test]
fn real_queued_operations_are_listed_cancelled_and_resumed_after_a_restart() {
    let mut cluster = TestCluster::started(single(512));
    let client = cluster.client(60);
    // Twenty prestages of this sparse file take far longer than the commands below.
    let large = fs::File::create(cluster.bfs().join("large\n")).expect("created");
    large.set_len(1 << 30).expect("extended");
    let file = client.open(b"/large\n", libc::O_RDWR, 0).expect("opened");
    file.pwrite(b"dirty", 0).expect("written");
    let prestages: Vec<_> = (0..20)
        .map(|_| file.start(bb_proto::meta::Residency::Prestage, 0, 0, 0).expect("queued"))
        .collect();
    file.close().expect("closed");
    cluster.bbctl_ok(&["sync", "--no-wait", "/large\n"]);
    drop((prestages, client));
    cluster.kill(0);
    cluster.start(0);

    let mut monitor = cluster.client_command("bbadm");
    let monitor = monitor.arg0("ime-monitor").arg("--frgbs");
    let figures = String::from_utf8(monitor.output().expect("starts").stdout).expect("UTF-8");
    let largest = figures.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).max();
    assert!(largest > Some(10 << 30), "the bytes of the queued prestages: {figures}");
    let text = cluster.bbctl_ok(&["ops"]);
    assert!(
        text.lines()
            .last()
            .is_some_and(|line| line.contains("sync      queued") && line.ends_with("/large\\n")),
        "{text}"
    );
    let listed = bbctl_json(&cluster, &["ops"]);
    let ids: Vec<&str> = listed["operations"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|op| op["id"].as_str())
        .collect();
    let (sync, prestages) = ids.split_last().expect("operations");
    assert!(cluster.bbctl_ok(&[&["ops", "cancel"], prestages].concat()).contains("cancelled"));
    assert_eq!(bbctl_json(&cluster, &["ops", "wait", sync])["operations"][0]["state"], "done");
    let mut start = [0; 5];
    std::io::Read::read_exact(
        &mut fs::File::open(cluster.bfs().join("large\n")).expect("exists"),
        &mut start,
    )
    .expect("read");
    assert_eq!(&start, b"dirty");
    assert_eq!(cluster.bbctl_ok(&["ops", "wait"]), "");
    assert!(cluster.bbctl_ok(&["ops", "list", "--all"]).contains(sync));
    assert_output(&cluster.bbctl(&["ops", "cancel", "abc"]), 1, "operation abc is unknown");
    assert_output(&cluster.bbctl(&["ops", "wait", "xyz"]), 2, "hexadecimal");
}

/// A file that was never written has no path in its record, and the purge ends that record.
#[test]
fn real_finished_operations_name_their_files() {
    let cluster = TestCluster::started(single(64));
    fs::write(cluster.bfs().join("mesh"), b"input").expect("written");
    cluster.bbctl_ok(&["prestage", "/mesh"]);
    cluster.bbctl_ok(&["purge", "/mesh"]);
    let listed = bbctl_json(&cluster, &["ops", "list", "--all"]);
    let operations = listed["operations"].as_array().expect("a list");
    let paths: Vec<_> = operations.iter().map(|operation| &operation["path"]).collect();
    assert_eq!(paths, ["/mesh", "/mesh"]);
}

#[test]
fn real_auto_prestage_command_switches_the_read_cache_on() {
    let cluster = TestCluster::started(single(64));
    let is_on = || admin_json(&cluster, "get")["read-cache"].clone();
    assert_eq!(is_on(), true);
    assert_output(&admin(&cluster, "auto-prestage --off /in"), 1, "set read-cache off");
    assert_output(&admin(&cluster, "set read-cache off"), 0, "read-cache is off");
    assert_output(&admin(&cluster, "auto-prestage"), 0, "covers all directories");
    assert_eq!(is_on(), false);
    assert_output(&admin(&cluster, "auto-prestage /in"), 0, "covers all directories");
    assert_eq!(is_on(), true);
}

#[test]
fn real_interrupted_prestage_says_so_and_closes_its_files() {
    let cluster = TestCluster::started(single(512));
    fs::create_dir(cluster.bfs().join("slow")).expect("mkdir");
    for number in 0..20 {
        fs::write(cluster.bfs().join(format!("slow/{number}")), bytes(number, 1 << 20))
            .expect("written");
    }
    let limit = ["qos", "set", "--path", "/slow", "--bfs-bandwidth", "1MiB"];
    output_of(cluster.client_command("bbadm").args(limit));
    let errors = cluster.path("errors");
    let mut command = cluster.bbctl_command(&["prestage", "-r", "/slow"]);
    command.stderr(fs::File::create(&errors).expect("created"));
    // A test that runs in the background inherits an ignored SIGINT.
    // SAFETY: the closure only makes a system call.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            Ok(())
        })
    };
    let mut prestage = Process::spawn(&mut command, "bbctl").expect("starts");
    clock::wait("the operations", 60, || Ok(cluster.bbctl_ok(&["ops"]).lines().count() > 10))
        .expect("are queued");
    prestage.signal(Signal::INT).expect("still runs");
    assert_eq!(prestage.wait(30).expect("ends").signal(), Some(libc::SIGINT));
    let message = fs::read_to_string(errors).expect("exists");
    assert!(message.contains("the prestage was interrupted"), "{message}");

    cluster.bbctl_ok(&["ops", "cancel", "--all"]);
    cluster.bbctl_ok(&["rm", "-r", "/slow"]);
    let has_open_files = || {
        let mut entries = fs::read_dir(cluster.bfs().join(".burstbay")).expect("exists").flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with("open"))
    };
    clock::wait("the end of the opens", 20, || Ok(!has_open_files())).expect("they end");
}
