//! Tests that need the QEMU guest's hardware or kernel (docs/internals/guest.md).

mod device;
mod lustre;
mod nfs;
#[path = "../scenario/mod.rs"]
mod scenario;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
mod userspace_node;
mod verbs;
