//! The mount's caches. docs/internals/mount-caches.md lists the lifetime of each, and what ends it.
//!
//! | module | purpose |
//! |---|---|
//! | `lookups` | answers to lookups that need no worker, and the order of their sources |
//! | `attributes` | the same for attributes and the names of extended attributes |
//! | `validity` | the reason for which a node's attributes are still valid |
//! | `threads` | one record for each calling thread |
//! | `walk`, `habits` | the part of that record that follows a thread's lookups and opens |

mod attributes;
mod habits;
mod lookups;
mod threads;
mod validity;
mod walk;

use std::sync::Mutex;

use bb_client::TreeCache;
use bb_client::attribute_cache::{AttributeCache, Reuse};

pub use self::attributes::{ACL_PREFIX, CAPABILITY_XATTR};
pub use self::threads::{Thread, ThreadName, Threads};
pub use self::validity::{Learned, Validity};
use crate::caller::Reader;
use crate::mount::lock;

/// After a listing, Python looks up a source file and `__pycache__`, and then opens one file.
const FIRST_BATCH_AT: usize = 3;

/// The caches that are not part of a node. Each may be used while the nodes are locked.
pub struct Caches {
    pub threads: Threads,
    /// The entries that were fetched after a listing.
    pub listed: Mutex<AttributeCache<Reader, u64>>,
    /// The leased answers, also those outside trees.
    pub trees: TreeCache,
}

impl Caches {
    pub fn new(tree_bytes_max: u64) -> Self {
        let listed = AttributeCache::new(Reuse::UntilExpiry).with_first_batch_at(FIRST_BATCH_AT);
        Self {
            threads: Threads::within_descriptor_limit(),
            listed: Mutex::new(listed),
            trees: TreeCache::for_kernel(tree_bytes_max),
        }
    }

    /// Drops the listed entries of a thread that opens or changes a file. Returns true if the
    /// kernel may have resolved the path with one. The request must then fail with `ESTALE`, upon
    /// which the kernel resolves the path again.
    pub fn forget_reader(&self, pid: u32) -> bool {
        lock(&self.listed).forget_readers(|reader| reader.0 == pid)
    }
}
