//! Reads the few keys of bb.conf that `bbadm device` needs. `bbd` validates the rest.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use bb_proto::bb_conf::{self, PciAddress, parse_size};
use serde::Deserialize;

use super::Problems;
use super::arguments::Controllers;
use crate::output::local_error;

/// The server's default for `buffers`.
const BUFFER_BYTES_DEFAULT: u64 = 256 << 20;
/// Huge pages that one server needs besides its buffers: queues, and SPDK's heap.
const DRIVER_BYTES: u64 = 128 << 20;

/// The controllers named on the command line and in configuration files.
pub struct Selection {
    pub addresses: BTreeSet<PciAddress>,
    /// True if a configuration has an `nvmeof` device.
    pub has_fabrics: bool,
    /// The size of each server's buffers.
    buffer_bytes: Vec<u64>,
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
    buffers: Option<toml::Value>,
}

#[derive(Deserialize)]
struct StoreSection {
    pci: Option<String>,
    nvmeof: Option<String>,
}

impl Selection {
    pub fn new(controllers: &Controllers) -> Result<Self, Problems> {
        let mut selection = Self {
            addresses: controllers.addresses.iter().copied().collect(),
            has_fabrics: false,
            buffer_bytes: Vec::from_iter(
                controllers.config.is_empty().then_some(BUFFER_BYTES_DEFAULT),
            ),
        };
        for path in &controllers.config {
            selection
                .add(path)
                .map_err(|problem| vec![format!("{}: {problem}", path.display())])?;
        }
        Ok(selection)
    }

    /// The huge pages that the servers need. The buffers and the driver cannot share a page.
    pub fn huge_bytes(&self, page_bytes: u64) -> u64 {
        let parts = self.buffer_bytes.iter().flat_map(|bytes| [*bytes, DRIVER_BYTES]);
        let pages = parts.map(|bytes| bytes.div_ceil(page_bytes)).fold(0, u64::saturating_add);
        pages.saturating_mul(page_bytes)
    }

    fn add(&mut self, path: &Path) -> Result<(), String> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(bb_conf::FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(|error| local_error(&error))?;
        let text = bb_conf::decode(&bytes)?;
        let file: ConfigDocument = toml::from_str(&text)
            .or_else(|_| toml::from_str(&bb_conf::quote_bare_values(&text)))
            .map_err(|error| error.to_string())?;
        for address in file.device.iter().chain([&file.log]).filter_map(|store| store.pci.as_ref())
        {
            self.addresses.insert(address.parse()?);
        }
        let buffer_bytes = match file.node.buffers {
            None => BUFFER_BYTES_DEFAULT,
            Some(toml::Value::String(text)) => parse_size(&text)?,
            Some(number) => parse_size(&number.to_string())?,
        };
        self.buffer_bytes.push(buffer_bytes);
        self.has_fabrics |= file.device.iter().chain([&file.log]).any(|at| at.nvmeof.is_some());
        Ok(())
    }
}
