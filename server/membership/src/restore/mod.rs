//! Restores a lost Raft majority at an administrator's request.
//!
//! | module | responsibility |
//! |---|---|
//! | `request` | surveys the survivors, checks that the others have exited, and publishes the map |
//! | `record` | the file on the backing file system that holds a restored map |
//! | `adopt` | every server watches for that file, restarts, and continues from its map |
//!
//! The creation of the file is the only commit point. It succeeds once per generation, and every
//! server looks for the file before it votes. Voters that were left out therefore cannot revive the
//! old group, even if they can reach no survivor. `bb_cluster::plan_restore` computes the map.

mod adopt;
mod record;
mod request;

pub use adopt::adopt_restored_map;
