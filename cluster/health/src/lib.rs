//! The health of a cluster, derived from its map and its nodes' status replies.

pub mod connections;
pub mod domains;
pub mod engine;
mod evaluate;
mod explain;
pub mod fencing;
pub mod impairments;
pub mod pins;
mod problem;
pub mod rails;
pub mod rates;
pub mod rebalance;
mod rebuild;
pub mod smart;
mod space;
pub mod table;
pub mod text;
pub mod voters;
mod warning;
mod writes;

pub use evaluate::{
    Groups, Health, HealthState, NodeHealth, Spread, connection_error, device_list, evaluate,
    spread_text, stopped_devices,
};
pub use problem::Problem;
pub use rebuild::Rebuild;
pub use warning::{Warning, is_loopback, warnings};
pub use writes::write_obstacles;
