//! Corrupt blocks are found by readers and by scrub, and are repaired.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::process::{Output, Stdio};
use std::time::Duration;

use bb_client::Observer;
use bb_client::admin::{Change, Policy};
use bb_testkit::ClusterSpec;
use bb_testkit::clock::wait;
use serde_json::Value;

use crate::support::cluster::{GROUPS_LOST, server, single, spec};
use crate::support::{TestCluster, bytes, read, write};

/// Every test writes one full 2+1 group per file, whose blocks have this size.
const BLOCK: usize = 1 << 20;
const DEVICE_MIB: u64 = 64;

/// The location of a block in a device file.
struct Block {
    server: usize,
    file: File,
    offset: u64,
}

impl Block {
    fn head(&self) -> [u8; 64] {
        let mut head = [0; 64];
        self.file.read_exact_at(&mut head, self.offset).expect("reads the device");
        head
    }

    fn corrupt(&self) {
        self.flip(&[1]);
    }

    /// Adds the generator polynomial of CRC32C.
    fn change_but_keep_checksum(&self) {
        self.flip(&[0xF1, 0x76, 0xEC, 0x05, 0x01]);
    }

    /// Flips `bits` at the end of the head.
    fn flip(&self, bits: &[u8]) {
        let mut head = self.head();
        head[64 - bits.len()..].iter_mut().zip(bits).for_each(|(byte, bits)| *byte ^= bits);
        self.file.write_all_at(&head, self.offset).expect("writes the device");
        self.file.sync_data().expect("flushes");
    }
}

/// The blocks of all devices that have been written.
fn written_blocks(cluster: &TestCluster) -> Vec<Block> {
    let mut blocks = Vec::new();
    for (index, server) in cluster.servers.iter().enumerate() {
        let paths = (0..).map(|n| server.directory().join(format!("device{n}")));
        for path in paths.take_while(|path| path.exists()) {
            // The first mebibyte holds the superblocks.
            for mib in 1..DEVICE_MIB {
                let file = OpenOptions::new().read(true).write(true).open(&path).expect("opens");
                blocks.push(Block { server: index, file, offset: mib << 20 });
            }
        }
    }
    blocks.retain(|block| block.head() != [0; 64]);
    blocks
}

/// Writes a file of one group. Returns its contents, and its two data blocks and its parity block.
fn write_group(cluster: &TestCluster, name: &str, seed: u64) -> (Vec<u8>, [Block; 3]) {
    let before: Vec<[u8; 64]> = written_blocks(cluster).iter().map(Block::head).collect();
    let (client, data) = (cluster.client(60), bytes(seed, 2 * BLOCK));
    write(&client, name, &data).expect("writes");
    client.disconnect().expect("ends");
    let mut blocks = written_blocks(cluster);
    blocks.retain(|block| !before.contains(&block.head()));
    let index = |block: &Block| data.chunks(BLOCK).position(|part| part[..64] == block.head());
    blocks.sort_by_key(|block| index(block).unwrap_or(2));
    // A hedged write leaves a second copy, which is not a member. Another file has none.
    match blocks.try_into() {
        Ok(blocks) => (data, blocks),
        Err(_) => {
            assert!(seed < 300, "the file is not stored as three blocks");
            write_group(cluster, name, seed + 100)
        }
    }
}

fn three_servers() -> TestCluster {
    let servers = (0..3).map(|_| server(1, DEVICE_MIB)).collect();
    let cluster = TestCluster::started(ClusterSpec { status_timeout_seconds: 1, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    cluster
}

fn bbadm(cluster: &TestCluster, arguments: &[&str]) -> Output {
    cluster.client_command("bbadm").arg("cluster").args(arguments).output().expect("bbadm starts")
}

/// The exit status and the last line of `bbadm cluster scrub --wait --json`.
fn result_of(output: &Output) -> (i32, Value) {
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    let result = serde_json::from_str(text.lines().next_back().expect("a result")).expect("JSON");
    (output.status.code().expect("an exit status"), result)
}

fn scrub(cluster: &TestCluster) -> (i32, Value) {
    result_of(&bbadm(cluster, &["scrub", "--wait", "--json", "--timeout", "60"]))
}

fn set_policy(cluster: &TestCluster, policy: Policy) {
    let (executor, ring) = bb_client::executor().expect("an executor");
    let observer = Observer::over_tcp(&executor, &ring, &cluster.addresses(), "test");
    let (observer, timeout) = (observer.expect("an observer"), Duration::from_secs(30));
    executor.block_on(async {
        let map = observer.poll(timeout).await.expect("the map").map;
        observer.propose(&map, Change::Policy(policy), timeout).await.expect("sets the policy");
    });
}

/// The corrupt blocks that the devices have counted.
fn found(status: &Value) -> u64 {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let devices = nodes.flat_map(|node| node["devices"].as_array().into_iter().flatten());
    devices.filter_map(|device| device["corrupt_blocks"].as_u64()).sum()
}

fn wait_for_contents(block: &Block, head: [u8; 64]) {
    wait("the block is rewritten", 60, || Ok(block.head() == head)).expect("repairs");
}

#[test]
fn real_block_is_repaired_after_a_short_lived_reader_finds_it_corrupt() {
    let cluster = TestCluster::started(single(DEVICE_MIB));
    let (data, [block, ..]) = write_group(&cluster, "/f", 1);
    let (head, copy) = (block.head(), cluster.path("copy"));
    // The second round shows that a repaired block is reported and counted again.
    for round in 1..=2 {
        block.corrupt();
        cluster.bbctl_ok(&["cp", "bb:/f", copy.to_str().expect("UTF-8")]);
        assert!(fs::read(&copy).expect("the copy") == data);
        wait_for_contents(&block, head);
        assert_eq!(scrub(&cluster).0, 0);
        assert_eq!(found(&cluster.status()), round);
    }
    let names_both = |line: &str| {
        line.contains("found a corrupt block") && line.contains("/device") && line.contains("f\"")
    };
    wait("the warning", 60, || Ok(cluster.log(0).lines().any(names_both))).expect("logs");
    let status = String::from_utf8(bbadm(&cluster, &["status"]).stdout).expect("UTF-8");
    assert!(status.contains("2 on device") && status.contains("last pass"), "{status}");
}

#[test]
fn real_scrub_repairs_data_and_parity_and_admits_what_it_cannot_check() {
    let mut cluster = three_servers();
    let groups: Vec<_> = (0..3).map(|n| write_group(&cluster, &format!("/{n}"), n)).collect();
    let (code, result) = scrub(&cluster);
    assert_eq!((code, &result["corrupt_blocks"]), (0, &0.into()));
    assert_eq!(result["checked_bytes"], 9 * BLOCK);

    // The victim holds a data block of the first group, so reading it needs the repaired parity.
    let victim = groups[0].1[0].server;
    groups[0].1[2].corrupt();
    groups[1].1[..2].iter().find(|block| block.server != victim).expect("a data block").corrupt();
    let (code, result) = scrub(&cluster);
    assert_eq!(code, 0);
    assert!(result["corrupt_blocks"] == 2 && result["repaired_blocks"] == 2);
    assert_eq!(found(&cluster.status()), 2);

    cluster.kill(victim);
    let client = cluster.client(60);
    for (n, (data, _)) in groups.iter().enumerate() {
        assert!(read(&client, &format!("/{n}")) == *data);
    }
    cluster.wait("the server is down", 60, |status| status["nodes"][victim]["state"] == "down");
    let (code, result) = scrub(&cluster);
    assert_eq!((code, &result["unchecked_blocks"]), (3, &3.into()));
    assert!(result["problems"].to_string().contains(&format!("node {} is down", victim + 1)));
}

/// The result is that of a faulty client: all checksums match, but the parity belongs to other data.
#[test]
fn real_scrub_recomputes_wrong_parity() {
    let cluster = TestCluster::started(single(DEVICE_MIB));
    let (mut data, [first, ..]) = write_group(&cluster, "/f", 1);
    first.change_but_keep_checksum();
    data[..64].copy_from_slice(&first.head());
    let (code, result) = scrub(&cluster);
    assert!(code == 0 && result["wrong_parity_blocks"] == 1 && result["repaired_blocks"] == 1);
    assert_eq!(scrub(&cluster).1["corrupt_blocks"], 0);
    // The old parity would reconstruct the old data.
    first.corrupt();
    assert!(read(&cluster.client(60), "/f") == data);
}

#[test]
fn real_scrub_outlasts_a_failover_and_the_return_of_the_server() {
    let mut cluster = three_servers();
    let (_, [block, other, _]) = write_group(&cluster, "/f", 1);
    let head = block.head();
    block.corrupt();
    // Without a quorum, no server is marked as down before the command has started.
    cluster.pause(other.server);
    cluster.pause(block.server);
    let mut command = cluster.client_command("bbadm");
    command.args(["cluster", "scrub", "--wait", "--json"]).stdout(Stdio::piped());
    let mut running = command.spawn().expect("bbadm starts");
    let progress = running.stdout.as_mut().expect("a pipe");
    progress.read_exact(&mut [0]).expect("shows progress");
    cluster.resume(block.server);
    let is_down = |status: &Value| status["nodes"][other.server]["state"] == "down";
    cluster.wait("the server is down", 60, is_down);
    cluster.kill(other.server);
    cluster.spawn(other.server);
    let (code, result) = result_of(&running.wait_with_output().expect("bbadm ends"));
    assert_eq!(code, 0);
    assert!(result["checked_blocks"] == 3 && result["unrepaired_blocks"] == 0);
    assert_eq!(block.head(), head);
}

#[test]
fn real_scrub_reports_a_group_that_cannot_be_repaired() {
    let cluster = TestCluster::started(single(DEVICE_MIB));
    let (_, lost) = write_group(&cluster, "/lost", 1);
    let (data, repairable) = write_group(&cluster, "/repairable", 2);
    cluster.allow_errors(GROUPS_LOST);
    [&lost[0], &lost[2], &repairable[1]].into_iter().for_each(Block::corrupt);
    let (code, result) = scrub(&cluster);
    assert_eq!((code, &result["lost_groups"]), (4, &1.into()));
    assert!(result["corrupt_blocks"] == 3 && result["repaired_blocks"] == 1);
    cluster.wait("status shows the loss", 60, |status| status["state"] == "interrupted");
    assert!(read(&cluster.client(60), "/repairable") == data);
    assert_eq!(found(&cluster.status()), 3);
}

#[test]
fn real_background_scrub_repairs_a_block_that_is_never_read() {
    let cluster = TestCluster::started(single(DEVICE_MIB));
    let (_, [.., parity]) = write_group(&cluster, "/f", 1);
    let head = parity.head();
    parity.corrupt();
    set_policy(&cluster, Policy { scrub_interval_s: Some(2), ..Policy::default() });
    wait_for_contents(&parity, head);
    cluster.wait("a pass has ended", 60, |status| {
        found(status) == 1 && status["scrub"]["last_pass"]["checked_blocks"].as_u64() >= Some(3)
    });
}
