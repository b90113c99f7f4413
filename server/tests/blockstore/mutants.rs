//! The crash model detects each block store mutant, with a seed that passes without the mutant.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bb_mutants::Mutant;

use crate::crash_model;

fn is_found(mutant: Mutant) {
    let found = (0..200).find(|seed| {
        let _injection = mutant.inject();
        let result = catch_unwind(AssertUnwindSafe(|| crash_model::run(*seed)));
        result.is_err()
    });
    let seed = found.unwrap_or_else(|| panic!("{mutant:?} was not found in 200 seeds"));
    println!("{mutant:?} found by seed {seed}");
    crash_model::run(seed);
}

#[test]
fn an_ack_before_the_flush_is_found() {
    is_found(Mutant::AckBeforeFlush);
}

#[test]
fn space_given_before_the_free_is_durable_is_found() {
    is_found(Mutant::GiveBlockTwice);
}

#[test]
fn space_given_while_it_is_read_is_found() {
    is_found(Mutant::FreeUnderReader);
}

#[test]
fn a_block_served_by_its_address_is_found() {
    is_found(Mutant::WrongPgServed);
}

#[test]
fn a_torn_block_that_is_trusted_is_found() {
    is_found(Mutant::SkipTornCheck);
}
