//! Host files, in the forms of MPICH, Open MPI, PBS, Slurm, LSF and Grid Engine.

use std::fs::File;
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;

use bb_client::config::excerpt;
use bb_proto::bb_conf::{FILE_BYTES_MAX, decode_lossy, hosts};

/// Reads a small file that a user has typed.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| error.to_string())?;
    decode_lossy(&bytes)
}

/// Reads the distinct hosts of a file, in order.
///
/// # Errors
/// A message that names the file.
pub fn read(path: &Path) -> Result<Vec<String>, String> {
    let hosts = read_text(path).and_then(|text| parse(&text));
    hosts.map_err(|why| format!("host file '{}': {why}", path.to_string_lossy().escape_debug()))
}

/// Parses a list of hosts. It skips comments, options such as `slots=4`, and counts of ranks as in
/// `a:4`, `a*4` and `a 4`.
///
/// # Errors
/// A message if the list is empty, or if an item is no host name.
pub fn parse(text: &str) -> Result<Vec<String>, String> {
    let mut items = Vec::new();
    let has_lines = text.trim_end().contains(['\n', '\r']);
    for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
        let place = |why| if has_lines { format!("line {number}: {why}") } else { why };
        items.extend(items_of(line).map_err(place)?);
    }
    let hosts = hosts::expand(&items.join(","))?;
    hosts.iter().try_for_each(|host| check_host(host))?;
    Ok(hosts)
}

/// The hosts and the ranges of hosts in one line.
fn items_of(line: &str) -> Result<Vec<String>, String> {
    let line = line.split('#').next().unwrap_or_default();
    let line = line.split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let mut items: Vec<String> = Vec::new();
    let mut follows_count = false;
    for word in hosts::items(&line) {
        // Grid Engine continues with QUEUE@HOST and the binding.
        let is_queue = word
            .split_once('@')
            .zip(items.last())
            .is_some_and(|((_, host), last)| comparable(host) == comparable(last));
        if follows_count && is_queue {
            break;
        }
        follows_count = is_count(word);
        let name = without_count(word);
        let is_option = !items.is_empty() && (name.contains('=') || name == "slots");
        if !follows_count && !is_option {
            let name = without_user(name)?;
            if !name.contains('[') {
                check_host(name)?;
            }
            items.push(name.to_owned());
        }
    }
    Ok(items)
}

fn check_host(name: &str) -> Result<(), String> {
    if is_host(name) { Ok(()) } else { Err(format!("'{}' is not a host name", excerpt(name))) }
}

fn is_count(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

fn without_count(word: &str) -> &str {
    let mut parts = word.split([':', '*']);
    let host = parts.next().unwrap_or(word);
    let has_only_options = parts.all(|part| is_count(part) || part.contains('='));
    if has_only_options && word.parse::<IpAddr>().is_err() { host } else { word }
}

/// Open MPI allows `USER@HOST`.
fn without_user(name: &str) -> Result<&str, String> {
    let Some((user, host)) = name.split_once('@') else { return Ok(name) };
    let own = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    if own.is_ok_and(|own| own != user) {
        return Err(format!("'{}' names another user, but all servers run as you", excerpt(name)));
    }
    Ok(host)
}

/// A name must not be able to become an option of ssh.
fn is_host(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    is_plain && !name.starts_with(['-', '.']) || name.parse::<IpAddr>().is_ok()
}

/// True for a name that means the local host everywhere.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The name of this host.
pub fn own_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// The form in which hosts are compared: an address, or a name in lower case without its domain.
pub fn comparable(host: &str) -> String {
    let host = if is_loopback(host) { &own_name() } else { host };
    let is_address = host.parse::<IpAddr>().is_ok();
    host.split('.').next().filter(|_| !is_address).unwrap_or(host).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_of_all_launchers_give_each_host_once() {
        let text = "# nodes\r\na slots=4 max_slots=8\nb:2\nb\n\n c[1-2], d 16 # spare\re slots = 2";
        assert_eq!(parse(text).unwrap(), ["a", "b", "c1", "c2", "d", "e"]);
        let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).unwrap_or_default();
        let with_user = format!("{user}@a slots=2\n{user}@b");
        let grid_engine = "a 4 all.q@a UNDEFINED\nb 4 all.q@b UNDEFINED";
        for text in [
            "a 4 b 4",
            "a slots=4,b slots=4",
            "a:4:ifhn=x\nb:4",
            "a*4\nb*4",
            &with_user,
            &format!("a 4 {user}@b 4"),
            grid_engine,
        ] {
            assert_eq!(parse(text).unwrap(), ["a", "b"], "{text}");
        }
        for wrong in ["", "# none", "-v", "a;id", "$(id)", "a*b", "a[2-"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        assert!(parse("a\r\nhost=b").unwrap_err().starts_with("line 2"));
        assert_eq!(["N1.site", "10.0.0.1"].map(comparable), ["n1", "10.0.0.1"]);
    }

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    bb_fuzz::parser!(fuzz_host_files, ["n[1-3]\nother # comment\n"], |text: text| {
        parse(text).is_ok() | crate::hercules::parse_capacity(text).is_ok()
    });
}
