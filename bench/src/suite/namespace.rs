//! Private network and mount namespaces for a whole run. Other file systems use fixed ports without
//! authentication, so the host must not reach them. A killed run also leaves no mount behind.

use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::cluster::run_checked;

/// An address of the namespace's loopback device. MooseFS refuses 127.0.0.1.
pub const HOST: &str = "192.0.2.9";

/// Moves the calling thread, and the processes that it starts later, into new namespaces.
pub fn enter() -> Result<(), String> {
    // SAFETY: only `UnshareFlags::FILES` could invalidate another thread's file descriptors.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }.map_err(|error| {
        format!("cannot create network and mount namespaces ({error}); run this benchmark as root")
    })?;
    run_checked("mount", &["--make-rprivate", "/"])?;
    loopback_commands(HOST)
        .iter()
        .try_for_each(|line| run_checked("ip", &line.split(' ').collect::<Vec<_>>()).map(drop))
}

/// The arguments of `ip` that start a namespace's loopback device with the further address `host`,
/// and with Burstbay's congestion control.
pub fn loopback_commands(host: &str) -> [String; 4] {
    // Set the congestion control per route. A namespace can change its default only to an
    // algorithm that unprivileged users may choose.
    let route = |address| {
        format!(
            "route replace table local local {address} dev lo proto kernel scope host src \
             {address} congctl cubic"
        )
    };
    [
        "link set lo up".to_owned(),
        format!("addr add {host}/32 dev lo"),
        route(host),
        route("127.0.0.1"),
    ]
}
