//! The spellings that every reader of `bb.conf` must accept alike: encodings, values without
//! quotes, and sizes.

mod size;
mod text;

pub use size::parse_size;
pub use text::{FILE_BYTES_MAX, decode, quote_bare_values};
