//! Frees orphan blocks: those that were never committed, because the client died or placed the
//! group elsewhere. See invariant 1 (orphan blocks).
//!
//! When an unconfirmed block is older than the commit window, the store queries its home partition.
//! The reply is final: before it replies "unknown", the home advances its horizon, so that no
//! commit can follow. The slot through which all blocks are confirmed is logged, so that a restart
//! knows which blocks are in doubt.
//!
//! A confirmed block becomes an orphan if a rebuild replaces it. Home then has it rechecked. It
//! cannot reach a node that is down, so each start rechecks all blocks in the background.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_commitlog::Class;
use bb_mutants::Mutant;
use bb_proto::meta::{BlockName, PgStatus, PgStatusReply, decode, encode};
use bb_proto::{
    Code, Failure, Kind, PartitionId, PgBody, PgDescriptor, Reader, ServiceClass, Tick,
};
use bb_runtime::Rt;
use bb_transport::Outgoing;

use super::record::{DEVICE_PAGE, encode_confirmed};
use super::serve::block_keys;
use super::table::{BLOCKS_PER_YIELD, BlockEntry, BlockKey, BlockState, CommitStatus, EntryId};
use super::{BlockStore, State as StoreState};

const GROUPS_PER_CALL: usize = 256;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Blocks per step of the recheck after a start. They are split among the homes.
const RECHECK_BLOCKS: usize = 4096;
/// The pause before each step. It limits a device to 40,000 blocks per second.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);

/// The result of one orphan scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OrphanReport {
    /// Number of blocks queried.
    pub queried: usize,
    /// Number of blocks that are committed on this device.
    pub confirmed: usize,
    /// Number of blocks freed.
    pub freed: usize,
}

/// Keeps some blocks in [`BlockStore::locked`] until it is dropped.
pub(super) struct BlockLock<'a> {
    store: &'a BlockStore,
    keys: Vec<BlockKey>,
}

impl BlockLock<'_> {
    pub(super) fn keys(&self) -> &[BlockKey] {
        &self.keys
    }
}

impl Drop for BlockLock<'_> {
    fn drop(&mut self) {
        let locked = &mut *self.store.locked.borrow_mut();
        for key in &self.keys {
            locked.remove(key);
        }
    }
}

enum OrphanDecision {
    Confirmed,
    Free,
    Undecided,
}

pub(super) async fn run(store: Weak<BlockStore>, rt: Rt) {
    while let Some(interval) = store.upgrade().map(|store| store.config.orphan_interval) {
        rt.sleep(interval).await;
        let Some(store) = store.upgrade() else { return };
        if store.problem().is_some() {
            return;
        }
        store.scan_orphans().await;
    }
}

/// Rechecks all blocks, once the map shows this process as active.
async fn recheck_all(store: Weak<BlockStore>, rt: Rt) {
    let (mut page, mut keys) = (0, Vec::new());
    loop {
        rt.sleep(RECHECK_PAUSE).await;
        let Some(store) = store.upgrade().filter(|store| store.problem().is_none()) else { return };
        let (shared, map) = (&store.env.shared, store.env.shared.map());
        let this = map.node(shared.node).filter(|node| node.incarnation == shared.incarnation.0);
        // A query from before that moment could still confirm a block behind the cursor.
        let has_old_query = page == 0 && !store.locked.borrow().is_empty();
        if !this.is_some_and(bb_cluster::NodeEntry::is_active) || has_old_query {
            continue;
        }
        {
            let table = &store.state.borrow().table;
            while keys.len() < RECHECK_BLOCKS && page < table.page_count() {
                let live = table.page(page).filter(|entry| entry.state == BlockState::Live);
                keys.extend(live.map(BlockEntry::key));
                page += 1;
            }
        }
        if keys.is_empty() {
            return;
        }
        // A page of a large device has many more blocks than one step may take.
        let step = keys.split_off(keys.len().saturating_sub(RECHECK_BLOCKS));
        store.recheck(step).await;
    }
}

impl BlockStore {
    /// Starts to recheck all blocks. A node does this once after each start.
    pub fn start_recheck(self: &Rc<Self>) {
        if !Mutant::SkipRecheck.is_active() {
            self.env.rt.spawn(recheck_all(Rc::downgrade(self), self.env.rt.clone()));
        }
    }

    /// Asks home again about blocks that it may have replaced.
    pub(super) async fn handle_recheck(
        self: &Rc<Self>,
        blocks: &[BlockName],
    ) -> Result<(), Failure> {
        self.check_alive()?;
        let (store, keys) = (self.clone(), block_keys(blocks)?);
        // The answer to a query in flight may be older than the replacement.
        let is_locked = keys.iter().any(|key| self.locked.borrow().contains(key));
        // A separate task keeps the blocks locked until their free ends, even if the caller is gone.
        if !is_locked
            && matches!(self.env.rt.spawn(async move { store.recheck(keys).await }).await, Ok(true))
        {
            return Ok(());
        }
        Err(Failure::new(Code::Busy, "some blocks are undecided"))
    }

    /// Marks blocks as unconfirmed, and queries their homes. Returns false if some are left to the
    /// orphan scan.
    async fn recheck(self: &Rc<Self>, keys: Vec<BlockKey>) -> bool {
        let mut by_home: BTreeMap<PartitionId, Vec<BlockKey>> = BTreeMap::new();
        for key in keys {
            let state = &mut *self.state.borrow_mut();
            let Some(id) = state.table.find(key) else { continue };
            let entry = state.table.get_mut(id);
            if entry.commit_status == CommitStatus::Confirmed {
                entry.commit_status = CommitStatus::UnconfirmedLate;
                state.unconfirmed.insert((key.pg.slot, id));
            }
            by_home.entry(key.pg.home).or_default().push(key);
        }
        let report = self.resolve(by_home).await;
        report.confirmed + report.freed == report.queried
    }

    /// Locks those of `keys` that are not locked already.
    pub(super) fn lock_blocks(&self, keys: &[BlockKey]) -> BlockLock<'_> {
        let locked = &mut *self.locked.borrow_mut();
        BlockLock {
            store: self,
            keys: keys.iter().copied().filter(|key| locked.insert(*key)).collect(),
        }
    }

    async fn resolve(
        self: &Rc<Self>,
        blocks: BTreeMap<PartitionId, Vec<BlockKey>>,
    ) -> OrphanReport {
        let mut report = OrphanReport::default();
        for (home, keys) in blocks {
            for keys in keys.chunks(GROUPS_PER_CALL) {
                report.queried += keys.len();
                let lock = self.lock_blocks(keys);
                if !lock.keys().is_empty() {
                    self.resolve_batch(home, lock.keys(), &mut report).await;
                }
            }
        }
        report
    }

    /// Queries the home of every unconfirmed block that is older than the commit window, and
    /// confirms or frees the block.
    pub async fn scan_orphans(self: &Rc<Self>) -> OrphanReport {
        let report = self.resolve(self.candidates().await).await;
        if report.confirmed > 0 || report.freed > 0 {
            self.log_confirmed_through().await;
        }
        report
    }

    async fn candidates(&self) -> BTreeMap<PartitionId, Vec<BlockKey>> {
        let window = u64::from(self.env.shared.map().window_ticks);
        let tick = self.env.shared.tick().0;
        let mut by_home: BTreeMap<PartitionId, Vec<BlockKey>> = BTreeMap::new();
        let mut from: Bound<(Tick, EntryId)> = Bound::Unbounded;
        loop {
            {
                let state = self.state.borrow();
                let rest = state.unconfirmed.range((from, Bound::Unbounded));
                let mut old =
                    rest.take_while(|(slot, _)| slot.0.saturating_add(window) < tick).fuse();
                for (_, id) in old.by_ref().take(BLOCKS_PER_YIELD) {
                    let entry = state.table.get(*id);
                    if entry.state == BlockState::Live {
                        by_home.entry(entry.pg.home).or_default().push(entry.key());
                    }
                }
                let Some(next) = old.next() else { return by_home };
                from = Bound::Included(*next);
            }
            self.env.rt.yield_to_io().await;
        }
    }

    async fn resolve_batch(
        self: &Rc<Self>,
        home: PartitionId,
        keys: &[BlockKey],
        report: &mut OrphanReport,
    ) {
        let Some(reply) = self.query_home(home, keys).await else { return };
        let mut unwanted = Vec::new();
        for (key, entry) in keys.iter().zip(&reply.entries) {
            match self.decide(*key, entry.state, &entry.descriptor) {
                OrphanDecision::Confirmed => {
                    confirm(&mut self.state.borrow_mut(), *key);
                    report.confirmed += 1;
                }
                OrphanDecision::Free => unwanted.push(*key),
                OrphanDecision::Undecided => {}
            }
        }
        let count = unwanted.len();
        if count > 0 && self.handle_free(unwanted).await.is_ok() {
            report.freed += count;
        }
    }

    async fn query_home(&self, home: PartitionId, keys: &[BlockKey]) -> Option<PgStatusReply> {
        let query = PgStatus {
            pgs: keys.iter().map(|key| key.pg.into()).collect(),
            resolve: true,
            epoch: self.env.shared.map().epoch,
        };
        let body = encode(&query);
        let request = Outgoing::new(Kind::PgStatus, ServiceClass::Reclaim, CALL_TIMEOUT, body);
        let env = &self.env;
        let response = match env.shared.call_primary(&env.rt, &*env.caller, home, request).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(
                    %home,
                    %error,
                    "cannot query the home partition about unconfirmed blocks; will retry"
                );
                return None;
            }
        };
        let reply = decode::<PgStatusReply>(&response.body).ok();
        let reply = reply.filter(|reply| reply.entries.len() == keys.len());
        if reply.is_none() {
            tracing::warn!(%home, "malformed parity group status reply");
        }
        reply
    }

    fn decide(&self, key: BlockKey, state: u32, descriptor: &[u8]) -> OrphanDecision {
        match state {
            0 | 2 => OrphanDecision::Free,
            1 => {
                let Ok(descriptor) = PgDescriptor::decode(&mut Reader::new(descriptor)) else {
                    tracing::warn!(%key, "cannot decode a parity group descriptor");
                    return OrphanDecision::Undecided;
                };
                if descriptor.pg != key.pg {
                    return OrphanDecision::Undecided;
                }
                let is_member = match &descriptor.body {
                    PgBody::Blocks { members, .. } => members
                        .get(usize::from(key.index))
                        .is_some_and(|member| member.device == self.superblock.device),
                    PgBody::Inline { .. } => false,
                };
                if is_member { OrphanDecision::Confirmed } else { OrphanDecision::Free }
            }
            // The commit is undecided, or the state comes from a newer release.
            _ => OrphanDecision::Undecided,
        }
    }

    /// Logs the slot through which all blocks are resolved, if it has advanced.
    async fn log_confirmed_through(&self) {
        let sizes = vec![encode_confirmed(Tick(0)).len()];
        let Ok(mut reservation) = self.admit(Class::Reclaim, sizes).await else { return };
        let append = {
            let state = &mut *self.state.borrow_mut();
            let through = self.resolved_through(state);
            if through <= state.confirmed_through {
                return;
            }
            let stream = self.stream(DEVICE_PAGE).id();
            let append = self.env.log.append(stream, &mut reservation, &encode_confirmed(through));
            if append.is_ok() {
                // Update it without an await, so that every later put is marked as late if
                // necessary.
                state.confirmed_through = through;
            }
            append
        };
        let result = match append {
            Ok(append) => append.durable.await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            self.handle_log_error(&error);
        }
    }

    fn resolved_through(&self, state: &StoreState) -> Tick {
        // Late blocks are marked individually, so they do not hold the slot back.
        let open = state
            .unconfirmed
            .iter()
            .find(|(_, id)| state.table.get(*id).commit_status == CommitStatus::Unconfirmed);
        let window = u64::from(self.env.shared.map().window_ticks);
        let old = self.env.shared.tick().0.saturating_sub(window);
        match open {
            Some((slot, _)) => Tick(old.min(slot.0.saturating_sub(1))),
            None => Tick(old),
        }
    }
}

fn confirm(state: &mut StoreState, key: BlockKey) {
    let Some(id) = state.table.find(key) else { return };
    let entry = state.table.get_mut(id);
    if entry.state == BlockState::Live {
        entry.commit_status = CommitStatus::Confirmed;
        state.unconfirmed.remove(&(key.pg.slot, id));
        state.clear_unreadable(key);
    }
}
