//! Sends the commits that go to one node at the same time as one request.
//!
//! A group of a shared file has fragments in many partitions. Successive groups reach different
//! partitions, but the same nodes. A wide group therefore also waits briefly for the wide groups
//! that follow it, and all commit at their participants together.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::commit_batch::{
    BatchedCommit, COMMITS_MAX, CommitBatch, CommitBatchReply, CommitResult,
};
use bb_proto::{BODY_BYTES_MAX, Kind, meta};
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};
use bb_transport::{Address, CallError, CallFuture, CallReply, Caller, Outgoing};
use futures_channel::oneshot;

/// The longest wait for other groups. A group also waits no longer than it has taken so far.
const GATHER_MAX: Duration = Duration::from_millis(20);
/// A timer this short fires once all tasks that are ready have run.
const NEXT_ITERATION: Duration = Duration::from_nanos(1);
/// The commits of a batch fill at most half a body, which leaves room for their framing.
const BATCH_BYTES_MAX: usize = BODY_BYTES_MAX as usize / 2;

type Outcome = Result<CallReply, CallError>;

struct Queued {
    request: Outgoing,
    reply: oneshot::Sender<Outcome>,
}

pub(crate) struct CommitBatcher {
    rt: Rt,
    caller: Rc<dyn Caller>,
    queued: RefCell<BTreeMap<Address, Vec<Queued>>>,
    /// The number of wide groups that have not reached their participants yet.
    approaching: Cell<usize>,
    released: Notify,
}

/// Marks a wide group whose blocks or home commit are in flight.
pub(crate) struct Approach<'a> {
    batcher: &'a CommitBatcher,
    began: Instant,
}

impl Drop for Approach<'_> {
    fn drop(&mut self) {
        let left = self.batcher.approaching.get() - 1;
        self.batcher.approaching.set(left);
        if left == 0 {
            self.batcher.released.notify_all();
        }
    }
}

impl Approach<'_> {
    /// Waits until the other wide groups have caught up, or until one of the waiters times out.
    pub async fn gather(self) {
        let (batcher, taken) = (self.batcher, self.batcher.rt.now().since(self.began));
        drop(self);
        if batcher.approaching.get() > 0 {
            let released = batcher.released.notified();
            if batcher.rt.timeout(taken.min(GATHER_MAX), released).await.is_err() {
                batcher.released.notify_all();
            }
        }
    }
}

impl CommitBatcher {
    pub fn new(rt: Rt, caller: Rc<dyn Caller>) -> Rc<Self> {
        let (queued, approaching, released) = (RefCell::default(), Cell::new(0), Notify::new());
        Rc::new(Self { rt, caller, queued, approaching, released })
    }

    pub fn approach(&self) -> Approach<'_> {
        self.approaching.set(self.approaching.get() + 1);
        Approach { batcher: self, began: self.rt.now() }
    }

    /// Like [`Caller::call`], for a commit without payload. The commit may still be sent after the
    /// future is dropped, as any request may still arrive then.
    pub fn call(self: &Rc<Self>, to: &Address, request: Outgoing) -> CallFuture {
        let (reply, outcome) = oneshot::channel();
        let mut queued = self.queued.borrow_mut();
        if queued.is_empty() {
            self.rt.spawn(self.clone().flush());
        }
        queued.entry(to.clone()).or_default().push(Queued { request, reply });
        Box::pin(async {
            outcome.await.unwrap_or(Err(CallError::Disconnected { maybe_sent: true }))
        })
    }

    async fn flush(self: Rc<Self>) {
        self.rt.sleep(NEXT_ITERATION).await;
        for (to, mut commits) in self.queued.take() {
            while !commits.is_empty() {
                let mut bytes = 0;
                let fitting = commits.iter().take(COMMITS_MAX).take_while(|commit| {
                    bytes += commit.request.body.len();
                    bytes <= BATCH_BYTES_MAX
                });
                let rest = commits.split_off(fitting.count().max(1));
                self.rt.spawn(self.clone().send(to.clone(), std::mem::replace(&mut commits, rest)));
            }
        }
    }

    async fn send(self: Rc<Self>, to: Address, commits: Vec<Queued>) {
        // A send fails if the commit has stopped waiting.
        match <[Queued; 1]>::try_from(commits) {
            Ok([only]) => drop(only.reply.send(self.caller.call(&to, only.request).await)),
            Err(commits) => {
                let outcomes = self.send_batch(&to, &commits).await;
                for (commit, outcome) in commits.into_iter().zip(outcomes) {
                    drop(commit.reply.send(outcome));
                }
            }
        }
    }

    /// Returns an outcome for each commit. `commits` must not be empty.
    async fn send_batch(&self, to: &Address, commits: &[Queued]) -> Vec<Outcome> {
        let entry = |Queued { request, .. }: &Queued| BatchedCommit {
            partition: request.target,
            config: request.fence,
            body: request.body.clone(),
        };
        let body = meta::encode(&CommitBatch { commits: commits.iter().map(entry).collect() });
        let Outgoing { class, deadline, .. } = commits[0].request;
        let for_all = |error: CallError| commits.iter().map(|_| Err(error.clone())).collect();
        let reply = match self
            .caller
            .call(to, Outgoing::new(Kind::CommitBatch, class, deadline, body))
            .await
        {
            Ok(reply) => reply,
            Err(error) => return for_all(error),
        };
        let results = meta::decode::<CommitBatchReply>(&reply.body).map(|reply| reply.results);
        let Some(results) = results.ok().filter(|results| results.len() == commits.len()) else {
            // The commits are in doubt, as after a lost reply.
            return for_all(CallError::Disconnected { maybe_sent: true });
        };
        let outcome = |CommitResult { failure, body }| match failure {
            Some(failure) => Err(CallError::Refused(failure, reply.vitals)),
            None => Ok(CallReply { body, payload: None, vitals: reply.vitals }),
        };
        results.into_iter().map(outcome).collect()
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::{Code, Failure, ServiceClass};
    use bb_runtime::Executor;
    use bb_transport::LoadReport;
    use futures_util::future::join_all;

    use super::*;

    /// A server that rejects odd partitions. Its address selects a misbehaviour.
    #[derive(Default)]
    struct Server(RefCell<Vec<Kind>>);

    impl Caller for Server {
        fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
            self.0.borrow_mut().push(request.kind);
            let vitals = LoadReport::default();
            let failure =
                |partition: u32| (partition % 2 == 1).then(|| Failure::new(Code::Stale, ""));
            let reply = |body| Ok(CallReply { body, payload: None, vitals });
            let outcome = match (request.kind, &*to.0) {
                (Kind::Commit, _) => failure(request.target)
                    .map_or(reply(request.body), |failure| {
                        Err(CallError::Refused(failure, vitals))
                    }),
                (_, "slow") => Err(CallError::TimedOut),
                (_, name) => {
                    let commits = meta::decode::<CommitBatch>(&request.body).unwrap().commits;
                    let result = |c: BatchedCommit| CommitResult {
                        failure: failure(c.partition),
                        body: c.body,
                    };
                    let results = commits.into_iter().skip((name == "short").into()).map(result);
                    reply(meta::encode(&CommitBatchReply { results: results.collect() }))
                }
            };
            Box::pin(std::future::ready(outcome))
        }
    }

    /// Commits to the first `count` partitions. Returns the outcomes as text, and the requests.
    fn commit(to: &str, count: u32, body_bytes: usize) -> (Vec<String>, Vec<Kind>) {
        let (executor, server) = (Executor::simulated(1), Rc::new(Server::default()));
        let batcher = CommitBatcher::new(executor.rt(), server.clone());
        let outcomes = executor.block_on(async {
            join_all((0..count).map(|partition| {
                let body = partition.to_le_bytes().repeat(body_bytes / 4);
                let request = Outgoing::new(Kind::Commit, ServiceClass::Client, GATHER_MAX, body);
                batcher.call(&to.into(), request.to(partition, 1))
            }))
            .await
        });
        let text = |outcome: Outcome| match outcome {
            Ok(reply) => format!("ok {}", reply.body[0]),
            Err(CallError::Refused(failure, _)) => format!("{:?}", failure.kind()),
            Err(error) => format!("{error:?}"),
        };
        (outcomes.into_iter().map(text).collect(), server.0.take())
    }

    #[test]
    fn each_commit_gets_its_own_outcome() {
        let expected = Vec::from(["ok 0", "Stale", "ok 2"].map(String::from));
        assert_eq!(commit("good", 3, 4), (expected, vec![Kind::CommitBatch]));
        assert_eq!(commit("good", 1, 4).1, [Kind::Commit]);
    }

    #[test]
    fn lost_or_incomplete_reply_leaves_all_commits_in_doubt() {
        assert_eq!(commit("slow", 2, 4).0, ["TimedOut"; 2]);
        assert_eq!(commit("short", 2, 4).0, ["Disconnected { maybe_sent: true }"; 2]);
    }

    #[test]
    fn batches_are_limited_in_count_and_size() {
        assert_eq!(commit("good", 600, 4).1, [Kind::CommitBatch; 3]);
        assert_eq!(commit("good", 4, 200 << 10).1, [Kind::CommitBatch; 2]);
        assert_eq!(commit("good", 2, 600 << 10).1, [Kind::Commit; 2]);
    }

    #[test]
    fn group_waits_for_the_others_but_no_longer_than_it_has_taken() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let batcher = CommitBatcher::new(rt.clone(), Rc::new(Server::default()));
        let released_ms = async |taken_ms: &[u64]| {
            let began = rt.now();
            let groups = taken_ms.iter().map(async |ms| {
                let approach = batcher.approach();
                rt.sleep(Duration::from_millis(*ms)).await;
                approach.gather().await;
                rt.now().since(began).as_millis()
            });
            join_all(groups).await
        };
        executor.block_on(async {
            assert_eq!(released_ms(&[4, 5, 7]).await, [7, 7, 7]);
            assert_eq!(released_ms(&[4, 7, 1000]).await, [8, 8, 1000]);
            assert_eq!(released_ms(&[100, 1000]).await, [120, 1000]);
        });
    }
}
