//! Tests of the client against a fake cluster.

mod blocking;
mod failover;
mod fake;
mod files;
mod filled_writes;
mod full_buffer;
mod memory;
mod operations;
mod options;
mod ordering;
mod read_amplification;
mod read_through;
