//! Compares random histories with a model that has no index, and derives each answer afresh.

use std::collections::BTreeMap;

use bb_proto::transfer::{Obstacle, Policy, State};
use fastrand::Rng;

use super::*;

#[derive(Default)]
struct Known {
    transfer: Transfer,
    /// The mover of each running part, and the parts that will not run again.
    running: BTreeMap<usize, u64>,
    over: Vec<usize>,
    attempts: BTreeMap<usize, u32>,
    dependencies: Vec<u64>,
    is_cancelled: bool,
    failed_stage: Option<u32>,
    end: Option<State>,
    queued_at: u64,
    /// The ready stage, and since when it is ready.
    ready: (Option<u32>, u64),
}

impl Known {
    fn has_started(&self) -> bool {
        !self.attempts.is_empty()
    }

    fn is_aborted(&self) -> bool {
        self.is_cancelled || self.failed_stage.is_some()
    }

    fn open_parts(&self) -> impl Iterator<Item = (usize, &Part)> {
        self.transfer.parts.iter().enumerate().filter(|(index, part)| {
            let survives =
                part.is_cleanup || !self.is_cancelled && Some(part.stage) <= self.failed_stage;
            let may_run = !self.is_aborted() || self.has_started() && survives;
            self.running.contains_key(index) || may_run && !self.over.contains(index)
        })
    }

    fn ready_parts(&self) -> impl Iterator<Item = (usize, &Part)> {
        self.open_parts().filter(|(index, part)| {
            Some(part.stage) == self.ready.0 && !self.running.contains_key(index)
        })
    }

    fn state(&self) -> State {
        self.end.unwrap_or(match self.transfer.is_held {
            true => State::Held,
            false if self.running.is_empty() => State::Queued,
            false => State::Running,
        })
    }
}

#[derive(Default)]
struct Model {
    known: BTreeMap<u64, Known>,
    order: Vec<u64>,
    /// The live movers, with the time of their last request.
    movers: BTreeMap<u64, (Mover, u64)>,
    policy: Policy,
    is_busy: bool,
    seconds: u64,
}

fn is_on_host(mover: &Mover, part: &Part) -> bool {
    part.host.is_empty() || part.host == mover.host
}

fn is_own(mover: &Mover, part: &Part) -> bool {
    is_on_host(mover, part) && [0, mover.context].contains(&part.context)
}

fn could_run(mover: &Mover, part: &Part) -> bool {
    is_own(mover, part) || mover.adopts && is_on_host(mover, part)
}

impl Model {
    fn any_mover(&self, condition: impl Fn(&Mover) -> bool) -> bool {
        self.movers.values().any(|(mover, _)| condition(mover))
    }

    fn can_claim(&self, mover: &Mover, known: &Known, part: &Part) -> bool {
        let is_orphan = !self.any_mover(|other| is_own(other, part));
        is_own(mover, part)
            || could_run(mover, part) && is_orphan && self.seconds >= known.ready.1 + 10
    }

    fn yields(&self, known: &Known, part: &Part) -> bool {
        let is_first = known.transfer.parts.iter().all(|other| other.stage >= part.stage);
        let is_exempt = known.transfer.is_input || part.is_cleanup || !is_first;
        self.policy == Policy::Idle
            && self.is_busy
            && !is_exempt
            && self.seconds < known.queued_at + 600
    }

    fn is_blocked(&self, known: &Known) -> bool {
        known.dependencies.iter().any(|id| self.known[id].end.is_none())
    }

    fn reaches(&self, from: u64, to: u64) -> bool {
        let open = self.known.get(&from).filter(|known| known.end.is_none());
        from == to
            || open.is_some_and(|known| known.dependencies.iter().any(|id| self.reaches(*id, to)))
    }

    fn rank(&self, id: u64) -> u8 {
        let transfer = &self.known[&id].transfer;
        u8::from(transfer.is_input)
            + 2 * u8::from(transfer.is_shared && self.policy == Policy::SharedFirst)
    }

    fn place(&mut self, id: u64) {
        self.order.retain(|other| *other != id);
        let stays_ahead =
            |other: &&u64| self.known[other].has_started() || self.rank(**other) >= self.rank(id);
        let at = self.order.iter().take_while(stays_ahead).count();
        self.order.insert(at, id);
    }

    fn queued(&self) -> Vec<u64> {
        self.order.iter().copied().filter(|id| self.known[id].state() == State::Queued).collect()
    }

    fn claim_of(&self, mover: u64) -> Option<Grant> {
        self.known.iter().find_map(|(id, known)| {
            let (part, _) = known.running.iter().find(|(_, holder)| **holder == mover)?;
            Some(Grant {
                id: *id,
                part: (*part).try_into().unwrap(),
                attempt: known.attempts[part],
            })
        })
    }

    fn claim(&mut self, mover: &Mover) -> Option<Grant> {
        let first = self.order.iter().find_map(|id| {
            let known = &self.known[id];
            let fits = |part| self.can_claim(mover, known, part) && !self.yields(known, part);
            known.ready_parts().find(|(_, part)| fits(part)).map(|(index, _)| (*id, index))
        });
        if let Some((id, index)) = first.filter(|_| self.claim_of(mover.id).is_none()) {
            let known = self.known.get_mut(&id).unwrap();
            known.running.insert(index, mover.id);
            *known.attempts.entry(index).or_default() += 1;
        }
        self.claim_of(mover.id)
    }

    fn finish(&mut self, grant: Grant, outcome: Outcome) {
        let (known, index) = (self.known.get_mut(&grant.id).unwrap(), grant.part as usize);
        known.running.remove(&index);
        known.over.extend((outcome != Outcome::Abandoned).then_some(index));
        if outcome == Outcome::Failed {
            known.failed_stage.get_or_insert(known.transfer.parts[index].stage);
        }
    }

    /// Draws all consequences, in as many rounds as the longest chain of them can take.
    fn settle(&mut self) {
        let open = self.known.iter().filter(|(_, known)| known.end.is_none());
        let ids: Vec<u64> = open.map(|(id, _)| *id).collect();
        for id in ids.iter().cycle().take(ids.len() * (ids.len() + 4)) {
            let mut known = self.known.remove(id).unwrap();
            let is_lost = |id: &u64| {
                known.dependencies.contains(id)
                    && self.known[id].end.is_some_and(|end| end != State::Done)
            };
            if known.end.is_none() && known.transfer.needs.iter().any(is_lost) {
                known.failed_stage = Some(0);
            }
            let stage = known.open_parts().map(|(_, part)| part.stage).min();
            let ready = stage.filter(|_| !known.transfer.is_held && !self.is_blocked(&known));
            if ready != known.ready.0 {
                known.ready = (ready, self.seconds);
            }
            let orphans = known.ready_parts().filter(|(_, part)| {
                known.is_aborted() && part.is_cleanup && !self.any_mover(|it| could_run(it, part))
            });
            let orphans: Vec<usize> = orphans.map(|(index, _)| index).collect();
            known.over.extend(orphans);
            if stage.is_none() {
                self.order.retain(|other| other != id);
                known.end.get_or_insert(match known.failed_stage {
                    _ if known.is_cancelled => State::Cancelled,
                    Some(_) => State::Failed,
                    None => State::Done,
                });
            }
            self.known.insert(*id, known);
        }
    }

    fn compare(&self, primary: &mut Primary) {
        let queued = self.queued();
        for (id, known) in &self.known {
            let status = primary.status(*id).unwrap();
            let position = queued.iter().position(|other| other == id).map_or(0, |at| at + 1);
            let unserved = known
                .ready_parts()
                .filter(|(_, part)| !self.any_mover(|it| self.can_claim(it, known, part)));
            let unserved: Vec<u32> = unserved.map(|(index, _)| index.try_into().unwrap()).collect();
            let is_queued = known.state() == State::Queued;
            let obstacle = if is_queued && self.is_blocked(known) {
                Obstacle::Dependency
            } else if !unserved.is_empty() {
                Obstacle::NoMover
            } else if is_queued && known.ready_parts().all(|(_, part)| self.yields(known, part)) {
                Obstacle::Busy
            } else {
                Obstacle::None
            };
            assert_eq!(
                (status.state(), status.position as usize, status.obstacle(), &status.unserved),
                (known.state(), position, obstacle, &unserved),
                "transfer {id}"
            );
            assert_eq!(status.transfer.parts, known.transfer.parts);
        }
    }
}

fn random_transfer(rng: &mut Rng, id: u64) -> Transfer {
    let part = |rng: &mut Rng| Part {
        host: ["", "", "a", "b"][rng.usize(..4)].into(),
        context: rng.u64(..3),
        stage: rng.u32(..3),
        is_cleanup: rng.u8(..4) == 0,
    };
    let others = |rng: &mut Rng| {
        (0..rng.u8(..4).saturating_sub(1))
            .map(|_| rng.u64(1..id + 3))
            .filter(|it| *it != id)
            .collect()
    };
    Transfer {
        id,
        parts: (0..rng.u8(1..5)).map(|_| part(rng)).collect(),
        needs: others(rng),
        after: others(rng),
        is_held: rng.u8(..6) == 0,
        is_shared: rng.bool(),
        is_input: rng.u8(..3) == 0,
        ..Transfer::default()
    }
}

fn random_change(rng: &mut Rng, model: &mut Model, primary: &mut Primary, token: u64) {
    let Some(id) = rng.choice(model.known.keys().rev().take(6).copied().collect::<Vec<_>>()) else {
        return;
    };
    let mut change = Change { id, token, ..Change::default() };
    let (rank, queued, other) =
        (model.rank(id), model.queued(), rng.u64(1..=model.known.len() as u64));
    let is_cycle = model.reaches(other, id);
    let known = model.known.get_mut(&id).unwrap();
    let (state, has_started) = (known.state(), known.has_started());
    let mut errno = if state.has_ended() { libc::EBUSY } else { 0 };
    match rng.u8(..6) {
        0 => (change.cancel, known.is_cancelled, errno) = (true, true, 0),
        1 => {
            (change.release, errno) = (Some(1), 0);
            if state == State::Held {
                (known.transfer.is_held, known.queued_at) = (false, model.seconds);
                known.transfer.parts.iter_mut().for_each(|part| part.context = part.context.min(1));
                model.place(id);
            }
        }
        2 => {
            (known.transfer.is_input, known.transfer.is_shared) = (rng.bool(), rng.bool());
            change.is_input = Some(known.transfer.is_input);
            change.is_shared = Some(known.transfer.is_shared);
            if state == State::Queued && !has_started && model.rank(id) != rank {
                model.place(id);
            }
        }
        3 => {
            change.after = vec![other];
            match errno {
                0 if has_started => errno = libc::EBUSY,
                0 if is_cycle => errno = libc::EINVAL,
                0 if !known.transfer.needs.contains(&other) => known.dependencies.push(other),
                _ => change.after.clear(),
            }
        }
        _ => {
            let places = rng.i32(-3..=3);
            change.places = Some(places);
            if let Some(at) = queued.iter().position(|other| *other == id) {
                let to = at.saturating_add_signed(-places as isize).min(queued.len() - 1);
                let to = model.order.iter().position(|other| *other == queued[to]).unwrap();
                model.order.retain(|other| *other != id);
                model.order.insert(to, id);
            } else {
                errno = libc::EBUSY;
            }
        }
    }
    for _retry in 0..2 {
        let result = primary.change(change.clone());
        assert_eq!(result.err().map_or(0, |failure| failure.errno), errno, "{change:?}");
    }
}

fn random_step(rng: &mut Rng, model: &mut Model, primary: &mut Primary, step: u64) {
    let id = rng.u64(1..=6);
    let host = if id.is_multiple_of(2) { "a" } else { "b" }.into();
    let mover = Mover { id, host, context: id % 3, adopts: id > 4 };
    match rng.u8(..20) {
        0..3 => {
            let id = model.known.len() as u64 + 1;
            let transfer = random_transfer(rng, id);
            (0..2).for_each(|_retry| primary.submit(transfer.clone()).unwrap());
            let all = transfer.needs.iter().chain(&transfer.after);
            let dependencies = all.copied().filter(|other| *other < id).collect();
            let (is_held, queued_at) = (transfer.is_held, model.seconds);
            model.known.insert(id, Known { transfer, dependencies, queued_at, ..Known::default() });
            if !is_held {
                model.place(id);
            }
        }
        3..6 => random_change(rng, model, primary, step),
        6..12 => {
            model.is_busy = rng.bool();
            model.movers.insert(id, (mover.clone(), model.seconds));
            assert_eq!(primary.claim(&mover, model.is_busy), model.claim(&mover));
            let mut open = model.order.iter().flat_map(|id| model.known[id].open_parts());
            let has_work = primary.with(|scheduler, queue, _| scheduler.has_work(queue, &mover));
            assert_eq!(has_work, open.any(|(_, part)| could_run(&mover, part)));
        }
        12..17 => {
            let Some(grant) = model.claim_of(id) else { return };
            let outcome = [Outcome::Failed, Outcome::Abandoned].get(rng.usize(..8)).copied();
            let outcome = outcome.unwrap_or(Outcome::Done);
            (0..2).for_each(|_retry| primary.finish(id, grant, outcome, "message"));
            model.finish(grant, outcome);
        }
        17 => {
            let seconds = [1, 4, 6, 300][rng.usize(..4)];
            primary.pass(seconds);
            model.seconds += seconds;
            let dead = model.movers.extract_if(.., |_, (_, seen)| *seen + 10 <= model.seconds);
            for (id, _) in dead.collect::<Vec<_>>() {
                model.claim_of(id).into_iter().for_each(|it| model.finish(it, Outcome::Abandoned));
            }
        }
        18 => {
            model.policy = Policy::try_from(rng.i32(0..3)).unwrap();
            primary.log(Step::SetPolicy(model.policy.into())).unwrap();
            if model.policy == Policy::SharedFirst {
                let is_waiting = |id: &u64| !model.known[id].has_started();
                let waiting = model.order.iter().copied().filter(is_waiting);
                let (shared, others): (Vec<_>, Vec<_>) =
                    waiting.partition(|id| model.known[id].transfer.is_shared);
                let mut sorted = shared.into_iter().chain(others);
                model
                    .order
                    .iter_mut()
                    .filter(|id| is_waiting(id))
                    .for_each(|id| *id = sorted.next().unwrap());
            }
        }
        _ => primary.reload(),
    }
}

#[test]
fn random_histories_agree_with_the_model() {
    let mut ends = BTreeMap::new();
    for seed in 0..100 {
        println!("seed {seed}");
        let (mut rng, mut model, mut primary) =
            (Rng::with_seed(seed), Model::default(), Primary::new());
        for step in 1..150 {
            random_step(&mut rng, &mut model, &mut primary, step);
            primary.pass(0);
            model.settle();
            model.compare(&mut primary);
        }
        model.known.values().for_each(|of| *ends.entry(of.state() as i32).or_insert(0) += 1);
    }
    assert!(ends.len() == 6 && ends.values().all(|count| *count >= 20), "{ends:?}");
}
