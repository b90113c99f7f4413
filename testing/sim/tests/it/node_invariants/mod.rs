//! Directed tests of invariants 4, 5, 8, 10, 12, 14, 16 and 17 (docs/internals/invariants.md) on a
//! whole node. In a build with mutants, they also check that the test detects the mutant that
//! breaks its invariant.

mod dispatch;
mod eviction;
mod fencing;
mod file_systems;

use bb_runtime::Executor;
use bb_sim::scenario::directed::DirectedTest;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};
use std::time::Duration;

/// Runs a directed test on a freshly formatted 2+1 node.
fn outcome(seed: u64, test: DirectedTest) -> Result<(), String> {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::Calm);
        let world = World::new(&rt, Setup { data: 2, parity: 1, partitions: 4, ..setup });
        world.format().await.expect("formatted");
        assert!(world.first().start_until_serving(Duration::from_secs(10)).await);
        test.run(&world).await
    })
}

#[cfg(not(feature = "mutants"))]
fn assert_holds(test: DirectedTest, _error: &str) {
    assert_eq!(outcome(1, test), Ok(()));
}

#[cfg(feature = "mutants")]
fn assert_holds(test: DirectedTest, error: &str) {
    assert_eq!(outcome(1, test), Ok(()));
    let _injection = bb_sim::mutants::catalog::find(error).expect("a known mutant").inject();
    // Whether the mutant is detected depends on timing, so try several seeds.
    let is_found = (1..=30).any(|seed| outcome(seed, test).is_err());
    assert!(is_found, "{error} is not found");
}

#[test]
fn invariant_4_space_is_not_reused_during_a_slow_read() {
    bb_sim::check::logs::install(false);
    assert_holds(DirectedTest::SlowReader, "free-under-reader");
}

#[test]
fn invariant_5_device_from_another_format_is_rejected_at_start() {
    assert_holds(DirectedTest::ForeignDevice, "trust-any-device");
}

#[test]
fn invariant_8_file_keeps_its_data_when_its_unlink_fails() {
    assert_holds(DirectedTest::FailingUnlink, "drop-before-bfs-agreed");
}

#[test]
fn invariant_10_hung_write_never_overwrites_newer_data() {
    assert_holds(DirectedTest::HungWrite, "ignore-hung-write");
}

#[test]
fn invariant_12_corruption_inside_the_log_is_rejected_or_harmless() {
    assert_holds(DirectedTest::CorruptLog, "ignore-damage");
}

#[test]
fn invariant_12_torn_record_is_never_trusted() {
    assert_holds(DirectedTest::TornLog, "trust-torn-record");
}

#[test]
fn invariant_14_readers_sharing_few_buffers_do_not_deadlock() {
    assert_eq!(outcome(1, DirectedTest::FewBuffers), Ok(()));
}

#[test]
fn invariant_16_exceeding_the_metadata_budget_is_a_recoverable_enospc() {
    assert_holds(DirectedTest::ManyFragments, "ignore-budget");
}

#[test]
fn invariant_17_client_cannot_read_unopened_files_or_act_as_a_server() {
    assert_holds(DirectedTest::UnauthorizedClient, "ignore-capability");
}

#[cfg(not(feature = "mutants"))]
/// Longer than the session lease, which is how long a restarted server treats every file as open.
const AFTER_GRACE: Duration = Duration::from_secs(60);

#[cfg(not(feature = "mutants"))]
#[test]
fn invariant_8_idle_open_is_reclaimed_within_the_grace_period() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let world = World::new(&rt, Setup::draw(&rt, Scenario::Calm));
        world.format().await.expect("formatted");
        assert!(world.first().start_until_serving(Duration::from_secs(10)).await);
        let options = bb_client::ClientOptions::default;
        let idle = world.connect(options()).await.expect("connects");
        let other = world.connect(options()).await.expect("connects");
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = idle.client.open(b"/f", flags, 0o644).await.expect("opens");
        file.pwrite(&[7; 50_000], 0).await.expect("writes");
        file.fsync().await.expect("fsyncs");
        world.first().kill();
        assert!(world.first().start_until_serving(Duration::from_secs(30)).await);
        rt.sleep(AFTER_GRACE).await;
        other.client.unlink(b"/f").await.expect("removes");
        let mut got = vec![0; 50_000];
        let len = file.pread(&mut got, 0).await.expect("reads the unlinked open file");
        assert!(len == got.len() && got == [7; 50_000]);
        file.close().await.expect("closes");
        rt.sleep(AFTER_GRACE).await;
        assert_eq!(world.bfs.hidden_names().len(), 0, "no client has the file open");
    });
}

#[cfg(not(feature = "mutants"))]
#[test]
fn failed_device_that_is_still_attached_does_not_block_log_reclaim() {
    /// Enough inline writes to fill the log several times.
    const WRITES: usize = 8_000;
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::Calm);
        let world = World::new(&rt, Setup { data: 2, parity: 1, partitions: 4, ..setup });
        world.format().await.expect("formatted");
        let machine = world.first();
        assert!(machine.start_until_serving(Duration::from_secs(10)).await);
        let client = world.connect(bb_client::ClientOptions::default()).await.expect("connects");
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = client.client.open(b"/f", flags, 0o644).await.expect("opens");
        machine.disks[0].inject(bb_nvme::FaultKind::WriteError);
        while !world.has_failed_device(machine) {
            file.pwrite(&vec![1; 1 << 20], 0).await.expect("writes");
            file.fsync().await.expect("fsyncs");
        }
        machine.kill();
        assert!(machine.start_until_serving(Duration::from_secs(30)).await);
        let write = async {
            for n in 0..WRITES {
                file.pwrite(&[7; 8_000], (n % 100 * 8_000) as u64).await.expect("writes");
                file.fsync().await.expect("fsyncs");
            }
        };
        rt.timeout(Duration::from_secs(300), write).await.expect("log space is reclaimed");
    });
}
