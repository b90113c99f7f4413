//! Log levels as IME numbers them.

use tracing::level_filters::LevelFilter;

/// The filter for a level from 0 (trace) to 5 (fatal). A daemon logs its fatal errors as errors, so
/// the levels 4 and 5 are the same.
pub const fn filter(level: u32) -> LevelFilter {
    match level {
        0 => LevelFilter::TRACE,
        1 => LevelFilter::DEBUG,
        2 => LevelFilter::INFO,
        3 => LevelFilter::WARN,
        _ => LevelFilter::ERROR,
    }
}
