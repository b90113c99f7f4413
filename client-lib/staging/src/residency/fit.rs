//! Keeps a prestage from purging its own files, and finds out whether it has fitted.

use std::cell::{Cell, RefCell};

use bb_client::{Client, File};
use bb_proto::meta::{ByteCounts, FileState};
use futures_util::future::join_all;
use futures_util::stream::{Stream, StreamExt};

use super::operation::with_file;
use super::visit::FILES_IN_FLIGHT;
use crate::error::Error;
use crate::text::bytes;

/// Purges take the oldest data first, so this many of the first files stand for all.
const SAMPLE_FILES: usize = 16;

/// A file that has been loaded.
struct Loaded {
    path: Vec<u8>,
    bytes: u64,
}

/// The space of one prestage.
pub(super) struct Fit<'a> {
    client: &'a Client,
    /// The part of the space for clean data that the prestage has not used.
    left_bytes: Cell<u64>,
    started_bytes: Cell<u64>,
    wanted_bytes: Cell<u64>,
    /// Whether a file was left out, or has failed for lack of space.
    is_short: Cell<bool>,
    sample: RefCell<Vec<Loaded>>,
}

impl<'a> Fit<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        let map = client.map();
        let free_percent = u64::try_from(map.policy().purge_percent()).unwrap_or(0);
        Self {
            client,
            left_bytes: Cell::new(map.raw_bytes() / 100 * 100_u64.saturating_sub(free_percent)),
            started_bytes: Cell::new(0),
            wanted_bytes: Cell::new(0),
            is_short: Cell::new(false),
            sample: RefCell::default(),
        }
    }

    /// Takes the space for a file. Returns false if it would displace the earlier ones.
    pub(super) fn admit(&self, size: u64) -> bool {
        self.wanted_bytes.update(|wanted| wanted.saturating_add(size));
        let Some(left) = self.left_bytes.get().checked_sub(size) else {
            self.is_short.set(true);
            return false;
        };
        self.left_bytes.set(left);
        self.started_bytes.update(|started| started + size);
        true
    }

    /// Notes that the servers had no space for a file. The remaining ones would fail too.
    pub(super) fn note_full(&self) {
        self.left_bytes.set(0);
        self.is_short.set(true);
    }

    pub(super) const fn is_short(&self) -> bool {
        self.is_short.get()
    }

    pub(super) fn note_loaded(&self, path: &[u8], bytes: u64) {
        let mut sample = self.sample.borrow_mut();
        if bytes > 0 && sample.len() < SAMPLE_FILES {
            sample.push(Loaded { path: path.to_vec(), bytes });
        }
    }

    /// The failure of a prestage that has not waited.
    pub(super) fn check_started(&self) -> Option<Error> {
        let failure =
            || self.shortfall(self.started_bytes.get(), self.wanted_bytes.get(), "queued");
        self.is_short.get().then(failure)
    }

    /// The failure of a prestage that has waited. Only if data is missing, it reads `paths`, which has
    /// all files.
    pub(super) async fn check_loaded(&self, paths: impl Stream<Item = Vec<u8>>) -> Option<Error> {
        let sample = self.sample.take();
        let has_lost = async |file: &Loaded| {
            let state = self.state(&file.path).await;
            let held = state.bytes.unwrap_or_default();
            // The holes of a file with unsynced data need not be in the buffer.
            held.dirty + held.pending == 0 && total(held) < file.bytes.min(state.size)
        };
        if !self.is_short.get() && !join_all(sample.iter().map(has_lost)).await.contains(&true) {
            return None;
        }
        let states = paths.map(async |path| self.state(&path).await);
        let mut states = Box::pin(states.buffer_unordered(FILES_IN_FLIGHT));
        let mut held = 0_u64;
        let mut wanted = 0_u64;
        while let Some(state) = states.next().await {
            held += total(state.bytes.unwrap_or_default()).min(state.size);
            wanted = wanted.saturating_add(state.size);
        }
        (held < wanted).then(|| self.shortfall(held, wanted, "in the buffer"))
    }

    fn shortfall(&self, part: u64, whole: u64, state: &str) -> Error {
        // A direct change drops a file's data, as a purge does.
        let other = if self.is_short.get() { "" } else { ", or its files have changed meanwhile" };
        let figures = format!("{} of {} are {state}", bytes(part), bytes(whole));
        Error::new(libc::ENOSPC, format!("the prestage does not fit{other}: {figures}"))
    }

    /// A file that cannot be examined counts as empty. The prestage has reported its failure.
    async fn state(&self, path: &[u8]) -> FileState {
        let query = async |file: &File| Ok(file.fragment_statistics().await?);
        with_file(self.client, path, false, query).await.unwrap_or_default()
    }
}

const fn total(held: ByteCounts) -> u64 {
    held.dirty + held.pending + held.clean + held.deletable
}
