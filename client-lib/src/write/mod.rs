//! The write path: buffers writes, packs them into parity groups, stores the blocks and commits
//! the fragments.

mod acknowledged;
mod append;
pub(crate) mod background;
pub(crate) mod buffer;
pub(crate) mod commit;
pub(crate) mod commit_batcher;
mod many;
pub mod packer;
pub(crate) mod store;
pub(crate) mod truncate_order;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bb_pgio::PgIo;
use bb_runtime::sync::Notify;

use self::background::Cuts;
use self::store::GroupStore;
use crate::buffers::Buffers;
use crate::connection::rpc::Rpc;
use crate::connection::session::Session;
use crate::file::table::InodeTable;
use crate::open_files::OpenFiles;
use crate::options::ClientOptions;
use crate::pace::{BaseLatency, Pace};

/// Buffers writes, seals them into groups, and starts storing those.
pub(crate) struct Writer {
    rpc: Rpc,
    session: Rc<Session>,
    io: PgIo,
    options: Rc<ClientOptions>,
    inodes: Rc<InodeTable>,
    buffers: Rc<Buffers>,
    files: Rc<OpenFiles>,
    groups: Rc<GroupStore>,
    /// Wakes tasks that wait for memory when a group becomes sealable.
    sealable: Notify,
    cuts: Cuts,
    /// The time to store and commit a large group, and the rate of such groups.
    latency: BaseLatency,
    pace: RefCell<Pace>,
    filled_bytes: Arc<AtomicUsize>,
}

impl Writer {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        rpc: &Rpc,
        session: &Rc<Session>,
        io: &PgIo,
        options: &Rc<ClientOptions>,
        inodes: &Rc<InodeTable>,
        buffers: &Rc<Buffers>,
        files: &Rc<OpenFiles>,
        groups: &Rc<GroupStore>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            io: io.clone(),
            options: options.clone(),
            inodes: inodes.clone(),
            buffers: buffers.clone(),
            files: files.clone(),
            groups: groups.clone(),
            sealable: Notify::new(),
            cuts: Cuts::default(),
            latency: BaseLatency::default(),
            pace: RefCell::default(),
            filled_bytes: Arc::default(),
        }
    }

    /// The memory of all [`crate::FilledBuffers`].
    pub const fn filled_bytes(&self) -> &Arc<AtomicUsize> {
        &self.filled_bytes
    }
}
