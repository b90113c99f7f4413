//! Limits on connections, idle connections, and file data on the main address.

use std::time::Duration;

use bb_client::{Client, ClientOptions, Lock, LockOwner};
use bb_testkit::{ServerSpec, free_addresses};
use serde_json::Value;

use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, read, write};

fn started(tables: &str) -> TestCluster {
    let tables = tables.to_owned();
    TestCluster::started(spec(vec![ServerSpec { reactors: Some(2), tables, ..server(4, 64) }]))
}

fn figure(status: &Value, name: &str) -> Option<u64> {
    status["nodes"][0]["connections"][name].as_u64()
}

fn warns(status: &Value, kind: &str) -> bool {
    status["warnings"].as_array().expect("a list").iter().any(|warning| warning["kind"] == kind)
}

#[test]
fn real_session_open_and_lock_survive_an_idle_close() {
    let cluster = started("[network]\nidle_timeout = '200ms'\n");
    let (executor, ring) = bb_client::executor().expect("an executor");
    let servers = cluster.addresses();
    let open = async || {
        let options = ClientOptions::default();
        let connect = Client::connect_tcp(&executor, &ring, &servers, options, 32 << 20);
        let client = Box::pin(connect).await.expect("connects");
        client.open(b"/file", libc::O_RDWR | libc::O_CREAT, 0o644).await.expect("opens")
    };
    executor.block_on(Box::pin(async {
        let file = open().await;
        let lock = Lock { owner: LockOwner::Fcntl(1), range: 0..10, exclusive: true, pid: 7 };
        file.lock(&lock, Some(Duration::from_secs(60))).await.expect("locks");
        // This blocks the client, which thus ignores the close notice as an older one does.
        cluster.wait("the idle close", 30, |status| figure(status, "tcp") == Some(0));
        let conflict = open().await.test_lock(&lock).await.expect("tests");
        assert_eq!(conflict.map(|conflict| conflict.range), Some(0..10));
        file.pwrite(&bytes(1, 1 << 20), 0).await.expect("writes");
        file.close().await.expect("closes");
    }));
    assert!(read(&cluster.client(60), "/file") == bytes(1, 1 << 20));
    assert!(figure(&cluster.status(), "idle_closed") >= Some(2));
}

#[test]
fn real_clients_take_turns_at_the_limit_and_status_warns() {
    let cluster = started("[network]\ntcp_connections = 2\n");
    let clients = [cluster.client(60), cluster.client(60)];
    write(&clients[0], "/file", &bytes(1, 1 << 20)).expect("writes");
    assert!(read(&clients[1], "/file") == bytes(1, 1 << 20));
    let status = cluster.status();
    assert!(figure(&status, "tcp") <= Some(3) && figure(&status, "evicted") >= Some(2), "{status}");
    assert!(warns(&status, "connection_limit") && !warns(&status, "rail_fallback"), "{status}");
}

#[test]
fn real_file_data_on_the_main_address_is_reported_or_forbidden() {
    for is_allowed in [true, false] {
        let rail = free_addresses(1).expect("a free port").remove(0);
        let cluster = started(&format!(
            "[[rail]]\naddress = '{rail}'\nprotocol = 'tcp'\n[network]\nfallback = {is_allowed}\n"
        ));
        // This interface reaches both addresses, so the client uses them in turn.
        let interfaces = bb_client::InterfaceName::parse_list("lo-tcp").expect("valid");
        let client = cluster.client_with(ClientOptions { interfaces, ..ClientOptions::default() });
        write(&client, "/file", &bytes(1, 8 << 20)).expect("writes");
        assert!(read(&client, "/file") == bytes(1, 8 << 20));
        let status = cluster.status();
        assert_eq!(figure(&status, "fallback_bytes") > Some(0), is_allowed, "{status}");
        assert_eq!(warns(&status, "rail_fallback"), is_allowed, "{status}");
    }
}
