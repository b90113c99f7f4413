//! Parses server addresses as people write them: a host with an optional port, and lists of those.

use std::net::Ipv6Addr;

use bb_proto::bb_conf::hosts;

/// The port of a server whose address names none.
pub const DEFAULT_PORT: u16 = 7400;

/// The limits of DNS, in bytes.
const NAME_MAX: usize = 254;
const LABEL_MAX: usize = 63;

/// Text that cannot be the address of a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// There is no address.
    #[error("no address is given; write HOST or HOST:PORT")]
    Empty,
    /// The port of this address is invalid.
    #[error("the port in '{0}' is not a number from 1 to 65535")]
    Port(String),
    /// The host of this address is invalid.
    #[error("'{0}' is not a host name or IP address with an optional port")]
    Host(String),
}

/// Converts `HOST`, `HOST:PORT`, `IPV6`, `[IPV6]` or `[IPV6]:PORT` to an address with a port. An
/// address that has a port is returned as written. No name is resolved.
///
/// Without brackets, `::1:7400` is both an IPv6 address and an IPv6 address with a port. It is read
/// as the latter, as the resolver reads it.
///
/// # Errors
/// [`AddressError`].
pub fn parse(text: &str) -> Result<String, AddressError> {
    parse_with_default(text, DEFAULT_PORT)
}

/// Like [`parse`], with another default port.
///
/// # Errors
/// [`AddressError`].
pub fn parse_with_default(text: &str, default_port: u16) -> Result<String, AddressError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(AddressError::Empty);
    }
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    let split = text.rsplit_once(':').filter(|(host, _)| is_host(host) || is_ipv6(host));
    match split {
        Some((_, port)) if is_port(port) => Ok(text.to_owned()),
        _ if is_ipv6(text) => Ok(format!("[{text}]:{default_port}")),
        Some(_) if !text.contains("//") => Err(AddressError::Port(text.to_owned())),
        // A single number is more likely a port that lost its host than a 32-bit IPv4 address.
        None if is_host(text) && text.parse::<u32>().is_err() => {
            Ok(format!("{text}:{default_port}"))
        }
        _ => Err(AddressError::Host(text.to_owned())),
    }
}

/// Applies [`parse`] to each address of a list that is separated by commas or white space. A name
/// can have ranges, as in `ime[01-04]:7401`.
///
/// # Errors
/// The error of the first invalid address, or [`AddressError::Empty`] for an empty list.
pub fn parse_list(text: &str) -> Result<Vec<String>, AddressError> {
    let mut list = Vec::new();
    for item in hosts::items(text) {
        // A bracket at the start encloses an IPv6 address.
        if item.find('[').is_none_or(|at| at == 0) {
            list.push(parse(item)?);
            continue;
        }
        let names = hosts::expand_item(item, list.len());
        for name in names.map_err(|_| AddressError::Host(item.to_owned()))? {
            list.push(parse(&name)?);
        }
    }
    if list.is_empty() { Err(AddressError::Empty) } else { Ok(list) }
}

/// True for a host name, an IPv4 address, or an IPv6 address in brackets.
fn is_host(text: &str) -> bool {
    if let Some(inner) = text.strip_prefix('[') {
        return inner.strip_suffix(']').is_some_and(is_ipv6);
    }
    let labels: Vec<&str> = text.strip_suffix('.').unwrap_or(text).split('.').collect();
    let is_label = |label: &&str| {
        (1..=LABEL_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if text.len() > NAME_MAX || !labels.iter().all(is_label) {
        return false;
    }
    !labels.iter().all(|label| label.bytes().all(|byte| byte.is_ascii_digit())) || is_ipv4(&labels)
}

/// The resolver also accepts short forms such as `127.1`, whose last number fills the other bytes.
fn is_ipv4(numbers: &[&str]) -> bool {
    let Some((last, leading)) = numbers.split_last() else { return false };
    leading.len() < 4
        && leading.iter().all(|number| number.parse::<u8>().is_ok())
        && last.parse::<u32>().is_ok_and(|last| last <= u32::MAX >> (8 * leading.len()))
}

/// True for an IPv6 address with an optional zone, as in `fe80::1%ib0`.
fn is_ipv6(text: &str) -> bool {
    let (address, zone) = text.split_once('%').unwrap_or((text, "0"));
    let is_zone = !zone.is_empty()
        && zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_zone && address.parse::<Ipv6Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_with_a_port_is_unchanged() {
        for text in
            ["n1:1", "n_1.example.:65535", "127.1:7", "[::1]:7", "::1:7401", "[fe80::1%2]:7"]
        {
            assert_eq!(parse(text).as_deref(), Ok(text));
        }
    }

    #[test]
    fn address_without_a_port_gets_the_default() {
        for (text, address) in [
            (" n1 ", "n1:7400"),
            ("127.0.0.1", "127.0.0.1:7400"),
            ("::1", "[::1]:7400"),
            ("[::1]", "[::1]:7400"),
            ("2001:db8::7", "[2001:db8::7]:7400"),
            ("2001:db8::1:a", "[2001:db8::1:a]:7400"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(address));
        }
    }

    #[test]
    fn impossible_address_names_its_faulty_part() {
        for text in ["n1:", "n1:0", "n1:65536", "n1:74OO", "[::1]:x", "[::1]:"] {
            assert_eq!(parse(text), Err(AddressError::Port(text.into())));
        }
        for text in
            [":7400", "7400", "10.0.0.256", "1.2.3.4.5:1", "a..b", "[::1", "tcp://n1", "a:1:2", "é"]
        {
            assert_eq!(parse(text), Err(AddressError::Host(text.into())));
        }
    }

    #[test]
    fn list_is_split_at_commas_and_white_space() {
        assert_eq!(parse_list(" a, b:2 c\t,,\n").expect("a list"), ["a:7400", "b:2", "c:7400"]);
        assert_eq!(parse_list(" , "), Err(AddressError::Empty));
        assert_eq!(parse_list("a, b:x"), Err(AddressError::Port("b:x".into())));
    }
}
