//! Sizes with units.

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

use super::values::scalar_text;

/// A size in bytes, written as a number or as text with a unit (`"64MiB"`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Bytes(pub u64);

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = scalar_text(&toml::Value::deserialize(deserializer)?);
        parse_bytes(&text).map_err(D::Error::custom)
    }
}

/// Parses a size as [`bb_proto::bb_conf::parse_size`] does.
///
/// # Errors
/// A message for the administrator.
pub fn parse_bytes(text: &str) -> Result<Bytes, String> {
    bb_proto::bb_conf::parse_size(text).map(Bytes)
}
