//! The spellings that `bb.conf` shares with the other files and with the command lines. Each has
//! its only parser here.

mod duration;
pub mod hosts;
mod pci;
mod size;
mod text;

pub use duration::parse_duration_ms;
pub use pci::PciAddress;
pub use size::parse_size;
pub use text::{
    FILE_BYTES_MAX, TYPOGRAPHIC_QUOTES, decode, decode_lossy, has_variable, is_typographic_quote,
    plain_text, quote_bare_values, split_comment,
};
