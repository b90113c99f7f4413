//! Sizes with units.

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

/// A size in bytes, written as a number or as text with a unit (`"64MiB"`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Bytes(pub u64);

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            Number(u64),
            Text(String),
        }
        match Form::deserialize(deserializer) {
            Ok(Form::Number(bytes)) => Ok(Self(bytes)),
            Ok(Form::Text(text)) => parse_bytes(&text).map_err(D::Error::custom),
            Err(_) => Err(D::Error::custom("expected a size such as 1048576 or \"1MiB\"")),
        }
    }
}

/// Parses a size: digits and an optional binary unit (KiB, MiB, GiB, TiB, or K, M, G, T).
///
/// # Errors
/// A message for the administrator.
pub fn parse_bytes(text: &str) -> Result<Bytes, String> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digits].parse().map_err(|_| format!("\"{text}\" is not a size"))?;
    let shift = match text[digits..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kib" => 10,
        "m" | "mib" => 20,
        "g" | "gib" => 30,
        "t" | "tib" => 40,
        unit => {
            return Err(format!("unknown unit \"{unit}\" in \"{text}\"; use KiB, MiB, GiB or TiB"));
        }
    };
    number.checked_mul(1 << shift).map(Bytes).ok_or_else(|| format!("\"{text}\" is too large"))
}
