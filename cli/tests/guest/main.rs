//! Tests of the commands that need the QEMU guest's hardware (docs/guest.md).

mod device;
#[expect(dead_code, reason = "shared with the tests that run on the host")]
#[path = "../real_server/harness.rs"]
mod harness;
#[path = "../real_server/munged.rs"]
mod munged;
#[expect(dead_code, reason = "shared with the tests that run on the host")]
#[path = "../native_api/programs.rs"]
mod programs;
mod userspace_node;
mod verbs;
