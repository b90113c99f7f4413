//! A simulated group in one thread on virtual time, with simulated disks, a faulty network and
//! state machines that are checked against each other.

mod disk;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_consensus::{
    CommandRejected, Consensus, Net, Position, RecoveredVoter, Role, Settings, SnapshotRejected,
    StateMachine, VoterNumber,
};
use bb_runtime::{Executor, Rt};

pub use disk::{Disk, DiskStore};

/// The oracle: the single command order that all state machines must agree on.
#[derive(Default)]
pub struct Oracle {
    pub history: Vec<u64>,
    seen: BTreeSet<u64>,
    pub acknowledged: usize,
    leaders: BTreeMap<u64, VoterNumber>,
    pub violation: Option<String>,
}

impl Oracle {
    fn applied(&mut self, position: usize, id: u64) {
        match self.history.get(position) {
            Some(known) if *known == id => {}
            Some(known) => self
                .report(format!("conflicting commands at position {position}: {known} and {id}")),
            None if position > self.history.len() => {
                self.report(format!("a gap before {position}"));
            }
            None => {
                self.history.push(id);
                if !self.seen.insert(id) {
                    self.report(format!("{id} is applied twice"));
                }
            }
        }
    }

    /// Records a violation. Only the first is kept; the mutant tests look for it.
    pub fn report(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }
}

/// A state machine that lists its commands. The result of a command is its position.
pub struct ListMachine {
    oracle: Rc<RefCell<Oracle>>,
    list: Rc<RefCell<Vec<u64>>>,
    last_index: u64,
    padding: usize,
}

impl StateMachine for ListMachine {
    fn apply(
        &mut self,
        Position { index, .. }: Position,
        data: &[u8],
    ) -> Result<Vec<u8>, CommandRejected> {
        if index <= self.last_index {
            self.oracle
                .borrow_mut()
                .report(format!("index {index} applied after index {}", self.last_index));
        }
        self.last_index = index;
        // A test that forges messages may change the command's length too.
        let id = data.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
        let position = self.list.borrow().len();
        self.list.borrow_mut().push(id);
        self.oracle.borrow_mut().applied(position, id);
        Ok(position.to_le_bytes().to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        let list = self.list.borrow();
        let mut bytes = self.last_index.to_le_bytes().to_vec();
        bytes.extend(list.iter().flat_map(|id| id.to_le_bytes()));
        bytes.resize(bytes.len() + self.padding, 0xA5);
        bytes
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), SnapshotRejected> {
        if snapshot.len() < 8 + self.padding {
            return Err(SnapshotRejected { reason: "truncated".to_owned() });
        }
        let words: Vec<u64> = snapshot[..snapshot.len() - self.padding]
            .as_chunks()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .collect();
        self.last_index = words[0];
        *self.list.borrow_mut() = words[1..].to_vec();
        let mut oracle = self.oracle.borrow_mut();
        for (position, id) in words[1..].iter().enumerate() {
            oracle.applied(position, *id);
        }
        Ok(())
    }
}

pub struct Voter {
    pub consensus: Consensus,
    pub list: Rc<RefCell<Vec<u64>>>,
    rt: Rt,
}

pub struct World {
    pub rt: Rt,
    pub settings: Settings,
    pub oracle: Rc<RefCell<Oracle>>,
    pub disks: RefCell<BTreeMap<VoterNumber, Rc<Disk>>>,
    pub voters: RefCell<BTreeMap<VoterNumber, Voter>>,
    pub loss_percent: Cell<u64>,
    pub duplicate_percent: Cell<u64>,
    pub delay_us: Cell<u64>,
    pub blocked: RefCell<BTreeSet<(VoterNumber, VoterNumber)>>,
    /// Voters whose removal succeeded. They stay down until the next voter change.
    pub retired: RefCell<BTreeSet<VoterNumber>>,
    /// If set, records every message sent: sender, receiver and bytes.
    pub tapped: RefCell<Option<Tap>>,
    pub messages: Cell<u64>,
    pub largest: Cell<usize>,
    pub padding: usize,
    next_id: Cell<u64>,
}

/// Captured messages.
pub type Tap = Vec<(VoterNumber, VoterNumber, Vec<u8>)>;

struct Wire {
    world: Weak<World>,
    from: VoterNumber,
}

impl Net for Wire {
    fn send(&self, to: VoterNumber, messages: Vec<Vec<u8>>) {
        let Some(world) = self.world.upgrade() else { return };
        for message in messages {
            world.messages.set(world.messages.get() + 1);
            world.largest.set(world.largest.get().max(message.len()));
            assert!(message.len() <= world.settings.message_bytes_max);
            if let Some(tapped) = &mut *world.tapped.borrow_mut() {
                tapped.push((self.from, to, message.clone()));
            }
            let times = 1 + u64::from(world.rt.random_below(100) < world.duplicate_percent.get());
            for _ in 0..times {
                world.clone().deliver(self.from, to, message.clone());
            }
        }
    }
}

impl World {
    pub fn new(rt: &Rt, settings: Settings, padding: usize) -> Rc<Self> {
        Rc::new(Self {
            rt: rt.clone(),
            settings,
            oracle: Rc::default(),
            disks: RefCell::default(),
            voters: RefCell::default(),
            loss_percent: Cell::new(0),
            duplicate_percent: Cell::new(0),
            delay_us: Cell::new(500),
            blocked: RefCell::default(),
            retired: RefCell::default(),
            tapped: RefCell::default(),
            messages: Cell::new(0),
            largest: Cell::new(0),
            padding,
            next_id: Cell::new(1),
        })
    }

    fn deliver(self: Rc<Self>, from: VoterNumber, to: VoterNumber, message: Vec<u8>) {
        if self.rt.random_below(100) < self.loss_percent.get() {
            return;
        }
        let delay = Duration::from_micros(20 + self.rt.random_below(self.delay_us.get()));
        let rt = self.rt.clone();
        rt.spawn(async move {
            self.rt.sleep(delay).await;
            if self.blocked.borrow().contains(&(from, to)) {
                return;
            }
            let Some(target) = self.get(to) else { return };
            let taken = target.step(from, &message);
            if target.stopped().is_none() {
                taken.unwrap();
            }
        });
    }

    pub fn get(&self, number: VoterNumber) -> Option<Consensus> {
        self.voters.borrow().get(&number).map(|voter| voter.consensus.clone())
    }

    pub fn up(&self) -> Vec<VoterNumber> {
        self.voters.borrow().keys().copied().collect()
    }

    /// Starts a voter from its disk, or from an empty disk if it has none.
    pub fn start(self: &Rc<Self>, number: VoterNumber) {
        let disk =
            self.disks.borrow_mut().entry(number).or_insert_with(|| Disk::new(&self.rt)).clone();
        let recovered = disk.replay().unwrap();
        self.start_from(number, disk, recovered);
    }

    fn start_from(self: &Rc<Self>, number: VoterNumber, disk: Rc<Disk>, recovered: RecoveredVoter) {
        let rt = self.rt.new_domain();
        let (machine, list) = self.machine();
        let net = Rc::new(Wire { world: Rc::downgrade(self), from: number });
        let store = Rc::new(DiskStore(disk));
        let settings = self.settings.clone();
        let consensus =
            Consensus::start(&rt, number, store, net, Box::new(machine), recovered, settings)
                .unwrap();
        rt.spawn(check_single_leader(consensus.clone(), self.oracle.clone()));
        self.voters.borrow_mut().insert(number, Voter { consensus, list, rt });
    }

    fn machine(&self) -> (ListMachine, Rc<RefCell<Vec<u64>>>) {
        let list = Rc::new(RefCell::new(Vec::new()));
        let oracle = self.oracle.clone();
        (ListMachine { oracle, list: list.clone(), last_index: 0, padding: self.padding }, list)
    }

    /// Creates a group of voters `1..=count`.
    pub async fn create(self: &Rc<Self>, count: u64) {
        let voters: BTreeSet<_> = (1..=count).map(VoterNumber).collect();
        for &number in &voters {
            let disk = Disk::new(&self.rt);
            self.disks.borrow_mut().insert(number, disk.clone());
            let store = DiskStore(disk.clone());
            let (machine, _) = self.machine();
            let recovered = Consensus::create(number, &voters, &machine, &store).await.unwrap();
            self.start_from(number, disk, recovered);
        }
    }

    pub fn crash(&self, number: VoterNumber) {
        if let Some(voter) = self.voters.borrow_mut().remove(&number) {
            self.rt.kill(voter.rt.domain());
            self.disks.borrow()[&number].crash();
        }
    }

    /// The running leader with the highest term.
    pub fn leader(&self) -> Option<Consensus> {
        let voters = self.voters.borrow();
        let leaders = voters.values().map(|voter| &voter.consensus);
        leaders.filter(|c| c.role() == Role::Leader).max_by_key(|c| c.term()).cloned()
    }

    pub async fn wait_leader(&self) -> Consensus {
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.rt.sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn new_id(&self) -> u64 {
        self.next_id.replace(self.next_id.get() + 1)
    }

    /// Proposes a new command once. Returns true if it was acknowledged.
    pub async fn propose(&self, at: &Consensus) -> bool {
        let id = self.new_id();
        let outcome =
            self.rt.timeout(Duration::from_secs(5), at.propose(id.to_le_bytes().to_vec()));
        let Ok(Ok(position)) = outcome.await else { return false };
        let position = usize::from_le_bytes(position.try_into().unwrap());
        let mut oracle = self.oracle.borrow_mut();
        if oracle.history.get(position) != Some(&id) {
            oracle.report(format!("{id} was acknowledged at {position}, and is not there"));
        }
        oracle.acknowledged = oracle.acknowledged.max(position + 1);
        true
    }

    /// Proposes commands until one is acknowledged.
    pub async fn propose_somewhere(&self) {
        loop {
            let leader = self.wait_leader().await;
            if self.propose(&leader).await {
                return;
            }
            self.rt.sleep(Duration::from_millis(50)).await;
        }
    }

    /// Reads after a barrier. The read must see every command acknowledged before it began.
    pub async fn read(&self, at: VoterNumber) -> bool {
        let Some((consensus, list)) =
            self.voters.borrow().get(&at).map(|v| (v.consensus.clone(), v.list.clone()))
        else {
            return false;
        };
        let before = self.oracle.borrow().acknowledged;
        let barrier = self.rt.timeout(Duration::from_secs(5), consensus.read_barrier());
        let Ok(Ok(())) = barrier.await else { return false };
        let seen = list.borrow().len();
        if seen < before {
            let what = format!("stale read at {at}: {seen} of {before}");
            self.oracle.borrow_mut().report(what);
        }
        true
    }

    /// Waits until all current voters have applied the whole history.
    pub async fn converge(&self) {
        loop {
            let numbers = self.wait_leader().await.status().voters;
            let all = self.oracle.borrow().history.len();
            let equal = {
                let voters = self.voters.borrow();
                numbers.iter().all(|n| voters.get(n).is_some_and(|v| v.list.borrow().len() == all))
            };
            if equal || self.oracle.borrow().violation.is_some() {
                return;
            }
            self.rt.sleep(Duration::from_millis(50)).await;
        }
    }

    /// Partitions two voters from each other, or reconnects them.
    pub fn cut(&self, a: VoterNumber, b: VoterNumber, cut: bool) {
        for way in [(a, b), (b, a)] {
            if cut {
                self.blocked.borrow_mut().insert(way);
            } else {
                self.blocked.borrow_mut().remove(&way);
            }
        }
    }

    pub fn heal(&self) {
        self.loss_percent.set(0);
        self.duplicate_percent.set(0);
        self.delay_us.set(500);
        self.blocked.borrow_mut().clear();
        for disk in self.disks.borrow().values() {
            disk.slow_us.set(200);
        }
    }

    pub fn check(&self) {
        let oracle = self.oracle.borrow();
        assert!(oracle.violation.is_none(), "{}", oracle.violation.as_deref().unwrap_or_default());
        for (number, voter) in &*self.voters.borrow() {
            assert_eq!(voter.consensus.stopped(), None, "{number}");
        }
    }
}

/// Checks that no term has two leaders.
async fn check_single_leader(consensus: Consensus, oracle: Rc<RefCell<Oracle>>) {
    loop {
        let changed = consensus.changed().notified();
        if consensus.role() == Role::Leader {
            let (term, number) = (consensus.term(), consensus.number());
            let first = *oracle.borrow_mut().leaders.entry(term).or_insert(number);
            if first != number {
                oracle.borrow_mut().report(format!("{first} and {number} lead term {term}"));
            }
        }
        changed.await;
    }
}

/// Small limits that make checkpoints, snapshots and chunking frequent.
pub fn small_limits() -> Settings {
    Settings {
        message_bytes_max: 2048,
        append_bytes_max: 400,
        proposal_bytes_max: 1000,
        checkpoint_entries: 40,
        keep_entries: 10,
        ..Settings::default()
    }
}

/// Runs a simulation. Returns its result and the hash of its event trace.
pub fn simulate<T, F: Future<Output = T>>(seed: u64, run: impl FnOnce(Rt) -> F) -> (T, u64) {
    let executor = Executor::simulated(seed);
    let out = executor.block_on(run(executor.rt()));
    (out, executor.trace_hash())
}

pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first = number("BB_FIRST_SEED", 0);
    first..first + number("BB_SEEDS", default)
}
