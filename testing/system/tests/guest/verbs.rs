//! The real server and its clients over verbs.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_proto::{Kind, ServiceClass};
use bb_runtime::BufPool;
use bb_testkit::{Kernel, ServerSpec};
use bb_transport::auth::NoAuth;
use bb_transport::verbs::Verbs;
use bb_transport::{CallError, Caller, ClientConfig, Identity, Outgoing, Role, SystemNetwork};

use crate::support::cluster::server;
use crate::support::munged::Munged;
use crate::support::programs::{Programs, preload_library};
use crate::support::{TestCluster, bbd, bytes, read, write};
use crate::userspace_node::{Controllers, guest_spec, on_stores, wait_until};

const FILE_BYTES: usize = 4 << 20;

fn rail(network: u8, port: u16, traffic: &str) -> String {
    let address = format!("10.7{network}.0.1:{port}");
    format!(
        "[[rail]]\naddress = '{address}'\nprotocol = 'verbs'\ntraffic = '{traffic}'\ntrusted = true\n"
    )
}

/// A server on files with one verbs rail.
fn on_files() -> ServerSpec {
    ServerSpec { tables: rail(1, 7400, "all"), ..server(4, 256) }
}

fn iproute2(program: &str, arguments: &str) {
    let status = Command::new(program).args(arguments.split(' ')).status();
    assert!(status.expect("iproute2").success(), "{program} {arguments}");
}

/// TCP uses loopback in these tests, and Soft-RoCE does not.
fn tcp_bytes() -> usize {
    let text = fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes").expect("a counter");
    text.trim().parse().expect("a number")
}

/// Counts the payload that passed between an adapter and a device without a copy, by matching
/// buffer addresses in the server's trace. Returns the bytes from adapter to device, and from
/// device to adapter.
fn bytes_in_shared_buffers(log: &str) -> [u64; 2] {
    // For each buffer address: whether the adapter filled it last, and with how many bytes.
    let mut filled: BTreeMap<u64, (bool, u64)> = BTreeMap::new();
    let mut shared = [0, 0];
    for line in log.lines().filter(|line| line.contains("::dma:")) {
        let field = |name: &str| -> u64 {
            let value = line.split(' ').find_map(|word| word.strip_prefix(name)?.parse().ok());
            value.unwrap_or_else(|| panic!("no {name} in {line}"))
        };
        let (is_adapter, address, bytes) =
            (line.contains("bb_transport::dma"), field("address="), field("bytes="));
        if line.contains("op=\"read\"") {
            filled.retain(|start, (_, len)| start + *len <= address || *start >= address + bytes);
            filled.insert(address, (is_adapter, bytes));
        } else if let Some((&start, &(by_adapter, len))) = filled.range(..=address).next_back()
            && by_adapter != is_adapter
            && address + bytes <= start + len
        {
            shared[usize::from(is_adapter)] += bytes;
        }
    }
    shared
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_adapter_and_device_use_the_same_buffers() {
    transfer_through_shared_buffers(Kernel::from_environment());
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn vfio_and_verbs_work_without_io_uring() {
    transfer_through_shared_buffers(Kernel::Rhel8);
}

fn transfer_through_shared_buffers(kernel: Kernel) {
    let controllers = Controllers::new(2);
    let mut spec = on_stores([&controllers.through_vfio()[..]]);
    spec.kernel = kernel;
    spec.servers[0].tables = rail(1, 7400, "all");
    let mut node = TestCluster::formatted(spec);
    let trace = ("BB_LOG", "info,bb_transport::dma=trace,bb_nvme::dma=trace");
    node.servers[0].spec.environment.push(trace);
    node.start(0);
    let before = tcp_bytes();
    write(&node.client(120), "/file", &bytes(1, FILE_BYTES)).expect("writes");
    assert!(read(&node.client(120), "/file") == bytes(1, FILE_BYTES));
    assert!(tcp_bytes() - before < FILE_BYTES / 50, "TCP carried no payload");
    let [written, read] = bytes_in_shared_buffers(&node.log(0));
    assert!(written >= FILE_BYTES as u64 * 3 / 2, "data and parity: {written}");
    assert!(read >= FILE_BYTES as u64, "{read}");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_parent_and_children_keep_transferring_after_fork() {
    let node = TestCluster::started(guest_spec(vec![on_files()]));
    let programs = Programs::new(&node, 120);
    for (name, is_fork_safe) in [("plain", false), ("fork-safe", true)] {
        let mut command = programs.command("fork_transfers");
        command.arg(programs.create_directory(name).0).env("IM_CLIENT_NET_IF", "ib0-verbs");
        // On a busy host, the emulated guest takes seconds to register a pool.
        command.env("BB_CONNECT_TIMEOUT", "60");
        command.envs(is_fork_safe.then_some(("RDMAV_FORK_SAFE", "1")));
        let before = tcp_bytes();
        let output = command.output().expect("starts");
        // A slow guest draws warnings.
        let errors = String::from_utf8_lossy(&output.stderr).to_lowercase();
        let only_warned = errors.lines().all(|line| line.contains("warn"));
        assert!(output.status.success() && only_warned, "{name}: {output:?}");
        assert!(tcp_bytes() - before < 200_000, "{name}: every process used verbs");
    }
}

/// The memory that adapters have pinned for this process.
fn pinned_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("a status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmPin:")).expect("a line");
    line.split_whitespace().next().expect("a size").parse::<u64>().expect("a number") >> 10
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_grown_buffers_carry_data_and_are_unpinned() {
    const EXTENSION_MIB: u64 = 32;
    let node = TestCluster::started(guest_spec(vec![on_files()]));
    let (executor, ring) = bb_client::executor().expect("an executor");
    let rt = executor.rt();
    let pool = BufPool::new(32 << 20, false).expect("memory");
    let identity = Identity {
        role: Role::Client,
        host: "test".into(),
        cluster: Vec::new(),
        incarnation: 0,
        auth: bb_client::Authentication::default().method(),
    };
    let mut config = ClientConfig::new(identity, pool.clone());
    config.connect_limit = Duration::from_secs(60);
    let caller = bb_transport::Client::new(&rt, SystemNetwork::new(&rt, &ring, &pool), config);
    executor.block_on(async {
        let servers = vec![node.address().into()];
        let options = ClientOptions { read_cache_bytes: 0, ..ClientOptions::default() };
        let connect =
            bb_client::Client::connect(rt, pool.clone(), Rc::new(caller), servers, options);
        let client = connect.await.expect("connects");
        let file = client.open(b"/file", libc::O_RDWR | libc::O_CREAT, 0o644).await.expect("opens");
        let write_and_read = async |seed| {
            let data = bytes(seed, FILE_BYTES);
            file.pwrite(&data, 0).await.expect("writes");
            file.fsync().await.expect("fsyncs");
            let mut found = vec![0; FILE_BYTES];
            file.pread(&mut found, 0).await.expect("reads");
            assert!(found == data);
        };
        write_and_read(0).await;
        let _first_region: Vec<_> = std::iter::from_fn(|| pool.try_alloc(1 << 20)).collect();
        let tcp_before = tcp_bytes();
        // The second extension may get the address of the first.
        for seed in 1..3 {
            let pinned_before = pinned_mib();
            pool.grow(32 << 20).expect("grows");
            assert_eq!(pinned_mib(), pinned_before + EXTENSION_MIB);
            write_and_read(seed).await;
            let pinned_in_use = pinned_mib();
            while !pool.shrink() {
                executor.rt().sleep(Duration::from_millis(100)).await;
            }
            assert_eq!(pinned_mib(), pinned_in_use - EXTENSION_MIB);
        }
        assert!(tcp_bytes() - tcp_before < FILE_BYTES / 10, "TCP carried no payload");
    });
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_ring_reads_arrive_in_registered_buffers() {
    let node = TestCluster::started(guest_spec(vec![on_files()]));
    let contents = bytes(1, FILE_BYTES);
    // Without parity, no slow read is hedged into the pool.
    let options = ClientOptions {
        geometry: "1+0".parse().ok(),
        read_ahead_bytes: 0,
        ..ClientOptions::default()
    };
    let client = Client::connect(&[node.address()], options, 32 << 20).unwrap();
    write(&client, "/file", &contents).unwrap();
    let file = client.open(b"/file", libc::O_RDONLY, 0).unwrap();
    let tcp_before = tcp_bytes();
    let copied_before = client.copied_bytes();
    let ring = client.ring(1);
    let buffer = ring.register(vec![0; FILE_BYTES].into());
    ring.read(&file, buffer, 0..FILE_BYTES, 0, 0).unwrap();
    assert_eq!(ring.wait(1, 1, |done| assert_eq!(done.result.unwrap(), FILE_BYTES)), 1);
    assert!(ring.with_buffer(buffer, |found| found == contents).unwrap());
    assert_eq!(client.copied_bytes(), copied_before);
    drop(ring);
    assert!(read(&client, "/file") == contents);
    assert_eq!(client.copied_bytes(), copied_before + FILE_BYTES as u64);
    assert!(tcp_bytes() - tcp_before < FILE_BYTES / 50, "TCP carried no payload");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn trusted_rail_carries_data_although_encryption_is_required() {
    let munged = Munged::start("trusted").expect("munged");
    let (auth, rail) = (munged.section("cluster.key"), rail(1, 7400, "all"));
    let tables = format!("{auth}encryption = 'required'\n{rail}");
    let mut spec = guest_spec(vec![ServerSpec { tables, ..on_files() }]);
    spec.client_environment.push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
    let node = TestCluster::started(spec);
    let (source, copy) = (node.path("source"), node.path("copy"));
    fs::write(&source, bytes(1, FILE_BYTES)).expect("writes");
    let cp = |encryption: &str, names: [&str; 2]| {
        let mut command = node.bbctl_command(&["cp", names[0], names[1]]);
        command.env("BB_ENCRYPTION", encryption).env("BB_CONNECT_TIMEOUT", "60");
        command.status().expect("bbctl starts").success()
    };
    let ([from, to], before) =
        ([&source, &copy].map(|it| it.to_str().expect("UTF-8")), tcp_bytes());
    assert!(cp("required", [from, "bb:/file"]) && cp("required", ["bb:/file", to]));
    assert!(fs::read(&copy).expect("reads") == bytes(1, FILE_BYTES));
    assert!(tcp_bytes() - before < FILE_BYTES / 50, "TCP carried no payload");
    assert!(!cp("off", ["bb:/file", to]));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_munge_authenticates_verbs_connections_on_a_second_reactor() {
    let munged = Munged::start("verbs").expect("munged");
    let tables = munged.section("cluster.key") + &rail(1, 7400, "all");
    let server = ServerSpec { reactors: Some(2), tables, ..on_files() };
    let mut node = TestCluster::started(guest_spec(vec![server]));
    let connect = || {
        let options = ClientOptions { auth: munged.authentication(), ..ClientOptions::default() };
        Client::connect(&[node.address()], options, 32 << 20).expect("connects")
    };
    let before = tcp_bytes();
    write(&connect(), "/file", &bytes(1, FILE_BYTES)).expect("writes");
    assert!(read(&connect(), "/file") == bytes(1, FILE_BYTES));
    assert!(tcp_bytes() - before < FILE_BYTES / 50, "TCP carried no payload");

    let (executor, ring) = bb_client::executor().expect("a ring");
    let (rt, pool) = (executor.rt(), BufPool::new(2 << 20, false).expect("memory"));
    let (host, auth) = ("unproven".into(), NoAuth::shared());
    let identity = Identity { role: Role::Client, host, cluster: Vec::new(), incarnation: 0, auth };
    let verbs = Rc::new(Verbs::new(&rt, &ring, &pool));
    let unproven = bb_transport::Client::new(&rt, verbs, ClientConfig::new(identity, pool));
    let ping = Outgoing::new(Kind::Ping, ServiceClass::Client, Duration::from_secs(60), Vec::new());
    let result = executor.block_on(unproven.call(&"10.71.0.1:7400".into(), ping));
    assert!(
        matches!(&result, Err(CallError::Rejected(why)) if why.contains("munge")),
        "{result:?}"
    );

    node.stop(0);
    let log = node.log(0);
    let second = log.lines().find(|line| line.contains("reactor=1 ")).expect("its last line");
    assert!(!second.contains("requests=0"), "{second}");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn rail_failure_costs_no_lease_and_no_data() {
    let rails = |port| rail(1, port, "all") + &rail(2, port, "all");
    let servers =
        [7400, 7401, 7402].map(|port| ServerSpec { tables: rails(port), ..server(1, 256) });
    let cluster = TestCluster::started(guest_spec(servers.to_vec()));
    let incarnations = || {
        wait_until("a healthy cluster", || cluster.status()["state"] == "full");
        let status = cluster.status();
        [0, 1, 2].map(|node| status["nodes"][node]["incarnation"].as_u64().expect("a number"))
    };
    let (before, client) = (incarnations(), cluster.client(120));
    write(&client, "/0", &bytes(0, FILE_BYTES)).expect("writes");
    iproute2("ip", "link set ib0 down");
    for file in 1..6 {
        write(&client, &format!("/{file}"), &bytes(file, FILE_BYTES)).expect("writes");
    }
    // This client has never seen the rail up.
    let reader = cluster.client(120);
    for file in 0..6 {
        assert!(read(&reader, &format!("/{file}")) == bytes(file, FILE_BYTES), "{file}");
    }
    // Servers use every rail only for bulk requests, which a sync makes them send.
    cluster.bbctl_ok(&["sync", "-r", "/"]);
    wait_until("a warning", || (0..3).any(|index| cluster.log(index).contains("rail is down")));
    assert_eq!(incarnations(), before, "no server lost its lease");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_server_starts_without_its_adapter_and_clients_move_there_when_it_appears() {
    iproute2("rdma", "link delete rxe0");
    let node = TestCluster::started(guest_spec(vec![on_files()]));
    let client = node.client(120);
    let tcp_bytes_of_a_write = || {
        let before = tcp_bytes();
        write(&client, "/file", &bytes(1, 1 << 20)).expect("writes");
        tcp_bytes() - before
    };
    assert!(tcp_bytes_of_a_write() > 1 << 20);
    iproute2("rdma", "link add rxe0 type rxe netdev ib0");
    wait_until("the client uses verbs", || tcp_bytes_of_a_write() < 20_000);
    assert!(node.log(0).contains("listening on a verbs rail that was down"));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn a_client_that_may_not_lock_its_pool_warns_and_uses_tcp() {
    let node = TestCluster::started(guest_spec(vec![on_files()]));
    fs::write(node.path("source"), bytes(1, 8 * FILE_BYTES)).expect("a file");
    let mut bbctl = Command::new("setpriv");
    bbctl.args(["--bounding-set=-ipc_lock", "prlimit", "--memlock=8388608"]);
    bbctl.args([crate::support::bbctl(), "--server", node.address(), "cp"]);
    let output = bbctl.arg(node.path("source")).arg("bb:/file").output().expect("starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.matches("ulimit -l").count() == 1, "{output:?}");
    assert!(read(&node.client(120), "/file") == bytes(1, 8 * FILE_BYTES));
}

/// Copies a file through an instance on ib0, and returns the warnings. `bbctl` lacks its arguments.
fn copy_through_instance(mut bbctl: Command) -> String {
    assert!(bbd().exists() && preload_library().exists());
    let home = tempfile::tempdir().expect("a directory");
    fs::write(home.path().join("source"), bytes(1, FILE_BYTES)).expect("writes");
    let script = r#"set -e
        grep -rq 'traffic_class = "106"' "$BB_INSTANCE_HOME"
        cp source /bb/file
        cmp source /bb/file"#;
    bbctl.args(
        "adhoc run --scratch --net-if ib0-verbs --memory 320MiB --mount-point /bb".split(' '),
    );
    bbctl.args(["--preload", "--no-mount", "--"]);
    bbctl.args(["sh", "-c", script]).current_dir(home.path());
    bbctl.env("BB_INSTANCE_HOME", home.path().join("instances"));
    bbctl.env("BB_CONNECT_TIMEOUT", "60").env("BB_TRAFFIC_CLASS", "106");
    // The smallest pool, because the emulated guest registers memory slowly.
    bbctl.env("BB_RANKS_PER_NODE", "128");
    let output = bbctl.output().expect("starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_adhoc_instance_moves_its_data_over_verbs() {
    let before = tcp_bytes();
    let warnings = copy_through_instance(Command::new(crate::support::bbctl()));
    assert!(tcp_bytes() - before < FILE_BYTES / 2, "TCP carried payload: {warnings}");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn adhoc_instance_that_may_not_lock_its_pool_warns_and_uses_tcp() {
    let mut bbctl = Command::new("setpriv");
    bbctl.args(["--bounding-set=-ipc_lock", "prlimit", "--memlock=8388608"]);
    bbctl.arg(crate::support::bbctl());
    let warnings = copy_through_instance(bbctl);
    assert!(warnings.contains("rail is missing") && warnings.contains("ulimit -l"), "{warnings}");
}
