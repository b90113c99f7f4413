//! Splits the encoding and decoding of a snapshot into pieces, between which the reactor does other
//! work.

use std::cell::Cell;
use std::time::Duration;

use bb_runtime::Rt;
use futures_util::FutureExt;

use super::state::PartitionState;

/// How a snapshot is divided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PieceLimits {
    /// Groups, fragments, files and other items per piece.
    pub items: usize,
    /// The pause after each piece. Without one, the task only yields. The simulator sets it,
    /// because no time passes there otherwise.
    pub pause: Duration,
}

impl Default for PieceLimits {
    fn default() -> Self {
        // About a millisecond of work.
        Self { items: 8192, pause: Duration::ZERO }
    }
}

/// Counts the items of the current piece.
pub(crate) struct Pieces {
    /// `None` if the work is one piece.
    rt: Option<Rt>,
    limits: PieceLimits,
    items: Cell<usize>,
}

impl Pieces {
    pub fn new(rt: &Rt, limits: PieceLimits) -> Self {
        Self { rt: Some(rt.clone()), limits, items: Cell::new(0) }
    }

    /// Never pauses, so the work can run with [`at_once`].
    pub fn whole() -> Self {
        Self { rt: None, limits: PieceLimits::default(), items: Cell::new(0) }
    }

    /// Adds work to the piece, and pauses if that completes it.
    pub async fn count(&self, items: usize) {
        self.items.set(self.items.get() + items);
        let Some(rt) = self.rt.as_ref().filter(|_| self.items.get() >= self.limits.items) else {
            return;
        };
        self.items.set(0);
        if self.limits.pause.is_zero() {
            rt.yield_to_io().await;
        } else {
            rt.sleep(self.limits.pause).await;
        }
    }

    /// Drops values, each of which counts as `items`.
    pub async fn drop_each<T>(&self, values: impl IntoIterator<Item = T>, items: usize) {
        for value in values {
            drop(value);
            self.count(items).await;
        }
    }

    /// The CRC32C of a snapshot.
    pub async fn checksum(&self, bytes: &[u8]) -> u32 {
        let mut crc = 0;
        for chunk in bytes.chunks(64 << 10) {
            crc = bb_erasure::crc32c_append(crc, chunk);
            self.count(items_of(chunk.len())).await;
        }
        crc
    }
}

/// The work of copying some bytes, in items.
pub(crate) const fn items_of(bytes: usize) -> usize {
    1 + (bytes >> 10)
}

/// Runs work that never pauses.
pub(crate) fn at_once<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("whole work does not pause")
}

/// The replica was discarded while its snapshot was being taken.
#[derive(Debug)]
pub(crate) struct Discarded;

/// A state that is being encoded. It does not change, but is borrowed only between pauses.
pub(crate) trait Source {
    /// Calls `encode`, which returns its result and the number of items that it has handled.
    async fn piece<R>(
        &self,
        encode: impl FnOnce(&PartitionState) -> (R, usize),
    ) -> Result<R, Discarded>;

    /// Like [`Self::piece`], for one item.
    async fn item<R>(&self, encode: impl FnOnce(&PartitionState) -> R) -> Result<R, Discarded> {
        self.piece(|state| (encode(state), 1)).await
    }
}

impl Source for PartitionState {
    async fn piece<R>(&self, encode: impl FnOnce(&Self) -> (R, usize)) -> Result<R, Discarded> {
        Ok(encode(self).0)
    }
}
