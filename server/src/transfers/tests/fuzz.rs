//! Fuzzes the decoders of the transfer table, and uses whatever they accept.

use bb_fuzz::Target;
use bb_partition::table::Encoded;
use bb_partition::transfers::{Claimed, Piece, Skipped, TransferTable};
use bb_proto::transfer::{Policy, Replacement};
use bb_proto::{Reader, Writer};

use super::*;

/// A history with every kind of step.
fn steps() -> Vec<Step> {
    let parts = vec![Part::default(), Part { stage: 1, is_cleanup: true, ..Part::default() }];
    let change = |change: Change| Step::Change(change.into());
    let grant = Grant { id: 1, part: 0, attempt: 1 };
    let replacement = Some(Replacement { plan: vec![1], parts: parts.clone() });
    vec![
        Step::SetPolicy(Policy::SharedFirst.into()),
        Step::Submit(Transfer { parts, ..transfer(1) }.into()),
        Step::Submit(Transfer { needs: vec![1], is_held: true, ..transfer(2) }.into()),
        Step::Submit(Transfer { is_shared: true, ..transfer(3) }.into()),
        Step::Submit(Transfer { is_input: true, ..transfer(4) }.into()),
        Step::Claim(Claimed { id: 1, part: 0, mover: 1 }),
        change(Change { id: 3, token: 1, cancel: true, ..Change::default() }),
        Step::Piece(Piece { offset: 0, bytes: vec![8, 1], is_last: false }),
        change(Change { id: 4, token: 2, after: vec![2], replacement, ..Change::default() }),
        change(Change { id: 2, token: 3, release: Some(5), places: Some(1), ..Change::default() }),
        Step::Finish(Finished { grant, mover: 1, outcome: 2, ..Finished::default() }.into()),
        Step::Skip(Skipped { id: 1, parts: vec![1] }),
        Step::Sweep(()),
    ]
}

fn encoded(values: &[impl Encoded]) -> Vec<u8> {
    let mut out = Writer::default();
    values.iter().for_each(|value| value.encode(&mut out));
    out.finish()
}

fn use_table(mut primary: Primary) {
    for step in steps() {
        // A step may be refused.
        let _ = primary.log(step);
    }
    primary.claim(&mover(2), true);
    primary.pass(10);
    (1..5).for_each(|id| drop(primary.status(id)));
    primary.reload();
}

#[test]
fn fuzz_transfer_steps() {
    let Primary { uid, bytes_max, .. } = Primary::new();
    let mutation = |step| TransferMutation { uid, now_ms: 1 << 40, bytes_max, step: Some(step) };
    let history: Vec<TransferMutation> = steps().into_iter().map(mutation).collect();
    Target {
        name: "transfer-steps",
        crate_dir: env!("CARGO_MANIFEST_DIR"),
        seeds: vec![("good-history", encoded(&history)), ("bad-no-step", vec![0; 4])],
        repair: None,
        memory_bytes_max: (256 << 10, 512),
        run: &|bytes| {
            let (mut primary, mut reader) = (Primary::new(), Reader::new(bytes));
            while !reader.is_empty() {
                let Ok(mutation) = <TransferMutation as Encoded>::decode(&mut reader) else {
                    return false;
                };
                primary.state.apply(&Mutation::Transfer(mutation));
            }
            use_table(primary);
            true
        },
    }
    .check();
}

#[test]
fn fuzz_transfer_tables() {
    let mut primary = Primary::new();
    steps().into_iter().take(9).for_each(|step| primary.log(step).unwrap());
    let whole = encoded(&[primary.state.transfers]);
    Target {
        name: "transfer-tables",
        crate_dir: env!("CARGO_MANIFEST_DIR"),
        seeds: vec![("bad-twice", whole.repeat(2)), ("good-queue", whole)],
        repair: None,
        memory_bytes_max: (256 << 10, 512),
        run: &|bytes| {
            let Ok(table) = TransferTable::decode(&mut Reader::new(bytes)) else { return false };
            let mut primary = Primary::new();
            primary.state.transfers = table;
            use_table(primary);
            true
        },
    }
    .check();
}
