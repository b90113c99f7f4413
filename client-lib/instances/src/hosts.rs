//! Chooses the hosts of an instance, and the address of a server.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::process::{Command, Stdio};

use bb_client::link_states;
use bb_hosted::host_file::{self, comparable, own_name};
use bb_staging::error::{Result, invalid};

use crate::options::{HostArgs, SERVERS_MAX};
use crate::process;
use crate::state::Spec;

/// The id of the Slurm job in which this command runs.
pub fn job_id() -> Option<u64> {
    std::env::var("SLURM_JOB_ID").ok()?.parse().ok()
}

/// The nodes of that job.
pub fn job_nodes() -> Option<Vec<String>> {
    job_id().and(host_file::parse(&std::env::var("SLURM_JOB_NODELIST").ok()?).ok())
}

/// When that job reaches its time limit, in seconds since 1970.
pub fn job_end() -> Option<u64> {
    let mut squeue = Command::new("squeue");
    squeue.args(["--noheader", "--format=%e", "--jobs", &job_id()?.to_string()]);
    let output = squeue.env("SLURM_TIME_FORMAT", "%s").stdin(Stdio::null()).output().ok()?;
    str::from_utf8(&output.stdout)
        .ok()?
        .lines()
        .next()?
        .trim()
        .parse()
        .ok()
        .filter(|end| *end > process::now())
}

impl HostArgs {
    /// The hosts that the command line lists.
    pub(super) fn listed(&self) -> Result<Option<Vec<String>>> {
        let parse = |list| host_file::parse(list).map_err(|why| format!("--hosts: {why}"));
        let listed = self.hostfile.as_deref().map(host_file::read);
        listed.or_else(|| self.hosts.as_deref().map(parse)).transpose().map_err(invalid)
    }

    /// The host of each server.
    pub(super) fn spread_over(&self, hosts: &[String]) -> Result<Vec<String>> {
        let count = self.count.map_or(hosts.len(), usize::from);
        if count > SERVERS_MAX.into() {
            return Err(invalid(format!(
                "an instance has at most {SERVERS_MAX} servers, not {count}; use --servers"
            )));
        }
        Ok(hosts.iter().cycle().take(count).cloned().collect())
    }
}

/// True if `host` is a name or an address of this machine.
pub fn is_own(host: &str) -> bool {
    let has = |ip: IpAddr| link_states().is_ok_and(|all| all.iter().any(|it| it.address == ip));
    comparable(host) == comparable(&own_name()) || resolve(host).into_iter().any(has)
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

/// The address on which the server of this machine listens. The instance calls the machine `host`.
pub fn listen_address(spec: &Spec, host: &str) -> Result<IpAddr> {
    if spec.is_on_loopback {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    address_on(spec.interface.as_deref(), host)
}

/// This machine's best address on `interface`, or on any interface.
pub fn address_on(interface: Option<&str>, host: &str) -> Result<IpAddr> {
    let mut links = link_states()?;
    // Debian resolves a host's own name to a loopback address.
    links.retain(|link| link.is_up && !link.address.is_loopback());
    links.retain(|link| interface.is_none_or(|name| name == link.name));
    let named = resolve(host);
    let reached = std::env::var("SSH_CONNECTION").ok();
    let reached: Option<IpAddr> = reached.and_then(|text| text.split(' ').nth(2)?.parse().ok());
    let rank = |ip: &IpAddr| (!named.contains(ip), Some(*ip) != reached, ip.is_ipv6());
    links.iter().map(|link| link.address).min_by_key(rank).ok_or_else(|| {
        invalid(match interface {
            Some(name) => format!("the interface {name} is missing, is down or has no address"),
            None => "the host has no network address".to_owned(),
        })
    })
}
