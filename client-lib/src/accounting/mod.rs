//! Counts and limits the calls of users and jobs.

pub(crate) mod batch_job;
pub(crate) mod counters;
pub(crate) mod latency;
pub(crate) mod payers;
pub(crate) mod throttle;
pub(crate) mod usage;
pub(crate) mod usage_query;
