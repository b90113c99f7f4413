//! Rejects impossible server addresses before the client starts to retry them.

use std::ffi::CString;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use bb_transport::host_port;

use crate::error::{Error, Result};

/// How long to wait for one lookup while no usable server is known.
const WAIT: Duration = Duration::from_secs(3);
/// How long to wait for a lookup that can only lead to a warning.
const WAIT_FOR_WARNING: Duration = Duration::from_millis(200);
/// Lookups end after this many usable names. Every rank of a job makes them, and a list may name a
/// thousand servers.
const USABLE_NAMES_MAX: usize = 8;

/// The resolver's answer for one host.
#[derive(Clone, Copy)]
enum Lookup {
    /// The host has an address, or the resolver cannot tell at present.
    Usable,
    Missing,
    /// The process lacks descriptors or memory. The value is the errno.
    Shortage(i32),
}

/// Adds the default port where it is missing, and removes with a warning each host name that the
/// resolver says does not exist. A name stays if its lookup is slow or fails temporarily. Blocks
/// while it waits for the resolver.
///
/// # Errors
/// `EINVAL` for an invalid address, `EHOSTUNREACH` if none of the hosts exists, or the errno of a
/// local shortage.
pub fn usable_servers(addresses: &[impl AsRef<str>]) -> Result<Vec<String>> {
    let (usable, missing) = split(addresses, look_up)?;
    for address in missing {
        let host = host_of(&address);
        tracing::warn!(target: crate::NOTICE_TARGET, "skipping server {address}: host '{host}' does not exist");
    }
    Ok(usable)
}

/// Returns the usable addresses and those whose hosts do not exist.
fn split(
    addresses: &[impl AsRef<str>],
    look_up: fn(&str) -> Lookup,
) -> Result<(Vec<String>, Vec<String>)> {
    let list: Vec<&str> = addresses.iter().map(AsRef::as_ref).collect();
    let mut usable = host_port::parse_list(&list.join(","))
        .map_err(|error| Error::errno_of(libc::EINVAL, error.to_string()))?;
    let names: Vec<String> =
        usable.iter().filter(|address| address.parse::<SocketAddr>().is_err()).cloned().collect();
    if names.is_empty() {
        return Ok((usable, Vec::new()));
    }
    let mut has_usable = names.len() < usable.len();
    let answers = start_lookups(names, look_up)?;
    let mut missing = Vec::new();
    while let Ok(answer) = answers.recv_timeout(if has_usable { WAIT_FOR_WARNING } else { WAIT }) {
        match answer {
            (_, Lookup::Usable) => has_usable = true,
            (address, Lookup::Missing) => missing.push(address),
            (address, Lookup::Shortage(errno)) => {
                return Err(Error::errno_of(errno, format!("cannot look up {address}")));
            }
        }
    }
    usable.retain(|address| !missing.contains(address));
    if usable.is_empty() {
        let each: Vec<String> =
            missing.iter().map(|one| format!("host '{}' does not exist", host_of(one))).collect();
        return Err(Error::errno_of(libc::EHOSTUNREACH, each.join(", ")));
    }
    Ok((usable, missing))
}

/// Looks the addresses up on another thread, because the resolver has no timeout.
fn start_lookups(
    addresses: Vec<String>,
    look_up: fn(&str) -> Lookup,
) -> Result<mpsc::Receiver<(String, Lookup)>> {
    let (sender, answers) = mpsc::channel();
    let run = move || {
        let mut usable = 0;
        for address in addresses {
            let answer = look_up(host_of(&address));
            usable += usize::from(matches!(answer, Lookup::Usable));
            if sender.send((address, answer)).is_err() || usable == USABLE_NAMES_MAX {
                break;
            }
        }
    };
    let builder = std::thread::Builder::new().name("bb-resolve".into());
    // This may be an application's process, whose signals must not reach this thread.
    bb_runtime::without_signals(|| builder.spawn(run)).map_err(|error| {
        let errno = error.raw_os_error().unwrap_or(libc::EAGAIN);
        Error::errno_of(errno, "cannot start a thread to look up the servers")
    })?;
    Ok(answers)
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The standard library does not tell a missing name from a name server that is down.
fn look_up(host: &str) -> Lookup {
    let Ok(host) = CString::new(host) else { return Lookup::Missing };
    let mut found = std::ptr::null_mut();
    // SAFETY: errno is valid for this thread, `host` is a C string, and the list is freed only if
    // the call has returned one.
    let (code, errno) = unsafe {
        *libc::__errno_location() = 0;
        let code =
            libc::getaddrinfo(host.as_ptr(), std::ptr::null(), std::ptr::null(), &raw mut found);
        if code == 0 {
            libc::freeaddrinfo(found);
        }
        (code, *libc::__errno_location())
    };
    match (code, errno) {
        (0, _) => Lookup::Usable,
        (libc::EAI_MEMORY, _) => Lookup::Shortage(libc::ENOMEM),
        // glibc reports a missing name if it cannot open its own files.
        (_, libc::EMFILE | libc::ENFILE | libc::ENOMEM) => Lookup::Shortage(errno),
        (libc::EAI_NONAME | libc::EAI_NODATA, _) => Lookup::Missing,
        _ => Lookup::Usable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake(host: &str) -> Lookup {
        match host {
            "gone" | "lost" => Lookup::Missing,
            "short" => Lookup::Shortage(libc::EMFILE),
            "stuck" => loop {
                std::thread::park();
            },
            _ => Lookup::Usable,
        }
    }

    #[test]
    fn missing_host_is_skipped_if_another_server_is_usable() {
        let (usable, missing) = split(&["gone:1", "here"], fake).expect("one is usable");
        assert_eq!((usable, missing), (vec!["here:7400".into()], vec!["gone:1".into()]));
    }

    #[test]
    fn slow_lookup_keeps_its_server() {
        let (usable, _) = split(&["stuck:1", "127.0.0.1:2"], fake).expect("both are usable");
        assert_eq!(usable, ["stuck:1", "127.0.0.1:2"]);
    }

    #[test]
    fn list_without_a_usable_server_fails_with_its_cause() {
        for (list, errno, text) in [
            ("gone,lost", libc::EHOSTUNREACH, "'lost' does not exist"),
            ("here,here:x", libc::EINVAL, "the port in 'here:x'"),
            ("short", libc::EMFILE, "cannot look up short:7400"),
        ] {
            let error = split(&[list], fake).expect_err(list);
            assert!(error.errno() == errno && error.to_string().contains(text), "{error}");
        }
    }
}
