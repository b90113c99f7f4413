//! The state of the whole cluster, and its administration.

pub mod admin;
pub(crate) mod cluster_control;
pub(crate) mod observe;
pub(crate) mod space;
pub(crate) mod status;
