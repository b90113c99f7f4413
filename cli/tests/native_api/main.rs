//! The C API: programs in C, linked with the library as it is installed, against real servers.

mod conformance;
mod effects;
mod failures;
mod headers;
mod mpi;
mod settings;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
