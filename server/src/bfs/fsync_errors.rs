//! A failed fsync says so once.
//!
//! When the kernel could not write bytes of a file back, the next fsync through a descriptor hears of it,
//! and no other one does: the pages pass for clean from then on. So of several who write parts of a file,
//! and make them durable each by himself, all must hear what one of them was told.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bb_proto::Fid;
use bb_proto::meta::Binding;
use bb_runtime::sync::Semaphore;

use super::{Bfs, BfsError};
use crate::planted::{self, Planted};

/// Files that this process writes on the backing file system.
#[derive(Default)]
pub struct Writers {
    files: RefCell<BTreeMap<Fid, Weak<File>>>,
}

struct File {
    /// One fsync at a time: the next must know what this one was told.
    turn: Semaphore,
    /// Those that have begun.
    begun: Cell<u64>,
    /// Those that failed, and how the last one did.
    failed: Cell<u64>,
    error: RefCell<Option<BfsError>>,
}

/// Somebody who writes a file.
pub struct Writer {
    file: Rc<File>,
    /// Failures before he began: they are not his.
    before: u64,
}

impl Writers {
    /// Somebody is about to write.
    pub fn begin(&self, fid: Fid) -> Writer {
        let mut files = self.files.borrow_mut();
        let file = files.get(&fid).and_then(Weak::upgrade).unwrap_or_else(|| {
            files.retain(|_, file| file.strong_count() > 0);
            let turn = Semaphore::new(1);
            let (begun, failed, error) = (Cell::new(0), Cell::new(0), RefCell::default());
            let file = Rc::new(File { turn, begun, failed, error });
            files.insert(fid, Rc::downgrade(&file));
            file
        });
        let before = file.failed.get();
        Writer { file, before }
    }
}

impl Writer {
    /// Makes durable what he has written. One fsync serves all who asked before it began.
    ///
    /// # Errors
    /// That of the fsync, or of another one of the file since he began: it may have been about his bytes.
    pub async fn fsync(&self, bfs: &dyn Bfs, binding: &Binding) -> Result<(), BfsError> {
        let File { turn, begun, failed, error } = &*self.file;
        let asked = begun.get();
        let _turn = turn.acquire(1).await;
        let mut own = Ok(());
        if begun.get() == asked {
            begun.set(asked + 1);
            own = bfs.fsync(binding).await;
            if let Err(told) = &own {
                failed.set(failed.get() + 1);
                *error.borrow_mut() = Some(told.clone());
            }
        }
        if failed.get() == self.before || planted::is(Planted::OwnFsyncOnly) {
            return own;
        }
        error.borrow().clone().map_or(own, Err)
    }
}
