//! Decides from the usage of a need how much to sync and purge, and how much to slow writers.
//!
//! Device space and metadata are judged separately, against the same thresholds. Shares are in
//! parts per million.

use std::time::Duration;

use bb_cluster::{ClusterMap, Policy};
use bb_proto::PG_DATA_BYTES_MAX;
use bb_proto::engine::{Usage, Volume};
use bb_proto::needs::{NeedId, Store};

/// The whole, in parts per million.
pub const WHOLE: u64 = 1_000_000;
const PERCENT: u64 = WHOLE / 100;
/// Work that has begun continues this far past its threshold, so that it comes in larger batches.
const HYSTERESIS: u64 = 5 * PERCENT;
/// Below this free share, writers are slowed. If nothing can be purged then, dirty data is synced
/// whatever its share.
pub const TIGHT: u64 = 10 * PERCENT;
/// Writers displace data in use until they have this share, or the sync threshold if that is higher.
const WRITERS_SHARE_MIN: u64 = 50 * PERCENT;
/// A purge threshold of 0 must still free space for writers.
const PURGE_THRESHOLD_MIN: u64 = 2 * PERCENT;
/// The delay of a full parity group's commit when nothing is free.
const DELAY_MAX: Duration = Duration::from_millis(200);
/// A smaller commit is delayed as if it had this size, because it takes metadata too.
const DELAYED_BYTES_MIN: u64 = 64 << 10;

/// `part` as a share of `whole`, at most [`WHOLE`]. It is 0 if `whole` is 0.
pub fn share(part: u64, whole: u64) -> u64 {
    let share = (u128::from(part) * u128::from(WHOLE)).checked_div(whole.into()).unwrap_or(0);
    u64::try_from(share).unwrap_or(WHOLE).min(WHOLE)
}

/// A share of `whole`, rounded up.
pub fn part_of(whole: u64, share: u64) -> u64 {
    scale(whole, share, WHOLE)
}

/// `value` times `part` divided by `whole`, rounded up. It is 0 if `whole` is 0.
pub fn scale(value: u64, part: u64, whole: u64) -> u64 {
    if whole == 0 {
        return 0;
    }
    u64::try_from((u128::from(value) * u128::from(part)).div_ceil(whole.into())).unwrap_or(u64::MAX)
}

/// The thresholds as shares. `None` means never.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Thresholds {
    sync: Option<u64>,
    purge: Option<u64>,
    /// The share that dirty data can take before it waits for syncs instead of displacing data in
    /// use. It includes the free share below which writers are slowed.
    writers: u64,
    /// The device space that a million bytes of dirty data take at least.
    dirty_ppm: u64,
}

impl Thresholds {
    /// The thresholds of a cluster.
    pub fn of(map: &ClusterMap) -> Self {
        let dirty_ppm = scale(WHOLE, (map.data + map.parity).into(), map.data.into());
        Self { dirty_ppm, ..Self::of_policy(&map.policy()) }
    }

    fn of_policy(policy: &Policy) -> Self {
        let share = |percent: i32| u64::try_from(percent).ok().map(|percent| percent * PERCENT);
        let purge = share(policy.purge_percent()).map(|share| share.max(PURGE_THRESHOLD_MIN));
        let sync = share(policy.sync_percent());
        let writers = sync.map_or(WHOLE, |sync| sync.max(WRITERS_SHARE_MIN) + TIGHT);
        Self { sync, purge, writers, dirty_ppm: WHOLE }
    }

    /// The thresholds that apply to a need. A shortage syncs only when it has nothing to purge.
    pub fn for_need(self, id: &NeedId) -> Self {
        match (id.store(), id.is_dirty) {
            (Store::Any, _) => self,
            (_, true) => Self { purge: None, ..self },
            (_, false) => Self { sync: self.sync.map(|_| u64::MAX), ..self },
        }
    }

    /// Whether a running purge would continue at this free share.
    pub fn is_low(self, free: u64) -> bool {
        self.purge.is_some_and(|threshold| free < threshold + HYSTERESIS)
    }

    /// Whether a running sync would continue if all of this used share were dirty.
    pub fn may_be_dirty(self, used: u64) -> bool {
        self.sync.is_some_and(|threshold| used > threshold.saturating_sub(HYSTERESIS))
    }

    /// Whether automatic purge is on.
    pub const fn purges(self) -> bool {
        self.purge.is_some()
    }

    /// True if the engine has nothing to do, ever.
    pub const fn are_off(&self) -> bool {
        self.sync.is_none() && self.purge.is_none()
    }
}

/// The shares of one resource. Those of data can exceed the whole, while they include data that is elsewhere and has not been examined.
#[derive(Clone, Copy)]
struct Resource {
    free: u64,
    /// `free`, and what is being freed.
    soon_free: u64,
    dirty: u64,
    /// Dirty data that a sync can release, and data that is being purged.
    releasable: u64,
    /// Purgeable data that is not in use.
    idle: u64,
    in_use: u64,
}

impl Resource {
    fn space(usage: &Usage, thresholds: Thresholds) -> Self {
        let of_capacity = |bytes| share(bytes, usage.capacity_bytes);
        let total_free =
            if usage.capacity_bytes == 0 { WHOLE } else { of_capacity(usage.free_bytes) };
        let free = total_free.min(usage.bottleneck_free_ppm);
        // Groups also count their blocks on nodes that are down, but the capacity does not.
        let held = of_capacity(usage.held_bytes).min(WHOLE - total_free);
        let held_by = |volume: Volume| scale(held, volume.bytes, usage.buffered.bytes);
        // Prestaged data has no parity, so dirty data can take more than the average.
        let held_by_dirty = |volume: Volume| {
            held_by(volume).max(of_capacity(part_of(volume.bytes, thresholds.dirty_ppm)).min(held))
        };
        // For the same reason, data in use can take less, but at least its size.
        let others = part_of(usage.buffered.minus(usage.in_use).bytes, thresholds.dirty_ppm);
        let least = held.saturating_sub(of_capacity(others)).max(of_capacity(usage.in_use.bytes));
        Self {
            free,
            soon_free: free + of_capacity(usage.freeing_bytes),
            dirty: held_by_dirty(usage.unsynced),
            releasable: held_by_dirty(usage.releasable),
            idle: held_by(usage.purgeable.minus(usage.in_use)),
            in_use: held_by(usage.in_use).min(least),
        }
    }

    fn metadata(usage: &Usage) -> Self {
        let used = usage.metadata_ppm.min(WHOLE);
        let held_by = |volume: Volume| scale(used, volume.fragments, usage.buffered.fragments);
        Self {
            free: WHOLE - used,
            soon_free: WHOLE - used,
            dirty: held_by(usage.unsynced),
            releasable: held_by(usage.releasable),
            idle: held_by(usage.purgeable.minus(usage.in_use)),
            in_use: held_by(usage.in_use),
        }
    }

    /// The share of the dirty data to sync. `is_running` lowers the threshold by the hysteresis.
    fn sync_share(&self, thresholds: Thresholds, is_running: bool) -> u64 {
        let Some(threshold) = thresholds.sync else { return 0 };
        let target = threshold.saturating_sub(HYSTERESIS);
        let limit = if is_running { target } else { threshold };
        let excess = if self.dirty > limit { self.dirty - target } else { 0 };
        // Pinned data, or unequal nodes, can fill the buffer while the dirty share is low.
        let needed = thresholds.purge.map_or(0, |purge| purge.min(TIGHT));
        let purgeable = self.idle.saturating_add(self.displaceable(thresholds));
        let available = self.soon_free.saturating_add(purgeable);
        let lack = if available < needed { needed + HYSTERESIS - available } else { 0 };
        share(excess.max(lack), self.dirty)
    }

    /// The data in use that takes the share of writers.
    fn displaceable(&self, thresholds: Thresholds) -> u64 {
        let leaving = self.idle.saturating_add(self.releasable);
        if leaving == 0 {
            return thresholds.writers.saturating_sub(self.soon_free).min(self.in_use);
        }
        // The nodes report at different times, so the share of writers dips while data moves. Each
        // dip would cost data in use, and only its excess over its own share is therefore at stake.
        let lack = thresholds.writers.saturating_sub(self.soon_free.saturating_add(leaving));
        lack.min(self.excess_in_use(thresholds))
    }

    const fn excess_in_use(&self, thresholds: Thresholds) -> u64 {
        self.in_use.saturating_sub(WHOLE.saturating_sub(thresholds.writers))
    }

    /// The shares of the idle data and of the data in use to purge.
    fn purge_shares(&self, thresholds: Thresholds, is_running: bool) -> [u64; 2] {
        let Some(threshold) = thresholds.purge else { return [0; 2] };
        let target = threshold + HYSTERESIS;
        let limit = if is_running { target } else { threshold };
        let lack = if self.soon_free < limit { target - self.soon_free } else { 0 };
        let displaced = lack.saturating_sub(self.idle).min(self.displaceable(thresholds));
        [share(lack, self.idle), share(displaced, self.in_use)]
    }

    /// The shares that the cache may fill. A purge stops at the level at which the free one is 0,
    /// so it never makes room for the data that it has dropped.
    fn room(&self, thresholds: Thresholds) -> Room {
        let Some(threshold) = thresholds.purge else { return Room::default() };
        let target = (threshold + HYSTERESIS).max(TIGHT + HYSTERESIS);
        let floor = target - 2 * HYSTERESIS;
        Room {
            free: self.soon_free.saturating_sub(target),
            idle: self.soon_free.saturating_add(self.idle).saturating_sub(target),
            limit: self.free.saturating_sub(floor.max(TIGHT)),
        }
    }
}

/// Shares of the bytes and of the fragments of some data.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Portion {
    bytes: u64,
    fragments: u64,
}

impl Portion {
    /// This portion of `volume`.
    pub fn of(self, volume: Volume) -> Volume {
        Volume {
            bytes: part_of(volume.bytes, self.bytes),
            fragments: part_of(volume.fragments, self.fragments),
        }
    }
}

/// The space that fills of the cache may take, as shares or in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Room {
    /// Without causing a purge.
    pub free: u64,
    /// Without causing a purge of data in use.
    pub idle: u64,
    /// Until a purge has made room. Beyond it, writers could be slowed.
    pub limit: u64,
}

impl Room {
    fn min(self, other: Self) -> Self {
        Self {
            free: self.free.min(other.free),
            idle: self.idle.min(other.idle),
            limit: self.limit.min(other.limit),
        }
    }

    /// A region that straddles a level may take some of the space above the purge threshold.
    fn in_bytes(self, capacity_bytes: u64) -> Self {
        let with_slack = |share| if share == 0 { 0 } else { share + HYSTERESIS / 2 };
        Self {
            free: part_of(capacity_bytes, with_slack(self.free)),
            idle: part_of(capacity_bytes, with_slack(self.idle)),
            limit: part_of(capacity_bytes, self.limit),
        }
    }
}

/// What every node does with the data that it serves.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Pressure {
    /// The portion of its dirty data to sync.
    pub sync: Portion,
    /// The portion of its idle data to purge.
    pub purge: Portion,
    /// The portion of its data in use to purge.
    pub purge_in_use: Portion,
    /// Whether the data in use alone takes some of the share of writers.
    pub has_excess_in_use: bool,
    /// The bytes that the cache may fill.
    pub room: Room,
    /// Whether to compact mostly overwritten parity groups.
    pub compact: bool,
    /// Whether writers are about to wait for space.
    pub is_tight: bool,
    /// The share of [`DELAY_MAX`] by which commits are delayed.
    slowdown: u64,
}

impl Pressure {
    /// The pressure that follows this one, given the cluster's current usage.
    #[must_use]
    pub fn next(&self, usage: &Usage, thresholds: Thresholds) -> Self {
        let space = Resource::space(usage, thresholds);
        let metadata = Resource::metadata(usage);
        let free = space.free.min(metadata.free);
        // Compaction starts before both thresholds, because it may make them unnecessary.
        let sync_at = thresholds.sync.unwrap_or(WHOLE);
        let first_threshold = sync_at.min(WHOLE - thresholds.purge.unwrap_or(0));
        let slow_below = thresholds.purge.map_or(0, |purge| purge.min(TIGHT));
        let bytes = space.purge_shares(thresholds, self.purge.bytes + self.purge_in_use.bytes > 0);
        let is_running = self.purge.fragments + self.purge_in_use.fragments > 0;
        let fragments = metadata.purge_shares(thresholds, is_running);
        let room = space.room(thresholds).min(metadata.room(thresholds));
        Self {
            sync: Portion {
                bytes: space.sync_share(thresholds, self.sync.bytes > 0),
                fragments: metadata.sync_share(thresholds, self.sync.fragments > 0),
            },
            purge: Portion { bytes: bytes[0], fragments: fragments[0] },
            purge_in_use: Portion { bytes: bytes[1], fragments: fragments[1] },
            has_excess_in_use: space.excess_in_use(thresholds) > 0
                || metadata.excess_in_use(thresholds) > 0,
            room: room.in_bytes(usage.capacity_bytes),
            compact: WHOLE - space.soon_free.min(WHOLE) > first_threshold / 4 * 3,
            is_tight: free < TIGHT,
            // A delay helps only while the engine is making room.
            slowdown: match usage.in_flight {
                0 => 0,
                _ => share(slow_below.saturating_sub(free), slow_below),
            },
        }
    }

    /// Whether commits are delayed.
    pub const fn slows_writers(&self) -> bool {
        self.slowdown > 0
    }

    /// The delay of a commit of `bytes`.
    pub fn delay(&self, bytes: u64) -> Duration {
        let size = share(bytes.max(DELAYED_BYTES_MIN), PG_DATA_BYTES_MAX as u64);
        let max_us = u64::try_from(DELAY_MAX.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(part_of(part_of(max_us, self.slowdown), size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster of 100 bytes in which all used space holds file data.
    fn usage(dirty: u64, clean: u64, pinned_clean: u64) -> Usage {
        let volume = |bytes| Volume { bytes, fragments: bytes };
        let used = dirty + clean + pinned_clean;
        Usage {
            capacity_bytes: 100,
            free_bytes: 100 - used,
            bottleneck_free_ppm: WHOLE,
            held_bytes: used,
            buffered: volume(used),
            unsynced: volume(dirty),
            releasable: volume(dirty),
            purgeable: volume(clean),
            ..Usage::default()
        }
    }

    fn defaults() -> Thresholds {
        Thresholds::of_policy(&Policy::default())
    }

    /// The bytes to sync and to purge, rounded down.
    fn work(before: &Pressure, usage: &Usage, thresholds: Thresholds) -> (u64, u64) {
        let next = before.next(usage, thresholds);
        let bytes =
            |volume: Volume, portion: Portion| (volume.bytes * portion.bytes + 1000) / WHOLE;
        (bytes(usage.unsynced, next.sync), bytes(usage.purgeable, next.purge))
    }

    #[test]
    fn work_starts_at_a_threshold_and_continues_past_it() {
        let idle = Pressure::default();
        assert_eq!(work(&idle, &usage(49, 30, 0), defaults()), (0, 0));
        assert_eq!(work(&idle, &usage(60, 0, 0), defaults()), (15, 0));
        assert_eq!(work(&idle, &usage(10, 75, 0), defaults()), (0, 10));
        let running = idle.next(&usage(60, 25, 0), defaults());
        assert_eq!(work(&running, &usage(48, 30, 0), defaults()), (3, 3));
        assert_eq!(work(&running, &usage(44, 30, 0), defaults()), (0, 0));
    }

    /// The bytes to sync, and the bytes in use to purge.
    fn work_beside_use(usage: Usage, in_use: u64) -> (u64, u64) {
        let usage = Usage { in_use: Volume { bytes: in_use, fragments: in_use }, ..usage };
        let next = Pressure::default().next(&usage, defaults());
        (next.sync.of(usage.unsynced).bytes, next.purge_in_use.of(usage.in_use).bytes)
    }

    #[test]
    fn data_in_use_yields_only_the_share_of_writers() {
        assert_eq!(work_beside_use(usage(0, 85, 0), 70), (0, 0), "idle data suffices");
        assert_eq!(work_beside_use(usage(10, 75, 0), 75), (0, 10));
        assert_eq!(work_beside_use(usage(45, 45, 0), 45), (0, 5));
        assert_eq!(work_beside_use(usage(60, 40, 0), 40), (15, 0));
        let being_freed = Usage { free_bytes: 5, ..usage(20, 35, 0) };
        assert_eq!(work_beside_use(being_freed, 35).1, 0, "the devices report late");
        let pinned = Usage { releasable: Volume::default(), ..usage(60, 40, 0) };
        assert_eq!(work_beside_use(pinned, 40).1, 25, "no sync can make room");
    }

    #[test]
    fn dirty_data_counts_with_its_parity_beside_prestaged_data() {
        let thresholds = Thresholds { dirty_ppm: 3 * WHOLE, ..defaults() };
        let usage = Usage { free_bytes: 20, held_bytes: 80, ..usage(20, 20, 0) };
        assert_eq!(work(&Pressure::default(), &usage, thresholds).0, 5);
    }

    #[test]
    fn purge_leaves_no_free_room_for_fills() {
        let room = |clean| {
            let usage = Usage { metadata_ppm: 0, ..usage(0, clean, 0) };
            let usage = Usage { in_use: usage.purgeable, ..usage };
            Pressure::default().next(&usage, defaults()).room
        };
        assert_eq!(room(70), Room { free: 8, idle: 8, limit: 15 });
        assert_eq!(room(75), Room { free: 0, idle: 0, limit: 10 });
        assert_eq!(room(85), Room::default());
    }

    #[test]
    fn space_that_is_being_freed_is_not_purged_again() {
        let freeing = Usage { free_bytes: 5, freeing_bytes: 25, ..usage(10, 60, 0) };
        assert_eq!(work(&Pressure::default(), &freeing, defaults()), (0, 0));
    }

    #[test]
    fn dirty_data_below_the_threshold_is_synced_if_pins_fill_the_rest() {
        assert_eq!(work(&Pressure::default(), &usage(30, 0, 65), defaults()), (10, 0));
        assert_eq!(work(&Pressure::default(), &usage(30, 20, 45), defaults()).0, 0);
    }

    #[test]
    fn metadata_and_the_fullest_needed_device_count_like_space() {
        let few_bytes = Usage { metadata_ppm: 90 * PERCENT, ..usage(3, 1, 0) };
        let next = Pressure::default().next(&few_bytes, defaults());
        assert!(next.sync.fragments > 0 && next.purge.fragments > 0, "{next:?}");
        assert_eq!((next.sync.bytes, next.purge.bytes), (0, 0));
        let unequal = Usage { bottleneck_free_ppm: 0, ..usage(20, 0, 0) };
        assert_eq!(work(&Pressure::default(), &unequal, defaults()), (15, 0));
    }

    #[test]
    fn never_switches_each_kind_of_work_off() {
        let of = |sync, purge| {
            let (sync_percent, purge_percent) = (Some(sync), Some(purge));
            Thresholds::of_policy(&Policy { sync_percent, purge_percent, ..Policy::default() })
        };
        let (idle, full) = (Pressure::default(), usage(70, 30, 0));
        assert_eq!(work(&idle, &full, of(-1, 20)), (0, 25));
        assert_eq!(work(&idle, &full, of(50, -1)), (25, 0));
        assert_eq!(work(&idle, &full, of(100, 0)), (0, 7));
        assert!(of(-1, -1).are_off() && !of(-1, 0).are_off());
    }

    #[test]
    fn writers_are_slowed_gradually_while_the_engine_makes_room() {
        let delay = |used, in_flight| {
            let usage = Usage { in_flight, ..usage(used, 0, 0) };
            Pressure::default().next(&usage, defaults()).delay(PG_DATA_BYTES_MAX as u64)
        };
        assert_eq!(
            [90, 95, 100].map(|used| delay(used, 1)),
            [Duration::ZERO, DELAY_MAX / 2, DELAY_MAX]
        );
        assert_eq!(delay(100, 0), Duration::ZERO);
    }
}
