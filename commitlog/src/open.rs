//! Opening a log: find its end, replay its contents and start a new incarnation.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_nvme::DeviceRef;
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{BufPool, Rt};

use crate::error::LogError;
use crate::format::{BLOCK, RING_OFFSET};
use crate::group::{GroupChain, GroupInfo, Records};
use crate::ids::{LogIdentity, Lsn};
use crate::log::{Inner, Log, LogStats, State};
use crate::options::Options;
use crate::reader::{GroupRead, RingReader, RingSource};
use crate::replay::{Delivery, Replay};
use crate::space::RingSpace;
use crate::streams::Streams;
use crate::superblock::{self, LogSuperblock, SuperblockScan};
use crate::window::window_bytes;
use crate::writer;

/// Ring space, in addition to one group, that is never reserved. Each restart uses one block of it
/// before the tail can advance.
const RESTART_RESERVE_BYTES: u64 = 32 * BLOCK as u64;

/// The result of the recovery pass.
struct RecoveredLog {
    streams: Streams,
    externals: BTreeMap<u64, u64>,
    /// Where the log ends.
    end: u64,
    link: GroupChain,
}

impl Log {
    /// Opens the log on `dev` and delivers its contents to `replay`. `pool` must have about ten
    /// free buffers of 1 MiB.
    ///
    /// On return the log has a new incarnation, and everything delivered is durable.
    ///
    /// # Errors
    /// See [`LogError`]. The device is unchanged unless the error is [`LogError::Failed`].
    /// [`LogError::Corrupt`] and [`LogError::Unreadable`] can follow a partial replay, which the
    /// caller must discard.
    pub async fn open(
        rt: &Rt,
        pool: &BufPool,
        dev: &DeviceRef,
        options: Options,
        replay: &mut dyn Replay,
    ) -> Result<Self, LogError> {
        let (superblock, recovered) = read_back(rt, pool, dev, &options, replay).await?;
        // The replayed data may still be in a volatile cache. Flush it before recording it as
        // durable.
        dev.flush().await?;
        let log = start(rt, pool, dev, options, superblock, recovered).await?;
        let first = log.inner.state.borrow_mut().force_group(&log.inner);
        log.inner.wake_writer.notify_all();
        match first {
            Some(durable) => durable.await?,
            None => return Err(LogError::Full { needed_bytes: BLOCK as u64 }),
        }
        Ok(log)
    }
}

/// Replays the log with the same checks as [`Log::open`], but writes nothing. Used to diagnose a
/// server that does not start. Returns the end of the log.
///
/// # Errors
/// As [`Log::open`].
pub async fn dry_replay(
    rt: &Rt,
    pool: &BufPool,
    dev: &DeviceRef,
    options: &Options,
    replay: &mut dyn Replay,
) -> Result<Lsn, LogError> {
    let (_, recovered) = read_back(rt, pool, dev, options, replay).await?;
    Ok(Lsn(recovered.end))
}

/// Reads a log's identity from its superblock. The log may be open in another process.
///
/// # Errors
/// [`LogError::NotALog`], or an error about the superblock.
pub async fn read_identity(dev: &DeviceRef, pool: &BufPool) -> Result<LogIdentity, LogError> {
    Ok(load_superblock(dev, pool).await?.identity)
}

/// The read-only part of opening a log.
async fn read_back(
    rt: &Rt,
    pool: &BufPool,
    dev: &DeviceRef,
    options: &Options,
    replay: &mut dyn Replay,
) -> Result<(LogSuperblock, RecoveredLog), LogError> {
    let superblock = load_superblock(dev, pool).await?;
    check_identity(&superblock.identity, options)?;
    let source = source(rt, pool, dev, &superblock, options.reads_in_flight);
    let reader = RingReader::new(source, superblock.trim);
    let recovered = recover(reader, &superblock, replay).await?;
    Ok((superblock, recovered))
}

/// Reads and validates the newest superblock.
pub(crate) async fn load_superblock(
    dev: &DeviceRef,
    pool: &BufPool,
) -> Result<LogSuperblock, LogError> {
    let device = dev.info().name.clone();
    let SuperblockScan { newest, corrupt: damaged, newer_version, .. } =
        superblock::find(&**dev, pool).await?;
    if let Some(found) = newer_version {
        return Err(LogError::NewerVersion { found, supported: crate::format::VERSION });
    }
    let superblock = match newest {
        Some(superblock) => superblock,
        None if damaged > 0 => return Err(LogError::SuperblockCorrupt { device }),
        None => return Err(LogError::NotALog { device }),
    };
    superblock::check(&superblock, dev.info().capacity_bytes)?;
    Ok(superblock)
}

/// The parameters for reading the ring that `superblock` describes.
pub(crate) fn source(
    rt: &Rt,
    pool: &BufPool,
    dev: &DeviceRef,
    superblock: &LogSuperblock,
    reads_in_flight: usize,
) -> RingSource {
    RingSource {
        rt: rt.clone(),
        pool: pool.clone(),
        dev: dev.clone(),
        identity: superblock.identity,
        ring_bytes: superblock.ring_bytes,
        group_bytes_max: superblock.group_bytes_max,
        reads_in_flight,
    }
}

fn check_identity(found: &LogIdentity, options: &Options) -> Result<(), LogError> {
    let expect = &options.expect;
    if let Some(expected) = expect.cluster.filter(|cluster| *cluster != found.cluster) {
        return Err(LogError::WrongCluster { expected, found: found.cluster });
    }
    if let Some(expected) = expect.log.filter(|log| *log != found.log) {
        return Err(LogError::WrongLog { expected, found: found.log });
    }
    if let Some(expected) = expect.nonce.filter(|nonce| *nonce != found.nonce) {
        return Err(LogError::WrongNonce { expected, found: found.nonce });
    }
    Ok(())
}

/// One pass from the tail to the end of the log.
async fn recover(
    mut reader: RingReader,
    superblock: &LogSuperblock,
    replay: &mut dyn Replay,
) -> Result<RecoveredLog, LogError> {
    let mut delivery = Delivery::new(replay, &superblock.table, Lsn(superblock.durable_through));
    let mut externals = BTreeMap::new();
    let mut link: Option<GroupChain> = None;
    let mut lsn = superblock.trim;
    let mut is_closed = false;
    let gap = loop {
        // The estimate assumes the short search.
        delivery.progress(lsn, superblock.trim..superblock.search_end(lsn, true));
        let (info, group) = match reader.group_at(lsn).await {
            GroupRead::Group(info, group) => (info, group),
            GroupRead::Not(crate::group::NotAGroup::Newer(found)) => {
                return Err(LogError::NewerVersion { found, supported: crate::format::VERSION });
            }
            GroupRead::Not(why) => break why.describe(),
            GroupRead::Unreadable(source) => {
                return Err(LogError::Unreadable { lsn: Lsn(lsn), source });
            }
            GroupRead::End => break "the ring is full".to_owned(),
        };
        if link.is_some_and(|link| !info.follows(&link)) {
            break crate::group::NotAGroup::Chain.describe();
        }
        check_trim(&info, superblock)?;
        let records = match info.payload(group) {
            Ok(payload) => Records::new(&info, payload),
            Err(_) if Mutant::TrustTornRecord.is_active() => {
                let end = info.header_bytes + info.payload_bytes;
                Records::unchecked(&info, &group[info.header_bytes..end])
            }
            Err(why) => break why.describe(),
        };
        delivery.group(info.incarnation)?;
        let mut count = 0;
        for record in records {
            match record {
                Ok(record) => {
                    count += 1;
                    delivery.record(Lsn(lsn), &record)?;
                }
                Err(_) if Mutant::TrustTornRecord.is_active() => break,
                // The group's checksum matches, so the record was already corrupt when it was
                // written.
                Err(what) => {
                    let detail = what.to_owned();
                    return Err(LogError::Corrupt { lsn: Lsn(lsn), detail });
                }
            }
        }
        check_count(&info, count)?;
        // A new incarnation reuses the LSNs from its first group on. External marks that the
        // previous incarnation set beyond that point refer to lost records.
        if link.is_some_and(|link| link.incarnation != info.incarnation) {
            cap(&mut externals, lsn);
        }
        // Marks that the writer has dropped must not accumulate beyond what a group can hold.
        if info.externals.len() + externals.len() > crate::format::EXTERNALS_MAX {
            externals.retain(|tag, _| info.externals.iter().any(|(other, _)| other == tag));
        }
        for (tag, through) in &info.externals {
            let known = externals.entry(*tag).or_default();
            *known = (*through).max(*known);
        }
        is_closed = superblock.is_closed_by(&info, link);
        link = Some(info.link());
        lsn = info.end();
    };
    reader.stop_at(superblock.search_end(lsn, is_closed));
    check_tail(&mut reader, &mut delivery, superblock, lsn, &gap).await?;
    // LSNs past the end will be reused for other records.
    cap(&mut externals, lsn);
    let link = link.unwrap_or(GroupChain {
        crc: 0,
        // No group was found. Start at a sequence number that no earlier group can have reached.
        sequence: superblock.generation << 32,
        incarnation: superblock.incarnation,
    });
    Ok(RecoveredLog { streams: delivery.finish()?, externals, end: lsn, link })
}

/// Clamps all external durability marks to `end`.
fn cap(externals: &mut BTreeMap<u64, u64>, end: u64) {
    for through in externals.values_mut() {
        *through = end.min(*through);
    }
}

fn check_count(info: &GroupInfo, count: u32) -> Result<(), LogError> {
    if Mutant::TrustTornRecord.is_active() {
        return Ok(());
    }
    if count == info.record_count {
        return Ok(());
    }
    let detail = format!(
        "the group header lists {} records, but the group holds {count}",
        info.record_count
    );
    Err(LogError::Corrupt { lsn: Lsn(info.lsn), detail })
}

/// Distinguishes a torn tail from corruption. The log is corrupt if a later group or the superblock
/// records the gap as durable. See invariant 12 (log corruption).
async fn check_tail(
    reader: &mut RingReader,
    delivery: &mut Delivery<'_>,
    superblock: &LogSuperblock,
    gap: u64,
    why: &str,
) -> Result<(), LogError> {
    if Mutant::IgnoreCorruption.is_active() {
        return Ok(());
    }
    if superblock.durable_through > gap {
        let through = superblock.durable_through;
        let detail =
            format!("{why}; the superblock records the log as durable through LSN {through}");
        return Err(LogError::Corrupt { lsn: Lsn(gap), detail });
    }
    let mut lsn = gap;
    while lsn < reader.end() {
        if let Some(other) = reader.header_at(lsn).await {
            check_trim(&other, superblock)?;
            if other.durable_through > gap {
                let (at, through) = (other.lsn, other.durable_through);
                let detail = format!(
                    "{why}; the group at LSN {at} records the log as durable through LSN \
                     {through}"
                );
                return Err(LogError::Corrupt { lsn: Lsn(gap), detail });
            }
        }
        lsn += BLOCK as u64;
        delivery.progress(lsn, superblock.trim..reader.end());
    }
    Ok(())
}

/// A group whose trim point is ahead of the superblock's proves that the newest superblock is
/// missing.
fn check_trim(group: &GroupInfo, superblock: &LogSuperblock) -> Result<(), LogError> {
    if group.trim <= superblock.trim {
        return Ok(());
    }
    let (newer, older) = (group.trim, superblock.trim);
    let detail =
        format!("the newest superblock is missing: it had moved the tail from {older} to {newer}");
    Err(LogError::Corrupt { lsn: Lsn(group.lsn), detail })
}

/// Makes a new incarnation durable and returns a log that appends after the recovered end.
async fn start(
    rt: &Rt,
    pool: &BufPool,
    dev: &DeviceRef,
    options: Options,
    old: LogSuperblock,
    recovered: RecoveredLog,
) -> Result<Log, LogError> {
    let end = Lsn(recovered.end);
    let superblock = LogSuperblock {
        generation: old.generation + 1,
        incarnation: old.incarnation + 1,
        trim: recovered.streams.trim_target(end).0,
        durable_through: end.0,
        table: recovered.streams.table(end),
        window_bytes: window_bytes(old.group_bytes_max),
        ..old
    };
    let written = superblock.write(&**dev, pool).await;
    written.map_err(|error| LogError::Failed(format!("writing the superblock: {error}")))?;
    let slack = superblock.group_bytes_max as u64 + RESTART_RESERVE_BYTES;
    let reserves = options.reserves_for(superblock.ring_bytes);
    let mut space = RingSpace::new(superblock.ring_bytes, slack, &reserves);
    space.set_head(end.0);
    space.set_trim(superblock.trim);
    let mut idle_buffers = Vec::new();
    for _ in 0..options.groups_in_flight.max(1) {
        idle_buffers.push(pool.alloc(superblock.group_bytes_max).await);
    }
    let state = State {
        superblock_busy: false,
        next_lsn: end.0,
        next_sequence: recovered.link.sequence,
        forming: None,
        submit_requested: false,
        is_lingering: false,
        closed: VecDeque::new(),
        in_flight: VecDeque::new(),
        idle_buffers,
        idle_bytes: Vec::new(),
        previous_crc: recovered.link.crc,
        durable_through: end.0,
        unmapped_through: superblock.ring_bytes,
        unmapping_from: None,
        streams: recovered.streams,
        externals: recovered.externals,
        failed: None,
        closing: false,
        stats: LogStats::default(),
        write_times: Default::default(),
        superblock,
    };
    let inner = Rc::new(Inner {
        rt: rt.clone(),
        pool: pool.clone(),
        dev: dev.clone(),
        identity: state.superblock.identity,
        ring_bytes: state.superblock.ring_bytes,
        group_bytes_max: state.superblock.group_bytes_max,
        options,
        state: RefCell::new(state),
        space: RefCell::new(space),
        wake_writer: Notify::new(),
        changed: Notify::new(),
        failing: Notify::new(),
        snapshot_lock: Semaphore::new(1),
    });
    rt.spawn(writer::run(Rc::downgrade(&inner)));
    debug_assert!(RING_OFFSET + inner.ring_bytes <= dev.info().capacity_bytes);
    Ok(Log { inner })
}
