//! Fuzzes decoders on the stable compiler, with a checked-in corpus, seeded mutations and a limit
//! on the memory that one input may use.
//!
//! A test builds a [`Target`] and calls [`Target::check`]. The memory limit is checked only if the
//! test binary declares:
//!
//! ```
//! #[global_allocator]
//! static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;
//! ```

mod count;
mod mutate;
mod target;

pub use count::Counting;
pub use target::{Target, crc_slot};
