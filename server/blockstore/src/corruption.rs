//! Logs and counts the corrupt blocks of a device, and reports those that reads find to their home.
//!
//! A read only makes a block a suspect, and does not wait. A task verifies the suspect, and repeats
//! that before each attempt to report it, so a block that was freed or repaired meanwhile is not
//! reported. Suspects do not survive a restart: the next read or scrub finds them again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Weak;
use std::time::Duration;

use bb_erasure::crc32c_chunks;
use bb_pgio::Primary;
use bb_proto::meta::{PFid, decode, encode};
use bb_proto::rebuild::ReportCorrupt;
use bb_proto::scrub::{Defect, FilePathReply};
use bb_proto::{
    Code, Failure, Fid, GetBlock, GetBlockReply, Kind, RegionIndex, ServiceClass, partition_of,
};
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};
use bb_transport::{Outgoing, Response};

use super::read_retries::RecentReads;
use super::table::BlockKey;
use super::{BlockStore, Env};

/// The number of blocks that are tracked. Further suspects are left to a later read or scrub.
const TRACKED_MAX: usize = 4096;
/// The shortest time between two reports of one block.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The warning waits this long for the file's path.
const PATH_TIMEOUT: Duration = Duration::from_secs(1);

/// The suspect and corrupt blocks of one device.
#[derive(Default)]
pub(super) struct Corruption {
    recent_reads: RefCell<RecentReads>,
    tracked: RefCell<BTreeMap<BlockKey, Tracked>>,
    /// Signaled when a block becomes a suspect.
    suspected: Notify,
    found: Cell<u64>,
}

struct Tracked {
    fid: Fid,
    /// The block is to be verified and reported, from `not_before` on.
    is_suspect: bool,
    not_before: Instant,
    is_logged: bool,
}

impl Corruption {
    /// The number of corrupt blocks found since the server started.
    pub(super) fn found(&self) -> u64 {
        self.found.get()
    }

    /// Forgets a block that is intact or gone, so that a later defect counts as a new one.
    pub(super) fn forget(&self, key: BlockKey) {
        self.tracked.borrow_mut().remove(&key);
    }

    /// Changes a block's entry, which is created if there is room.
    fn track<T>(
        &self,
        (key, fid): (BlockKey, Fid),
        now: Instant,
        change: impl FnOnce(&mut Tracked) -> T,
    ) -> Option<T> {
        let mut tracked = self.tracked.borrow_mut();
        if tracked.len() >= TRACKED_MAX && !tracked.contains_key(&key) {
            let reported = *tracked.iter().find(|(_, block)| !block.is_suspect)?.0;
            tracked.remove(&reported);
        }
        let new = Tracked { fid, is_suspect: false, not_before: now, is_logged: false };
        Some(change(tracked.entry(key).or_insert(new)))
    }

    fn next_suspect(&self) -> Option<(Instant, BlockKey, Fid)> {
        let tracked = self.tracked.borrow();
        let suspects = tracked.iter().filter(|(_, block)| block.is_suspect);
        suspects.map(|(key, block)| (block.not_before, *key, block.fid)).min()
    }
}

/// Verifies and reports suspects, one at a time, until the store is dropped or fails.
pub(super) async fn run(store: Weak<BlockStore>, rt: Rt) {
    while let Some(store) = store.upgrade().filter(|store| store.problem().is_none()) {
        let suspected = store.corruption.suspected.notified();
        match store.corruption.next_suspect() {
            Some((due, key, fid)) if due <= rt.now() => {
                let is_settled = store.report_suspect(key, fid).await;
                if let Some(block) = store.corruption.tracked.borrow_mut().get_mut(&key) {
                    block.is_suspect = !is_settled;
                    block.not_before = rt.now() + REPORT_INTERVAL;
                }
            }
            Some((due, ..)) => {
                drop(store);
                let _ = rt.timeout(due.since(rt.now()), suspected).await;
            }
            None => {
                drop(store);
                suspected.await;
            }
        }
    }
}

impl BlockStore {
    /// Makes the block a suspect if the outcome of an authorized read by `host` shows a defect.
    pub(super) fn inspect_read(
        &self,
        get: &GetBlock,
        host: &str,
        outcome: &Result<Response, Failure>,
    ) {
        let (corruption, now) = (&self.corruption, self.env.rt.cached_now());
        let is_suspect = match outcome {
            Ok(reply) => {
                corruption.recent_reads.borrow_mut().is_repeat(get, host, now)
                    && !matches_checksums(reply, get.chunk_log2)
            }
            Err(failure) => matches!(failure.kind(), Code::Corrupt | Code::DeviceFailed),
        };
        if is_suspect {
            let key = BlockKey { pg: get.pg, index: get.index };
            corruption.track((key, get.capability.fid), now, |block| block.is_suspect = true);
            corruption.suspected.notify_all();
        }
    }

    /// Returns false if it must be tried again.
    async fn report_suspect(&self, key: BlockKey, fid: Fid) -> bool {
        let env = &self.env;
        let is_logged = self.corruption.tracked.borrow().get(&key).is_some_and(|b| b.is_logged);
        match Primary::of(&env.shared.map(), key.pg.home) {
            // Do not read the block again and again while no report is possible.
            Primary::Down if is_logged => return false,
            Primary::Lost if is_logged => return true,
            _ => {}
        }
        let defect = match self.verify_block(key).await {
            Ok(Ok(_) | Err(Defect::Absent)) => {
                self.corruption.forget(key);
                return true;
            }
            Ok(Err(defect)) => defect,
            Err(_) => return false,
        };
        if !self.corruption.tracked.borrow().contains_key(&key) {
            // The block was repaired during the reads.
            return true;
        }
        self.note_defect(key, fid, defect);
        let report = ReportCorrupt {
            pg: key.pg.into(),
            index: key.index.into(),
            device: self.superblock.device.0,
            wrong_parity: false,
        };
        let class = ServiceClass::Reclaim;
        let request = Outgoing::new(Kind::ReportCorrupt, class, REPORT_TIMEOUT, encode(&report));
        let reply = env.shared.call_primary(&env.rt, &*env.caller, key.pg.home, request).await;
        if let Err(error) = &reply {
            tracing::debug!(%key, %error, "cannot report a corrupt block; will retry");
        }
        reply.is_ok()
    }

    /// Logs and counts a confirmed defect, once until the block is repaired.
    pub(super) fn note_defect(&self, key: BlockKey, fid: Fid, defect: Defect) {
        let log_once = |block: &mut Tracked| std::mem::replace(&mut block.is_logged, true);
        if self.corruption.track((key, fid), self.env.rt.now(), log_once) == Some(true) {
            return;
        }
        self.corruption.found.set(self.corruption.found() + 1);
        let (env, device, id) =
            (self.env.clone(), self.dev.info().name.clone(), self.superblock.device);
        // The report must not wait for the path.
        self.env.rt.spawn(async move {
            let path = path_of(&env, fid).await.unwrap_or_default();
            tracing::warn!(
                %device, %id, block = %key, file = ?String::from_utf8_lossy(&path), %fid,
                defect = defect.text(), "found a corrupt block"
            );
        });
    }
}

/// Whether the payload of a read of one run of chunks matches the checksums in the reply.
fn matches_checksums(reply: &Response, chunk_log2: u8) -> bool {
    let found = reply.payload.iter().flat_map(|run| crc32c_chunks(run, 1 << chunk_log2));
    GetBlockReply::crcs(&reply.body).is_ok_and(|stored| found.eq(stored))
}

async fn path_of(env: &Env, fid: Fid) -> Option<Vec<u8>> {
    let partition = partition_of(fid, RegionIndex(0), env.shared.map().partition_count());
    let body = encode(&PFid::from(fid));
    let request = Outgoing::new(Kind::FilePath, ServiceClass::Reclaim, PATH_TIMEOUT, body);
    let reply = env.shared.call_primary(&env.rt, &*env.caller, partition, request).await.ok()?;
    Some(decode::<FilePathReply>(&reply.body).ok()?.path)
}
