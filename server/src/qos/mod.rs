//! Quality of service: the server's use of the crate `bb_qos`. See decision 59.
//!
//! | module | purpose |
//! |---|---|
//! | `throttle` | delays the requests of released clients, and reports those of the others |
//! | `coordinator`, `waits` | the token buckets that this node holds, and the waits for them |
//! | `registry` | lists, changes and expires the rules |

mod coordinator;
mod registry;
mod throttle;
mod waits;

pub(crate) use coordinator::Coordinator;
pub(crate) use registry::RuleRegistry;
pub(crate) use throttle::{TURN_WAIT_MAX, Throttle, is_paced, payer_of, share_of};
