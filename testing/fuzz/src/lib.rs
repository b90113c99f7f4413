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
#[cfg(feature = "guided")]
mod guided;
mod mutate;
mod target;

pub use count::Counting;
pub use target::{Target, check_parser, crc_slot};

/// The number of seeds or cases for a costly random test: `all` under `./x test --long`, which sets
/// `BB_TEST_LONG`, and otherwise a quarter of that.
pub fn cases(all: u32) -> u32 {
    if std::env::var_os("BB_TEST_LONG").is_some() { all } else { all.div_ceil(4) }
}

/// Defines the test `$name`, which fuzzes a parser from seeds that it must accept. The closure
/// takes `bytes` or `text`, and returns true if it accepts them.
#[macro_export]
macro_rules! parser {
    ($name:ident, $seeds:expr, |$input:ident: text| $run:expr) => {
        $crate::parser!($name, $seeds, |bytes: bytes| {
            let $input: &str = &String::from_utf8_lossy(bytes);
            $run
        });
    };
    ($name:ident, $seeds:expr, |$input:ident: bytes| $run:expr) => {
        #[test]
        fn $name() {
            let name = stringify!($name).trim_start_matches("fuzz_");
            $crate::check_parser(name, env!("CARGO_MANIFEST_DIR"), &$seeds, &|$input: &[u8]| $run);
        }
    };
}
