//! The faults of `faults.rs` that leave a server running but partly broken, and the cluster that
//! they need.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use bb_testkit::{ClusterSpec, Process, ServerSpec, Store, clock, tie_to_parent};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::destructive_faults::node;
use crate::load::Stop;
use crate::support::cluster::{server, spec};
use crate::support::namespaces::Namespaces;
use crate::support::{TestCluster, pause};

pub const SERVERS: usize = 6;
const RAIL_PORTS: [u16; 2] = [7401, 7402];
/// The system calls that reach a file system, in the syntax of strace.
const FILE_CALLS: &str = "%file,%fstat,%fstatfs,open_by_handle_at,/^p(read|write),/^f.*xattr,\
                          fsync,fdatasync,syncfs,ftruncate,fallocate,fcntl,flock,getdents64";

/// A partial fault of one server, or of its path to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Partial {
    /// No packet passes between the two.
    BrokenLink,
    /// The server cannot call the peer, but the peer's connections to it work.
    OneWay,
    /// Three in ten packets between the two are lost.
    Lossy,
    /// The link is broken for three seconds, and then works for two.
    Flapping,
    /// One of the server's two rails is dead, for servers and clients.
    Rail,
    /// Packets of more than 1,000 bytes between the two are lost, as with a wrong MTU.
    LargePackets,
    /// The server loses the whole network, but keeps the backing file system.
    Isolated,
    /// The server is stopped, and keeps its fencing lock.
    Frozen,
    /// The server's calls to the backing file system do not return.
    HungMount,
    /// The server's commit log is served only once in 200 ms.
    SlowLog,
}

impl Partial {
    pub const ALL: [Self; 10] = [
        Self::BrokenLink,
        Self::OneWay,
        Self::Lossy,
        Self::Flapping,
        Self::Rail,
        Self::LargePackets,
        Self::Isolated,
        Self::Frozen,
        Self::HungMount,
        Self::SlowLog,
    ];

    /// Whether the server may still write to the backing file system, so that files must wait.
    pub const fn may_block_files(self) -> bool {
        matches!(self, Self::Frozen | Self::HungMount)
    }
}

/// A bindfs mount through which one server reaches its log. Pausing bindfs delays only that log.
pub struct LogMount {
    process: Process,
    directory: TempDir,
}

impl LogMount {
    pub fn new(source: &Path) -> Self {
        let directory = TempDir::with_prefix("bb-log-").expect("a directory");
        let mut bindfs = Command::new("bindfs");
        tie_to_parent(bindfs.arg("-f").args([source, directory.path()]));
        let mount =
            Self { process: Process::spawn(&mut bindfs, "bindfs").expect("starts"), directory };
        clock::wait("bindfs", 60, || Ok(mount.directory.path().join("bfs").exists()))
            .expect("mounts");
        mount
    }

    /// The log of server `number`, as seen through this mount.
    pub fn store(&self, number: usize) -> Store {
        let path = self.directory.path().join(format!("server{number}/log"));
        Store::Keys(format!("path = '{}'\nsize = '128MiB'", path.display()))
    }

    pub fn slow_down(&self, lasts: &dyn Fn() -> bool) {
        while lasts() {
            suspend(self.process.pid(), || pause(200));
            pause(2);
        }
    }
}

impl Drop for LogMount {
    fn drop(&mut self) {
        let _ = unmount(self.directory.path(), UnmountFlags::DETACH);
    }
}

/// Starts the servers with two rails each. With `slow_logs`, each has a [`LogMount`], which must be
/// dropped after the cluster.
pub fn start_cluster(net: &Namespaces, slow_logs: bool) -> (Vec<LogMount>, TestCluster) {
    let servers = (1..=SERVERS).map(|number| {
        let host = Namespaces::host(number);
        let rail = |port| format!("[[rail]]\naddress = '{host}:{port}'\nprotocol = 'tcp'\n");
        ServerSpec {
            address: Some(net.address(number)),
            wrapper: net.wrapper(number),
            tables: RAIL_PORTS.map(rail).concat(),
            ..server(2, 128).with_shards([2, 1][number % 2])
        }
    });
    let mut cluster = TestCluster::unformatted(ClusterSpec {
        // With fewer partitions, some pairs of servers would share none.
        partitions: Some(64),
        status_timeout_seconds: 1,
        poll_interval_ms: 500,
        client_environment: vec![("IM_CLIENT_COMMAND_TIMEOUT", "420")],
        ..spec(servers.collect())
    });
    let count = if slow_logs { SERVERS } else { 0 };
    let logs: Vec<LogMount> = (0..count).map(|_| LogMount::new(cluster.directory())).collect();
    for (server, mount) in cluster.servers.iter_mut().zip(&logs) {
        server.spec.log = mount.store(server.number());
    }
    cluster.configure().expect("bb.conf");
    for index in 0..SERVERS {
        cluster.format(index);
        cluster.start(index);
    }
    cluster.wait_until_balanced(180).expect("the cluster forms");
    (logs, cluster)
}

/// The place of a fault.
pub struct Target<'a> {
    pub net: &'a Namespaces,
    /// The server's number, from 1.
    pub server: usize,
    pub peer: usize,
    /// Which of the server's rails: 0 or 1.
    pub rail: usize,
    pub pid: u32,
    pub log: Option<&'a LogMount>,
}

impl Target<'_> {
    /// Keeps `fault` in place while `observe` runs.
    pub fn during<T>(&self, fault: Partial, observe: impl FnOnce() -> T) -> T {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _guard = Stop(&over);
            scope.spawn(|| self.maintain(fault, &|| !over.load(Ordering::Relaxed)));
            observe()
        })
    }

    /// Whether `status` names the fault and its place.
    pub fn is_named(&self, fault: Partial, status: &Value) -> bool {
        // A wiped server has a new node id.
        let [server, peer] = [self.server, self.peer].map(|at| node(status, &self.net.address(at)));
        let list = |key: &str| status[key].as_array().into_iter().flatten();
        let has = |text: &Value, part: &str| text.as_str().is_some_and(|text| text.contains(part));
        let is_impaired = |node: &Value, cause: &str| {
            list("impairments").any(|one| one["node"] == node["node"] && one["cause"] == cause)
        };
        match fault {
            // The detail is not checked: random loss hits large probes most, like a wrong MTU.
            Partial::BrokenLink
            | Partial::OneWay
            | Partial::Lossy
            | Partial::Flapping
            | Partial::LargePackets => is_impaired(server, "link") || is_impaired(peer, "link"),
            Partial::Rail => {
                let rail = format!("{}:{}", Namespaces::host(self.server), RAIL_PORTS[self.rail]);
                list("warnings")
                    .any(|one| one["kind"] == "rail_down" && has(&one["message"], &rail))
            }
            Partial::Isolated | Partial::Frozen => {
                list("problems").any(|one| has(one, &format!("node {} is down", server["node"])))
            }
            Partial::HungMount => is_impaired(server, "backing_fs"),
            Partial::SlowLog => is_impaired(server, "slow_log"),
        }
    }

    fn maintain(&self, fault: Partial, lasts: &dyn Fn() -> bool) {
        let wait = || {
            while lasts() {
                pause(50);
            }
        };
        let from = |number| format!("ip saddr {}", Namespaces::host(number));
        let both_ways = |which: &str| {
            [(self.server, self.peer), (self.peer, self.server)]
                .map(|(at, other)| (at, format!("{} {which}", from(other))))
        };
        let lose = |rules: &[(usize, String)], until: &dyn Fn()| {
            rules
                .iter()
                .for_each(|(at, packets)| self.net.drop_incoming(*at, Some(packets.as_str())));
            until();
            rules.iter().for_each(|(at, _)| self.net.drop_incoming(*at, None));
        };
        match fault {
            Partial::BrokenLink => lose(&both_ways(""), &wait),
            Partial::OneWay => {
                lose(&[(self.peer, format!("{} tcp dport 7400-7402", from(self.server)))], &wait);
            }
            Partial::Lossy => lose(&both_ways("numgen random mod 10 < 3"), &wait),
            Partial::LargePackets => lose(&both_ways("meta length > 1000"), &wait),
            Partial::Rail => {
                lose(&[(self.server, format!("tcp dport {}", RAIL_PORTS[self.rail]))], &wait);
            }
            Partial::Flapping => {
                while lasts() {
                    lose(&both_ways(""), &|| pause(3_000));
                    pause(2_000);
                }
            }
            Partial::Isolated => {
                self.net.link(self.server, false);
                wait();
                self.net.link(self.server, true);
            }
            Partial::Frozen => suspend(self.pid, wait),
            Partial::HungMount => hang_mount(self.pid, lasts),
            Partial::SlowLog => self.log.expect("a log mount").slow_down(lasts),
        }
    }
}

fn suspend(pid: u32, until: impl FnOnce()) {
    let pid = Pid::from_raw(pid.cast_signed()).expect("a process id");
    kill_process(pid, Signal::STOP).expect("pauses");
    until();
    kill_process(pid, Signal::CONT).expect("resumes");
}

/// Holds each thread that calls the backing file system at its next such call. A thread that was
/// stopped anywhere else could hold a lock that the reactors need.
pub fn hang_mount(pid: u32, lasts: &dyn Fn() -> bool) {
    hang_threads(pid, b"bfs-", lasts);
}

/// Like [`hang_mount`], for the threads whose name begins with `prefix`.
pub fn hang_threads(pid: u32, prefix: &[u8], lasts: &dyn Fn() -> bool) {
    let (mut held, mut tracers) = (BTreeSet::new(), Vec::new());
    while lasts() {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the server runs").flatten();
        let new: Vec<String> = tasks
            .filter(|task| fs::read(task.path().join("comm")).is_ok_and(|n| n.starts_with(prefix)))
            .map(|task| task.file_name().to_string_lossy().into_owned())
            .filter(|thread| held.insert(thread.clone()))
            .collect();
        if !new.is_empty() {
            let mut strace = Command::new("strace");
            strace.args(["-qq", "-o", "/dev/null", "-p"]).arg(new.join(","));
            strace.arg(format!("--inject={FILE_CALLS}:delay_enter=3600s")).stdin(Stdio::null());
            tracers.push(Process::spawn(tie_to_parent(&mut strace), "strace").expect("starts"));
        }
        pause(20);
    }
    let status = tracers.first_mut().expect("the server has such threads").exit_status();
    assert!(status.expect("a status").is_none_or(|status| status.success()), "strace has failed");
}
