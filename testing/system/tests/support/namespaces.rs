//! A private network: one namespace for each server, and a hub with a bridge, in which the test
//! runs. The machine's own network is not changed.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The directory in which `ip netns` keeps namespace names.
const NAMES: &str = "/run/netns";

/// The namespaces, which are removed on drop. If a test is killed, the next test removes them.
pub struct Namespaces {
    prefix: String,
    nodes: usize,
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(arguments).output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("ip {}: {}", arguments.join(" "), stderr.trim()))
}

impl Namespaces {
    /// Creates the namespaces, and moves this thread and its future children into the hub.
    pub fn new(nodes: usize) -> Result<Self, String> {
        if !super::is_root() {
            return Err("network namespaces need root".to_owned());
        }
        remove_stale();
        let namespaces = Self { prefix: format!("bbt-{}", std::process::id()), nodes };
        let hub = namespaces.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &hub, "addr", "add", "10.77.0.254/24", "dev", "br0"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        for number in 1..=nodes {
            let (name, port) = (namespaces.node(number), format!("n{number}"));
            let address = format!("10.77.0.{number}/24");
            ip(&["netns", "add", &name])?;
            ip(&[
                "-n", &hub, "link", "add", &port, "type", "veth", "peer", "eth0", "netns", &name,
            ])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        }
        let file = File::open(format!("{NAMES}/{hub}")).map_err(|error| error.to_string())?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(|error| format!("setns: {error}"))?;
        Ok(namespaces)
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.prefix)
    }

    /// The command that runs a program in a server's namespace. It keeps the process id.
    pub fn wrapper(&self, number: usize) -> Vec<String> {
        ["ip", "netns", "exec", &self.node(number)].map(str::to_owned).to_vec()
    }

    fn node(&self, number: usize) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// The address on which a server listens.
    #[expect(clippy::unused_self, reason = "there is no address without a network")]
    pub fn address(&self, number: usize) -> String {
        format!("{}:7400", Self::host(number))
    }

    /// A server's IP address.
    pub fn host(number: usize) -> String {
        format!("10.77.0.{number}")
    }

    /// Silently drops the packets from other hosts to a server that match an nftables expression.
    /// `None` ends that.
    pub fn drop_incoming(&self, number: usize, packets: Option<&str>) {
        let script = match packets {
            Some(packets) => format!(
                "add table ip fault; add chain ip fault in {{ type filter hook input priority 0; }}; \
                 add rule ip fault in iifname eth0 {packets} drop"
            ),
            None => "delete table ip fault".to_owned(),
        };
        ip(&["netns", "exec", &self.node(number), "nft", &script]).expect("nftables");
    }

    /// Sets a server's link down or up.
    pub fn link(&self, number: usize, up: bool) {
        let (port, state) = (format!("n{number}"), if up { "up" } else { "down" });
        ip(&["-n", &self.hub(), "link", "set", &port, state]).expect("the link is there");
    }

    /// Starts or stops dropping packets from `from` to `to`. The other direction is unaffected.
    pub fn blackhole(&self, from: usize, to: usize, on: bool) {
        let (name, route) = (self.node(from), format!("10.77.0.{to}/32"));
        let verb = if on { "add" } else { "del" };
        ip(&["-n", &name, "route", verb, "blackhole", &route]).expect("a route");
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for number in 1..=self.nodes {
            let _ = ip(&["netns", "del", &self.node(number)]);
        }
        // This removes only the name. The namespace lasts until this thread exits.
        let _ = ip(&["netns", "del", &self.hub()]);
    }
}

fn remove_stale() {
    let Ok(names) = fs::read_dir(NAMES) else { return };
    for name in names.flatten() {
        let name = name.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix("bbt-").and_then(|rest| rest.split('-').next());
        if pid.is_some_and(|pid| !fs::exists(format!("/proc/{pid}")).unwrap_or(true)) {
            let _ = ip(&["netns", "del", &name]);
        }
    }
}
