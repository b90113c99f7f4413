//! Directed tests of invariants 4, 5, 8, 10, 12, 14, 16 and 17 (docs/invariants.md) on a whole
//! node. In a build with mutants, they also check that the test detects the mutant that breaks its
//! invariant.

use bb_runtime::Executor;
use bb_sim::scenario::directed::Ordeal;
use bb_sim::scenario::profile::Family;
use bb_sim::world::{Setup, World};
use std::time::Duration;

/// Runs a directed test on a freshly formatted 2+1 node.
fn outcome(seed: u64, ordeal: Ordeal) -> Result<(), String> {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Family::Calm);
        let world = World::new(&rt, Setup { data: 2, parity: 1, partitions: 4, ..setup });
        world.format().await.expect("formatted");
        assert!(world.first().start_until_serving(Duration::from_secs(10)).await);
        ordeal.inflict(&world).await
    })
}

#[cfg(not(feature = "mutants"))]
fn holds(ordeal: Ordeal, _error: &str) {
    assert_eq!(outcome(1, ordeal), Ok(()));
}

#[cfg(feature = "mutants")]
fn holds(ordeal: Ordeal, error: &str) {
    assert_eq!(outcome(1, ordeal), Ok(()));
    let _injection = bb_sim::mutants::catalog::find(error).expect("a known mutant").inject();
    // Whether the mutant is detected depends on timing, so try several seeds.
    let is_found = (1..=30).any(|seed| outcome(seed, ordeal).is_err());
    assert!(is_found, "{error} is not found");
}

#[test]
fn rule_4_space_is_not_used_again_under_a_reader_however_slow() {
    bb_sim::check::logs::listen(false);
    holds(Ordeal::SlowReader, "free-under-reader");
}

#[test]
fn rule_5_a_device_of_another_format_is_refused_at_start() {
    holds(Ordeal::ForeignDevice, "trust-any-device");
}

#[test]
fn rule_8_a_file_that_cannot_be_removed_keeps_its_data() {
    holds(Ordeal::FailingUnlink, "drop-before-bfs-agreed");
}

#[test]
fn rule_10_a_write_that_hung_never_replaces_newer_bytes() {
    holds(Ordeal::HungWrite, "ignore-hung-write");
}

#[test]
fn rule_12_a_log_that_rots_in_its_middle_is_refused_or_harmless() {
    holds(Ordeal::DamagedLog, "ignore-damage");
}

#[test]
fn rule_12_a_torn_record_is_never_trusted() {
    holds(Ordeal::TornLog, "trust-torn-record");
}

#[test]
fn rule_14_readers_that_share_few_buffers_all_end() {
    assert_eq!(outcome(1, Ordeal::FewBuffers), Ok(()));
}

#[test]
fn rule_16_passing_the_budget_of_metadata_is_missing_space_and_space_comes_back() {
    holds(Ordeal::ManyFragments, "ignore-budget");
}

#[test]
fn rule_17_nobody_is_shown_what_was_not_opened_or_takes_the_rights_of_a_server() {
    holds(Ordeal::Intruder, "ignore-capability");
}

#[cfg(not(feature = "mutants"))]
/// Longer than the session lease, which is how long a restarted server treats every file as open.
const AFTER_GRACE: Duration = Duration::from_secs(60);

#[cfg(not(feature = "mutants"))]
#[test]
fn rule_8_a_file_that_is_open_and_idle_is_shown_to_a_new_process_in_time() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let world = World::new(&rt, Setup::draw(&rt, Family::Calm));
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
fn a_device_that_was_given_up_and_is_still_there_does_not_fill_the_log_after_a_restart() {
    /// Enough inline writes to fill the log several times.
    const WRITES: usize = 8_000;
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Family::Calm);
        let world = World::new(&rt, Setup { data: 2, parity: 1, partitions: 4, ..setup });
        world.format().await.expect("formatted");
        let machine = world.first();
        assert!(machine.start_until_serving(Duration::from_secs(10)).await);
        let client = world.connect(bb_client::ClientOptions::default()).await.expect("connects");
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = client.client.open(b"/f", flags, 0o644).await.expect("opens");
        machine.disks[0].inject(bb_nvme::FaultKind::WriteError);
        while !world.has_given_up_device(machine) {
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
