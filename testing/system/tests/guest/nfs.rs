//! NFS as the backing file system, with the kernel's server and client. Each node mounts from a
//! network namespace of its own, so the nodes share no cache, lock or delegation.

use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Process, clock, tie_to_parent};
use rustix::mount::{MountFlags, mount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use serde_json::{Value, json};

use crate::scenario::mounts::{FileSystem, Mounted, Mounts, execute, unshare};
use crate::scenario::{self, Length, cluster_on};
use crate::support::TestCluster;

/// Burstbay's servers mount with the default caches.
const VERSION_4: &str = "vers=4.2";
/// Version 3 has locks between nodes only with `rpc.statd` on each node.
const VERSION_3: &str = "vers=3,proto=tcp,mountproto=tcp,nolock";
/// The test inspects files through the login node's mount, which must not show old states.
const UNCACHED: &str = ",actimeo=0,lookupcache=none";

/// A node's network namespace, and its link to the guest's own namespace. The server runs in the
/// latter, because in any other it would need `nfsdcld` to end its grace period early.
struct Node {
    number: usize,
    namespace: File,
}

impl Node {
    fn new(number: usize) -> Self {
        let outside = std::process::id();
        let create = || {
            unshare(UnshareFlags::NEWNET);
            let link = format!("link add eth0 type veth peer name nfs{number} netns {outside}");
            ip(&[&link, &format!("address add 10.78.{number}.2/24 dev eth0"), "link set eth0 up"]);
            File::open("/proc/thread-self/ns/net").expect("opens the namespace")
        };
        let node = Self { number, namespace: in_thread(create) };
        let address = format!("address add {}/24 dev nfs{number}", node.server());
        ip(&[&address, &format!("link set nfs{number} up")]);
        node
    }

    /// The server's address on this node's link.
    fn server(&self) -> String {
        format!("10.78.{}.1", self.number)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The kernel would remove the link only some time after the namespace's last use.
        let _ =
            Command::new("ip").args(["link", "delete", &format!("nfs{}", self.number)]).status();
    }
}

/// Runs several commands in one `ip` process. Starting a process is slow in the guest.
fn ip(commands: &[&str]) {
    let script = "printf '%s\\n' \"$@\" | ip -batch -";
    execute(Command::new("sh").args(["-c", script, "sh"]).args(commands));
}

/// Runs `work` in a thread of its own, which may change its namespaces.
fn in_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).expect("the thread succeeds")
}

/// An NFS server that exports the guest's disk. The fields are dropped in this order.
struct Nfs {
    options: &'static str,
    daemons: Vec<Process>,
    _control: Mounted,
    disk: Mounted,
    _state: Mounted,
    nodes: Vec<Node>,
}

impl Nfs {
    /// Exports with `squash`, and mounts with `options` for a login node and `servers` servers.
    fn mounts(servers: usize, squash: &str, options: &'static str) -> Mounts {
        Mounts::new(servers, |directory| Self::new(directory, servers + 1, squash, options))
    }

    fn new(directory: &Path, nodes: usize, squash: &str, options: &'static str) -> Self {
        let is_version_3 = options == VERSION_3;
        let client = if is_version_3 { "nfsv3" } else { "nfsv4" };
        execute(Command::new("modprobe").args(["-a", "ext4", "veth", "nfsd", client]));
        let disk = std::env::var("BB_GUEST_DISK").expect("runs in the guest");
        execute(Command::new("mkfs.ext4").args(["-q", "-b", "4096", &disk, "512M"]));
        let mut nfs = Self {
            options,
            daemons: Vec::new(),
            _control: Mounted::new(&["-t", "nfsd", "nfsd"], "/proc/fs/nfsd".into()),
            disk: Mounted::new(&["-o", "noinit_itable", &disk], directory.join("export")),
            _state: Mounted::new(&["-t", "tmpfs", "tmpfs"], "/var/lib/nfs".into()),
            nodes: (0..nodes).map(Node::new).collect(),
        };
        fs::create_dir("/var/lib/nfs/v4recovery").expect("creates a state directory");
        fs::write("/var/lib/nfs/etab", "").expect("creates the export table");
        let export = format!("10.78.0.0/16:{}", nfs.disk.0.display());
        let flags = format!("rw,fsid=0,no_subtree_check,{squash}");
        execute(tool("usr/sbin/exportfs").args(["-i", "-o", &flags, &export]));
        if is_version_3 {
            nfs.start_rpcbind();
        }
        let versions: &[&str] = if is_version_3 { &[] } else { &["--no-nfs-version=3"] };
        nfs.spawn(
            tool("usr/sbin/rpc.mountd").args(["--foreground", "--no-nfs-version=2"]).args(versions),
        );
        if is_version_3 {
            wait_for_service("100005");
        }
        execute(tool("usr/sbin/rpc.nfsd").args(versions).args(["--grace-time=10", "4"]));
        // A new server has no clients that could reclaim locks. A kernel that refuses this ends the
        // grace period by itself.
        let _ = fs::write("/proc/fs/nfsd/v4_end_grace", "Y");
        nfs
    }

    fn start_rpcbind(&mut self) {
        // rpcbind changes to this user. The guest's changes to `/etc` stay in its memory.
        let users = fs::read_to_string("/etc/passwd").expect("reads the users");
        if !users.contains("\n_rpc:") {
            let users = users + "_rpc:x:64999:64999::/:/bin/false\n";
            fs::write("/etc/passwd", users).expect("adds a user");
        }
        fs::create_dir_all("/run/rpcbind").expect("creates a state directory");
        self.spawn(tool("sbin/rpcbind").arg("-f"));
        wait_for_service("100000");
    }

    fn spawn(&mut self, command: &mut Command) {
        self.daemons.push(Process::spawn(tie_to_parent(command), "NFS daemon").expect("starts"));
    }
}

impl FileSystem for Nfs {
    fn findings(&self) -> Value {
        let is_version_4 = self.options == VERSION_4;
        let kind = if is_version_4 { "nfs4" } else { "nfs" };
        json!({ "type": kind, "identity": "kernel-handle", "locks_are_shared": is_version_4 })
    }

    fn mount(&mut self, node: usize, point: &Path) {
        let is_version_3 = self.options == VERSION_3;
        let export = if is_version_3 { self.disk.0.as_path() } else { Path::new("/") };
        let (server, namespace) = (self.nodes[node].server(), self.nodes[node].namespace.as_fd());
        let source = format!("{server}:{}", export.display());
        let caching = if node == 0 { UNCACHED } else { "" };
        // Without `nosharecache`, a remount would reuse the superblock of a detached mount.
        let options = format!("{}{caching},nosharecache,addr={server}", self.options);
        let options = CString::new(options).expect("no zero byte");
        // A mount keeps the namespaces of the thread that made it.
        in_thread(|| {
            move_into_link_name_space(namespace, Some(LinkNameSpaceType::Network)).expect("enters");
            // The server tells version 4 clients apart by their host names.
            unshare(UnshareFlags::NEWUTS);
            fs::write("/proc/sys/kernel/hostname", format!("node{node}")).expect("sets the name");
            mount(&source, point, "nfs", MountFlags::empty(), options.as_c_str()).expect("mounts");
        });
    }
}

impl Drop for Nfs {
    fn drop(&mut self) {
        // The kernel's threads would outlive the test and keep the disk mounted.
        let _ = fs::write("/proc/fs/nfsd/threads", "0");
        let _ = tool("usr/sbin/exportfs").arg("-f").status();
    }
}

/// A program of the NFS packages, which `./x vm` unpacks without installing them.
fn tool(path: &str) -> Command {
    let root = PathBuf::from(std::env::var_os("BB_GUEST_NFS").expect("runs in the guest"));
    let libraries = ["usr/lib", "lib"].map(|path| root.join(path).join("x86_64-linux-gnu"));
    let mut command = Command::new(root.join(path));
    command.env("LD_LIBRARY_PATH", std::env::join_paths(libraries).expect("no colon"));
    command
}

/// Waits until version 3 of an RPC program replies over TCP.
fn wait_for_service(program: &str) {
    let replies = || tool("usr/bin/rpcinfo").args(["-t", "127.0.0.1", program, "3"]).output();
    clock::wait(program, 60, || Ok(replies().is_ok_and(|output| output.status.success())))
        .expect("the service starts");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_nfs_serves_data_across_a_remount() {
    scenario::run(Nfs::mounts(1, "no_root_squash", VERSION_4), Length::Essential);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn nfs_4_serves_three_servers() {
    scenario::run(Nfs::mounts(3, "no_root_squash", VERSION_4), Length::Full);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn nfs_3_serves_one_server() {
    scenario::run(Nfs::mounts(1, "no_root_squash", VERSION_3), Length::Quick);
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn root_squash_is_refused_with_the_option_to_change() {
    let mounts = Nfs::mounts(1, "root_squash", VERSION_4);
    let cluster = TestCluster::unformatted(cluster_on(&mounts));
    // The squashed user may create files in the second case, but they do not belong to root.
    for mode in ["755", "1777"] {
        execute(Command::new("chmod").arg(mode).arg(mounts.directory().join("export")));
        for arguments in [&["check"][..], &["format", "--sparse"]] {
            let output = cluster.bbd(arguments).output().expect("bbd starts");
            let errors = String::from_utf8_lossy(&output.stderr);
            let is_refused = !output.status.success() && errors.contains("no_root_squash");
            assert!(is_refused, "{arguments:?} with mode {mode}: {errors}");
            assert!(!mounts.point(0).join(".burstbay").exists(), "{arguments:?} left files");
        }
    }
}
