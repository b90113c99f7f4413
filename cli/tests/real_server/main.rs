//! Real servers as processes of their own: killed, filled up, damaged, traced. These tests use loopback,
//! files under the target directory, and where they are root a small tmpfs.

mod commands;
mod crashes;
mod credentials;
mod damage;
mod faults;
mod full;
mod inspect;
mod load;
mod rails;
mod reactors;
mod several_servers;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
mod trace;
