//! The directed tests of rebalancing. `BB_TEST_SEED` selects another seed.

use bb_runtime::Executor;
use bb_sim::scenario::rebalance::RebalanceTest;

fn run(test: RebalanceTest) -> Result<(), String> {
    let seed = std::env::var("BB_TEST_SEED").map_or(1, |text| text.parse().expect("a number"));
    let executor = Executor::simulated(seed);
    executor.block_on(Box::pin(test.run(&executor.rt())))
}

#[test]
fn new_node_gets_its_share_without_overshoot_under_a_reader() {
    assert_eq!(run(RebalanceTest::Growth), Ok(()));
}

#[test]
fn rebalance_survives_power_cuts_and_leaks_no_block() {
    assert_eq!(run(RebalanceTest::PowerCuts), Ok(()));
}

#[test]
fn rebalance_waits_for_the_rebuild() {
    assert_eq!(run(RebalanceTest::RebuildFirst), Ok(()));
}

#[test]
fn invariant_5_rebalance_never_puts_two_blocks_on_one_node() {
    assert_eq!(run(RebalanceTest::Limited), Ok(()));
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::RebalanceIgnoresNodes.inject();
        let found = run(RebalanceTest::Limited).expect_err("the mutant is detected");
        assert!(found.contains("on one node"), "{found}");
    }
}

#[test]
fn target_refuses_blocks_beyond_its_limit_from_many_homes() {
    assert_eq!(run(RebalanceTest::Stampede), Ok(()));
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::RebalanceOverfills.inject();
        let found = run(RebalanceTest::Stampede).expect_err("the mutant is detected");
        assert!(found.contains("limit of 5"), "{found}");
    }
}
