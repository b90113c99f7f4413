//! Four servers whose devices are on one NVMe-oF target: `./x spdk-test DIRECTORY`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bb_testkit::clock::{pause, wait};
use bb_testkit::{NvmfTarget, ServerSpec, Store, Volume};
use serde_json::Value;

use crate::salvage::{bbadm, salvage, wait_for_log};
use crate::support::cluster::{DEVICE_FAILED, server, spec};
use crate::support::{TestCluster, bytes, read, write};

const FILE_BYTES: usize = 4 << 20;
/// Each writer overwrites this many files in turn.
const FILES: usize = 8;

/// Namespace 1 is a server's log, and the others are its data devices.
fn volume(subsystem: usize, namespace: u32) -> Volume {
    let name = format!("server{subsystem}-{namespace}");
    Volume { name, bytes: 256 << 20, block_bytes: 512, subsystem, namespace, generation: 0 }
}

fn store(target: &NvmfTarget, subsystem: usize, namespace: u32) -> Store {
    Store::Keys(format!("nvmeof = \"{}\"\nnamespace = {namespace}", target.url(subsystem)))
}

/// The first `remote_logs` servers have their logs on the target too.
fn start(remote_logs: usize) -> (NvmfTarget, TestCluster) {
    let volumes = (0..4).flat_map(|index| (1..=3).map(move |namespace| volume(index, namespace)));
    let mut target =
        NvmfTarget::new(env!("CARGO_TARGET_TMPDIR").as_ref(), volumes.collect()).expect("succeeds");
    target.start().expect("succeeds");
    let servers = (0..4).map(|index| {
        let local = server(0, 0);
        let log = if index < remote_logs { store(&target, index, 1) } else { local.log };
        ServerSpec {
            log,
            devices: vec![store(&target, index, 2), store(&target, index, 3)],
            ..local
        }
    });
    let cluster = TestCluster::started(spec(servers.collect()));
    cluster.wait_until_balanced(120).expect("succeeds");
    write(&cluster.client(120), "/old", &bytes(0, 8 * FILE_BYTES)).expect("succeeds");
    (target, cluster)
}

/// Runs `fault` beside two writers, none of whose calls may fail. Then verifies all data.
fn under_load(cluster: &TestCluster, fault: impl FnOnce() + Send) {
    let has_ended = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    let writer = |name: &str, client: bb_client::blocking::Client| {
        let path = |round: usize| format!("/{name}{}", round % FILES);
        let mut round = 0;
        while !has_ended.load(Ordering::Relaxed) {
            write(&client, &path(round), &bytes(round as u64, FILE_BYTES)).expect("succeeds");
            round += 1;
            written.fetch_add(1, Ordering::Relaxed);
        }
        (round.saturating_sub(FILES)..round)
            .map(|round| (path(round), round as u64))
            .collect::<Vec<_>>()
    };
    let files = std::thread::scope(|scope| {
        let writers = ["a", "b"].map(|name| {
            let client = cluster.client(300);
            scope.spawn(move || writer(name, client))
        });
        let fault = scope.spawn(|| {
            wait("the writers run", 120, || Ok(written.load(Ordering::Relaxed) > 2))
                .expect("succeeds");
            fault();
        });
        let result = fault.join();
        has_ended.store(true, Ordering::Relaxed);
        result.expect("succeeds");
        writers.map(|writer| writer.join().expect("succeeds")).concat()
    });
    let client = cluster.client(300);
    for (path, seed) in files {
        assert!(read(&client, &path) == bytes(seed, FILE_BYTES), "{path}");
    }
    assert!(read(&client, "/old") == bytes(0, 8 * FILE_BYTES));
}

fn check_all_devices_serve(cluster: &TestCluster) {
    cluster.wait("the cluster is healthy", 180, |status| status["state"] == "full");
    assert!(!cluster.status().to_string().contains(r#""given_up":true"#));
    assert!(read(&cluster.client(120), "/old") == bytes(0, 8 * FILE_BYTES));
}

/// Returns the id of the server's first device.
fn wait_until_given_up(cluster: &TestCluster, server: usize) -> Value {
    let device = |status: &Value| status["nodes"][server]["devices"][0].clone();
    cluster.wait("the device is given up", 120, |status| device(status)["given_up"] == true);
    cluster.wait_until_rebuilt(180).expect("succeeds");
    device(&cluster.status())["device"].clone()
}

#[test]
#[ignore = "needs SPDK: ./x spdk-test DIRECTORY"]
fn restarts_of_the_target_under_load_lose_nothing() {
    let (mut target, cluster) = start(4);
    for seconds in [2, 2, 2, 20] {
        under_load(&cluster, || {
            target.kill();
            pause(seconds * 1000);
            target.start().expect("succeeds");
        });
        check_all_devices_serve(&cluster);
    }
}

#[test]
#[ignore = "needs SPDK: ./x spdk-test DIRECTORY"]
fn servers_wait_for_a_target_that_is_down_at_the_start_or_for_long() {
    let (mut target, mut cluster) = start(1);
    cluster.allow_errors(DEVICE_FAILED);
    cluster.allow_errors(&["commit log"]);
    let check = |cluster: &TestCluster| cluster.bbd(&["check"]).output().expect("succeeds");
    assert!(check(&cluster).status.success(), "{:?}", check(&cluster));
    target.kill();
    assert_eq!(check(&cluster).status.code(), Some(3));
    wait_for_log(&cluster, 0, "waiting for an NVMe-oF target");
    for server in 1..4 {
        wait_for_log(&cluster, server, "keeping a stopped device");
    }
    cluster.kill(3);
    let run =
        cluster.servers[3].command().args(["run", "--no-restart"]).output().expect("succeeds");
    assert_eq!(run.status.code(), Some(75), "{run:?}");
    cluster.spawn(3);
    wait_for_log(&cluster, 3, "waiting for an NVMe-oF target");
    target.start().expect("succeeds");
    check_all_devices_serve(&cluster);

    cluster.servers[0].spec.buffer_bytes = Some(8 << 30);
    cluster.configure().expect("succeeds");
    let output = check(&cluster);
    assert!(!output.status.success() && format!("{output:?}").contains("huge pages"), "{output:?}");
}

#[test]
#[ignore = "needs SPDK: ./x spdk-test DIRECTORY"]
fn changed_namespaces_are_noticed_and_never_written() {
    let (target, mut cluster) = start(4);
    cluster.allow_errors(DEVICE_FAILED);
    let twin = Volume { name: "twin".to_owned(), ..volume(0, 2) };
    let larger = Volume {
        name: "larger".to_owned(),
        bytes: 384 << 20,
        block_bytes: 4096,
        generation: 1,
        ..volume(1, 2)
    };
    for other in [&twin, &larger] {
        under_load(&cluster, || {
            target.withdraw(&volume(other.subsystem, 2)).expect("succeeds");
            target.export(other).expect("succeeds");
        });
        let id = wait_until_given_up(&cluster, other.subsystem);
        let contents = std::fs::read(target.path(&other.name)).expect("succeeds");
        assert!(contents == vec![0; contents.len()], "{} was written", other.name);
        bbadm(&cluster, 0, &format!("device replace {id} {}/ns2", target.url(other.subsystem)));
    }
    assert!(
        cluster.status()["nodes"][1]["devices"][1]["capacity_bytes"].as_u64() > Some(300 << 20)
    );

    // Without load.
    target.withdraw(&volume(2, 2)).expect("succeeds");
    wait_until_given_up(&cluster, 2);
    target.export(&volume(2, 2)).expect("succeeds");
    assert_eq!(salvage(&cluster, 2, &[]), (Some(0), 0));

    target.export(&volume(3, 4)).expect("succeeds");
    cluster.servers[3].spec.devices.push(store(&target, 3, 4));
    cluster.configure().expect("succeeds");
    wait_for_log(&cluster, 3, "reset complete");
    bbadm(&cluster, 0, &format!("device add 4 {}/ns4", target.url(3)));
    under_load(&cluster, || ());
    bbadm(&cluster, 0, "cluster scrub --wait");
}
