//! Brings a tree's names to the BFS. See invariant 23 (publishing).
//!
//! Each entry records the inode that it has and the one that the BFS has, so no history is
//! replayed. The root's primary runs one *pass* at a time, and the jobs that arrive meanwhile share
//! the next. Names keep changing during a pass, and what it misses still differs afterwards.
//!
//! | module | purpose |
//! |---|---|
//! | `pass` | the lock of a pass, and its rounds |
//! | `phases`, `round` | the phases of a round, and their work |
//! | `backlog` | the outdated entries |
//! | `selection` | the entries that jobs ask for, and their prerequisites |
//! | `prepare` | the requests to the hosts |
//! | `batch` | making a batch of entries true on the BFS |
//! | `steps` | the change of one name |
//! | `building` | new directories, which one rename publishes with their contents |
//! | `widening` | wider modes of directories |
//! | `repair` | files that were changed directly |
//! | `requests` | the syncs and flushes of the residency service |
//! | `report` | giving each job its failures, by path |
//! | `ending` | the start and the end of a tree |

mod backlog;
mod batch;
mod building;
mod ending;
mod pass;
mod phases;
mod prepare;
mod repair;
mod round;
mod selection;
mod steps;
mod widening;

mod report;
mod requests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_partition::names::records::ROOT;
use bb_proto::write_back::{PublishFailure, PublishState};
use bb_proto::{Code, Failure, PartitionId};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use self::pass::Pass;
use super::messages::{Call, Job, Scope};
use super::view::View;

/// A request waits no longer for its job.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A caller that has not asked for this long has gone.
const RESULT_RETENTION: Duration = Duration::from_secs(30);
/// A full BFS starts the removal of deleted files at most this often from one shard.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(2);

/// A job with its progress.
struct Running {
    job: Job,
    state: RefCell<PublishState>,
    ended: Notify,
}

#[derive(Default)]
struct Queues {
    /// By tree and job, with the time of the last request.
    jobs: BTreeMap<(u64, u64), (Rc<Running>, Instant)>,
    /// For each tree with a pass in flight, the jobs of the next.
    waiting: BTreeMap<u64, Vec<Rc<Running>>>,
    /// The conflicts that a server's own job has found, for each tree's next recursive sync.
    unreported: BTreeMap<u64, Vec<PublishFailure>>,
}

/// The jobs of the trees whose roots this shard serves.
#[derive(Default)]
pub struct Publishers(Rc<RefCell<Queues>>);

impl Publishers {
    pub fn expire(&self, now: Instant) {
        let is_kept = |(running, asked_at): &(Rc<Running>, Instant)| {
            !running.state.borrow().ended || now < *asked_at + RESULT_RETENTION
        };
        self.0.borrow_mut().jobs.retain(|_, job| is_kept(job));
    }

    /// Starts a job unless it is known, and waits briefly for its end.
    pub async fn serve(&self, view: &View, job: Job) -> PublishState {
        let (rt, key) = (&view.trees.ctx.rt, (view.tree.id, job.id));
        let known = self.0.borrow().jobs.get(&key).map(|(running, _)| running.clone());
        let running = known.unwrap_or_else(|| self.start(view, job));
        self.0.borrow_mut().jobs.insert(key, (running.clone(), rt.now()));
        if !running.state.borrow().ended {
            let _ = rt.timeout(WAIT_MAX, running.ended.notified()).await;
        }
        let state = running.state.borrow().clone();
        // A repetition of this request then publishes again, which is harmless.
        if state.ended && state.failed == 0 {
            self.0.borrow_mut().jobs.remove(&key);
        }
        state
    }

    /// Completes the pass that the root names, unless this shard is running one.
    pub fn recover(&self, view: &View) {
        if !self.0.borrow().waiting.contains_key(&view.tree.id) {
            self.start(view, view.job(Scope::Recovery, ROOT));
        }
    }

    fn start(&self, view: &View, job: Job) -> Rc<Running> {
        let running = Rc::new(Running { job, state: RefCell::default(), ended: Notify::new() });
        let waiting = &mut self.0.borrow_mut().waiting;
        if !waiting.contains_key(&view.tree.id) {
            view.trees.ctx.rt.spawn(run(self.0.clone(), view.clone()));
        }
        waiting.entry(view.tree.id).or_default().push(running.clone());
        running
    }
}

impl Queues {
    fn pass_on_conflicts(&mut self, tree: u64, ended: &Running) {
        match ended.job.scope() {
            Scope::Removals | Scope::Recovery => {
                for conflict in ended
                    .state
                    .borrow()
                    .failures
                    .iter()
                    .filter(|failed| failed.failure.errno == libc::EEXIST)
                {
                    self.unreported.entry(tree).or_default().push(conflict.clone());
                }
            }
            Scope::Below | Scope::CleanUp => self
                .unreported
                .remove(&tree)
                .into_iter()
                .flatten()
                .for_each(|conflict| ended.add(conflict)),
            Scope::File | Scope::End => {}
        }
    }
}

/// Takes the jobs of the next pass, whose syncs have one payer.
fn take_jobs(waiting: &mut Vec<Rc<Running>>) -> Vec<Rc<Running>> {
    let payer = waiting.first().and_then(|first| first.job.payer);
    waiting.extract_if(.., |running| running.job.payer == payer).collect()
}

/// Runs passes until no job waits.
async fn run(queues: Rc<RefCell<Queues>>, view: View) {
    let id = view.tree.id;
    loop {
        let jobs = queues.borrow_mut().waiting.get_mut(&id).map(take_jobs).unwrap_or_default();
        if jobs.is_empty() {
            queues.borrow_mut().waiting.remove(&id);
            return;
        }
        // A tree that has ended has nothing left to publish.
        if let Some(tree) = view.trees.tree(id) {
            Box::pin(Pass::new(view.trees.view(tree), &jobs).run()).await;
        }
        for running in jobs {
            queues.borrow_mut().pass_on_conflicts(id, &running);
            running.state.borrow_mut().ended = true;
            running.ended.notify_all();
        }
    }
}

impl View {
    /// The partition whose primary publishes the tree.
    pub fn publisher(&self) -> PartitionId {
        self.home(ROOT)
    }

    /// A new job for an inode.
    pub fn job(&self, scope: Scope, inode: u64) -> Job {
        Job { id: self.trees.ctx.rt.random_u64(), scope: scope.into(), inode, ..Job::default() }
    }

    /// Starts a job, or asks for its progress. After a failover, this starts it again.
    pub async fn poll(&self, job: Job) -> Result<PublishState, Failure> {
        Ok(self.call(self.publisher(), Call::Publish(job)).await?.publishing.unwrap_or_default())
    }

    /// Runs a job to its end.
    pub async fn publish(&self, job: Job) -> Result<PublishState, Failure> {
        loop {
            match self.poll(job.clone()).await {
                Err(failure) if failure.kind() == Code::StaleFile => {
                    return Ok(PublishState::default());
                }
                Ok(state) if !state.ended => {}
                result => return result,
            }
        }
    }

    /// If `errno` says that the BFS is full, has the files removed that users have deleted.
    pub(super) fn free_space_after(&self, errno: i32) {
        let (trees, now) = (&self.trees, self.trees.ctx.rt.now());
        if !is_full(errno)
            || trees.freed_at.get(&self.tree.id).is_some_and(|at| now < at + REMOVAL_INTERVAL)
        {
            return;
        }
        trees.freed_at.set(self.tree.id, now);
        let view = self.clone();
        trees.ctx.rt.spawn(async move { view.publish(view.job(Scope::Removals, ROOT)).await });
    }
}

/// True for the errors that the removal of deleted files may end.
fn is_full(errno: i32) -> bool {
    matches!(errno, libc::ENOSPC | libc::EDQUOT) && !Mutant::KeepRemovedFiles.is_active()
}
