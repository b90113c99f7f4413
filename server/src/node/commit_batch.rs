//! Serves the commits of a batch concurrently.

use std::rc::Rc;

use bb_proto::commit_batch::{
    BatchedCommit, COMMITS_MAX, CommitBatch, CommitBatchReply, CommitResult,
};
use bb_proto::{Code, Failure, Header, Kind, meta};
use bb_transport::{Incoming, Response, Service};
use futures_util::future::join_all;

/// Passes each commit to `service` as a request of its own, so that every check of a single commit
/// applies. A result that waits for the others is like a reply that the network delays.
pub(crate) async fn serve(
    service: Rc<impl Service>,
    request: Incoming,
) -> Result<Response, Failure> {
    let CommitBatch { commits } = meta::decode(&request.body)?;
    if commits.len() > COMMITS_MAX || request.payload.is_some() {
        let why = format!("a batch has at most {COMMITS_MAX} commits, and no payload");
        return Err(Failure::new(Code::Invalid, why));
    }
    let serve_one = async |BatchedCommit { partition, config, body }| {
        let header =
            Header { kind: Kind::Commit, target: partition, fence: config, ..request.header };
        let commit = Incoming { header, body, payload: None, peer: request.peer.clone() };
        match service.clone().handle_with_load(commit).await.0 {
            Ok(reply) => CommitResult { failure: None, body: reply.body },
            Err(failure) => CommitResult { failure: Some(failure), body: Vec::new() },
        }
    };
    let results = join_all(commits.into_iter().map(serve_one)).await;
    Ok(Response::body(meta::encode(&CommitBatchReply { results })))
}
