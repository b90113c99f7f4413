//! Limits and fair shares, for clients and servers.

mod allowance;
mod bucket;
mod cost;
mod directories;
mod fair_queue;
mod gate;
mod recent;
mod rules;
mod shares;
#[cfg(test)]
mod tests;

pub use allowance::{Link, send_draw};
pub use bucket::Bucket;
pub use cost::{Cost, capability_in, device_cost};
pub use directories::Directories;
pub use fair_queue::{FairQueue, FairTurn};
pub use gate::Gate;
pub use recent::RecentMap;
pub use rules::Rules;
