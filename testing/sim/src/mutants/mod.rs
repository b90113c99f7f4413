//! Mutation testing of the simulator: every injected bug must be detected by some seed.

pub mod catalog;
#[cfg(feature = "mutants")]
pub mod search;
