//! The C API: the functions that IME programs link with (`ime_native_*`, `ime_client_native2_*`),
//! and Burstbay's additions (`bb_*`).
//!
//! The library runs inside application processes, so it follows these rules:
//!
//! - No panic or unwinding crosses the FFI boundary.
//! - It handles no signal unless configured to.
//! - Paths and descriptors that do not belong to the buffer go to the kernel through raw system
//!   calls.
//! - It survives a fork.
//! - Every descriptor that it returns is a real kernel descriptor.

mod aio;
mod ancestors;
mod bb_api;
mod calls;
mod closing;
mod config;
mod crash;
mod exports;
mod fd_table;
mod fork;
mod libc_calls;
mod library;
mod memfd;
mod monitor;
mod names;
mod open_file;
mod residency;
mod ring;
mod transfer;

use bb_hosted::{credentials, ffi_boundary, learned_mount, log, paths, syscalls};
