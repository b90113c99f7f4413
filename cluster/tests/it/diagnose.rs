//! A mount or a log is faulty only in comparison with its peers.

use bb_cluster::{Verdict, diagnose};
use bb_proto::NodeId;
use bb_proto::local_health::LocalHealth;

use crate::common::cluster;

/// One letter per node: the initial of its verdict, or a dot.
fn verdicts<const N: usize>(backups: u32, reports: [LocalHealth; N]) -> String {
    let nodes = u32::try_from(N).expect("small");
    let found =
        diagnose(&cluster(nodes, 1, backups).map, &(1..).map(NodeId).zip(reports).collect());
    let letter = |node| match found.iter().find(|it| it.node.0 == node).map(|it| &it.verdict) {
        Some(Verdict::Working) => 'w',
        Some(Verdict::Faulty(_)) => 'F',
        Some(Verdict::Stalled(_)) => 'S',
        None => '.',
    };
    (1..=nodes).map(letter).collect()
}

/// A mount that has worked for `seconds`, or has failed if they are negative.
fn mount(seconds: i32) -> LocalHealth {
    let (mount_working_s, mount_failing_s) =
        (seconds.max(0).unsigned_abs(), seconds.min(0).unsigned_abs());
    LocalHealth { mount_working_s, mount_failing_s, ..LocalHealth::default() }
}

/// A log with a constant latency, or an idle one for 0.
fn log(us: u32) -> LocalHealth {
    let known = (us > 0).then_some(us);
    let log_stalled_s = if us >= 1_000_000 { 10 } else { 0 };
    LocalHealth {
        log_median_us: known,
        log_at_least_us: us,
        log_at_most_us: known,
        log_stalled_s,
        ..LocalHealth::default()
    }
}

#[test]
fn mount_is_faulty_only_while_half_of_its_peers_have_long_worked() {
    assert_eq!(verdicts(1, [-8, 60, 60, 60].map(mount)), "Fwww");
    assert_eq!(verdicts(1, [-7, 60, 60, 60].map(mount)), ".www");
    assert_eq!(verdicts(1, [-9, -5, -5, 60].map(mount)), "...w", "it spreads");
    assert_eq!(verdicts(1, [-99, 2, 5, 9].map(mount)), ".www", "it recovers");
    assert_eq!(verdicts(2, [-9, -9, 60, 60, 60].map(mount)), "FFwww");
    assert_eq!(verdicts(1, [mount(-99)]), ".");
}

#[test]
fn log_is_slow_only_as_an_outlier() {
    assert_eq!(verdicts(1, [3_000, 100, 120, 0].map(log)), "Fww.");
    assert_eq!(verdicts(1, [900, 20, 20, 20].map(log)), "wwww", "too fast to matter");
    assert_eq!(verdicts(1, [1_500, 20, 20, 20].map(log)), ".www", "borderline");
    assert_eq!(verdicts(1, [9_000, 0, 0, 0].map(log)), "....", "nothing to compare with");
    assert_eq!(verdicts(1, [9_000, 9_000, 100, 100].map(log)), "wwww", "two kinds of device");
    assert_eq!(verdicts(2, [9_000, 9_000, 100, 100, 100].map(log)), "FFwww");
    assert_eq!(verdicts(1, [1_000_000, 100, 100].map(log)), "Sww");
    assert_eq!(verdicts(1, [1_000_000; 3].map(log)), "...");
}
