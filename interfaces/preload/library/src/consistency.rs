//! Decides when an open becomes strict. A file of `MPI_File_open` stays buffered while each rank
//! transfers only its own data. Any other writable open of an MPI library is strict at once.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bb_client::Consistency;
use bb_hosted::mpi;
use bb_intercept::{Result, inside};
use libc::c_int;

use crate::connection::{is_in_use, lock, process};
use crate::file::Open;
use crate::mount::Mount;

thread_local! {
    /// The provisional handle of this thread's `MPI_File_open`, or 0 outside that call.
    static OPENING: Cell<usize> = const { Cell::new(0) };
}

/// An open that an MPI library has made for writing.
pub struct MpiOpen {
    /// The `MPI_File`, or 0 if it is unknown.
    handle: usize,
    inode: u64,
    open: Weak<Open>,
}

/// A call of `MPI_File_open`. A profiler nests two of them.
pub struct Opening {
    outer: usize,
}

impl Opening {
    pub fn begin() -> Self {
        // Real handles are aligned pointers, so odd numbers are free.
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        Self { outer: OPENING.replace(NEXT.fetch_add(2, Ordering::Relaxed)) }
    }

    /// Assigns the call's opens to `handle`. Returns true if there are any.
    pub fn finish(self, handle: usize) -> bool {
        let provisional = OPENING.replace(self.outer);
        let assign = || {
            let mut is_found = false;
            for known in lock(&process().mpi_opens).iter_mut() {
                if known.handle == provisional {
                    known.handle = handle;
                    is_found = true;
                }
            }
            Ok(is_found)
        };
        is_in_use() && inside(assign).unwrap_or(true)
    }
}

/// True if an open that the calling thread makes with these flags is strict, or may become so.
pub fn may_be_strict(mount: &Mount, flags: c_int) -> bool {
    match mount.consistency {
        Consistency::Auto => {
            flags & libc::O_ACCMODE != libc::O_RDONLY && (OPENING.get() != 0 || mpi::is_caller())
        }
        chosen => chosen == Consistency::Strict,
    }
}

/// Makes a new open strict, now or at the first call that needs it.
pub fn adopt(mount: &Mount, open: &Arc<Open>, inode: u64) -> Result<()> {
    if mount.consistency == Consistency::Strict {
        return open.make_strict();
    }
    let handle = OPENING.get();
    {
        let mut all = lock(&process().mpi_opens);
        all.retain(|known| known.open.strong_count() > 0);
        all.push(MpiOpen { handle, inode, open: Arc::downgrade(open) });
    }
    // A collective call on one handle must not miss the writes through another.
    let of_file = opens(|known| known.inode == inode);
    if handle == 0 || of_file.len() > 1 {
        of_file.iter().try_for_each(|open| open.make_strict())?;
    }
    Ok(())
}

/// Commits this rank's writes through `handle`, and makes its later transfers strict.
pub fn end_buffering(handle: usize) {
    for_each_open(handle, Open::make_strict);
}

/// Commits this rank's writes through `handle`, and drops its cached state. ROMIO omits the fsync
/// in a rank that has not written.
pub fn synchronize(handle: usize) {
    for_each_open(handle, Open::synchronize);
}

/// Makes the later writes through `handle` follow the truncate of another rank.
pub fn learn_size(handle: usize) {
    for_each_open(handle, Open::learn_size);
}

fn opens(is_wanted: impl Fn(&MpiOpen) -> bool) -> Vec<Arc<Open>> {
    let all = lock(&process().mpi_opens);
    all.iter().filter(|known| is_wanted(known)).filter_map(|known| known.open.upgrade()).collect()
}

fn for_each_open(handle: usize, call: fn(&Open) -> Result<()>) {
    if !is_in_use() {
        return;
    }
    // An error stays with its open, whose next fsync and close report it.
    let _ = inside(|| {
        for open in opens(|known| known.handle == handle) {
            if let Err(error) = call(&open) {
                open.fail(error);
            }
        }
        Ok(())
    });
}
