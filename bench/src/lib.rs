//! Burstbay's benchmarks.
//!
//! The program `bench` (`./x bench`) compares the whole system with other file systems and with the
//! machine's limits. The other programs measure single components. See README.md and
//! docs/reference/performance.md.

pub mod limits;
pub mod process;
pub mod reference;
pub mod suite;
