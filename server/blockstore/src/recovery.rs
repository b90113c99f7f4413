//! Recovery at startup: rebuilds the block table from the log and verifies the blocks that may be
//! torn. See invariant 12 (log corruption).
//!
//! A put writes its record and its data to two devices in parallel, so the log may list a block
//! whose data is missing or partial. The log also holds a mark up to which all data is durable.
//! Only the blocks after that mark are read and verified, not the whole device. A block that fails
//! verification was never acknowledged, and is freed with a log record.
//!
//! The device is then flushed. The verified data may have come from a volatile cache, and a retried
//! put is acknowledged without another write. Only a block that could not be read is rewritten on a
//! retry, because it may or may not be intact.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_commitlog::{Class, Lsn};
use bb_mutants::Mutant;
use bb_nvme::{DeviceError, DeviceRef};
use bb_runtime::{BufPool, Rt};
use futures_util::StreamExt;
use hashbrown::HashTable;

use super::allocator::{BlockAllocator, CHUNK_BYTES};
use super::error::{OpenError, ReplayFault};
use super::kept_table::{KeptTable, LocatedBlock};
use super::record::{
    DEVICE_PAGE, PageRecord, decode_confirmed, decode_page, decode_record, encode_page,
};
use super::superblock::{PAGES_MAX, Superblock};
use super::table::{BLOCKS_PER_YIELD, BlockEntry, BlockKey, BlockTable, CommitStatus, hash_of};
use super::{BlockStore, BlockStoreConfig, Env, State, external_tag};
use bb_proto::Tick;

/// Number of torn blocks freed per batch. Each may take one block of the log, which may be almost
/// full before the first checkpoint.
const TORN_BATCH_LEN: usize = 32;

/// Collects one device's log records during replay.
pub struct Recovery {
    /// `None` if the device is absent.
    superblock: Option<Superblock>,
    /// Blocks by page. Replay may delay one page's records until the end of a snapshot, so a block
    /// can appear in two pages until replay is complete.
    pages: Vec<ReplayedPage>,
    confirmed_through: Tick,
}

/// The blocks of one page. A hash map of entries would take up to three times the memory of the
/// table that they are for.
#[derive(Default)]
struct ReplayedPage {
    entries: Vec<BlockEntry>,
    /// Positions in `entries`, by key.
    index: HashTable<u32>,
}

impl ReplayedPage {
    fn with_capacity(blocks: usize) -> Self {
        Self { entries: Vec::with_capacity(blocks), index: HashTable::with_capacity(blocks) }
    }

    fn insert(&mut self, entry: BlockEntry) -> Result<(), ReplayFault> {
        let (key, lsn) = (entry.key(), entry.lsn);
        let key_at = |at: &u32| self.entries[*at as usize].key();
        if self.index.find(hash_of(key), |at| key_at(at) == key).is_some() {
            return Err(ReplayFault::DuplicatePut { key, lsn });
        }
        let at = u32::try_from(self.entries.len()).expect("fewer than 2^32 blocks");
        self.index.insert_unique(hash_of(key), at, |at| hash_of(key_at(at)));
        self.entries.push(entry);
        Ok(())
    }

    fn remove(&mut self, key: BlockKey) {
        let is_it = |at: &u32| self.entries[*at as usize].key() == key;
        let Ok(found) = self.index.find_entry(hash_of(key), is_it) else { return };
        let at = found.remove().0;
        self.entries.swap_remove(at as usize);
        if let Some(moved) = self.entries.get(at as usize) {
            let was_last = |at: &u32| *at as usize == self.entries.len();
            *self.index.find_mut(hash_of(moved.key()), was_last).expect("it is indexed") = at;
        } else if self.entries.is_empty() {
            *self = Self::default();
        }
    }
}

/// The progress of recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryProgress {
    /// Blocks to check.
    pub blocks_total: usize,
    /// Blocks checked.
    pub blocks_done: usize,
}

/// The result of recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryReport {
    /// Number of blocks in the log.
    pub blocks: usize,
    /// Number of blocks whose data was read and verified.
    pub checked: usize,
    /// Their size in bytes.
    pub checked_bytes: u64,
    /// Number of torn blocks, which were freed.
    pub torn: usize,
    /// Number of unreadable blocks. Readers will reconstruct them.
    pub unreadable: usize,
}

/// Blocks that failed verification or could not be read.
#[derive(Default)]
struct BadBlocks {
    torn: Vec<BlockKey>,
    unreadable: Vec<BlockKey>,
}

enum VerifyResult {
    Intact,
    Torn,
    Unreadable(DeviceError),
}

impl Recovery {
    /// Starts recovery for a device whose superblock has been validated.
    pub fn new(superblock: Superblock) -> Self {
        let pages = (0..superblock.pages()).map(|_| ReplayedPage::default()).collect();
        Self { superblock: Some(superblock), pages, confirmed_through: Tick(0) }
    }

    /// Collects the records of an absent device, for [`Self::into_kept_table`] only.
    pub fn without_device() -> Self {
        let pages = (0..PAGES_MAX).map(|_| ReplayedPage::default()).collect();
        Self { superblock: None, pages, confirmed_through: Tick(0) }
    }

    /// The table of a device that will not serve.
    pub fn into_kept_table(self) -> KeptTable {
        let used = (0..).zip(self.pages).filter(|(_, page)| !page.entries.is_empty());
        KeptTable {
            pages: used.map(|(number, page)| (number, encode_page(page.entries.iter()))).collect(),
        }
    }

    fn page(&mut self, page: u32) -> Result<&mut ReplayedPage, ReplayFault> {
        self.pages.get_mut(page as usize).ok_or(ReplayFault::Page(page))
    }

    /// Replaces a page's state with a snapshot.
    ///
    /// # Errors
    /// [`ReplayFault`] if the log is inconsistent.
    pub fn snapshot(&mut self, page: u32, bytes: &[u8]) -> Result<(), ReplayFault> {
        if page == DEVICE_PAGE {
            self.confirmed_through = decode_confirmed(bytes)?;
            return Ok(());
        }
        let (blocks, entries) = (self.page(page)?, decode_page(bytes)?);
        *blocks = ReplayedPage::with_capacity(entries.len());
        for entry in entries {
            self.add(page, entry)?;
        }
        Ok(())
    }

    /// Applies a record to a page.
    ///
    /// # Errors
    /// [`ReplayFault`] if the log is inconsistent.
    pub fn record(&mut self, page: u32, lsn: Lsn, bytes: &[u8]) -> Result<(), ReplayFault> {
        if page == DEVICE_PAGE {
            self.confirmed_through = decode_confirmed(bytes)?;
            return Ok(());
        }
        match decode_record(bytes)? {
            PageRecord::Put(mut entry) => {
                entry.lsn = lsn;
                self.add(page, entry)
            }
            PageRecord::Free(keys) => {
                let blocks = self.page(page)?;
                for key in keys {
                    blocks.remove(key);
                }
                Ok(())
            }
        }
    }

    /// Clears a page whose stream was retired.
    ///
    /// # Errors
    /// [`ReplayFault`] if the log is inconsistent.
    pub fn retired(&mut self, page: u32) -> Result<(), ReplayFault> {
        if page == DEVICE_PAGE {
            self.confirmed_through = Tick(0);
            return Ok(());
        }
        *self.page(page)? = ReplayedPage::default();
        Ok(())
    }

    fn add(&mut self, page: u32, entry: BlockEntry) -> Result<(), ReplayFault> {
        if let Some(superblock) = &self.superblock
            && (entry.chunk >> superblock.page_log2 != page || entry.chunk >= superblock.chunks())
        {
            return Err(ReplayFault::Page(page));
        }
        self.page(page)?.insert(entry)
    }

    /// Verifies the blocks that may be torn and opens the store. Calls `progress` after each block.
    ///
    /// # Errors
    /// [`OpenError`] if the log is inconsistent, or the device or the log fails. The node may
    /// continue without this device.
    ///
    /// # Panics
    /// After [`Self::without_device`].
    pub async fn finish(
        self,
        env: Env,
        dev: DeviceRef,
        config: BlockStoreConfig,
        progress: impl Fn(RecoveryProgress),
    ) -> Result<(Rc<BlockStore>, RecoveryReport), OpenError> {
        let superblock = self.superblock.expect("the device is present");
        let cache_losses = dev.cache_losses();
        let device = dev.info().name.clone();
        let through = env.log.external_durable(external_tag(&superblock));
        let (mut state, suspects) = self
            .into_state(&env.rt, &superblock, config.reserve_permille, through)
            .await
            .map_err(|fault| OpenError::Replay { device: device.clone(), fault })?;
        let mut report = RecoveryReport { blocks: state.table.len(), ..Default::default() };
        let BadBlocks { torn, unreadable } =
            verify_all(&env.pool, &dev, &config, suspects, &mut report, progress)
                .await
                .map_err(|error| OpenError::Device { device: device.clone(), error })?;
        state.track_unreadable(&unreadable);
        state.data_in_flight_max = Lsn(env.log.head().0.saturating_sub(1));
        let store = BlockStore::new(env, config, dev, superblock, state);
        let flushed = store.flusher.flush_completed_writes().await;
        flushed.map_err(|error| OpenError::Device { device: device.clone(), error })?;
        if report.checked > 0 && store.dev.cache_losses() != cache_losses {
            let error = DeviceError::Failed("it was reset during its recovery; start again".into());
            return Err(OpenError::Device { device, error });
        }
        if !torn.is_empty() {
            let freed = store.free_all(torn, Class::Start, TORN_BATCH_LEN).await;
            freed.map_err(|failure| OpenError::Log { device: device.clone(), failure })?;
        }
        // Advance the durability mark, so that the next recovery skips the verified blocks.
        store.note_durable_data();
        tracing::info!(
            device = %device, blocks = report.blocks, checked = report.checked,
            torn = report.torn, unreadable = report.unreadable, "data device recovered"
        );
        Ok((store, report))
    }

    /// Also returns the blocks that were put after `through` and may be torn, in device order.
    async fn into_state(
        self,
        rt: &Rt,
        superblock: &Superblock,
        reserve_permille: u32,
        through: Option<Lsn>,
    ) -> Result<(State, Vec<LocatedBlock>), ReplayFault> {
        let chunks = superblock.chunks();
        let reserve = u64::from(chunks) * u64::from(reserve_permille) / 1000;
        let mut state = State {
            table: BlockTable::new(superblock.pages(), superblock.page_log2),
            space: BlockAllocator::new(chunks, u32::try_from(reserve.max(1)).unwrap_or(u32::MAX)),
            unconfirmed: BTreeSet::new(),
            confirmed_through: self.confirmed_through,
            data_in_flight: BTreeSet::new(),
            data_in_flight_max: Lsn(0),
            unreadable: BTreeMap::new(),
            #[cfg(feature = "mutants")]
            freed_addresses: BTreeMap::new(),
        };
        state.table.reserve(self.pages.iter().map(|page| page.entries.len()).sum());
        let mut suspects = Vec::new();
        for ReplayedPage { mut entries, .. } in self.pages {
            entries.sort_unstable_by_key(BlockEntry::address);
            for entry in entries {
                if through.is_none_or(|through| entry.lsn > through)
                    && !Mutant::SkipTornCheck.is_active()
                {
                    suspects.push(LocatedBlock::new(&entry, superblock));
                }
                insert_recovered(&mut state, entry)?;
                if state.table.len().is_multiple_of(BLOCKS_PER_YIELD) {
                    rt.yield_to_io().await;
                }
            }
        }
        Ok((state, suspects))
    }
}

fn insert_recovered(state: &mut State, mut entry: BlockEntry) -> Result<(), ReplayFault> {
    let (key, lsn, address) = (entry.key(), entry.lsn, entry.address());
    if state.table.find(key).is_some() {
        return Err(ReplayFault::DuplicatePut { key, lsn });
    }
    state.space.claim(address, entry.block_log2).map_err(|error| ReplayFault::Space {
        key,
        lsn,
        address,
        error,
    })?;
    if entry.commit_status == CommitStatus::Unconfirmed && entry.pg.slot <= state.confirmed_through
    {
        entry.commit_status = CommitStatus::Confirmed;
    }
    let open = entry.commit_status != CommitStatus::Confirmed;
    let id = state.table.insert(entry);
    if open {
        state.unconfirmed.insert((key.pg.slot, id));
    }
    Ok(())
}

impl State {
    /// Tracks the unconfirmed blocks that recovery could not read. A client that got no reply may
    /// retry their put, and every recovery verifies them again. That ends when the home confirms
    /// the commit, which proves that the put was acknowledged.
    fn track_unreadable(&mut self, unreadable: &[BlockKey]) {
        for key in unreadable {
            let Some(id) = self.table.find(*key) else { continue };
            let entry = self.table.get(id);
            if entry.commit_status != CommitStatus::Confirmed {
                self.unreadable.insert(*key, entry.lsn);
                self.data_in_flight.insert(entry.lsn);
            }
        }
    }
}

/// Reads and verifies `suspects`. Returns those that are torn or unreadable.
async fn verify_all(
    pool: &BufPool,
    dev: &DeviceRef,
    config: &BlockStoreConfig,
    suspects: Vec<LocatedBlock>,
    report: &mut RecoveryReport,
    progress: impl Fn(RecoveryProgress),
) -> Result<BadBlocks, DeviceError> {
    let blocks_total = suspects.len();
    let mut bad = BadBlocks::default();
    let mut findings = futures_util::stream::iter(suspects)
        .map(|suspect| verify_block(pool, dev, suspect))
        .buffer_unordered(config.recovery_reads.max(1));
    while let Some((suspect, finding)) = findings.next().await {
        report.checked += 1;
        report.checked_bytes += suspect.len as u64;
        match finding {
            VerifyResult::Intact => {}
            VerifyResult::Torn => {
                tracing::info!(
                    block = %suspect.key,
                    "freeing a torn block left by an interrupted write"
                );
                bad.torn.push(suspect.key);
            }
            VerifyResult::Unreadable(error @ DeviceError::Failed(_)) => return Err(error),
            // The put may have been acknowledged. The home partition decides whether the block
            // stays.
            VerifyResult::Unreadable(error) => {
                tracing::warn!(block = %suspect.key, %error, "cannot read a block during recovery");
                report.unreadable += 1;
                bad.unreadable.push(suspect.key);
            }
        }
        progress(RecoveryProgress { blocks_total, blocks_done: report.checked });
    }
    report.torn = bad.torn.len();
    Ok(bad)
}

async fn verify_block(
    pool: &BufPool,
    dev: &DeviceRef,
    suspect: LocatedBlock,
) -> (LocatedBlock, VerifyResult) {
    let buf = pool.alloc(suspect.len).await;
    let finding = match dev.read(suspect.offset, buf).await {
        Err(error) => VerifyResult::Unreadable(error),
        Ok(buf) if suspect.matches(&buf) => VerifyResult::Intact,
        Ok(_) => VerifyResult::Torn,
    };
    (suspect, finding)
}

const _: () = assert!(CHUNK_BYTES == bb_runtime::SLAB_BYTES_MAX as u64, "a block fits a buffer");
