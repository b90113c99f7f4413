//! Boots containers with systemd, and runs commands in them over ssh.
//!
//! This process moves into network and mount namespaces of its own. The bridge, the hosts' networks
//! and all mounts therefore end with it, and no traffic can leave the machine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bb_testkit::{Process, clock, tie_to_parent};

use super::remove;
use crate::Outcome;
use crate::cargo::output;
use crate::vm::at;

/// The hosts' names. The last digit is also that of the address.
pub const NAMES: [&str; 4] = ["bb1", "bb2", "bb3", "bb4"];
/// A tmpfs for the network namespaces, the cgroup hierarchy and ssh's sockets.
const RUNTIME: &str = "/run/netns";

const CREATE_NETWORK: &str = r#"
mount --make-rprivate /
mkdir -p "$1"
mount -t tmpfs tmpfs "$1"
mkdir "$1/cgroup"
mount -t cgroup2 cgroup2 "$1/cgroup"
ip link set lo up
ip link add hosts type bridge
ip address add 192.0.2.254/24 dev hosts
ip link set hosts up
shift
for name; do
    ip netns add "$name"
    ip link add "$name" type veth peer name eth0 netns "$name"
    ip link set "$name" master hosts up
    ip -n "$name" address add "192.0.2.${name#bb}/24" dev eth0
    ip -n "$name" address add "198.51.100.${name#bb}/24" dev eth0
    ip -n "$name" link set eth0 up
    ip -n "$name" link set lo up
done"#;

/// Runs in the host's directory. A /dev/fuse that is bound from outside would serve only root.
const BOOT: &str = r#"
name=$1 image=$2 cgroup=$3 network=$4
mkdir -p upper work root "$cgroup"
ln -sfn "$image" lower
mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root
echo "$name" >root/etc/hostname
echo 'c! /dev/fuse 0666 - - - 10:229' >root/etc/tmpfiles.d/fuse.conf
install -D -m 600 ../key.pub root/root/.ssh/authorized_keys
echo $$ >"$cgroup/cgroup.procs"
mount -t cgroup2 cgroup2 /sys/fs/cgroup
touch network
mount --bind "$network" network
mount -t tmpfs tmpfs /run
exec systemd-nspawn --boot --directory=root --machine="$name" --register=no --keep-unit \
    --console=read-only --resolv-conf=off --link-journal=no --network-namespace-path=network \
    --bind=../scratch:/scratch --bind-ro=../repository:/srv/burstbay \
    --system-call-filter=open_by_handle_at --capability=CAP_IPC_LOCK"#;

/// The running containers. They are killed and removed on drop.
pub struct Hosts {
    /// Contains each host's files, the backing file system and the repository.
    pub directory: PathBuf,
    image: PathBuf,
    running: BTreeMap<&'static str, Process>,
}

/// The address of a host.
pub fn address(name: &str) -> String {
    name.replace("bb", "192.0.2.")
}

fn cgroup(name: &str) -> PathBuf {
    Path::new(RUNTIME).join(format!("cgroup/burstbay-deploy-test-{}-{name}", std::process::id()))
}

impl Hosts {
    /// Creates the network, and an empty `directory`.
    pub fn new(directory: PathBuf, image: &Path) -> Result<Self, String> {
        // SAFETY: the call takes no pointers, and changes only this process's namespaces.
        if unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWNET) } != 0 {
            return Err(format!("cannot create namespaces: {}", std::io::Error::last_os_error()));
        }
        output(Command::new("sh").args(["-ec", CREATE_NETWORK, "sh", RUNTIME]).args(NAMES))?;
        remove(&directory)?;
        let hosts = Self { directory, image: image.to_owned(), running: BTreeMap::new() };
        for name in ["scratch", "repository"] {
            fs::create_dir_all(hosts.directory.join(name)).map_err(at(&hosts.directory))?;
        }
        let key = hosts.directory.join("key");
        output(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key))?;
        let mut config: String =
            NAMES.map(|name| format!("Host {name}\n  HostName {}\n", address(name))).concat();
        config += &format!(
            "Host *\n  User root\n  IdentityFile \"{}\"\n  BatchMode yes\n  LogLevel ERROR\n  \
             StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n  ConnectTimeout 10\n  \
             ControlMaster auto\n  ControlPath {RUNTIME}/ssh-%n\n  ControlPersist 600\n",
            key.display()
        );
        fs::write(hosts.ssh_config(), config).map_err(at(&hosts.directory))?;
        Ok(hosts)
    }

    /// The configuration with which ssh reaches the hosts by their names.
    pub fn ssh_config(&self) -> PathBuf {
        self.directory.join("ssh_config")
    }

    /// Boots a host from the image, and waits for its ssh server.
    pub fn boot(&mut self, name: &'static str) -> Outcome {
        let directory = self.directory.join(name);
        fs::create_dir(&directory).map_err(at(&directory))?;
        let console = directory.join("console");
        let log = File::create(&console).map_err(at(&console))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", BOOT, "sh", name]).arg(&self.image);
        command.arg(cgroup(name)).arg(Path::new(RUNTIME).join(name)).current_dir(&directory);
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(at(&console))?).stderr(log);
        self.running.insert(name, Process::spawn(tie_to_parent(&mut command), name)?);
        clock::wait(&format!("ssh on {name}"), 120, || {
            if let Some(Ok(Some(_))) = self.running.get_mut(name).map(Process::exit_status) {
                let text = fs::read_to_string(&console).unwrap_or_default();
                return Err(format!("{name} did not boot:\n{text}"));
            }
            clock::pause(200);
            Ok(self.run(name, "test -c /dev/fuse").is_ok())
        })
    }

    /// Kills all processes of a host at once, and erases its disks.
    pub fn destroy(&mut self, name: &str) -> Outcome {
        let _ = output(self.ssh().args(["-O", "exit", name]));
        let cgroup = cgroup(name);
        let killed = fs::write(cgroup.join("cgroup.kill"), "1").map_err(at(&cgroup));
        self.running.remove(name);
        killed?;
        // `clock::wait` would give up after Ctrl-C.
        let deadline = clock::now() + std::time::Duration::from_secs(60);
        let mut delete = Command::new("find");
        delete.arg(&cgroup).args(["-depth", "-type", "d", "-delete"]);
        while let Err(error) = output(&mut delete) {
            if clock::now() > deadline {
                return Err(format!("the processes of {name} do not exit: {error}"));
            }
            clock::pause(100);
        }
        remove(&self.directory.join(name))
    }

    fn ssh(&self) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.ssh_config()).stdin(Stdio::null());
        ssh
    }

    /// Returns a command that runs a shell script on a host, as root.
    pub fn command(&self, name: &str, script: &str) -> Command {
        let mut ssh = self.ssh();
        ssh.arg(name).arg(format!("set -eo pipefail\n{script}"));
        ssh
    }

    /// Runs a shell script on a host, and returns its output without the last newline.
    pub fn run(&self, name: &str, script: &str) -> Result<String, String> {
        let text = output(&mut self.command(name, script));
        let text = text.map_err(|error| format!("on {name}, `{script}`: {error}"))?;
        Ok(text.trim_end().to_owned())
    }

    /// The names of the hosts that run.
    pub fn names(&self) -> Vec<&'static str> {
        self.running.keys().copied().collect()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let mut results: Vec<_> = self.names().into_iter().map(|name| self.destroy(name)).collect();
        results.push(remove(&self.directory));
        for error in results.into_iter().filter_map(Result::err) {
            eprintln!("x: cannot clean up: {error}");
        }
    }
}
