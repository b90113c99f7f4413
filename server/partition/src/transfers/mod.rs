//! The transfer table of a partition: the queues of the users that hash to it. The request handlers
//! are in `bb_server::transfers`.
//!
//! | module | responsibility |
//! |---|---|
//! | `mutation` | the logged steps |
//! | `entry` | one transfer and the states of its parts |
//! | `queue` | one user's order, dependencies, claims and results |
//! | `conditions` | the reasons to refuse a step |
//! | `table` | all users of the partition, their common bounds, and the snapshot |

mod conditions;
mod entry;
mod mutation;
mod queue;
mod table;

pub use conditions::{check_mover, not_found};
pub use entry::{Entry, PartRecord};
pub use mutation::{Claimed, Finished, Piece, Skipped, Step, TransferMutation, TransferOutcome};
pub use queue::Queue;
pub use table::TransferTable;
