//! The simulator tests the rates (testing/sim/tests/it/cluster_invariants/qos).

use std::time::Duration;

use bb_cluster::{RuleCommand, RuleSet};
use bb_proto::qos::{Class, Payer, RuleChange, Scope, Share, Subject, UNLIMITED, name_hash};
use bb_runtime::{Executor, Instant};

use crate::{FairQueue, RecentMap, Rules};

const SECOND: Duration = Duration::from_secs(1);

fn apply(set: &mut RuleSet, change: RuleChange) -> Result<(), String> {
    set.apply(&RuleCommand { now_ms: 1, change: Some(change) }, set.epoch + 1)
}

fn rules(changes: impl IntoIterator<Item = RuleChange>) -> Rules {
    let mut set = RuleSet::default();
    changes.into_iter().for_each(|change| apply(&mut set, change).unwrap());
    Rules::new(&set)
}

fn limit(subject: Subject, rate: u64) -> RuleChange {
    RuleChange::limit(subject, Class::Operations, rate)
}

fn weight(subject: Subject, weight: u32) -> RuleChange {
    RuleChange { subject, weight: Some(weight), ..RuleChange::default() }
}

fn own(uid: u32, subject: Subject) -> Subject {
    Subject { owner: Some(uid), ..subject }
}

fn payer(uid: u32, job: &str) -> Payer {
    Payer { uid, job: name_hash(job.as_bytes()), ..Payer::default() }
}

fn rates(rules: &Rules, payer: Payer) -> Vec<u64> {
    rules.terms(payer).limits.iter().map(|limit| limit.rate).collect()
}

#[test]
fn only_an_administrators_rule_replaces_a_default() {
    let rules = rules([
        limit(Subject::new(Scope::DefaultUser, ""), 10),
        limit(Subject::new(Scope::DefaultJob, ""), 5),
        limit(Subject::user(1), 20),
        limit(Subject::user(2), UNLIMITED),
        limit(own(3, Subject::user(3)), 30),
        limit(own(3, Subject::new(Scope::Job, "7")), 40),
    ]);
    assert_eq!(rates(&rules, payer(1, "")), [20]);
    assert_eq!(rates(&rules, payer(2, "7")), [5]);
    assert_eq!(rates(&rules, payer(3, "7")), [10, 5, 30, 40]);
    assert!(rates(&rules, Payer::SYSTEM).is_empty());
    let bucket = |uid, job| rules.terms(payer(uid, job)).limits[0].bucket;
    assert!(bucket(4, "1") == bucket(4, "2") && bucket(4, "1") != bucket(5, "1"));
}

#[test]
fn rules_of_all_higher_directories_apply() {
    let paths = [("/a/b", 3), ("/a-b", 4), ("/a", 2), ("/", 1)];
    let rules = rules(paths.map(|(path, rate)| limit(Subject::new(Scope::Path, path), rate)));
    let at =
        |path: &str| rates(&rules, Payer { path: rules.locate(path.as_bytes()), ..payer(1, "") });
    assert_eq!(at("/a/b/c"), [1, 2, 3]);
    assert_eq!(at("/a/bc"), [1, 2]);
    assert_eq!(at("/a-b"), [1, 4]);
    assert_eq!(at("/x"), [1]);
}

#[test]
fn only_a_job_with_a_weight_has_a_share_of_its_own() {
    let rules = rules([
        weight(Subject::new(Scope::Job, "7"), 500),
        weight(own(2, Subject::user(2)), 50),
        weight(own(3, Subject::user(3)), 900),
    ]);
    assert_eq!(rules.share(payer(1, "8")), Share::of_user(1));
    assert!(matches!(rules.share(payer(1, "7")), Share { weight: 500, part: 1.., .. }));
    assert_eq!([2, 3].map(|uid| rules.share(payer(uid, "")).weight), [50, 100]);
}

#[test]
fn rules_of_users_cannot_take_the_room_of_the_administrators() {
    let mut set = RuleSet::default();
    let mut add = |owner, number: u32| {
        let subject = Subject { owner, ..Subject::new(Scope::Job, number.to_string()) };
        apply(&mut set, limit(subject, 1)).is_ok()
    };
    assert_eq!((0..20).filter(|number| add(Some(0), *number)).count(), 16);
    assert_eq!((1..2_100).filter(|uid| add(Some(*uid), 0)).count(), 2_048 - 16);
    assert!(add(None, 0));
    set.apply(&RuleCommand { now_ms: 31 * 86_400_000, change: None }, 1).unwrap();
    assert!(set.rules.is_empty());
}

#[test]
fn work_that_hangs_does_not_block_a_fair_queue() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let (queue, began) = (FairQueue::new(&rt, 10), rt.now());
        let enter = |uid| queue.enter(Share::of_user(uid), 10, SECOND * 9);
        assert!(enter(1).await.is_none(), "a single user bypasses the queue");
        let hung = enter(2).await;
        assert!(hung.is_some() && enter(1).await.is_some());
        assert!((SECOND / 4..SECOND).contains(&rt.now().since(began)));
    });
}

#[test]
fn recent_map_forgets_the_unused_entries() {
    let (map, at) = (RecentMap::new(SECOND), |seconds| Instant::ZERO + SECOND * seconds);
    map.keep("unused", at(0), || 0);
    assert!((0..5).all(|second| map.keep("used", at(second), || second) == 0));
    assert_eq!(map.get(&"unused", at(4)), None);
}
