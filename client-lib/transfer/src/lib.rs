//! Transfers between tiers (decision 60). Names become a plan, which the servers queue and a mover
//! of the same user carries out.
//!
//! | module | job |
//! |---|---|
//! | `options`, `name`, `tiers`, `resolve` | a request, and the data that it names |
//! | `plan`, `planner`, `order` | the work of a transfer, its hosts, and the transfers that it waits for |
//! | `clusters`, `queue`, `signature` | connections, and requests to the queue |
//! | `submit`, `control`, `datasets`, `wait`, `describe` | the life of a transfer |
//! | `job_end`, `instance_end` | the transfers that an ending must wait for |
//! | `launch` | starting movers |
//! | `mover` | claiming parts, and moving the data |

pub mod clusters;
pub mod control;
pub mod datasets;
pub mod describe;
pub mod instance_end;
pub mod job_end;
pub mod launch;
pub mod mover;
pub mod name;
pub mod options;
mod order;
pub mod plan;
mod planner;
pub mod queue;
pub mod resolve;
pub mod signature;
pub mod submit;
pub mod tiers;
pub mod wait;
