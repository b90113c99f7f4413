//! The requests that the fake turns into plain commits.

use std::rc::Rc;

use bb_proto::commit_batch::{BatchedCommit, CommitBatch, CommitBatchReply, CommitResult};
use bb_proto::meta::{self, AppendOutcome, AppendReply};
use bb_proto::{Code, Commit, Failure, Kind};
use bb_transport::{Address, CallError, CallReply, Outgoing};
use futures_util::future::join_all;

use super::{Fake, REGION_LOG2, Served, State, no_payload};

pub fn decode(request: &Outgoing) -> Result<Commit, Failure> {
    Commit::decode(&request.body).map_err(|error| Failure::new(Code::Invalid, error.to_string()))
}

impl Fake {
    /// Sends each commit of a batch as a request of its own, so that hooks see it. If one of them
    /// gets no reply, the batch gets none.
    pub(super) async fn call_batch(
        self: &Rc<Self>,
        to: &Address,
        batch: &Outgoing,
    ) -> Result<CallReply, CallError> {
        let CommitBatch { commits } = meta::decode(&batch.body).expect("well formed");
        let call = |commit: BatchedCommit| {
            let request = Outgoing::new(Kind::Commit, batch.class, batch.deadline, commit.body);
            self.caller().call(to, request.to(commit.partition, commit.config))
        };
        let mut results = Vec::new();
        for outcome in join_all(commits.into_iter().map(call)).await {
            results.push(match outcome {
                Ok(reply) => CommitResult { failure: None, body: reply.body },
                Err(CallError::Refused(failure, _)) => {
                    CommitResult { failure: Some(failure), body: Vec::new() }
                }
                // The other commits may have arrived.
                Err(CallError::Disconnected { .. }) => {
                    return Err(CallError::Disconnected { maybe_sent: true });
                }
                Err(error) => return Err(error),
            });
        }
        let body = meta::encode(&CommitBatchReply { results });
        Ok(CallReply { body, payload: None, vitals: self.load_report(batch.kind, 0) })
    }

    /// Commits an append at the end of the file. It must not span two regions.
    pub(super) fn append(&self, state: &mut State, request: &Outgoing) -> Served {
        let mut commit = decode(request)?;
        let fid = commit.capability.fid;
        let file = state.file_by(fid)?;
        let fragment = &mut commit.fragments[0];
        let is_current = commit.epoch.0 == file.epoch
            && fragment.offset >> REGION_LOG2 == file.size >> REGION_LOG2;
        let outcome = if is_current { AppendOutcome::Done } else { AppendOutcome::Declined };
        if is_current {
            fragment.offset = file.size;
            commit.size_raise = fragment.end();
            self.commit(state, request, commit)?;
        }
        let size_max = state.file_size_max.unwrap_or(u64::MAX);
        let file = state.file_by(fid)?;
        no_payload(meta::encode(&AppendReply {
            outcome: outcome as i32,
            epoch: file.epoch,
            size: file.size,
            end: file.size,
            size_max,
        }))
    }
}
