//! Checkpoints of the block table. Each page's log stream is replaced by a snapshot of that page,
//! one page at a time, while requests continue to be served.

use bb_commitlog::{Append, LogError};

use super::BlockStore;
use super::record::{DEVICE_PAGE, encode_confirmed, encode_page};
use super::table::BlockState;

impl BlockStore {
    /// All pages that may have a log stream: [`DEVICE_PAGE`], then the pages of the data area.
    pub fn pages(&self) -> impl Iterator<Item = u32> + use<> {
        std::iter::once(DEVICE_PAGE).chain(0..self.state.borrow().table.page_count())
    }

    /// Encodes the current state of a page. Returns `None` if the page is empty, so that its stream
    /// can be retired. The caller must pass the snapshot to the log before it yields.
    ///
    /// # Panics
    /// If the page does not exist.
    pub fn snapshot(&self, page: u32) -> Option<Vec<u8>> {
        let state = self.state.borrow();
        if page == DEVICE_PAGE {
            return Some(encode_confirmed(state.confirmed_through));
        }
        let holds = |state: BlockState| matches!(state, BlockState::Pending | BlockState::Live);
        state
            .table
            .page(page)
            .any(|entry| holds(entry.state))
            .then(|| encode_page(state.table.page(page)))
    }

    /// Writes a snapshot of a page or retires its stream, so that the log can drop the page's
    /// earlier records. Await `durable` for the result. The page is served meanwhile.
    ///
    /// # Errors
    /// The log's error.
    pub fn checkpoint(&self, page: u32) -> Result<Append, LogError> {
        let stream = self.stream(page).id();
        match self.snapshot(page) {
            Some(snapshot) => self.env.log.checkpoint(stream, snapshot),
            None => self.env.log.retire(stream),
        }
    }
}
