//! Tests of the commands that need the QEMU guest's hardware (docs/guest.md).

mod device;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
mod userspace_node;
mod verbs;
