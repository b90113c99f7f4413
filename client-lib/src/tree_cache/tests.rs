use std::collections::BTreeMap;
use std::time::Duration;

use bb_proto::Fid;
use bb_proto::lease::{Answer, LEASE, RecallLog, Version, WatchReply};
use bb_proto::meta::{Attributes, Credentials, SignedHandle};
use proptest::prelude::*;

use super::bursts::Burst;
use super::exclusive::Directory;
use super::lease::Lease;
use super::routes::{Route, Step};
use super::store::{Origin, Topic};
use super::*;

fn step(number: u32) -> Step {
    Step { tree: 1, directory: None, name: number.to_string().into(), is_outside: false }
}

fn key(number: u32, topic: Topic) -> Key {
    Key::new(&step(number), topic, &Credentials::default())
}

fn cached(len: usize) -> Arc<Cached> {
    Arc::new(Cached { data: vec![0; len], ..answer(Version::default(), vec![1]) })
}

fn answer(version: Version, keys: Vec<u64>) -> Cached {
    let answer = Answer { version, keys, ..Answer::default() };
    Cached { answer, data: Vec::new(), own: Lease::default().own.version(), expires: None }
}

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

fn grant(lease: &mut Lease, owner: &RecallLog, sent_ms: u64, now_ms: u64) {
    let reply = WatchReply { recalls: owner.since(lease.version()), lease_ms: u32::MAX };
    lease.apply(&reply, at(sent_ms), at(now_ms));
}

proptest! {
    #[test]
    fn store_keeps_its_bound_its_pins_and_only_the_latest_answers(
        bytes_max in 0..60_000_usize,
        additions in prop::collection::vec((0..40_u32, 0..9_000_usize, 0..8_u8), 0..120),
    ) {
        let (mut store, mut latest, mut pins) = (Store::new(bytes_max), BTreeMap::new(), BTreeMap::new());
        for (number, len, choice) in additions {
            let key = key(number, if choice < 4 { Topic::CONTENTS } else { Topic::Entry });
            store.add_origin(Fid(number.into()), Origin::File(step(number)));
            store.add_answer(key.clone(), &cached(len));
            pins.remove(&key);
            pins.extend(store.answer(&key).filter(|_| choice == 0).map(|pin| (key.clone(), pin)));
            latest.insert(key, len);
            prop_assert!(store.used_bytes() <= bytes_max);
        }
        let mut data_bytes = 0;
        for (key, len) in &latest {
            let kept = store.answer(key).map(|cached| cached.data.len());
            prop_assert!(kept.map_or(!pins.contains_key(key), |kept| kept == *len));
            data_bytes += kept.unwrap_or(0);
        }
        prop_assert!(data_bytes <= store.used_bytes());
    }
}

#[test]
fn scan_of_100_000_files_evicts_no_name_that_stays_in_use() {
    let (mut store, hot, mut misses) = (Store::new(1 << 20), key(u32::MAX, Topic::Entry), 0);
    for number in 0..100_000 {
        let topic = if number % 2 == 0 { Topic::Entry } else { Topic::CONTENTS };
        store.add_answer(key(number, topic), &cached(100));
        if store.answer(&hot).is_none() {
            store.add_answer(hot.clone(), &cached(0));
            misses += 1;
        }
    }
    assert!((1_000_000..=1 << 20).contains(&store.used_bytes()));
    assert_eq!(misses, 1);
}

#[test]
fn answer_without_keys_is_not_kept() {
    let mut store = Store::new(1 << 20);
    store.add_answer(key(1, Topic::Entry), &cached(1));
    let changing = answer(Version::default(), Vec::new());
    store.add_answer(key(1, Topic::Entry), &Arc::new(changing));
    assert_eq!(store.used_bytes(), 0);
}

#[test]
fn lease_runs_from_its_request_and_a_renewal_revalidates() {
    let (mut lease, mut owner) = (Lease::default(), RecallLog::new(7));
    let [kept, recalled] = [1, 2].map(|key| answer(owner.version(), vec![key]));
    grant(&mut lease, &owner, 0, 4_000);
    assert!(lease.covers(&kept, at(4_999)) && !lease.covers(&kept, at(0) + LEASE));
    owner.recall(&[2]);
    grant(&mut lease, &owner, 9_000, 9_000);
    assert!(lease.covers(&kept, at(9_000)) && !lease.covers(&recalled, at(9_000)));
}

#[test]
fn kernel_gets_no_timeout_after_a_recall_or_beyond_the_lease() {
    let (mut lease, mut owner) = (Lease::default(), RecallLog::new(7));
    lease.waiters = Some(Vec::new());
    grant(&mut lease, &owner, 0, 0);
    let timeout = lease.lend(at(1));
    assert!(!timeout.is_zero() && at(1) + timeout < lease.lent_until);
    owner.recall(&[1]);
    grant(&mut lease, &owner, 0, 10);
    assert_eq!([20, 2_000, 4_950].map(|ms| lease.lend(at(ms)).is_zero()), [true, false, true]);
}

#[test]
fn only_a_root_and_the_places_below_it_have_a_route() {
    let tree = Tree {
        id: 1,
        is_scratch: false,
        is_write_back: false,
        names: vec!["a".into(), "t".into()],
        fids: [1, 2, 3].map(Fid).into(),
    };
    let mut state = State { trees: vec![tree], ..State::default() };
    for path in ["/", "/a", "/a/", "/a/tt", "/a/u/t", "/t"] {
        assert!(state.route(None, path.as_bytes()).is_none(), "{path}");
    }
    assert!(matches!(state.route(None, b"//a/t/x"), Some(Route::Walk { root_depth: 2, .. })));
    let outside = [(1, "a"), (2, ""), (2, "u"), (3, ".."), (3, "x/y"), (4, "")];
    for (fid, name) in outside.into_iter().chain([(2, "t"), (3, ""), (3, "x")]) {
        let base = SignedHandle { fid: Fid(fid).into(), ..SignedHandle::default() };
        let route = state.route(Some(&base), name.as_bytes());
        assert_eq!(route.is_none(), outside.contains(&(fid, name)), "{fid} {name}");
    }
}

#[test]
fn directory_that_is_leased_again_is_counted_once() {
    // Room for the names of a few directories.
    const BYTES_MAX: usize = 8 << 10;
    let mut lease = Lease::default();
    let since = (lease.version(), lease.own.version());
    let empty = || Directory {
        since,
        attributes: Attributes::default(),
        stripes: vec![0],
        names: Default::default(),
    };
    lease.add_directory(Fid(1), empty(), BYTES_MAX);
    for _ in 0..100 {
        lease.add_directory(Fid(2), empty(), BYTES_MAX);
        lease.add_name(Fid(2), b"name", BYTES_MAX);
    }
    assert!(lease.leased(Fid(1)).is_some());
}

#[test]
fn change_in_flight_keeps_its_keys_after_its_tree_has_ended() {
    let mut state = State::default();
    state.lease(1).own.hold(&[5]);
    let began = state.lease(1).own.version();
    state.set_trees(&[]);
    assert!(!state.lease(1).own.is_current(began, &[5]));
    assert!(state.lease(1).own.release(began, &[5]));
    state.set_trees(&[]);
    assert!(state.leases.by_tree().is_empty());
}

#[test]
fn answer_from_a_dropped_lease_does_not_hide_a_later_own_change() {
    let mut state = State::default();
    state.lease(1).own.recall(&[4]);
    let answered = state.lease(1).own.version();
    state.set_trees(&[]);
    state.lease(1).own.recall(&[5]);
    assert!(!state.lease(1).own.is_current(answered, &[5]));
}

#[test]
fn burst_needs_more_changes_than_reads_and_ends_with_reads_or_a_pause() {
    let mut burst = Burst::default();
    for ms in 0..100 {
        burst.note_change(at(ms));
        burst.note_read();
        assert!(!burst.is_on(at(ms)));
    }
    (0..100).for_each(|second| burst.note_change(at(second * 1_000)));
    assert!(!burst.is_on(at(99_000)));
    (0..1_000).for_each(|_| burst.note_change(at(100_000)));
    assert!(burst.is_on(at(100_400)) && !burst.is_on(at(100_500)));
    (0..64).for_each(|_| burst.note_read());
    assert!(!burst.is_on(at(100_000)));
}
