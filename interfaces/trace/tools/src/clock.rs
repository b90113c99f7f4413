//! The host's clocks.

use rustix::time::{ClockId, clock_gettime};

pub const SECOND_NS: u64 = 1_000_000_000;

fn read(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

/// The time that events have.
pub fn now_ns() -> u64 {
    read(ClockId::Monotonic).cast_unsigned()
}

/// The difference between the time of day and [`now_ns`].
pub fn offset_ns() -> i64 {
    read(ClockId::Realtime) - read(ClockId::Monotonic)
}

pub fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}
