//! The directed tests of file systems that differ from ext4, each on a fresh node.

use std::time::Duration;

use bb_runtime::Executor;
use bb_sim::scenario::file_systems::FileSystemTest;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};

fn outcome(seed: u64, test: FileSystemTest) -> Result<(), String> {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::Calm);
        let world = World::new(&rt, Setup { data: 2, parity: 1, partitions: 4, ..setup });
        world.bfs.draw_personality(seed);
        world.format().await.expect("formatted");
        assert!(world.first().start_until_serving(Duration::from_secs(10)).await);
        test.run(&world).await
    })
}

/// Checks that the test passes and, in a build with mutants, that it detects each of `mutants`.
fn assert_holds(test: FileSystemTest, mutants: &[&str]) {
    assert_eq!(outcome(1, test), Ok(()));
    #[cfg(feature = "mutants")]
    for name in mutants {
        let _injection = bb_sim::mutants::catalog::find(name).expect("a known mutant").inject();
        assert!((1..=5).any(|seed| outcome(seed, test).is_err()), "{name} is not found");
    }
    let _ = mutants;
}

#[test]
fn invariant_11_transient_estale_drops_neither_data_nor_a_truncate() {
    assert_holds(FileSystemTest::TransientEstale, &["trust-estale"]);
}

#[test]
fn invariant_8_names_and_removals_are_durable_without_directory_fsync() {
    assert_holds(
        FileSystemTest::NoDirectoryFsync,
        &["trust-directory-fsync", "drop-loose-removal"],
    );
}

#[test]
fn invariant_11_file_keeps_its_data_while_a_direct_rename_hides_it() {
    assert_holds(FileSystemTest::DirectRename, &["trust-estale"]);
}

#[test]
fn invariant_11_replaced_file_system_is_refused_and_dirty_data_is_kept() {
    assert_holds(FileSystemTest::Replaced, &[]);
}

#[test]
fn invariant_10_sync_and_truncate_outlast_the_lock_of_a_powered_off_node() {
    assert_holds(FileSystemTest::LingeringLock, &[]);
}

#[test]
fn rewrite_within_a_second_or_with_the_old_mtime_is_noticed() {
    assert_holds(FileSystemTest::DisguisedRewrite, &["ignore-ctime", "trust-unsettled-time"]);
}

#[test]
fn invariant_8_open_file_in_a_project_directory_survives_its_unlink() {
    assert_holds(FileSystemTest::ProjectDirectory, &[]);
}
