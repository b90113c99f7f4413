//! Announces the removal of synced files to all shards, which then sync their
//! [successors](bb_files::successors). The announcements are collected briefly, and a lost one only
//! leaves those files to `sync-age`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::anchor::split;
use bb_files::successors::OwnedPath;
use bb_proto::Kind;
use bb_proto::meta::{BfsHandle, Credentials, Rotation};
use bb_runtime::Instant;

use super::WriteThrough;
use crate::access::split_last;

/// The time between two announcements of a shard. Each reaches all nodes, so it grows with their
/// number.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(10);
/// The most keys of each kind in an announcement.
const KEYS_MAX: usize = 4_096;
/// How long the path of a directory is reused. An `rm -r` then looks it up once.
const PATH_TTL: Duration = Duration::from_secs(1);
/// A directory with more names is *crowded*. Checkpoints with unrelated names are fewer.
const UNCROWDED_NAMES_MAX: usize = 8;
/// An announcement lists at most this many directories. Further ones count as crowded.
const LISTINGS_MAX: usize = 16;

struct KnownDirectory {
    handle: BfsHandle,
    path: Vec<u8>,
    expires: Instant,
}

#[derive(Default)]
struct Keys {
    directories: BTreeSet<u64>,
    names: BTreeSet<u64>,
    future: BTreeSet<u64>,
    /// The keys of the directories of young successors.
    chained: BTreeSet<u64>,
    /// The path of each of those directories, by its own key.
    chain_directories: BTreeMap<u64, Vec<u8>>,
}

#[derive(Default)]
pub(super) struct Rotations {
    keys: RefCell<Keys>,
    is_announcing: Cell<bool>,
    last_directory: RefCell<Option<KnownDirectory>>,
}

fn add(set: &mut BTreeSet<u64>, keys: impl IntoIterator<Item = u64>) {
    if set.len() < KEYS_MAX {
        set.extend(keys);
    }
}

impl WriteThrough {
    /// The absolute form of the path of a name that need not exist.
    pub(super) async fn absolute_name(&self, path: &[u8]) -> Option<Vec<u8>> {
        let Some((handle, name)) = split(path).ok()? else { return Some(path.to_vec()) };
        let join = |directory: &[u8]| {
            [directory.strip_suffix(b"/").unwrap_or(directory), b"/", name].concat()
        };
        let now = self.ctx.rt.now();
        if let Some(known) = &*self.rotations.last_directory.borrow()
            && known.handle == handle
            && now < known.expires
        {
            return Some(join(&known.path));
        }
        let path = self.ctx.bfs.path_of(&handle).await.ok()??;
        let absolute = join(&path);
        let known = KnownDirectory { handle, path, expires: now + PATH_TTL };
        self.rotations.last_directory.replace(Some(known));
        Some(absolute)
    }

    /// Notes that the BFS has lost the contents of the file at `path`, which belonged to `uid`.
    pub(super) async fn note_rotation(
        self: &Rc<Self>,
        uid: u32,
        path: &[u8],
        is_young_successor: bool,
    ) {
        if self.ctx.shared.annex().sync_age_seconds() < 0 {
            return;
        }
        // The caller's next request may remove the directory.
        let Some(path) = self.absolute_name(path).await else { return };
        let file = OwnedPath { uid, path: &path };
        let mut keys = self.rotations.keys.borrow_mut();
        if !is_young_successor {
            add(&mut keys.directories, file.directory_keys());
        } else if keys.chained.len() < KEYS_MAX {
            keys.chained.extend(file.directory_keys());
            keys.chain_directories.insert(file.own_directory_key(), split_last(&path).0.to_vec());
        }
        add(&mut keys.names, file.name_keys());
        add(&mut keys.future, [file.future_key()]);
        if !self.rotations.is_announcing.replace(true) {
            let this = self.clone();
            self.ctx.rt.spawn(async move { this.announce_rotations().await });
        }
    }

    /// The keys of the crowded directories. One that cannot be listed may hold checkpoints.
    async fn crowded_among(&self, directories: BTreeMap<u64, Vec<u8>>) -> Vec<u64> {
        let mut crowded = Vec::new();
        for (index, (key, path)) in directories.into_iter().enumerate() {
            let path = if path.is_empty() { b"/".to_vec() } else { path };
            let list = || {
                self.ctx.bfs.readdir(&Credentials::default(), &path, b"", UNCROWDED_NAMES_MAX + 1)
            };
            if index >= LISTINGS_MAX
                || list().await.is_ok_and(|page| page.entries.len() > UNCROWDED_NAMES_MAX)
            {
                crowded.push(key);
            }
        }
        crowded
    }

    async fn announce_rotations(&self) {
        loop {
            let nodes = u32::try_from(self.ctx.shared.map().nodes.len()).unwrap_or(u32::MAX);
            self.ctx.rt.sleep(INTERVAL_MIN.max(INTERVAL_PER_NODE * nodes)).await;
            let Keys { directories, names, future, chained, chain_directories } =
                self.rotations.keys.take();
            if future.is_empty() {
                return self.rotations.is_announcing.set(false);
            }
            let present = directories.into_iter().chain(names).collect();
            let rotation = Rotation {
                present,
                future: future.into_iter().collect(),
                chained: chained.into_iter().collect(),
                crowded: self.crowded_among(chain_directories).await,
            };
            // A node that does not reply must not delay the next announcement to the others.
            let announced = self.ctx.broadcast(Kind::Rotation, &rotation);
            if !matches!(self.ctx.rt.timeout(crate::RETRY_INTERVAL, announced).await, Ok(Ok(()))) {
                tracing::debug!("cannot announce the removal of synced files to all nodes");
            }
        }
    }
}
