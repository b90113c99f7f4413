//! Coherent opens (invariant 27). No test here orders its writers with fsync or locks.

mod concurrent;
mod costs;
mod former_holders;
mod full_buffer;
mod in_turn;
mod mappings;
mod page_cache;
mod readers;
mod silent_holders;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions, File};
use bb_proto::meta::{ClaimReply, Credentials, encode};
use bb_proto::{Failure, Kind};
use bb_runtime::{Executor, Rt};
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Setup, World};
use bb_transport::{Address, CallError, CallFuture, Caller, LoadReport, Outgoing};

use super::{FAILOVER_TIME, FLAGS};

const PATH: &[u8] = b"/job/shared";
/// Longer than the lease of a session.
const LONG_PAUSE: Duration = Duration::from_secs(90);

type Outcome = Result<(), String>;

/// Counts a client's requests, and can hold back those for claims.
#[derive(Default)]
struct Tap {
    counts: RefCell<BTreeMap<Kind, u32>>,
    is_muted: Cell<bool>,
    /// Imitates a primary that has forgotten the holder, and refuses its requests.
    is_rejected: Cell<bool>,
    /// Each commit is sent late, by a random time up to this one.
    commit_delay_max: Cell<Duration>,
}

impl Tap {
    fn count(&self, kind: Kind) -> u32 {
        self.counts.borrow().get(&kind).copied().unwrap_or(0)
    }
}

struct Tapped {
    rt: Rt,
    tap: Rc<Tap>,
    caller: Rc<dyn Caller>,
}

impl Tapped {
    fn call_late(&self, to: &Address, request: Outgoing, delay_max: Duration) -> CallFuture {
        let delay_max_us = u64::try_from(delay_max.as_micros()).expect("a short delay");
        let delay = Duration::from_micros(self.rt.random_below(delay_max_us));
        let rt = self.rt.clone();
        let caller = self.caller.clone();
        let to = to.clone();
        Box::pin(async move {
            rt.sleep(delay).await;
            caller.call(&to, request).await
        })
    }
}

impl Caller for Tapped {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        *self.tap.counts.borrow_mut().entry(request.kind).or_default() += 1;
        if self.tap.is_rejected.get() && request.kind == Kind::Claim {
            let refusal = CallError::Refused(Failure::errno(libc::EIO, ""), LoadReport::default());
            return Box::pin(std::future::ready(Err(refusal)));
        }
        if self.tap.is_rejected.get() && request.kind == Kind::ClaimWatch {
            let call = self.caller.call(to, request);
            return Box::pin(async move {
                let mut reply = call.await?;
                reply.body = encode(&ClaimReply::default());
                Ok(reply)
            });
        }
        let delay_max = self.tap.commit_delay_max.get();
        if request.kind == Kind::Commit && !delay_max.is_zero() {
            return self.call_late(to, request, delay_max);
        }
        let is_claim = matches!(request.kind, Kind::Claim | Kind::ClaimWatch | Kind::ReadersWatch);
        if !self.tap.is_muted.get() || !is_claim {
            return self.caller.call(to, request);
        }
        let rt = self.rt.clone();
        let tap = self.tap.clone();
        let caller = self.caller.clone();
        let to = to.clone();
        Box::pin(async move {
            while tap.is_muted.get() {
                rt.sleep(Duration::from_millis(10)).await;
            }
            caller.call(&to, request).await
        })
    }
}

/// A process whose opens are coherent.
struct Process {
    process: Rc<ClientProcess>,
    tap: Rc<Tap>,
}

impl Process {
    async fn start(world: &World) -> Self {
        Self::start_with(world, ClientOptions::default()).await
    }

    async fn start_with(world: &World, options: ClientOptions) -> Self {
        let tap = Rc::new(Tap::default());
        let wrap = |caller| -> Rc<dyn Caller> {
            Rc::new(Tapped { rt: world.rt.clone(), tap: tap.clone(), caller })
        };
        let credentials = Credentials { uid: 0, gid: 0, groups: Vec::new(), umask: 0o022 };
        let options = ClientOptions { credentials, ..options };
        let process = world.connect_as(options, 64 << 20, wrap).await.expect("connects");
        process.client.set_coherent(true);
        Self { process, tap }
    }

    fn client(&self) -> &Client {
        &self.process.client
    }

    async fn open(&self, path: &[u8]) -> File {
        let file = self.client().open(path, FLAGS, 0o644).await.expect("opens");
        assert!(file.is_coherent());
        file
    }

    async fn open_for_reading(&self, path: &[u8]) -> File {
        self.client().open(path, libc::O_RDONLY, 0).await.expect("opens")
    }
}

/// Runs a test in a cluster of four nodes. The seed also chooses the kind of the directory /job.
fn in_job<F: Future<Output = Outcome>>(seed: u64, test: impl FnOnce(Rc<World>) -> F) -> Outcome {
    in_job_with(seed, |setup| setup, test)
}

fn in_job_with<F: Future<Output = Outcome>>(
    seed: u64,
    adjust: impl FnOnce(Setup) -> Setup,
    test: impl FnOnce(Rc<World>) -> F,
) -> Outcome {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    let outcome = executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, adjust(setup));
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        let owner = super::client(&world).await;
        owner.client.mkdir(b"/job", 0o755).await.expect("mkdir");
        match seed % 3 {
            0 => {}
            1 => drop(owner.client.cache_tree(b"/job").await.expect("a tree")),
            _ => drop(owner.client.write_back_tree(b"/job").await.expect("a tree")),
        }
        test(world).await
    });
    outcome.map_err(|violation| format!("seed {seed}: {violation}"))
}

/// The seeds of a random test. `BB_SEEDS` is a count, or a range such as `1000..2000`.
fn seeds(usual_count: u32) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("BB_SEEDS") else { return 0..bb_fuzz::cases(usual_count).into() };
    let (first, end) = text.split_once("..").unwrap_or(("0", &text));
    first.parse().expect("a seed")..end.parse().expect("a seed")
}

fn ensure(condition: bool, violation: impl FnOnce() -> String) -> Outcome {
    if condition { Ok(()) } else { Err(violation()) }
}

fn failed(error: impl std::fmt::Display) -> String {
    format!("a call failed: {error}")
}

async fn within(world: &World, limit: Duration, calls: impl Future<Output = Outcome>) -> Outcome {
    world.rt.timeout(limit, calls).await.map_err(|_| format!("delayed for over {limit:?}"))?
}

/// Reads `len` bytes, or fewer at the end of the file.
async fn read(file: &File, offset: u64, len: usize) -> Result<Vec<u8>, String> {
    let mut data = vec![0xff; len];
    let len = file.pread(&mut data, offset).await.map_err(failed)?;
    data.truncate(len);
    Ok(data)
}

#[cfg(feature = "mutants")]
#[test]
fn invariant_27_mutants_are_detected() {
    use bb_mutants::Mutant;
    let detectors: [(Mutant, fn(u64) -> Outcome); 24] = [
        (Mutant::ReleaseDirtyClaim, in_turn::run),
        (Mutant::ReleaseBeforeSize, in_turn::run),
        (Mutant::KeepMapAtGrant, in_turn::run),
        (Mutant::KeepReadClaims, in_turn::run),
        (Mutant::IgnoreClaimsBeyondSize, in_turn::run),
        (Mutant::TruncateUnderClaims, in_turn::run),
        (Mutant::BufferBesideUnclaimed, in_turn::run),
        (Mutant::BreakWithoutWaiting, in_turn::run),
        (Mutant::IgnorePasses, concurrent::run),
        (Mutant::OvertakeWaitingWriter, concurrent::take_turns),
        (Mutant::ClaimDuringGrace, silent_holders::reclaim_late),
        (Mutant::IgnoreClaimTerm, silent_holders::stop_a_reader),
        (Mutant::CommitUnconfirmed, silent_holders::stop_a_writer),
        (Mutant::BreakWithoutFence, silent_holders::stop_a_writer),
        (Mutant::ForgetFence, silent_holders::stop_a_writer),
        (Mutant::FenceWithoutSize, silent_holders::kill_a_job),
        (Mutant::ForgetFormerHolders, silent_holders::hand_over),
        (Mutant::ForgetUnknownHolders, former_holders::overwrite_a_stopped_writer),
        (Mutant::TimeOutWhileSuspended, silent_holders::suspend_a_job),
        (Mutant::ReleaseCachedPages, mappings::share_pages),
        (Mutant::AwaitLockedPage, mappings::share_pages),
        (Mutant::KeepPagesAfterTerm, readers::cut_off_a_reader),
        (Mutant::ForgetFormerReaders, readers::hand_over_a_reader),
        (Mutant::BreakForReader, readers::read_beside_a_stopped_writer),
    ];
    let escapes = |(mutant, detector): &(Mutant, fn(u64) -> Outcome)| {
        let _injection = mutant.inject();
        (0..48).try_for_each(detector).is_ok()
    };
    let escaped: Vec<_> = detectors.into_iter().filter(escapes).map(|(mutant, _)| mutant).collect();
    assert_eq!(escaped, []);
}
