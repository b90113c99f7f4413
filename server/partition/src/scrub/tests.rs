//! Tests of the scrubber on a real partition host, with mock members.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{DeviceState, Policy};
use bb_erasure::{Geometry, crc32c, crc32c_chunks};
use bb_pgio::{PgLayout, Sealed};
use bb_proto::meta::{decode, encode};
use bb_proto::rebuild::ReportCorrupt;
use bb_proto::scrub::{Defect, ScrubCounts, VerifyBlock, VerifyBlockReply};
use bb_proto::{Commit, GetBlockReply, Kind, PgBody, PgId, Tick};
use bb_runtime::Rt;
use bb_transport::{Address, CallFuture, CallReply, Caller, LoadReport, Outgoing};

use super::Scrubber;
use crate::host::HostEnv;
use crate::test_world::{EPOCH, TestNode, World, commit_of, far_region, pg_at, simulate};

const BLOCK_BYTES: usize = 1 << 16;
const READ_TIME: Duration = Duration::from_millis(10);

/// Members, and a home that only collects reports.
struct Members {
    rt: Rt,
    blocks: RefCell<BTreeMap<(PgId, u32), Vec<u8>>>,
    reads: RefCell<BTreeMap<PgId, u32>>,
    reports: RefCell<Vec<(PgId, u32, bool)>>,
    /// This many payloads are corrupted in transit.
    bad_transfers: Cell<u32>,
    is_busy: Cell<bool>,
}

struct MembersCaller(Rc<Members>);

impl Caller for MembersCaller {
    fn call(&self, _: &Address, request: Outgoing) -> CallFuture {
        let members = self.0.clone();
        Box::pin(async move {
            members.rt.sleep(READ_TIME).await;
            Ok(members.reply(request))
        })
    }
}

impl Members {
    fn reply(&self, request: Outgoing) -> CallReply {
        let (mut body, mut payload) = (Vec::new(), request.sink);
        if request.kind == Kind::ReportCorrupt {
            let report: ReportCorrupt = decode(&request.body).unwrap();
            self.reports.borrow_mut().push((report.pg.into(), report.index, report.wrong_parity));
        } else if request.kind == Kind::VerifyBlock {
            let verify: VerifyBlock = decode(&request.body).unwrap();
            *self.reads.borrow_mut().entry(verify.pg.into()).or_default() += 1;
            let blocks = self.blocks.borrow();
            let block = blocks.get(&(verify.pg.into(), verify.index));
            let defect = match block {
                None => Some(Defect::Absent as i32),
                Some(block) => (member_crc(block) != verify.crc).then_some(Defect::Checksum as i32),
            };
            if let (Some(block), Some(sink)) = (block, &mut payload) {
                sink.copy_from_slice(block);
                sink[0] ^= u8::from(self.bad_transfers.get() > 0);
                self.bad_transfers.set(self.bad_transfers.get().saturating_sub(1));
            }
            body = encode(&VerifyBlockReply { defect, busy: self.is_busy.get() });
        }
        CallReply { body, payload, vitals: LoadReport::default() }
    }
}

fn member_crc(block: &[u8]) -> u32 {
    crc32c(&GetBlockReply { chunk_crcs: crc32c_chunks(block, 1 << 14).collect() }.encode())
}

struct Fixture {
    world: Rc<World>,
    node: TestNode,
    members: Rc<Members>,
}

impl Fixture {
    async fn new(world: Rc<World>) -> Self {
        let members = Rc::new(Members {
            rt: world.rt.clone(),
            blocks: RefCell::default(),
            reads: RefCell::default(),
            reports: RefCell::default(),
            bad_transfers: Cell::new(0),
            is_busy: Cell::new(false),
        });
        let fixture = Self { node: world.start().await, world, members };
        fixture.set_policy(-1, 50);
        fixture
    }

    fn set_policy(&self, interval_s: i32, mib_per_s: u32) {
        let mut map = (*self.node.shared.map()).clone();
        let (scrub_interval_s, scrub_mib_per_s) = (Some(interval_s), Some(mib_per_s));
        map.policy = Some(Policy { scrub_interval_s, scrub_mib_per_s, ..Policy::default() });
        self.node.shared.set_map(map);
    }

    /// Starts a scrubber whose tasks belong to `rt`.
    fn scrubber(&self, rt: &Rt) -> Rc<Scrubber> {
        let caller = Rc::new(MembersCaller(self.members.clone()));
        let (pool, shared) = (self.world.pool.clone(), self.node.shared.clone());
        let scrubber =
            Scrubber::new(HostEnv { rt: rt.clone(), pool, caller, shared }, self.node.host.clone());
        scrubber.spawn_tasks();
        scrubber
    }

    /// Stores the blocks of a 2+1 group in file number `file`, and returns its commit.
    fn store(&self, file: u64, sequence: u32, wrong_parity: bool) -> Commit {
        let (fid, _, home) = far_region(file);
        self.world.add_file(fid, EPOCH);
        let pg = pg_at(home, 999, sequence);
        let layout = PgLayout::fit(Geometry::new(2, 1).unwrap(), 2 * BLOCK_BYTES, 14);
        let buffer = || {
            let mut buffer = self.world.pool.try_alloc(BLOCK_BYTES).unwrap();
            buffer.fill(self.world.rt.random_u64().to_le_bytes()[0]);
            buffer
        };
        let data = vec![buffer().freeze(), buffer().freeze()];
        let sealed = Sealed::new(layout, data, vec![buffer()]).unwrap();
        let mut commit = commit_of(fid, pg, 0, 4096);
        let PgBody::Blocks { codec, members, .. } = &mut commit.descriptor.body else { panic!() };
        *codec = layout.codec.0;
        for (index, member) in (0_u32..).zip(members) {
            let mut block = sealed.block(index as usize).to_vec();
            block[7] ^= u8::from(wrong_parity && index == 2);
            member.crc = member_crc(&block);
            self.members.blocks.borrow_mut().insert((pg, index), block);
        }
        commit
    }

    async fn write(&self, file: u64, sequence: u32, wrong_parity: bool) -> PgId {
        let commit = self.store(file, sequence, wrong_parity);
        self.node.commit(commit.descriptor.pg.home, &commit).await.unwrap();
        commit.descriptor.pg
    }

    async fn write_many(&self, count: u32) {
        for sequence in 0..count {
            self.write(sequence.into(), sequence, false).await;
        }
    }

    async fn finish(&self, scrubber: &Scrubber) -> ScrubCounts {
        while scrubber.status().pending_partitions > 0 {
            self.world.rt.sleep(READ_TIME).await;
        }
        scrubber.status().last_pass
    }

    async fn scrub(&self) -> ScrubCounts {
        let scrubber = self.scrubber(&self.world.rt);
        scrubber.start(1, &[]).unwrap();
        self.finish(&scrubber).await
    }

    async fn tick(&self, seconds: u64) {
        for _ in 0..seconds {
            self.world.wait_s(1).await;
            self.node.shared.set_tick(Tick(self.node.shared.tick().0 + 1));
        }
    }

    fn reports(&self) -> Vec<(PgId, u32, bool)> {
        let mut reports = self.members.reports.borrow().clone();
        reports.sort_by_key(|(pg, ..)| pg.sequence);
        reports
    }
}

#[test]
fn invariant_17_scrub_finds_wrong_parity_only_beside_intact_data() {
    simulate(1, async |world| {
        let f = Fixture::new(world).await;
        f.write(1, 1, false).await;
        let wrong = f.write(2, 2, true).await;
        let corrupt = f.write(3, 3, true).await;
        f.members.blocks.borrow_mut().get_mut(&(corrupt, 1)).unwrap()[0] ^= 1;
        let absent = f.write(4, 4, false).await;
        f.members.blocks.borrow_mut().remove(&(absent, 2));
        f.members.bad_transfers.set(3);
        let counts = f.scrub().await;
        assert_eq!(f.reports(), [(wrong, 2, true), (corrupt, 1, false), (absent, 2, false)]);
        let found = (counts.corrupt_blocks, counts.wrong_parity_blocks, counts.unchecked_blocks);
        assert_eq!((counts.groups, counts.blocks, found), (4, 12, (3, 1, 0)));
    });
}

#[test]
fn group_that_is_freed_during_its_check_is_not_reported() {
    simulate(2, async |world| {
        let f = Fixture::new(world).await;
        let old = f.write(1, 1, false).await;
        let scrubber = f.scrubber(&f.world.rt);
        scrubber.start(1, &[]).unwrap();
        f.world.rt.sleep(Duration::from_micros(1)).await;
        f.write(1, 2, false).await;
        assert!(f.members.reads.borrow().is_empty(), "the reads are still in flight");
        f.members.blocks.borrow_mut().retain(|(pg, _), _| *pg != old);
        f.finish(&scrubber).await;
        assert_eq!((f.members.reads.borrow()[&old], f.reports()), (3, Vec::new()));
    });
}

#[test]
fn blocks_of_an_unavailable_device_are_unchecked_and_not_reported() {
    simulate(3, async |world| {
        let f = Fixture::new(world).await;
        let pg = f.write(1, 1, true).await;
        f.members.blocks.borrow_mut().remove(&(pg, 0));
        let mut map = (*f.node.shared.map()).clone();
        map.devices[0].set_state(DeviceState::Failed);
        f.node.shared.set_map(map);
        let counts = f.scrub().await;
        assert_eq!((counts.blocks, counts.unchecked_blocks, f.reports()), (2, 1, Vec::new()));
    });
}

#[test]
fn invariant_14_scrub_takes_only_spare_buffers() {
    simulate(4, async |world| {
        let f = Fixture::new(world).await;
        f.write(1, 1, false).await;
        let held: Vec<_> = (0..9).map(|_| f.world.pool.try_alloc(1 << 20).unwrap()).collect();
        let scrubber = f.scrubber(&f.world.rt);
        scrubber.start(1, &[]).unwrap();
        f.world.wait_s(5).await;
        assert!(f.members.reads.borrow().is_empty());
        drop(held);
        assert_eq!(f.finish(&scrubber).await.blocks, 3);
    });
}

#[test]
fn scrub_yields_to_foreground_work() {
    simulate(5, async |world| {
        let f = Fixture::new(world).await;
        f.write_many(20).await;
        let mut times = Vec::new();
        for is_busy in [false, true] {
            f.members.is_busy.set(is_busy);
            let began = f.world.rt.now();
            f.scrub().await;
            times.push(f.world.rt.now().since(began));
        }
        assert!(times[1] > times[0] * 4, "{times:?}");
    });
}

#[test]
fn background_scrub_keeps_to_its_rate() {
    simulate(6, async |world| {
        let f = Fixture::new(world).await;
        f.write_many(64).await;
        let scrubber = f.scrubber(&f.world.rt);
        f.tick(5).await;
        assert!(f.members.reads.borrow().is_empty(), "it is off");
        f.set_policy(1, 1);
        f.tick(3).await;
        // Each device may deliver 16 blocks per second.
        assert!((16..=49).contains(&f.members.reads.borrow().len()));
        f.tick(10).await;
        assert!(scrubber.status().last_pass.groups >= 64);
    });
}

#[test]
fn background_scrub_covers_everything_although_the_server_keeps_restarting() {
    simulate(7, async |world| {
        let f = Fixture::new(world).await;
        f.write_many(40).await;
        f.set_policy(2000, 50);
        for restart in 1..=10 {
            let process = f.world.rt.new_domain();
            f.scrubber(&process);
            f.tick(180).await;
            f.world.rt.kill(process.domain());
            f.tick(20).await;
            assert!(restart > 3 || f.members.reads.borrow().len() < 30, "the work is spread");
        }
        assert_eq!(f.members.reads.borrow().len(), 40);
    });
}
