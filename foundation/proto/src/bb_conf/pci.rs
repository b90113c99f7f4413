//! PCI addresses.

use std::fmt;
use std::str::FromStr;

/// A PCI address. It prints in the form that sysfs uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PciAddress {
    domain: u32,
    bus: u32,
    device: u32,
    function: u32,
}

impl FromStr for PciAddress {
    type Err = String;

    /// Accepts `0000:5e:00.0`, `5e:00.0` as lspci prints it, and SPDK's `0000.5e.00.0`.
    fn from_str(text: &str) -> Result<Self, String> {
        let field = |digits: &str, max: u32| {
            let hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
            u32::from_str_radix(digits, 16).ok().filter(|value| hex && *value <= max)
        };
        let parse = || {
            let (rest, function) = text.trim().rsplit_once('.')?;
            let (rest, device) = rest.rsplit_once([':', '.'])?;
            let (domain, bus) = rest.split_once([':', '.']).unwrap_or(("0", rest));
            Some(Self {
                domain: field(domain, u32::MAX)?,
                bus: field(bus, 0xff)?,
                device: field(device, 0x1f)?,
                function: field(function, 7)?,
            })
        };
        parse().ok_or_else(|| format!("{text:?} is not a PCI address such as 0000:5e:00.0"))
    }
}

impl fmt::Display for PciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}:{:02x}:{:02x}.{}", self.domain, self.bus, self.device, self.function)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized() {
        for (text, normal) in [
            ("0000:5e:00.0", "0000:5e:00.0"),
            ("0000.5e.00.0", "0000:5e:00.0"),
            (" 0:5e:0.1 ", "0000:5e:00.1"),
            ("5E:1f.7", "0000:5e:1f.7"),
            ("10000:01:00.0", "10000:01:00.0"),
        ] {
            assert_eq!(text.parse::<PciAddress>().unwrap().to_string(), normal);
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let malformed = ["", "5e", "5e:00", "0000:00:04", "+5e:00.0", "0:0:0:0.0", "../x:0.0"];
        for text in malformed.into_iter().chain(["100:00.0", "5e:20.0", "5e:00.8"]) {
            assert!(text.parse::<PciAddress>().is_err(), "{text}");
        }
    }
}
