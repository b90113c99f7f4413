//! Stranded files: files that have unsynced changes in the buffer, but cannot be reached on the
//! BFS. They were deleted or replaced out of band, for example by a restore from an archive.
//!
//! A failed `stat` does not prove that a file is gone, so the server never drops such changes by
//! itself. It reports them, and their owner or an administrator recovers or discards them. The
//! findings are kept in memory only. A new primary repeats the checks.
//!
//! The same requests cover *retained* data, which stays for ten minutes: the clean data of a file that
//! was deleted or emptied out of band, and the data of a [replaced](crate::drops::retention) file.
//!
//! | module | purpose |
//! |---|---|
//! | `examine` | decides whether files are stranded |
//! | `findings` | the table of unreachable files |
//! | `removals` | recognizes files that are being deleted through Burstbay |
//! | `scan` | the background scan, and its rate limit |
//! | `below` | the check at the end of a user's sync |
//! | `requests` | list and discard |
//! | `viewer` | whose files a caller may see and read |

mod below;
mod examine;
mod findings;
mod removals;
mod requests;
mod scan;
mod viewer;

use std::cell::RefCell;
use std::rc::Rc;

use bb_partition::PartitionHost;
use bb_runtime::sync::Semaphore;

use super::{FileContext, FileService};

/// Maximum number of files that are checked concurrently. Each check occupies a BFS thread that
/// clients also need.
const CHECKS_IN_FLIGHT: usize = 4;

/// Finds the stranded files in this node's partitions, and serves requests about them.
pub struct StrandedService {
    ctx: FileContext,
    files: Rc<FileService>,
    host: Rc<PartitionHost>,
    findings: RefCell<findings::Findings>,
    /// Shared by the scan and all requests.
    bfs_permits: Semaphore,
    scan: scan::ScanState,
}

impl StrandedService {
    /// Creates the service with no findings.
    pub fn new(files: Rc<FileService>, host: Rc<PartitionHost>) -> Rc<Self> {
        Rc::new(Self {
            ctx: files.ctx.clone(),
            scan: scan::ScanState::new(files.ctx.shared.pacing(), files.ctx.shared.shard.count),
            files,
            host,
            findings: RefCell::default(),
            bfs_permits: Semaphore::new(CHECKS_IN_FLIGHT as u64),
        })
    }
}
