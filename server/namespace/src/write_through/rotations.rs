//! Announces the removal of synced files to all shards, which then sync their
//! [successors](bb_files::successors). The announcements are collected briefly, and a lost one only
//! leaves those files to `sync-age`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::anchor::split;
use bb_files::successors::OwnedPath;
use bb_proto::Kind;
use bb_proto::meta::{BfsHandle, Rotation};
use bb_runtime::Instant;

use super::WriteThrough;

/// The time between two announcements of a shard. Each reaches all nodes, so it grows with their
/// number.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(10);
/// The most keys of each kind in an announcement.
const KEYS_MAX: usize = 4_096;
/// How long the path of a directory is reused. An `rm -r` then looks it up once.
const PATH_TTL: Duration = Duration::from_secs(1);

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
    pub(super) async fn note_rotation(self: &Rc<Self>, uid: u32, path: &[u8]) {
        if self.ctx.shared.annex().sync_age_seconds() < 0 {
            return;
        }
        // The caller's next request may remove the directory.
        let Some(path) = self.absolute_name(path).await else { return };
        let file = OwnedPath { uid, path: &path };
        let mut keys = self.rotations.keys.borrow_mut();
        add(&mut keys.directories, file.directory_keys());
        add(&mut keys.names, file.name_keys());
        add(&mut keys.future, [file.future_key()]);
        if !self.rotations.is_announcing.replace(true) {
            let this = self.clone();
            self.ctx.rt.spawn(async move { this.announce_rotations().await });
        }
    }

    async fn announce_rotations(&self) {
        loop {
            let nodes = u32::try_from(self.ctx.shared.map().nodes.len()).unwrap_or(u32::MAX);
            self.ctx.rt.sleep(INTERVAL_MIN.max(INTERVAL_PER_NODE * nodes)).await;
            let Keys { directories, names, future } = self.rotations.keys.take();
            if directories.is_empty() {
                return self.rotations.is_announcing.set(false);
            }
            let present = directories.into_iter().chain(names).collect();
            let rotation = Rotation { present, future: future.into_iter().collect() };
            // A node that does not reply must not delay the next announcement to the others.
            let announced = self.ctx.broadcast(Kind::Rotation, &rotation);
            if !matches!(self.ctx.rt.timeout(crate::RETRY_INTERVAL, announced).await, Ok(Ok(()))) {
                tracing::debug!("cannot announce the removal of synced files to all nodes");
            }
        }
    }
}
