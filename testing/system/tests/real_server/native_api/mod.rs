//! Tests of the C API and the preload library, against real servers. The C API's programs are linked
//! with the library under its installed names.

mod configuration;
mod conformance;
mod descriptors;
mod directory_positions;
mod effects;
mod failures;
mod headers;
mod host_process;
mod io_uring;
pub mod mpi;
mod mpi_consistency;
mod no_loss;
mod preload;
mod renamed_directories;
mod settings;
mod stopped_writer;
