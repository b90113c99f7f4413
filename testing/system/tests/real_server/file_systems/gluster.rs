//! A distributed GlusterFS volume of two bricks, on the loopback interface of a new network
//! namespace. Volume files take the place of `glusterd`, and each mount has its own FUSE client.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Process, clock, tie_to_parent};
use rustix::fs::{XattrFlags, setxattr, statfs};
use rustix::thread::UnshareFlags;
use serde_json::{Value, json};

use super::image::mounted_ext4;
use super::scenario::mounts::{FileSystem, Mounted, execute, unshare};

pub const CLIENT: &str = "/usr/sbin/glusterfs";
const SERVER: &str = "/usr/sbin/glusterfsd";
const PORTS: [u16; 2] = [24100, 24101];
const VOLUME_ID: u128 = 0x01234567_89ab_4def_8123_456789abcdef;
const VOLUME_ID_TEXT: &str = "01234567-89ab-4def-8123-456789abcdef";

/// The client's caches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Caches {
    /// Those of a new volume, mounted without options.
    Default,
    /// With the options that docs/admin/backing-file-systems.md requires.
    Coherent,
}

/// The fields are dropped in this order.
pub struct Gluster {
    caches: Caches,
    clients: BTreeMap<usize, Process>,
    _bricks: Vec<Process>,
    _storage: Mounted,
    _state: Mounted,
    directory: PathBuf,
}

impl Gluster {
    pub fn new(directory: &Path, caches: Caches) -> Self {
        unshare(UnshareFlags::NEWNET);
        execute(Command::new("ip").args(["link", "set", "lo", "up"]));
        // The programs have this directory compiled in.
        let state = Mounted::new(&["-t", "tmpfs", "tmpfs"], "/run/gluster".into());
        // Bricks need extended attributes, which the target directory may lack.
        let storage = mounted_ext4(&directory.join("bricks"));
        let bricks = PORTS.map(|port| start_brick(directory, &storage.0, port)).into();
        Self {
            caches,
            clients: BTreeMap::new(),
            _bricks: bricks,
            _storage: storage,
            _state: state,
            directory: directory.to_owned(),
        }
    }
}

impl FileSystem for Gluster {
    fn findings(&self) -> Value {
        json!({ "type": "fuse.glusterfs", "identity": "inode-number", "locks_are_shared": true })
    }

    fn mount(&mut self, node: usize, point: &Path) {
        let mut client = Command::new(CLIENT);
        // The test inspects files through the login node's mount, which must not show old states.
        let caches = if node == 0 { Caches::Coherent } else { self.caches };
        client.args((node == 0).then_some("--direct-io-mode=enable"));
        if caches == Caches::Coherent {
            client.args(["--attribute-timeout=0", "--entry-timeout=0"]);
        }
        client.arg(point);
        let volume = self.directory.join(format!("client{node}.vol"));
        fs::write(&volume, client_volume(caches)).expect("writes a volume file");
        let is_mounted = || statfs(point).is_ok_and(|of| of.f_type == libc::FUSE_SUPER_MAGIC);
        self.clients.insert(node, start(client, &volume, is_mounted));
    }

    fn release(&mut self, node: usize) {
        self.clients.remove(&node);
    }
}

fn start_brick(directory: &Path, storage: &Path, port: u16) -> Process {
    let brick = storage.join(port.to_string());
    fs::create_dir(&brick).expect("creates a brick");
    let id = VOLUME_ID.to_be_bytes();
    setxattr(&brick, "trusted.glusterfs.volume-id", &id, XattrFlags::CREATE).expect("labels it");
    let volume = directory.join(format!("brick{port}.vol"));
    fs::write(&volume, brick_volume(&brick, port)).expect("writes a volume file");
    let is_listening = || TcpStream::connect(("127.0.0.1", port)).is_ok();
    start(Command::new(SERVER), &volume, is_listening)
}

/// Starts a client or a server in the foreground, and waits until it is ready.
fn start(mut command: Command, volume: &Path, is_ready: impl Fn() -> bool) -> Process {
    let log = volume.with_extension("log");
    command.arg("--no-daemon").arg("--volfile").arg(volume).arg("--log-file").arg(&log);
    let mut process = Process::spawn(tie_to_parent(&mut command), "GlusterFS").expect("starts");
    let ready = clock::wait("GlusterFS", 60, || match process.exit_status()? {
        Some(status) => Err(format!("GlusterFS exited ({status})")),
        None => Ok(is_ready()),
    });
    if let Err(error) = ready {
        panic!("{error}\n{}", fs::read_to_string(log).unwrap_or_default());
    }
    process
}

fn brick_volume(brick: &Path, port: u16) -> String {
    let storage =
        [&format!("directory {}", brick.display()), &format!("volume-id {VOLUME_ID_TEXT}")];
    let server = [
        "transport-type tcp",
        "transport.socket.bind-address 127.0.0.1",
        &format!("transport.socket.listen-port {port}"),
        "auth.addr.brick.allow 127.0.0.1",
    ];
    [
        translator("posix", "storage/posix", &storage.map(String::as_str), ""),
        translator("acl", "features/access-control", &[], "posix"),
        translator("locks", "features/locks", &[], "acl"),
        translator("brick", "performance/io-threads", &[], "locks"),
        translator("server", "protocol/server", &server, "brick"),
    ]
    .concat()
}

/// The translators that `glusterd` configures for a client, except those for statistics.
fn client_volume(caches: Caches) -> String {
    let names = PORTS.map(|port| format!("brick{port}"));
    let mut text = String::new();
    for (name, port) in names.iter().zip(PORTS) {
        let port = format!("remote-port {port}");
        let options =
            ["transport-type tcp", "remote-host 127.0.0.1", &port, "remote-subvolume brick"];
        text += &translator(name, "protocol/client", &options, "");
    }
    text += &translator("distribute", "cluster/distribute", &[], &names.join(" "));
    text += &translator("utime", "features/utime", &["noatime on"], "distribute");
    let performance: &[&str] = match caches {
        Caches::Default => &["write-behind", "open-behind", "quick-read", "md-cache", "io-threads"],
        Caches::Coherent => &["write-behind", "io-threads"],
    };
    let mut below = "utime";
    for name in performance {
        text += &translator(name, &format!("performance/{name}"), &[], below);
        below = name;
    }
    text
}

fn translator(name: &str, kind: &str, options: &[&str], subvolumes: &str) -> String {
    let mut text = format!("volume {name}\n  type {kind}\n");
    text.extend(options.iter().map(|option| format!("  option {option}\n")));
    if !subvolumes.is_empty() {
        text += &format!("  subvolumes {subvolumes}\n");
    }
    text + "end-volume\n"
}
