//! The directed tests of the rebuild, each with the mutant that it must detect.

use bb_mutants::Mutant;
use bb_runtime::Executor;
use bb_sim::scenario::rebuild::RebuildTest;

fn run(test: RebuildTest, seed: u64) -> Result<(), String> {
    let executor = Executor::simulated(seed);
    executor.block_on(test.run(&executor.rt()))
}

/// Asserts that the test passes, and that it fails with `violation` under the mutant.
fn check(test: RebuildTest, mutant: Mutant, violation: &str) {
    assert_eq!(run(test, 1), Ok(()), "without {mutant:?}, which causes '{violation}'");
    #[cfg(feature = "mutants")]
    {
        let _injection = mutant.inject();
        let found = run(test, 1).expect_err("the mutant is detected");
        assert!(found.contains(violation), "{found}");
    }
}

#[test]
fn invariant_5_spare_keeps_its_block_until_home_has_decided() {
    check(RebuildTest::SlowReplacement, Mutant::FreeAssignedBlock, "without a block");
}

#[test]
fn invariant_5_reader_asks_home_before_it_reports_a_loss() {
    check(RebuildTest::OldDescriptor, Mutant::TrustOldStub, "old descriptor fails");
}

#[test]
fn invariant_15_returning_node_frees_its_replaced_blocks() {
    check(RebuildTest::LateReturn, Mutant::SkipRecheck, "keeps a block");
}

#[test]
fn invariant_15_rebuild_uses_the_reserve_of_a_full_device() {
    check(RebuildTest::FullSpare, Mutant::RebuildWithoutReserve, "does not finish");
}

#[test]
fn more_than_k_failures_give_eio_only_for_the_affected_files() {
    for seed in 0..3 {
        assert_eq!(run(RebuildTest::BeyondParity, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn invariant_13_resets_of_all_devices_lose_no_acknowledged_data() {
    check(RebuildTest::Resets, Mutant::IgnoreCacheLoss, "data is gone");
}

#[test]
fn devices_and_nodes_are_kept_while_their_blocks_cannot_be_rebuilt() {
    check(RebuildTest::Outage, Mutant::GiveUpNeededDevice, "was given up");
    for seed in 2..6 {
        assert_eq!(run(RebuildTest::Outage, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn salvage_restores_lost_groups_and_skips_a_damaged_block() {
    for seed in 0..3 {
        assert_eq!(run(RebuildTest::Salvage, seed), Ok(()), "seed {seed}");
    }
}
