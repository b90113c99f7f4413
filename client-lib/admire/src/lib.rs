//! The C interface of ADMIRE's I/O scheduler. The headers in include/scord describe each call.
//!
//! A handle is a `Box` that the program owns, and arrives as `Option<&T>`. An object copies or
//! shares the objects that it is made from, so the program can destroy those at once.

mod boundary;
mod dataset;
mod flush;
mod job;
mod names;
mod nodes;
mod operation;
mod pfs;
mod qos;
mod server;
mod statistics;
mod status;
mod storage;
mod storage_context;
mod transfer;
