//! Transfers between tiers (decision 60). The commands turn names into a plan, which the servers
//! queue and a mover of the same user carries out.
//!
//! | module | job |
//! |---|---|
//! | `arguments`, `name`, `tiers`, `resolve` | the command line, and the data that it names |
//! | `plan`, `planner`, `order` | the work of a transfer, its hosts, and the transfers that it waits for |
//! | `clusters`, `queue`, `signature` | connections, and requests to the queue |
//! | `submit`, `control`, `datasets`, `job_end`, `wait`, `show` | the commands |
//! | `launch` | starting movers |
//! | `mover` | claiming parts, and moving the data |

pub mod arguments;
mod clusters;
pub mod control;
pub mod datasets;
mod job_end;
mod launch;
pub mod mover;
pub mod name;
mod order;
mod plan;
mod planner;
pub mod queue;
pub mod resolve;
mod show;
mod signature;
pub mod submit;
pub mod tiers;
mod wait;

use crate::error::CommandError;

type Result<T> = std::result::Result<T, CommandError>;

fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(libc::EINVAL, message)
}
