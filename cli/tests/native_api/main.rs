//! Tests of the C API. C programs are linked with the library under its installed names, and run
//! against real servers.

mod configuration;
mod conformance;
mod descriptors;
mod effects;
mod failures;
mod headers;
mod host_process;
mod io_uring;
mod mpi;
mod settings;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
