//! Rails on a machine without RDMA: TCP rails on loopback, and `IM_CLIENT_NET_IF`.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Output};

use bb_testkit::{ServerSpec, free_addresses};

use crate::support::cluster::{server, single, spec};
use crate::support::{TestCluster, bytes, read, write};

fn rail(address: SocketAddr, protocol: &str, traffic: &str) -> String {
    format!("[[rail]]\naddress = '{address}'\nprotocol = '{protocol}'\ntraffic = '{traffic}'\n")
}

/// Counts the established connections that `address` has accepted.
fn connections(address: SocketAddr) -> usize {
    let ip = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let local = format!("{ip:08X}:{:04X}", address.port());
    let table = fs::read_to_string("/proc/net/tcp").expect("the socket table");
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[1] == local && row[3] == "01").count()
}

fn list_root(cluster: &TestCluster, interfaces: &str) -> (Output, String) {
    let mut bbctl = Command::new(crate::support::bbctl());
    bbctl.args(["--server", cluster.address(), "ls", "/"]).env("IM_CLIENT_NET_IF", interfaces);
    let output = bbctl.output().expect("bbctl starts");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output, errors)
}

#[test]
fn real_a_client_uses_all_client_rails_and_not_the_server_rail() {
    let addresses = free_addresses(4).expect("free ports");
    let rails: [SocketAddr; 3] = [1, 2, 3].map(|at| addresses[at].parse().expect("an address"));
    let traffic = ["clients", "all", "servers"];
    let tables: String =
        rails.iter().zip(traffic).map(|(at, traffic)| rail(*at, "tcp", traffic)).collect();
    let address = Some(addresses[0].clone());
    let server = ServerSpec { address, reactors: Some(2), tables, ..server(4, 256) };
    let mut cluster = TestCluster::started(spec(vec![server]));
    let client = cluster.client(30);
    write(&client, "/file", &bytes(1, 8 << 20)).expect("writes");
    assert!(read(&cluster.client(30), "/file") == bytes(1, 8 << 20));
    assert_eq!(rails.map(|at| connections(at) > 0), [true, true, false]);
    let shown = &cluster.status()["nodes"][0]["rails"][2];
    assert_eq!(shown["address"], rails[2].to_string());
    assert_eq!((&shown["protocol"], &shown["traffic"]), (&"tcp".into(), &"servers".into()));

    // A restart applies the removal of rails. A connected client adapts.
    cluster.stop(0);
    cluster.servers[0].spec.tables.clear();
    cluster.configure().expect("bb.conf");
    cluster.start(0);
    write(&client, "/after", &bytes(2, 1 << 20)).expect("writes");
    assert_eq!(cluster.status()["nodes"][0]["rails"], serde_json::json!([]));
}

#[test]
fn real_named_interfaces_are_checked_and_verbs_falls_back_with_one_warning() {
    let cluster = TestCluster::started(single(256));
    for quiet in ["", "lo-tcp"] {
        let (output, errors) = list_root(&cluster, quiet);
        assert!(output.status.success() && errors.is_empty(), "{quiet}: {errors}");
    }
    let (output, errors) = list_root(&cluster, "lo-verbs");
    assert!(output.status.success());
    assert_eq!(
        errors,
        "bbctl: warning: using TCP instead of verbs: the cluster offers no verbs rail\n"
    );
    let (output, errors) = list_root(&cluster, "lo-tcp,absent7-verbs");
    assert!(
        output.status.code() == Some(1) && errors.contains("\"absent7\" does not exist"),
        "{errors}"
    );
    let (output, errors) = list_root(&cluster, "ib0");
    assert!(output.status.code() == Some(2) && errors.contains("INTERFACE-verbs"), "{errors}");
}

#[test]
fn real_unusable_rail_fails_startup_and_is_named() {
    // The address is reserved for documentation, so no machine has it. Nothing is sent to it.
    let absent: SocketAddr = "192.0.2.77:7400".parse().expect("an address");
    for protocol in ["tcp", "verbs"] {
        let server = ServerSpec { tables: rail(absent, protocol, "all"), ..server(4, 256) };
        let mut cluster = TestCluster::formatted(spec(vec![server]));
        let (status, log) = cluster.try_start().expect_err("cannot listen");
        assert!(
            status.code() == Some(1) && log.contains("cannot listen on 192.0.2.77:7400"),
            "{log}"
        );
    }
}
