//! Reads the few keys of bb.conf that `bbadm device` needs. `bbd` validates the rest.

use std::collections::BTreeSet;
use std::path::Path;

use serde::Deserialize;

use super::Problems;
use super::address::PciAddress;
use super::arguments::Controllers;
use crate::output::local_error;

/// The server's default for `buffers`.
const BUFFER_BYTES_DEFAULT: u64 = 256 << 20;
/// Huge pages that one server needs besides its buffers: queues, and SPDK's heap.
const DRIVER_BYTES: u64 = 128 << 20;

/// The controllers named on the command line and in configuration files.
pub struct Selection {
    pub addresses: BTreeSet<PciAddress>,
    /// Huge pages that their servers need.
    pub huge_bytes: u64,
}

#[derive(Deserialize)]
struct ConfigDocument {
    node: NodeSection,
    log: StoreSection,
    #[serde(default)]
    device: Vec<StoreSection>,
}

#[derive(Deserialize)]
struct NodeSection {
    buffers: Option<Size>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Size {
    Bytes(u64),
    Text(String),
}

#[derive(Deserialize)]
struct StoreSection {
    pci: Option<String>,
}

impl Selection {
    pub fn new(controllers: &Controllers) -> Result<Self, Problems> {
        let mut selection = Self {
            addresses: controllers.addresses.iter().copied().collect(),
            huge_bytes: if controllers.config.is_empty() {
                BUFFER_BYTES_DEFAULT + DRIVER_BYTES
            } else {
                0
            },
        };
        for path in &controllers.config {
            selection
                .add(path)
                .map_err(|problem| vec![format!("{}: {problem}", path.display())])?;
        }
        Ok(selection)
    }

    fn add(&mut self, path: &Path) -> Result<(), String> {
        let text = std::fs::read_to_string(path).map_err(|error| local_error(&error))?;
        let file: ConfigDocument = toml::from_str(&text).map_err(|error| error.to_string())?;
        for address in file.device.iter().chain([&file.log]).filter_map(|store| store.pci.as_ref())
        {
            self.addresses.insert(address.parse()?);
        }
        let buffer_bytes = match file.node.buffers {
            None => BUFFER_BYTES_DEFAULT,
            Some(Size::Bytes(bytes)) => bytes,
            Some(Size::Text(text)) => parse_size(&text)?,
        };
        self.huge_bytes = self.huge_bytes.saturating_add(buffer_bytes).saturating_add(DRIVER_BYTES);
        Ok(())
    }
}

/// Parses a size as bb.conf writes it, such as `512MiB`, into bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => Some(0),
        "k" | "kib" => Some(10),
        "m" | "mib" => Some(20),
        "g" | "gib" => Some(30),
        "t" | "tib" => Some(40),
        _ => None,
    };
    let bytes = || number.parse::<u64>().ok()?.checked_mul(1 << shift?);
    bytes().ok_or_else(|| format!("{text:?} is not a size such as 512MiB or 2GiB"))
}
