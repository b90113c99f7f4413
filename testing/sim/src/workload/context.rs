//! The state that all clients of a run share: the model, the known names, the operation log and the
//! violations.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_client::Error;
use bb_proto::Code;
use bb_runtime::{Instant, Rt};

use super::names::Names;
use crate::bfs::BfsFault;
use crate::check::model::{Actor, Model, Moment, Violation};
use crate::scenario::profile::{Feature, Scenario};
use crate::world::World;

/// The number of operation log lines retained.
const LOG_LINES: usize = 400;
/// How long a client may reuse a cached fragment map.
const MAP_AGE: Duration = Duration::from_secs(1);

/// One version of a file that is changed out of band: when it was written, and its contents.
pub type ExternalVersion = (Moment, Vec<u8>);

/// The client hosts whose opens are coherent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Claimers {
    /// No host, as with close-to-open consistency.
    None,
    /// Every second host. The others stand for released clients.
    Some,
    /// Every host, as by default.
    All,
}

impl Claimers {
    /// Seven shares no factor with the cycles of the scenarios and of authentication.
    fn of(seed: u64) -> Self {
        match seed % 7 {
            0..3 => Self::None,
            3 => Self::Some,
            _ => Self::All,
        }
    }

    /// True if the opens of this host are coherent.
    pub const fn include(self, host: usize) -> bool {
        matches!(self, Self::All) || matches!(self, Self::Some) && host.is_multiple_of(2)
    }
}

/// The state that all tasks of a run share.
pub struct RunContext {
    /// The simulated world.
    pub world: Rc<World>,
    /// The seed, for choices that the default seeds must cover whatever the timing.
    pub seed: u64,
    /// The scenario.
    pub scenario: Scenario,
    /// The hosts that use claims.
    pub claimers: Claimers,
    /// True once a client with claims has been cut off.
    may_break_claims: Cell<bool>,
    /// The oracle for file contents and sizes.
    pub model: RefCell<Model>,
    /// The oracle for file names.
    pub names: Names,
    /// The oracle for directory names.
    pub dirs: Names,
    /// All versions of each file that is changed only out of band.
    pub external_versions: RefCell<BTreeMap<usize, Vec<ExternalVersion>>>,
    /// For each appended record, by number: whether it was acknowledged as durable.
    pub appended: RefCell<BTreeMap<u64, bool>>,
    /// Operations that have not been started yet.
    pub remaining: Cell<u64>,
    /// The part of `remaining` that the nemesis holds back, so that the clients are busy during its
    /// later faults.
    pub held_back: Cell<u64>,
    /// Completed operations.
    pub completed: Cell<u64>,
    /// Operation counts by kind and result.
    pub outcomes: RefCell<BTreeMap<(&'static str, &'static str), u64>>,
    /// The violations found so far.
    pub violations: RefCell<Vec<String>>,
    next_file: Cell<u64>,
    moments: RefCell<VecDeque<(Instant, Moment)>>,
    log: RefCell<VecDeque<String>>,
    verbose: bool,
    /// Notified when a violation is found.
    pub on_violation: bb_runtime::sync::Notify,
}

impl RunContext {
    /// Creates the context for a run of `operations` client operations.
    pub fn new(world: &Rc<World>, seed: u64, operations: u64, verbose: bool) -> Rc<Self> {
        let writes_may_fail = world.setup.has(Feature::FillsUp);
        let model = if writes_may_fail { Model::with_writes_that_fail() } else { Model::default() };
        Rc::new(Self {
            world: world.clone(),
            seed,
            scenario: world.setup.scenario,
            claimers: Claimers::of(seed),
            may_break_claims: Cell::new(false),
            model: RefCell::new(model),
            names: Names::default(),
            dirs: Names::default(),
            external_versions: RefCell::default(),
            appended: RefCell::default(),
            remaining: Cell::new(operations),
            held_back: Cell::new(0),
            completed: Cell::new(0),
            outcomes: RefCell::default(),
            violations: RefCell::default(),
            next_file: Cell::new(0),
            moments: RefCell::default(),
            log: RefCell::default(),
            verbose,
            on_violation: bb_runtime::sync::Notify::new(),
        })
    }

    /// Whether the run has this feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.world.setup.has(feature)
    }

    /// The world's runtime.
    pub fn rt(&self) -> &Rt {
        &self.world.rt
    }

    /// Lets the clients run this many of the operations that are held back.
    pub fn release(&self, operations: u64) {
        self.held_back.set(self.held_back.get().saturating_sub(operations));
    }

    /// Allocates a number for a new file.
    pub fn new_file(&self) -> u64 {
        self.next_file.set(self.next_file.get() + 1);
        self.next_file.get()
    }

    /// Advances the model's event counter and returns the new moment.
    pub fn next_moment(&self) -> Moment {
        let moment = self.model.borrow_mut().next_moment();
        let mut moments = self.moments.borrow_mut();
        moments.push_back((self.rt().now(), moment));
        moment
    }

    /// The latest moment that is older than any client's cached fragment maps can be.
    pub fn cache_expiry_moment(&self) -> Moment {
        let now = self.rt().now();
        let mut moments = self.moments.borrow_mut();
        let old = |entry: &(Instant, Moment)| now.since(entry.0) > MAP_AGE;
        while moments.get(1).is_some_and(old) {
            moments.pop_front();
        }
        moments.front().filter(|entry| old(entry)).map_or_else(Moment::default, |entry| entry.1)
    }

    /// Writes a line of the operation log.
    pub fn log_event(&self, text: impl FnOnce() -> String) {
        let now = self.rt().now().as_nanos();
        let line = format!("{:>4}.{:06} {}", now / 1_000_000_000, now / 1_000 % 1_000_000, text());
        if self.verbose {
            println!("{line}");
        }
        let mut log = self.log.borrow_mut();
        if log.len() >= LOG_LINES {
            log.pop_front();
        }
        log.push_back(line);
    }

    /// The last lines of the operation log.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        let log = self.log.borrow();
        log.iter().skip(log.len().saturating_sub(count)).cloned().collect()
    }

    /// Records a violation. The run ends soon after the first one.
    pub fn violation(&self, text: String) {
        self.log_event(|| format!("VIOLATION {text}"));
        self.violations.borrow_mut().push(text);
        self.remaining.set(0);
        self.on_violation.notify_all();
    }

    /// Whether a violation was found.
    pub fn has_failed(&self) -> bool {
        !self.violations.borrow().is_empty()
    }

    /// Records a violation if a model check failed.
    pub fn record_check(&self, what: &str, actor: Actor, checked: Result<(), Violation>) {
        if let Err(violation) = checked {
            self.violation(format!(
                "{what} by client {} of file {} at {}: {}",
                actor.0, violation.file, violation.offset, violation.text
            ));
        }
    }

    /// Records that a client is being cut off. Invariant 27 lets others break its claims, so its
    /// writes may then be lost with an error.
    pub fn note_client_partition(&self) {
        self.world.tally.borrow_mut().partitions += 1;
        if self.claimers != Claimers::None {
            self.may_break_claims.set(true);
            self.model.borrow_mut().let_writes_fail();
        }
    }

    /// Counts a completed operation.
    pub fn count(&self, what: &'static str, how: &'static str) {
        *self.outcomes.borrow_mut().entry((what, how)).or_default() += 1;
    }

    /// Counts a failed operation that started at `begun`, and records a violation unless a fault
    /// explains the error. `gone` means that the file may have been unlinked, which makes ESTALE
    /// legitimate.
    pub fn failed(
        &self,
        what: &'static str,
        actor: Actor,
        begun: Instant,
        error: &Error,
        gone: bool,
    ) {
        self.log_event(|| format!("c{} {what} failed: {error}", actor.0));
        let errno = error.errno();
        if errno == libc::ENOSPC {
            self.world.tally.borrow_mut().no_space += 1;
        }
        self.count(what, errno_name(errno));
        let permitted = match errno {
            libc::ENOSPC | libc::ETIMEDOUT if self.has(Feature::FillsUp) => true,
            // The client restarts a lost operation only until its command timeout.
            libc::ECANCELED if self.has(Feature::FillsUp) => {
                self.world.rt.now().since(begun) >= crate::world::FULL_TIMEOUT
                    && error.to_string().contains("no longer known")
            }
            // These operations exist only in a server's memory. A server whose log has failed may
            // still report them as aborted.
            libc::ETIMEDOUT if matches!(what, "sync" | "prestage" | "purge") => {
                // Invariant 10: they also fail after a minute's wait for an unfenced server.
                let is_unfenced = self.scenario.is_large()
                    && !self.world.annex().fencing.blockers.is_empty()
                    && self.world.rt.now().since(begun) >= Duration::from_secs(60)
                    && error.to_string().contains("a failed server may still be writing");
                is_unfenced || error.to_string().contains(crate::run::LOG_FAILED)
            }
            // Invariant 20: the servers may forget an append after half of the commit window. The
            // first tick of that time may be partial.
            libc::ETIMEDOUT if what == "append" => {
                let seconds = self.world.rt.now().since(begun).as_secs() + 1;
                seconds >= u64::from(self.world.setup.window_ticks / 2)
                    && error.to_string().contains("may or may not contain it")
            }
            // Invariant 28: a reader fails beside a writer that is cut off. After a failover, a killed
            // one looks the same until its session expires.
            libc::EIO if error.to_string().contains("is stopped or unreachable") => {
                let has_killed = self.world.tally.borrow().client_kills > 0;
                self.may_break_claims.get() || has_killed && self.scenario.is_multi_node()
            }
            libc::EIO if self.may_break_claims.get() => {
                error.to_string().contains("did not respond while another one needed")
            }
            libc::ESTALE => gone,
            _ => false,
        };
        if !permitted && !self.bfs_explains(begun, error) {
            self.violation(format!("{what} by client {} failed: {error} ({errno})", actor.0));
        }
    }

    /// Whether a fault of the backing file system since `begun` explains the error. While the file
    /// system is unmounted, the server must report that, and not an error from the bare mount
    /// point; see invariant 11 (BFS identity).
    pub fn bfs_explains(&self, begun: Instant, error: &Error) -> bool {
        let occurred = |fault| self.world.bfs.has_occurred(fault, begun);
        match error {
            Error::Lost(_) | Error::Protocol(_) => false,
            error if error.is(Code::BfsUnavailable) => occurred(BfsFault::Unmounted),
            error => match error.errno() {
                libc::EIO => occurred(BfsFault::IoError),
                libc::ESTALE => occurred(BfsFault::Stale),
                libc::ENOENT => occurred(BfsFault::Race),
                libc::ENOSPC => occurred(BfsFault::NoSpace),
                _ => false,
            },
        }
    }
}

/// The symbolic name of an errno, for the operation counts.
pub fn errno_name(errno: i32) -> &'static str {
    match errno {
        libc::ENOSPC => "ENOSPC",
        libc::EIO => "EIO",
        libc::ENOENT => "ENOENT",
        libc::EACCES => "EACCES",
        libc::EPERM => "EPERM",
        libc::EEXIST => "EEXIST",
        libc::ESTALE => "ESTALE",
        libc::ETIMEDOUT => "ETIMEDOUT",
        libc::ECANCELED => "ECANCELED",
        libc::ENOTEMPTY => "ENOTEMPTY",
        _ => "another error",
    }
}
