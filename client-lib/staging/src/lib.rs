//! Resolves paths, syncs and prestages trees, and copies them. See README.md.

pub mod connection;
pub mod copier;
pub mod error;
pub mod events;
pub mod in_place;
mod invariant;
pub mod paths;
pub mod residency;
pub mod session;
pub mod store;
pub mod text;
pub mod values;
