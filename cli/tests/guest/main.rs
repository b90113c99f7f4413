//! Tests of the commands that need the QEMU guest's hardware (docs/guest.md).

mod device;
