//! Quality of service. See docs/admin/qos.md.

#![expect(clippy::unwrap_used, reason = "the helpers are parts of the tests")]

mod limits;
mod shares;
mod site;
mod transfers;
