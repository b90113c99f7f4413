//! Finds free loopback ports, and moves a cluster whose ports other programs have taken.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsRawFd;

use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::directory::{Addresses, Directory};
use super::servers::{Servers, Signals};
use super::{Output, Stop};

/// Addresses for `count` servers.
pub fn free(count: usize) -> Result<Vec<Addresses>, String> {
    // All listeners are open together, so that the kernel cannot return a port twice.
    let mut listeners = Vec::new();
    let mut next = || {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr();
        listeners.push(listener);
        address
    };
    let all = (0..count).map(|_| Ok(Addresses { listen: next()?, metrics: next()? }));
    all.collect::<io::Result<_>>().map_err(|error| format!("no free loopback port: {error}"))
}

/// Gives a new address to each server whose old one is in use.
pub fn replace_taken(directory: &Directory, signals: &Signals, output: Output) -> Result<(), Stop> {
    let old = directory.addresses()?;
    // These listeners also keep the old ports from being chosen as new ones.
    let held: Vec<_> =
        old.iter().map(|one| [one.listen, one.metrics].map(TcpListener::bind)).collect();
    let mut moves = Vec::new();
    for (index, new) in free(old.len())?.into_iter().enumerate() {
        let [listen, metrics] = &held[index];
        if metrics.is_err() {
            directory.change_address(old[index].metrics, new.metrics)?;
        }
        if listen.is_err() {
            output.progress(&format!(
                "{} is taken; moving server {} to {}",
                old[index].listen,
                index + 1,
                new.listen
            ));
            moves.push((index, old[index].listen, new.listen));
        }
    }
    drop(held);
    match moves[..] {
        [] => Ok(()),
        // A server announces its new address to the others, which it finds at their old ones.
        [(_, old, new)] => Ok(directory.change_address(old, new)?),
        _ => std::thread::scope(|scope| {
            let moving = scope.spawn(|| move_in_turn(directory, signals, &moves));
            moving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }),
    }
}

/// Servers that move together could lose each other. The cluster therefore runs once in a private
/// network, in which the old ports are free, and they move one at a time. Only this thread and its
/// children enter that network.
fn move_in_turn(
    directory: &Directory,
    signals: &Signals,
    moves: &[(usize, SocketAddr, SocketAddr)],
) -> Result<(), Stop> {
    enter_private_network().map_err(|error| {
        let taken: Vec<String> = moves.iter().map(|(_, old, _)| old.to_string()).collect();
        format!(
            "{} are in use, and moving several servers needs a network namespace: {error}; stop \
             the programs that use these addresses",
            taken.join(" and ")
        )
    })?;
    let mut servers = Servers::new(directory, signals)?;
    servers.start(0..directory.count())?;
    for &(index, old, new) in moves {
        servers.stop(index..index + 1);
        directory.change_address(old, new)?;
        servers.start(index..index + 1)?;
    }
    Ok(())
}

fn enter_private_network() -> io::Result<()> {
    // SAFETY: only unsharing the descriptor table is unsafe, and `NEWNET` does not do that.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: all-zero is a valid `ifreq`, which lives through the call.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
        request.ifr_ifru.ifru_flags = libc::IFF_UP.try_into().unwrap_or_default();
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
