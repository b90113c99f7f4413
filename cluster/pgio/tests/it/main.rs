//! Tests of parity group I/O against simulated block stores.

mod groups;
mod nodes;
mod world;
