//! `bbadm cluster eject`, automatic ejection, and nodes that return or are replaced. Automatic
//! sync and purge run all the time.

use std::process::Command;

use bb_client::ClientOptions;
use bb_testkit::{ServerSpec, Thresholds, clock};

use crate::load::{self, Model, check_backing, pin_half, under_load};
use crate::low_thresholds::{check_evicted, pin};
use crate::membership::{
    self, bbadm, blocks, expect, expect_ejected_exit, leader, servers, set_eject_after, start,
    voters, wait_for_log, wait_until_healthy, warns,
};
use crate::support::cluster::GROUPS_LOST;
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, bytes, not_run, random, read, write};

/// The prefix of the files that the servers must sync and purge by themselves.
const UNPINNED: &str = "/unpinned";

/// Writes pinned files with blocks on every node, and some unpinned ones. Their automatic sync
/// begins when this returns, so that it coincides with the test's first failure.
fn fill(cluster: &TestCluster) -> Model {
    let (mut model, client) = (membership::fill(cluster), cluster.client(60));
    model.keys().for_each(|path| pin(&client, path));
    for file in 0..12 {
        let (path, data) = (format!("{UNPINNED}{file}"), bytes(100 + file, 200_000));
        write(&client, &path, &data).expect("writes");
        model.insert(path, data);
    }
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    model
}

/// Verifies all files, and that the unpinned ones have left the buffer.
fn check(cluster: &TestCluster, model: &Model) {
    check_evicted(cluster, model.iter().filter(|(path, _)| path.starts_with(UNPINNED)));
    load::check(cluster, model);
}

#[test]
fn real_dead_voter_is_ejected_rebuilt_and_fenced() {
    let mut cluster = start(servers(4), 0);
    let model = fill(&cluster);
    cluster.kill(1);
    expect(&cluster, "eject 9 --yes", 1, "no node 9");
    expect(&cluster, "eject two --yes", 1, "neither a node number nor HOST:PORT");
    expect(&cluster, "eject 2", 1, "confirm with --yes");
    assert_eq!(cluster.status()["nodes"][1]["state"], "down");
    let by_address = format!("eject {} --yes --wait", cluster.servers[1].address());
    expect(&cluster, &by_address, 0, "rebuild: finished");
    let status = cluster.status();
    assert_eq!(status["raft"]["spare_voters"], 1, "the wait includes the vote: {status:#}");
    assert_eq!(voters(&status), [1, 3, 4]);
    wait_until_healthy(&cluster);
    expect(&cluster, "eject 2 --wait --json", 0, "\"already_ejected\":true");

    // Its own map still lists it as an active voter.
    cluster.spawn(1);
    expect_ejected_exit(&mut cluster, 1);
    cluster.servers[1].spec.environment = vec![("IM_STOP_ON_EJECTED", "perhaps")];
    cluster.spawn(1);
    assert_eq!(cluster.servers[1].wait_for_exit(60).expect("exits").code(), Some(2));

    cluster.kill(2);
    check(&cluster, &model);
}

#[test]
fn real_running_leader_is_ejected_under_load() {
    let mut cluster = start(servers(4), 0);
    let victim = leader(&cluster);
    pin_half(&cluster, "");
    let mut model = fill(&cluster);
    model.extend(under_load(&mut cluster, &mut random(), |cluster, _, _| {
        expect(cluster, &format!("eject {} --yes --wait", victim + 1), 0, "rebuild: finished");
        expect_ejected_exit(cluster, victim);
    }));
    wait_until_healthy(&cluster);
    cluster.kill((victim + 1) % 4);
    check(&cluster, &model);
}

/// The frozen server holds its lock, and its sync intents wait for that. See invariant 10.
#[test]
fn real_ejected_server_that_stays_idle_releases_its_intents() {
    let mut all = servers(4);
    all[3].environment.push(("IM_STOP_ON_EJECTED", "YES"));
    let mut cluster = start(all, 0);
    let client = cluster.client(60);
    let files = (0..150).map(|file| (format!("/f{file}"), bytes(file, 30_000)));
    let model: Model =
        files.inspect(|(path, data)| write(&client, path, data).expect("writes")).collect();
    // Only the requested sync writes the pinned files, so that it is still running at the pause.
    model.keys().for_each(|path| pin(&client, path));
    cluster.set_thresholds(Thresholds::LOW).expect("sets the thresholds");
    let mut sync = cluster.bbctl_command(&["sync", "-r", "/"]).spawn().expect("bbctl starts");
    clock::wait("the sync begins", 60, || {
        let mut entries = std::fs::read_dir(cluster.bfs()).expect("a directory").flatten();
        Ok(entries.any(|entry| entry.metadata().is_ok_and(|file| file.is_file() && file.len() > 0)))
    })
    .expect("begins");
    cluster.allow_errors(&["ejected"]);
    cluster.pause(3);
    expect(&cluster, "eject 4 --yes", 0, "ejected node 4");
    cluster.resume(3);
    wait_for_log(&cluster, 3, "stays idle");
    assert!(sync.wait().expect("exits").success(), "the sync continues");
    check_backing(&cluster, &model);
    let later = Model::from([(UNPINNED.to_owned(), bytes(0, 30_000))]);
    write(&client, UNPINNED, &later[UNPINNED]).expect("writes");
    check(&cluster, &later);
    assert!(std::net::TcpStream::connect(cluster.servers[3].address()).is_err());
    cluster.stop(3);
}

#[test]
fn real_ejection_needs_force_to_lose_data_and_never_breaks_the_quorum() {
    let mut cluster = start(servers(4), 0);
    let model = fill(&cluster);
    let geometry = Some("4+0".parse().expect("a geometry"));
    let unprotected = cluster.client_with(ClientOptions { geometry, ..ClientOptions::default() });
    pin(&unprotected, "/unprotected");
    write(&unprotected, "/unprotected", &bytes(1, 8 << 20)).expect("writes");
    expect(&cluster, "eject 4 --yes", 1, "data would be lost");
    let node = &cluster.status()["nodes"][3];
    assert!(node["state"] == "active" && node["incarnation"] == 1, "{node:#}");

    cluster.stop(2);
    expect(&cluster, "eject 2 --yes --force", 1, "would lose their majority");
    cluster.start(2);
    wait_until_healthy(&cluster);
    assert!(read(&cluster.client(60), "/unprotected") == bytes(1, 8 << 20));

    cluster.allow_errors(GROUPS_LOST);
    expect(&cluster, "eject 4 --yes --force --wait", 3, "cannot be reconstructed");
    cluster.kill(1);
    check(&cluster, &model);
}

/// Some groups have blocks on both nodes. The second ejection is safe only after their rebuild.
#[test]
fn real_concurrent_ejections_lose_no_data() {
    let cluster = start(servers(5), 0);
    let model = fill(&cluster);
    let codes = std::thread::scope(|scope| {
        let cluster = &cluster;
        let threads = ["eject 4 --yes", "eject 5 --yes"]
            .map(|arguments| scope.spawn(move || bbadm(cluster, arguments).0));
        threads.map(|thread| thread.join().expect("runs"))
    });
    assert!(codes.contains(&Some(0)), "{codes:?}");
    wait_until_healthy(&cluster);
    check(&cluster, &model);
}

#[test]
fn real_leader_ejects_after_the_grace_period_only_with_a_spare_node() {
    let mut cluster = start(servers(4), 0);
    let model = fill(&cluster);
    set_eject_after(&cluster, 2);
    let first = leader(&cluster);
    cluster.stop(first);
    cluster.wait("the ejection", 60, |status| status["nodes"][first]["state"] == "left");
    expect(&cluster, &format!("eject {} --wait", first + 1), 0, "rebuild: finished");

    let leads = leader(&cluster);
    let second = (0..4).find(|index| ![first, leads].contains(index)).expect("a node");
    cluster.stop(second);
    wait_for_log(&cluster, leads, "too few nodes would remain");
    cluster.wait("the warning", 60, |status| warns(status, "ejection_deferred"));
    check(&cluster, &model);
    // It returns with its old state.
    cluster.start(second);
    wait_until_healthy(&cluster);
    cluster.kill(leads);
    check(&cluster, &model);
}

#[test]
fn real_replacement_at_the_same_address_is_not_counted_twice() {
    let mut cluster = start(servers(3), 0);
    let model = fill(&cluster);
    // The dirty bytes are constant only once the unpinned files have left.
    check(&cluster, &model);
    let dirty = cluster.status()["bytes"]["dirty"].clone();
    cluster.kill(2);
    cluster.format(2);
    assert!(cluster.servers[2].format_log().contains("bbadm cluster eject 3"));
    cluster.start(2);
    cluster.wait("the new node serves beside the old entry", 60, |status| {
        let (old, new) = (&status["nodes"][2], &status["nodes"][3]);
        let is_counted_once = old["reachable"] == false && status["bytes"]["dirty"] == dirty;
        old["state"] == "down" && new["primaries"].as_u64() > Some(0) && is_counted_once
    });
    cluster.wait("the warning", 60, |status| warns(status, "node_replaced"));
    let by_address = format!("eject {} --yes", cluster.servers[2].address());
    expect(&cluster, &by_address, 1, "node 3 (down) and node 4 (active)");
    expect(&cluster, "eject 3 --yes --wait", 0, "rebuild: finished");
    wait_until_healthy(&cluster);
    let status = cluster.status();
    assert_eq!(voters(&status), [1, 2, 4]);
    assert!(blocks(&status, 2) == 0 && blocks(&status, 3) > 0, "{status:#}");
    cluster.kill(1);
    check(&cluster, &model);
}

#[test]
fn real_cluster_with_too_few_nodes_recovers_when_it_grows_under_load() {
    let mut cluster = start(servers(5), 2);
    pin_half(&cluster, "");
    let mut model = fill(&cluster);
    // A node that has never started holds nothing.
    cluster.format(3);
    expect(&cluster, "eject 4 --yes --wait", 0, "rebuild: finished");
    cluster.stop(2);
    expect(&cluster, "eject 3 --yes --wait", 3, "too few nodes remain");
    model.extend(under_load(&mut cluster, &mut random(), |cluster, _, _| {
        cluster.format(4);
        cluster.start(4);
        cluster.wait("three voters", 60, |status| voters(status) == [1, 2, 5]);
        wait_until_healthy(cluster);
    }));
    wait_until_healthy(&cluster);
    cluster.kill(1);
    check(&cluster, &model);
}

#[test]
fn real_failed_network_device_ejects_a_node_only_on_request() {
    let network = match Namespaces::new(4) {
        Ok(network) => network,
        Err(why) => return not_run(&why),
    };
    let ip = |number: usize, arguments: &str| {
        let wrapper = network.wrapper(number);
        let mut command = Command::new(&wrapper[0]);
        command.args(&wrapper[1..]).arg("ip").args(arguments.split(' '));
        assert!(command.status().expect("ip starts").success(), "ip {arguments}");
    };
    let mut all: Vec<ServerSpec> = servers(4);
    for (number, server) in (1..).zip(&mut all) {
        (server.address, server.wrapper) = (Some(network.address(number)), network.wrapper(number));
        if number >= 3 {
            // No other namespace has a route to this rail.
            ip(number, "link add rail0 up type veth peer rail1");
            ip(number, "link set rail1 up");
            ip(number, &format!("addr add 10.78.0.{number}/24 dev rail0"));
            server.tables =
                format!("[[rail]]\naddress = '10.78.0.{number}:7400'\nprotocol = 'tcp'\n");
        }
    }
    all[3].environment.push(("IM_SERVER_EJECT_NODE_ON_NET_DEV_FAILURE", "1"));
    let mut cluster = start(all, 0);
    let model = fill(&cluster);
    ip(3, "link set rail1 down");
    wait_for_log(&cluster, 2, "a network device has failed");
    let lost = "10.78.0.3:7400 of node 3 (its interface is down)";
    cluster.wait("the warning", 60, |status| status["warnings"].to_string().contains(lost));
    cluster.wait("the cause", 60, |_| {
        let health = cluster.client_command("bbadm").arg("health").output().expect("starts");
        String::from_utf8_lossy(&health.stdout).contains(lost)
    });
    ip(4, "link set rail1 down");
    expect_ejected_exit(&mut cluster, 3);
    expect(&cluster, "eject 4 --wait", 0, "already ejected");
    assert!(!cluster.log(2).contains("asking the cluster to eject"));
    cluster.kill(1);
    check(&cluster, &model);
}
