//! What the C API and the preload library share, because both run inside other programs.

pub mod credentials;
pub mod ffi_boundary;
pub mod learned_mount;
pub mod log;
mod log_descriptor;
pub mod paths;
pub mod preloading;
pub mod status;
pub mod syscalls;
