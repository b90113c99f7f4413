//! A real Lustre as the backing file system: `./x vm --lustre DIRECTORY`. Its servers run in the
//! same guest. Each mount is a client of its own, with its own caches and locks.

use std::path::Path;
use std::process::Command;

use bb_testkit::{ClusterSpec, Mount};
use serde_json::{Value, json};

use crate::scenario::mounts::{FileSystem, Mounted, Mounts, execute};
use crate::scenario::{self, Length, cluster_on};
use crate::support::TestCluster;
use crate::support::mount::public_directory;
use crate::support::munged::Munged;

/// Two MDTs and two OSTs.
struct Lustre {
    /// Holds the devices of the buffer. The tmpfs of Linux 6.1 has no direct I/O.
    _disk: Mounted,
}

fn script(name: &str) -> Command {
    let mut command = Command::new("bash");
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guest/lustre").join(name));
    command
}

impl Lustre {
    fn mounts(servers: usize) -> Mounts {
        Mounts::new(servers, |directory| {
            let disk = std::env::var("BB_GUEST_DISK").expect("runs in the guest");
            execute(Command::new("modprobe").args(["-a", "ext4", "fuse"]));
            execute(Command::new("mkfs.ext4").args(["-q", "-b", "4096", &disk, "2G"]));
            execute(script("targets.sh").arg("create"));
            Self { _disk: Mounted::new(&["-o", "noinit_itable", &disk], directory.into()) }
        })
    }
}

impl FileSystem for Lustre {
    fn findings(&self) -> Value {
        json!({
            "type": "lustre", "identity": "kernel-handle", "locks_are_shared": true, "notes": [],
            "user_xattrs": false, "rename_noreplace": false, "hard_links": true, "acls": "posix",
        })
    }

    fn mount(&mut self, _: usize, point: &Path) {
        execute(script("targets.sh").arg("client").arg(point));
    }
}

impl Drop for Lustre {
    fn drop(&mut self) {
        let _ = script("targets.sh").arg("destroy").status();
    }
}

#[test]
#[ignore = "needs Lustre: ./x vm --lustre DIRECTORY"]
fn passes_the_scenario_of_all_file_systems() {
    scenario::run(Lustre::mounts(3), Length::Quick);
}

#[test]
#[ignore = "needs Lustre: ./x vm --lustre DIRECTORY"]
fn serves_a_site() {
    let mounts = Lustre::mounts(3);
    let munged = Munged::start("lustre").expect("munged starts");
    let socket: &str = munged.socket().display().to_string().leak();
    let mut spec =
        ClusterSpec { partitions: Some(6), poll_interval_ms: 1000, ..cluster_on(&mounts) };
    spec.client_environment.push(("BB_MUNGE_SOCKET", socket));
    for server in &mut spec.servers {
        server.tables = munged.section("cluster.key");
    }
    let mut cluster = TestCluster::formatted(spec);
    cluster.start(0);
    // Emulated servers stall on a busy host.
    for setting in [["lease", "12s"], ["suspect-after", "10s"]] {
        execute(cluster.client_command("bbadm").args(["cluster", "set"]).args(setting));
    }
    for index in 1..3 {
        cluster.format(index);
        cluster.start(index);
    }
    cluster.wait_until_balanced(300).expect("the cluster forms");

    let work = public_directory();
    let _clients = ["first", "second"]
        .map(|name| Mount::start(&cluster, &work.path().join(name), &[]).expect("mounts"));
    let login = work.path().join("login");
    let _login = Mounted::new(&["--bind", &mounts.point(0).to_string_lossy()], login);
    let mut steps = script("steps.sh");
    steps.env("BB_SERVERS", cluster.addresses().join(",")).env("BB_MUNGE_SOCKET", socket);
    steps.env("WORK", work.path()).env("PROGRAMS", cluster.programs());
    steps.env("CLUSTER", cluster.directory()).env("MOUNTS", mounts.directory());
    assert!(steps.status().expect("bash starts").success());
}
