//! The spellings that `bb.conf` shares with the other files and with the command lines. Each has
//! its only parser here.

mod duration;
pub mod hosts;
mod pci;
mod size;
mod text;

pub use duration::{TIME_UNITS, parse_duration_ms};
pub use pci::PciAddress;
pub use size::parse_size;
pub use text::{
    FILE_BYTES_MAX, decode, decode_lossy, has_variable, plain_text, quote_bare_values,
    split_comment,
};
