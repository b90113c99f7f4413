//! Quality of service: the server's use of the crate `bb_qos`. See decision 59.
//! `bb_files::throttle` applies the limits to requests.
//!
//! | module | purpose |
//! |---|---|
//! | `coordinator`, `waits` | the token buckets that this node holds, and the waits for them |
//! | `registry` | lists, changes and expires the rules |

mod coordinator;
mod registry;
mod waits;

pub(crate) use coordinator::Coordinator;
pub(crate) use registry::RuleRegistry;
