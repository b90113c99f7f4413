//! Files: their records (tables of the partition engine, see `crate::partition::table`) and what
//! is done with them at the partition of (file, region 0).
//!
//! | file | what |
//! |---|---|
//! | `record`, `mutation`, `file_table` | what is known of a file, how it changes |
//! | `service` | open, close, stat, size, registration of regions |
//! | `truncate` | rule 7 |
//! | `last_name` | the end of a file; what goes on after a restart |
//! | `guard` | changes behind our back |
//! | `opens` | who has what open |
//! | `named` | whose name is durable |
//! | `peers`, `everybody` | what is asked of other partitions, what is told to all nodes |

mod broadcast;
pub mod context;
mod dir_sync;
mod external_change;
mod last_unlink;
pub mod opens;
mod service;
mod truncate;

pub use broadcast::WHOLE_NODE;
pub use context::{Parts, fid_of};
pub use service::FileService;
