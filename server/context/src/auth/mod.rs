//! Authentication support: signing of sessions and capabilities, and lookup of a user's Unix
//! groups. The per-request permission checks are in `crate::authorize`.

pub mod signer;
pub mod unix_groups;
