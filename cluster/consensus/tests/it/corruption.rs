//! Corrupt input from the device and from the network.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::world::{World, seeds, simulate, small_limits};
use bb_consensus::{
    CommandRejected, Consensus, DecodeError, Durable, Net, Position, RecoverError, RecoveredVoter,
    Role, Settings, SnapshotRejected, StartError, StateMachine, StepError, StopReason, Store,
    StoreFailed, VoterNumber,
};
use bb_runtime::Rt;
use proptest::prelude::*;

const HEADER_BYTES: usize = 24;

/// Fixes up the length and checksum of modified bytes.
fn fix_checksum(bytes: &mut [u8]) {
    let body_len = u32::try_from(bytes.len() - HEADER_BYTES).unwrap();
    bytes[12..16].copy_from_slice(&body_len.to_le_bytes());
    bytes[8..12].fill(0);
    let crc = crc32c::crc32c(bytes);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
}

/// A voter's disk contents after some proposals: a checkpoint followed by records.
fn written() -> Vec<(bool, Vec<u8>)> {
    simulate(3, |rt| async move {
        let world = World::new(&rt, small_limits(), 0);
        world.create(3).await;
        for _ in 0..70 {
            world.propose_somewhere().await;
        }
        let disk = world.disks.borrow()[&VoterNumber(1)].clone();
        disk.contents()
    })
    .0
}

fn replay(items: &[(bool, Vec<u8>)]) -> Result<RecoveredVoter, RecoverError> {
    let mut recovered = RecoveredVoter::new();
    for (is_checkpoint, bytes) in items {
        if *is_checkpoint {
            recovered.snapshot(bytes)?;
        } else {
            recovered.record(bytes)?;
        }
    }
    Ok(recovered)
}

#[test]
fn every_bit_flip_and_truncation_is_detected() {
    let items = written();
    assert!(items.len() > 10 && items[0].0);
    let recovered = replay(&items).unwrap();
    assert_eq!(recovered.voter(), Some(VoterNumber(1)));
    assert!(recovered.commit() > 40 && recovered.last_index() >= recovered.commit());
    for (at, (_, bytes)) in items.iter().enumerate() {
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = vec![items[at].clone()];
            corrupt[0].1[bit / 8] ^= 1 << (bit % 8);
            assert!(replay(&corrupt).is_err(), "item {at}, bit {bit}");
        }
        for len in 0..bytes.len() {
            let cut = (items[at].0, bytes[..len].to_vec());
            assert!(replay(&[cut]).is_err(), "item {at} cut at {len}");
        }
    }
}

#[test]
fn newer_version_is_rejected_with_its_number() {
    for mut item in written() {
        item.1[4..6].copy_from_slice(&2u16.to_le_bytes());
        fix_checksum(&mut item.1);
        let error = replay(&[item]).unwrap_err();
        assert_eq!(error, RecoverError::Decode(DecodeError::Newer { found: 2 }));
    }
}

#[test]
fn missing_middle_record_is_reported_as_corruption() {
    let items = written();
    let (mut noticed, mut harmless) = (0, 0);
    for missing in 1..items.len() - 1 {
        let mut rest = items.clone();
        rest.remove(missing);
        match replay(&rest) {
            Err(RecoverError::Corrupt { .. }) => noticed += 1,
            Err(error) => panic!("{error}"),
            // A later record superseded the missing one.
            Ok(recovered) => {
                harmless += 1;
                assert_eq!(recovered.last_index(), replay(&items).unwrap().last_index());
            }
        }
    }
    assert!(noticed > harmless, "{noticed} {harmless}");
}

#[test]
fn record_of_another_voter_is_rejected() {
    let mut items = written();
    let last = items.last_mut().unwrap();
    last.1[16..24].copy_from_slice(&7u64.to_le_bytes());
    fix_checksum(&mut last.1);
    let error = replay(&items).unwrap_err();
    let (expected, found) = (VoterNumber(1), VoterNumber(7));
    assert_eq!(error, RecoverError::OtherVoter { expected, found });
}

proptest! {
    #[test]
    fn garbage_with_valid_checksum_never_panics(
        pick in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        len in any::<prop::sample::Index>(),
        cut in any::<bool>(),
    ) {
        thread_local! {
            static ITEMS: Vec<(bool, Vec<u8>)> = written();
        }
        let mut item = ITEMS.with(|items| items[pick.index(items.len())].clone());
        for (at, value) in changes {
            let at = HEADER_BYTES + at.index(item.1.len() - HEADER_BYTES);
            item.1[at] = value;
        }
        if cut {
            item.1.truncate(HEADER_BYTES + len.index(item.1.len() - HEADER_BYTES));
        }
        fix_checksum(&mut item.1);
        // Either result is acceptable; only a panic fails the test.
        let _ = replay(&[item]);
    }
}

#[test]
fn malformed_and_misaddressed_messages_are_rejected() {
    simulate(1, |rt| async move {
        let world = World::new(&rt, small_limits(), 0);
        *world.tapped.borrow_mut() = Some(Vec::new());
        world.create(3).await;
        world.propose_somewhere().await;
        let (from, to, bytes) = world.tapped.borrow().as_ref().unwrap()[0].clone();
        let voter = world.get(to).unwrap();
        assert!(matches!(voter.step(from, &[]), Err(StepError::Decode(_))));
        assert!(matches!(voter.step(from, &bytes[1..]), Err(StepError::Decode(_))));
        let third = VoterNumber(6 - from.0 - to.0);
        let false_name = voter.step(third, &bytes).unwrap_err();
        assert_eq!(false_name, StepError::WrongSender { from: third, claimed: from });
        let elsewhere = world.get(third).unwrap().step(from, &bytes).unwrap_err();
        assert_eq!(elsewhere, StepError::WrongRecipient { to, me: third });
        let mut newer = bytes.clone();
        newer[4] = 9;
        fix_checksum(&mut newer);
        let newer = voter.step(from, &newer).unwrap_err();
        assert_eq!(newer, StepError::Decode(DecodeError::Newer { found: 9 }));
        // Try every number that is not a wire message type, which covers the local-only types.
        for kind in (0..=u16::MAX).filter(|kind| !(1..=10).contains(kind)) {
            let mut local = bytes.clone();
            local[HEADER_BYTES + 56..HEADER_BYTES + 58].copy_from_slice(&kind.to_le_bytes());
            fix_checksum(&mut local);
            assert!(voter.step(from, &local).is_err(), "kind {kind}");
        }
    });
}

/// Replays messages from a real run in random order, with mutated fields and valid checksums. A
/// voter may reject them, accept them or stop, but must never panic. It may accept false
/// information, because authenticated peers are trusted.
#[test]
fn forged_messages_never_cause_a_panic() {
    for seed in seeds(60) {
        let (accepted, _) = simulate(seed, |rt| async move {
            let world = World::new(&rt, small_limits(), 0);
            *world.tapped.borrow_mut() = Some(Vec::new());
            world.create(3).await;
            world.start(VoterNumber(4));
            let mut accepted = 0;
            for round in 0..12 {
                for _ in 0..10 {
                    if let Some(leader) = world.leader() {
                        world.propose(&leader).await;
                    }
                }
                if round == 6
                    && let Some(leader) = world.leader()
                {
                    let wanted = BTreeSet::from([1, 2, 4].map(VoterNumber));
                    let change = leader.change_voters(wanted);
                    let _ = rt.timeout(Duration::from_secs(2), change).await;
                }
                accepted += inject_forged_messages(&rt, &world);
                rt.sleep(Duration::from_millis(rt.random_below(3000))).await;
                for number in (1..=4).map(VoterNumber) {
                    if world.get(number).is_some_and(|voter| voter.stopped().is_some()) {
                        world.crash(number);
                        world.disks.borrow_mut().remove(&number);
                        world.start(number);
                    }
                }
            }
            accepted
        });
        assert!(accepted > 100, "seed {seed}: only {accepted} messages were accepted");
    }
}

fn inject_forged_messages(rt: &Rt, world: &Rc<World>) -> usize {
    let tapped = world.tapped.borrow();
    let tapped = tapped.as_ref().unwrap();
    let mut accepted = 0;
    for _ in 0..if tapped.is_empty() { 0 } else { 60 } {
        let pick = usize::try_from(rt.random_below(tapped.len() as u64)).unwrap();
        let (from, to, mut bytes) = tapped[pick].clone();
        let Some(voter) = world.get(to) else { continue };
        for _ in 0..=rt.random_below(2) {
            // Overwrite one fixed field or one arbitrary byte.
            let small = [rt.random_below(4), rt.random_below(200), rt.random_u64() >> 2];
            let value = small[usize::try_from(rt.random_below(3)).unwrap()];
            let words = (bytes.len() - HEADER_BYTES) / 8;
            if rt.random_below(3) > 0 && words > 8 {
                let at = HEADER_BYTES + 8 * usize::try_from(1 + rt.random_below(6)).unwrap();
                bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
            } else {
                let len = (bytes.len() - HEADER_BYTES) as u64;
                let at = HEADER_BYTES + usize::try_from(rt.random_below(len)).unwrap();
                bytes[at] = value.to_le_bytes()[0];
            }
        }
        // Sometimes use the receiver's current term.
        if rt.random_below(2) == 0 && bytes.len() >= HEADER_BYTES + 64 {
            bytes[HEADER_BYTES + 8..HEADER_BYTES + 16].copy_from_slice(&voter.term().to_le_bytes());
        }
        fix_checksum(&mut bytes);
        accepted += usize::from(voter.step(from, &bytes).is_ok());
    }
    accepted
}

struct NullNet;

impl Net for NullNet {
    fn send(&self, _to: VoterNumber, _messages: Vec<Vec<u8>>) {}
}

/// A store that fails once `broken` is set.
#[derive(Default)]
struct FailingStore {
    broken: std::cell::Cell<bool>,
}

impl FailingStore {
    fn outcome(&self) -> Durable {
        let broken = self.broken.get();
        let error = StoreFailed { reason: "the device is gone".to_owned() };
        Box::pin(std::future::ready(if broken { Err(error) } else { Ok(()) }))
    }
}

impl Store for FailingStore {
    fn append(&self, _records: Vec<Vec<u8>>) -> Durable {
        self.outcome()
    }

    fn checkpoint(&self, _snapshot: Vec<u8>) -> Durable {
        self.outcome()
    }
}

/// A state machine that rejects every non-empty snapshot.
struct RejectingMachine;

impl StateMachine for RejectingMachine {
    fn apply(&mut self, _: Position, data: &[u8]) -> Result<Vec<u8>, CommandRejected> {
        Ok(data.to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        b"from the future".to_vec()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), SnapshotRejected> {
        let refused = SnapshotRejected { reason: "newer".to_owned() };
        if snapshot.is_empty() { Ok(()) } else { Err(refused) }
    }
}

struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: Position, data: &[u8]) -> Result<Vec<u8>, CommandRejected> {
        if data == b"newer" {
            return Err(CommandRejected { reason: "newer version".to_owned() });
        }
        Ok(data.to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), SnapshotRejected> {
        Ok(())
    }
}

#[test]
fn store_failure_stops_voter_without_acknowledging() {
    simulate(1, |rt| async move {
        let (number, store) = (VoterNumber(1), Rc::new(FailingStore::default()));
        let recovered =
            Consensus::create(number, &BTreeSet::from([number]), &Echo, &*store).await.unwrap();
        let voter = Consensus::start(
            &rt,
            number,
            store.clone(),
            Rc::new(NullNet),
            Box::new(Echo),
            recovered,
            Settings::default(),
        )
        .unwrap();
        rt.sleep(Duration::from_millis(10)).await;
        assert_eq!(voter.role(), Role::Leader);
        assert_eq!(voter.propose(b"one".to_vec()).await.unwrap(), b"one");
        store.broken.set(true);
        voter.propose(b"two".to_vec()).await.unwrap_err();
        assert!(matches!(voter.stopped(), Some(StopReason::Store(_))));
        assert_eq!(voter.role(), Role::Follower);
        voter.read_barrier().await.unwrap_err();
        voter.propose(b"three".to_vec()).await.unwrap_err();
        assert!(matches!(voter.step(VoterNumber(2), &[]), Err(StepError::Stopped(_))));
    });
}

#[test]
fn command_that_cannot_be_applied_stops_the_voter() {
    simulate(1, |rt| async move {
        let (number, store) = (VoterNumber(1), Rc::new(FailingStore::default()));
        let voters = BTreeSet::from([number]);
        let log = Consensus::create_in_term(number, &voters, 70, &Echo, &*store).await.unwrap();
        let (net, settings) = (Rc::new(NullNet), Settings::default());
        let voter = Consensus::start(&rt, number, store, net, Box::new(Echo), log, settings);
        let voter = voter.unwrap();
        rt.sleep(Duration::from_millis(10)).await;
        voter.propose(b"one".to_vec()).await.unwrap();
        assert_eq!(voter.term(), 71);
        assert_eq!(voter.unapplied().commands, []);
        let applied = voter.status().applied;
        voter.propose(b"newer".to_vec()).await.unwrap_err();
        let reason = voter.stopped().unwrap().to_string();
        assert_eq!(reason, "cannot apply a Raft log entry: index 4: newer version");
        assert_eq!(voter.status().applied, applied);
        assert_eq!(voter.unapplied().commands, [(71, b"newer".to_vec())]);
    });
}

#[test]
fn start_failures_report_their_cause() {
    simulate(1, |rt| async move {
        let (number, store) = (VoterNumber(1), Rc::new(FailingStore::default()));
        let alone = BTreeSet::from([number]);
        let start = |number, recovered, settings| {
            let machine: Box<dyn StateMachine> = Box::new(RejectingMachine);
            let (store, net) = (store.clone(), Rc::new(NullNet));
            Consensus::start(&rt, number, store, net, machine, recovered, settings).err().unwrap()
        };
        let created = Consensus::create(number, &alone, &RejectingMachine, &*store).await.unwrap();
        let error = start(number, created, Settings::default());
        assert!(matches!(error, StartError::Machine(_)), "{error}");
        let created = Consensus::create(number, &alone, &RejectingMachine, &*store).await.unwrap();
        let error = start(VoterNumber(2), created, Settings::default());
        assert!(matches!(error, StartError::Recover(RecoverError::OtherVoter { .. })), "{error}");
        let error = start(VoterNumber(0), RecoveredVoter::new(), Settings::default());
        assert_eq!(error, StartError::Number);
        let invalid = Settings { message_bytes_max: 1000, ..Settings::default() };
        let error = start(number, RecoveredVoter::new(), invalid);
        assert!(matches!(error, StartError::Settings(_)), "{error}");
        assert!(
            Consensus::create(VoterNumber(2), &alone, &RejectingMachine, &*store).await.is_err()
        );
        store.broken.set(true);
        assert!(Consensus::create(number, &alone, &RejectingMachine, &*store).await.is_err());
    });
}
