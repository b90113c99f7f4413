use bb_bfs::process_id::ProcessId;
use bb_proto::{Fragment, OpId, TruncateEpoch};

use super::*;
use crate::pg::RefChanges;
use crate::region::WrittenFragment;
use crate::region::fragment_map::PgRef;
use crate::region::mutation::{PurgeMode, Range};
use crate::region::table::{ACCESSED_MAX, RegionTable};

fn id(file: u32) -> RegionId {
    RegionId { fid: Fid(file.into()), region: RegionIndex(0) }
}

fn write(table: &mut RegionTable, id: RegionId, len: u32, tick: u64) {
    table.regions.entry(id).or_insert_with(|| Region::new(26, TruncateEpoch(0)));
    table.change(id, |region| {
        let fragment = Fragment { offset: 0, pg_offset: 0, len };
        region.write(PgRef(0), &fragment, &mut RefChanges::default());
        region.note_written(Tick(tick));
    });
}

fn sync(table: &mut RegionTable, id: RegionId) {
    let process = ProcessId { node: bb_proto::NodeId(1), incarnation: bb_proto::Incarnation(1) };
    table.change(id, |region| {
        let fragment = Fragment { offset: 0, pg_offset: 0, len: 1 << 26 };
        region.sync_begin(OpId(1), process, Range::ALL);
        region.sync_end(OpId(1), &[WrittenFragment { pg: Some(PgRef(0)), fragment }]);
    });
}

#[test]
fn old_and_large_regions_go_first() {
    let mut table = RegionTable::default();
    write(&mut table, id(1), 64 << 20, 999);
    write(&mut table, id(2), 64 << 20, 900);
    write(&mut table, id(3), 4096, 900);
    write(&mut table, id(4), 4096, 0);
    let mut order = Vec::new();
    while let Some(next) = table.queues().next(Queue::Dirty, Tick(1000), |_| true) {
        order.push(next.id.fid.0);
        sync(&mut table, next.id);
    }
    assert_eq!(order, [2, 4, 1, 3]);
    assert_eq!(table.queues().next(Queue::Idle, Tick(1000), |_| true).unwrap().id, id(2));
}

#[test]
fn new_data_takes_a_region_off_its_shelf() {
    let mut table = RegionTable::default();
    let is_offered = |table: &RegionTable| {
        [Queue::Dirty, Queue::Idle]
            .map(|queue| table.queues().next(queue, Tick(9), |s| s != Shelf(1)).is_some())
    };
    write(&mut table, id(1), 4096, 0);
    Work::ALL.into_iter().for_each(|work| table.shelve(id(1), work, Shelf(1)));
    assert_eq!(is_offered(&table), [false, false]);
    write(&mut table, id(1), 4096, 0);
    assert_eq!(is_offered(&table), [true, false]);
    sync(&mut table, id(1));
    assert_eq!(is_offered(&table), [false, true]);
}

#[test]
fn queues_match_a_full_scan() {
    let (mut rng, mut table) = (fastrand::Rng::with_seed(5), RegionTable::default());
    for tick in 0..5_000 {
        let (at, work) = (id(rng.u32(..40)), Work::ALL[rng.usize(..2)]);
        match rng.u32(..9) {
            0 | 1 => write(&mut table, at, 1 << rng.u32(..26), tick),
            2 => sync(&mut table, at),
            3 => {
                _ = table.change(at, |r| {
                    r.purge(Range::ALL, PurgeMode::Clean, &mut RefChanges::default())
                });
            }
            4 => table.shelve(at, work, Shelf(rng.u16(..3))),
            5 | 6 => table.note_read(at.fid, 0, Tick(tick)),
            _ => table.set_exempt(at, work, rng.u32(..3) == 0),
        }
        let skipped = Shelf(rng.u16(..4));
        let queue = Queue::ALL[rng.usize(..3)];
        let work = queue.work();
        let wanted = |shelf| shelf != skipped;
        let queued = || {
            table.iter().filter(|(_, region)| {
                region.is_eligible(work)
                    && region.queue_for(work) == queue
                    && wanted(region.queue.shelves[work as usize])
            })
        };
        let total = queued().fold(Volume::default(), |sum, (_, r)| sum.plus(r.volume(work)));
        assert_eq!(table.queues().eligible(queue, wanted), total);
        assert_eq!(table.queues().unsynced().bytes, table.totals().dirty);
        let best = queued().filter_map(|(id, region)| {
            let entry = region.standing().entry(*id, queue)?;
            Some((tick.saturating_sub(entry.since.into()) + 1) << entry.class)
        });
        assert_eq!(
            table.queues().next(queue, Tick(tick), wanted).map(|next| next.priority),
            best.max()
        );
    }
}

#[test]
fn region_is_in_use_from_its_second_read_until_it_rests_for_an_hour() {
    let mut table = RegionTable::default();
    let queue = |table: &RegionTable| table.get(id(1)).unwrap().queue_for(Work::Purge);
    write(&mut table, id(1), 64 << 20, 1);
    sync(&mut table, id(1));
    for (tick, mib) in [(10, 0), (11, 0), (20, 16), (30, 48)] {
        table.note_read(id(1).fid, mib << 20, Tick(tick));
    }
    assert_eq!(queue(&table), Queue::Idle, "that was one scan");
    table.note_read(id(1).fid, 0, Tick(40));
    table.expire_uses(Tick(40 + IN_USE_TICKS - 1), 9);
    assert_eq!(queue(&table), Queue::InUse);
    table.expire_uses(Tick(40 + IN_USE_TICKS), 9);
    assert_eq!(queue(&table), Queue::Idle);
    table.note_read(id(1).fid, 5, Tick(9_000));
    assert_eq!(queue(&table), Queue::InUse);
    write(&mut table, id(1), 1, 9_001);
    assert_eq!(queue(&table), Queue::Idle);
}

#[test]
fn access_time_is_refreshed_after_a_write_and_twice_a_day() {
    let mut table = RegionTable::default();
    write(&mut table, id(1), 4096, 1);
    let is_refreshed = |table: &mut RegionTable, tick| {
        table.note_read(id(1).fid, 0, Tick(tick));
        table.take_accessed().is_some()
    };
    let refreshes = [2, 3, 40_000, 50_000].map(|tick| is_refreshed(&mut table, tick));
    assert_eq!(refreshes, [true, false, false, true]);
    write(&mut table, id(1), 4096, 50_001);
    assert!(is_refreshed(&mut table, 50_002));
}

#[test]
fn refresh_beyond_the_limit_follows_a_later_read() {
    let mut table = RegionTable::default();
    let files = (0..).map(id).take(ACCESSED_MAX + 1);
    files.clone().for_each(|id| write(&mut table, id, 4096, 1));
    for expected in [ACCESSED_MAX, 1] {
        files.clone().for_each(|id| table.note_read(id.fid, 0, Tick(2)));
        assert_eq!(std::iter::from_fn(|| table.take_accessed()).count(), expected);
    }
}
