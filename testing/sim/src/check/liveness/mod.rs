//! The liveness check: leaves up to K partial faults in place, and requires that clients get
//! service again without an administrator. The crate's README.md lists its rules.

mod membership;
mod probes;
mod status;

use std::rc::Rc;
use std::time::Duration;

use bb_runtime::Instant;

use self::membership::Membership;
use self::probes::{CLIENTS, Needs, Probes, Round};
use crate::world::{PartialFault, PartialKind, World};

/// The promised time from a fault until clients get service again.
const SERVICE_TIME: Duration = Duration::from_secs(30);
/// After that, most rounds must be faster than this. A round that waits out a timeout is not.
const NORMAL_ROUND_TIME: Duration = Duration::from_secs(5);
/// How far a blanket create intent and a client's tick may be apart.
const TICK_SLACK: Duration = Duration::from_secs(3);
/// Covers the longest back-off of a node that has relapsed.
const HEALING_TIME: Duration = Duration::from_secs(400);
/// The shortest time for which the faults can last, so that rounds start after [`SERVICE_TIME`].
pub const HOLD_MIN: Duration = Duration::from_secs(65);
/// The number of rounds that start while the faults last.
const ROUNDS: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Injects the faults into a healthy cluster for `hold`, and then waits until it has healed.
/// Returns the longest time of a round of client work that ended under the faults.
///
/// # Errors
/// Describes the rule that the cluster broke.
pub async fn check(
    world: &Rc<World>,
    faults: &[PartialFault],
    hold: Duration,
) -> Result<Duration, String> {
    assert!(hold >= HOLD_MIN && faults.len() <= world.setup.tolerated_failures());
    let mut probes = Probes::connect(world).await?;
    let mut membership = Membership::new(world, faults)?;
    load(world, faults, &mut probes).await?;
    let active: Vec<_> = faults.iter().map(|fault| world.inject(*fault)).collect();
    let began = world.rt.now();
    let mut rule = Rule { faults, began, in_doubt_until: began };
    let (mut next_round, mut has_seen_status) = (began, false);
    while world.rt.now().since(began) < hold {
        if world.rt.now() >= next_round {
            probes.start_round();
            next_round = next_round + hold / ROUNDS;
        }
        world.rt.sleep(POLL_INTERVAL).await;
        let now = world.rt.now();
        let at = |why: String| format!("after {:.1?}, {why}", now.since(began));
        membership.observe().map_err(at)?;
        if now.since(began) < SERVICE_TIME && membership.has_unfenceable_primary() {
            rule.in_doubt_until = now + TICK_SLACK;
        }
        probes.rounds.iter().try_for_each(|round| rule.check_round(round, now)).map_err(at)?;
        if now.since(began) >= SERVICE_TIME && !std::mem::replace(&mut has_seen_status, true) {
            status::check(&membership, false).await.map_err(at)?;
        }
    }
    let now = world.rt.now();
    rule.check_pace(&probes.rounds, now)?;
    membership.check_roles_moved()?;
    let waits =
        |round: &Rc<Round>| round.ended.get().is_none() && now.since(round.begun) > SERVICE_TIME;
    let files_wait = probes.rounds.iter().any(waits);
    let stays_up =
        |it: &PartialFault| matches!(it.kind, PartialKind::HungMount | PartialKind::AllMountsHung);
    if files_wait && world.has_fence_command() && !faults.iter().any(stays_up) {
        return Err("files wait for a node that is down, despite the fence command".to_owned());
    }
    status::check(&membership, files_wait).await?;
    let times =
        probes.rounds.iter().filter_map(|round| Some(round.ended.get()?.since(round.begun)));
    let longest = times.max().unwrap_or_default();
    drop(active);
    heal(world, &mut probes).await.map_err(|why| format!("after the repair: {why}"))?;
    Ok(longest)
}

/// Starts work, so that the faults find calls in flight. A server that will need fencing is caught
/// in a sync.
async fn load(world: &World, faults: &[PartialFault], probes: &mut Probes) -> Result<(), String> {
    const ROUNDS_MAX: usize = 500;
    let goes_down = |kind: PartialKind| {
        matches!(kind, PartialKind::Isolated | PartialKind::Frozen | PartialKind::HungWrite)
    };
    for fault in faults.iter().filter(|fault| goes_down(fault.kind)) {
        world.bfs.hang_writes(fault.machine, true);
        while world.bfs.hung_calls(fault.machine) == 0 {
            if probes.rounds.len() >= ROUNDS_MAX {
                return Err(format!("no sync reaches machine {}", fault.machine));
            }
            probes.start_round();
            world.rt.sleep(Duration::from_millis(30)).await;
        }
    }
    for _ in 0..2 * CLIENTS {
        probes.start_round();
        world.sleep_up_to(Duration::from_millis(20)).await;
    }
    for fault in faults.iter().filter(|fault| fault.kind != PartialKind::HungWrite) {
        world.bfs.hang_writes(fault.machine, false);
    }
    Ok(())
}

/// Requires that the waiting files resume, and that every node returns.
async fn heal(world: &World, probes: &mut Probes) -> Result<(), String> {
    finish_rounds(world, probes).await?;
    wait_until_unimpaired(world).await?;
    (0..CLIENTS).for_each(|_| probes.start_round());
    finish_rounds(world, probes).await?;
    probes.check_backing_files()?;
    status::check_cleared(world).await
}

async fn finish_rounds(world: &World, probes: &Probes) -> Result<(), String> {
    let waiting = || {
        let round = probes.rounds.iter().find(|round| round.ended.get().is_none())?;
        Some(format!("{} still waits in: {}", round.path, round.step.get().0))
    };
    world.wait_for(SERVICE_TIME, waiting).await?;
    probes.rounds.iter().try_for_each(|round| check_result(round))
}

/// Waits until every node serves, has its replicas and is not impaired.
pub(crate) async fn wait_until_unimpaired(world: &World) -> Result<(), String> {
    let problem = || {
        let impaired = world.annex().impaired().next().map(|it| format!("{it:?} remains"));
        impaired.or_else(|| Some(world.health_problems()).filter(|all| !all.is_empty()))
    };
    world.wait_for(HEALING_TIME, problem).await
}

fn check_result(round: &Round) -> Result<(), String> {
    match &*round.failure.borrow() {
        Some(why) => Err(format!("{} failed in: {}: {why}", round.path, round.step.get().0)),
        None => Ok(()),
    }
}

/// Decides which rounds may wait.
struct Rule<'a> {
    faults: &'a [PartialFault],
    began: Instant,
    /// The files of later rounds have never reached a server that cannot be fenced.
    in_doubt_until: Instant,
}

impl Rule<'_> {
    fn may_wait(&self, round: &Round) -> bool {
        let needs = round.step.get().1;
        let is_in_doubt = needs == Needs::Fencing && round.begun <= self.in_doubt_until;
        self.faults.iter().any(|fault| match fault.kind {
            PartialKind::AllMountsHung => needs != Needs::Nothing,
            kind => is_in_doubt && kind.prevents_fencing(),
        })
    }

    fn check_round(&self, round: &Round, now: Instant) -> Result<(), String> {
        let is_overdue = now.since(round.begun.max(self.began)) > SERVICE_TIME;
        if round.ended.get().is_none() && is_overdue && !self.may_wait(round) {
            let (path, step) = (&round.path, round.step.get().0);
            return Err(format!("no service for {SERVICE_TIME:?}: {path} waits in: {step}"));
        }
        check_result(round)
    }

    fn check_pace(&self, rounds: &[Rc<Round>], now: Instant) -> Result<(), String> {
        let late = rounds
            .iter()
            .filter(|round| round.begun >= self.began + SERVICE_TIME && !self.may_wait(round));
        let mut times: Vec<Duration> =
            late.map(|round| round.ended.get().unwrap_or(now).since(round.begun)).collect();
        times.sort_unstable();
        match times.get(times.len() / 2) {
            Some(median) if *median > NORMAL_ROUND_TIME => {
                Err(format!("service stays slow: the median round takes {median:.1?}"))
            }
            _ => Ok(()),
        }
    }
}
