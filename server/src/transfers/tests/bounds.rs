//! Quotas and retention.

use bb_proto::transfer::{PLAN_BYTES_MAX, State, UNFINISHED_MAX};

use super::*;

const DAY_SECONDS: u64 = 86_400;

fn large(id: u64) -> Transfer {
    Transfer { plan: vec![0; PLAN_BYTES_MAX], ..transfer(id) }
}

/// Submits transfers until the quota refuses one. Returns their number and the message.
fn fill(primary: &mut Primary, new: impl Fn(u64) -> Transfer) -> (u64, String) {
    let refused = (1..).find_map(|id| Some((id, primary.submit(new(id)).err()?))).unwrap();
    assert_eq!(refused.1.errno, libc::EDQUOT);
    (refused.0 - 1, refused.1.detail)
}

#[test]
fn longest_chain_fails_as_a_whole_and_keeps_its_cause_among_the_results() {
    let mut primary = Primary::new();
    let (count, _) = fill(&mut primary, |id| Transfer { needs: vec![id - 1], ..transfer(id) });
    assert_eq!(count, UNFINISHED_MAX as u64);
    primary.submit(transfer(count)).expect("a retry needs no room");
    let cycle = primary.change(Change { id: 1, after: vec![count], ..Change::default() });
    assert_eq!(cycle.unwrap_err().errno, libc::EINVAL);
    primary.cancel(1);
    assert!(primary.order().is_empty());
    assert_eq!(primary.with(|_, queue, _| queue.after(0).count()), 1_000);
    let error = primary.status(2).unwrap().error;
    assert_eq!(error, "it needs transfer t000000000001, which was cancelled");
    primary.submit(transfer(count + 1)).unwrap();
}

#[test]
fn user_has_16_mib_of_unfinished_transfers_and_8_mib_of_results() {
    let mut primary = Primary::new();
    let (count, why) = fill(&mut primary, large);
    assert!(count == 63 && why.contains("16 MiB"), "{count} {why}");
    (1..=count).for_each(|id| primary.cancel(id));
    assert!((1..=count).filter(|id| primary.status(*id).is_some()).eq(33..=count));
}

#[test]
fn users_of_a_partition_share_its_memory_and_the_largest_loses_results_first() {
    let mut primary = Primary { bytes_max: 2 << 20, ..Primary::new() };
    primary.submit(transfer(1)).unwrap();
    primary.cancel(1);
    for uid in 1..10 {
        primary.uid = uid;
        let (count, why) = fill(&mut primary, large);
        assert!(count == 7 && why.contains("server's memory"), "{count} {why}");
        (1..=count).for_each(|id| primary.cancel(id));
        assert!(primary.state.memory_bytes() <= 1 << 20);
    }
    primary.reload();
    assert!(primary.state.transfers.get(1000).unwrap().get(1).is_some());
}

#[test]
fn results_stay_for_7_days_and_held_transfers_for_30() {
    let mut primary = Primary::new();
    primary.submit(transfer(1)).unwrap();
    primary.submit(Transfer { is_held: true, ..transfer(2) }).unwrap();
    primary.submit(Transfer { needs: vec![2], ..transfer(3) }).unwrap();
    primary.cancel(1);
    let mut states_after = |seconds| {
        primary.pass(seconds);
        [1, 2, 3].map(|id| primary.status(id).map(|status| status.state()))
    };
    let (held, queued, cancelled) =
        (Some(State::Held), Some(State::Queued), Some(State::Cancelled));
    assert_eq!(states_after(7 * DAY_SECONDS - 1), [cancelled, held, queued]);
    assert_eq!(states_after(1), [None, held, queued]);
    assert_eq!(states_after(23 * DAY_SECONDS - 1), [None, held, queued]);
    assert_eq!(states_after(1), [None, cancelled, Some(State::Failed)]);
    assert_eq!(states_after(7 * DAY_SECONDS), [None; 3]);
    assert_eq!(primary.state.memory_bytes(), 0);
}

/// Prints the time of the requests that depend on the size of a queue.
#[test]
#[ignore = "prints figures"]
#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn print_costs_of_a_full_queue() {
    let time = |what: &str, count: u32, began: std::time::Instant| {
        println!("{what}: {:?}", began.elapsed() / count);
    };
    let mut primary = Primary::new();
    let movers: Vec<Mover> = (1..=1_024).map(mover).collect();
    let parts = movers.iter().map(|it| Part { host: it.host.clone(), ..Part::default() });
    let wide = Transfer { parts: parts.collect(), ..transfer(1) };
    let bound = vec![Part { context: 9, ..Part::default() }];
    fill(&mut primary, |id| match id {
        1 => wide.clone(),
        _ => Transfer { parts: bound.clone(), ..transfer(id) },
    });
    let began = std::time::Instant::now();
    assert!(movers.iter().all(|mover| primary.claim(mover, false).is_some()));
    time("claim after a change", 1_024, began);
    let began = std::time::Instant::now();
    assert!((2_000..3_024).all(|id| primary.claim(&mover(id), false).is_none()));
    time("claim without a part", 1_024, began);
}
