//! Refuses a start from an old copy of the commit log. See invariant 30 (old copies).
//!
//! While the log grows, the node raises a *mark* in it, and then writes that number to the backing
//! file system. A log with a lower mark than the file system's has lost its end.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::framing::Framing;
use bb_bfs::ownership::OwnershipError;
use bb_cluster::{AnnexChange, Command, CommandResult, NodeEntry};
use bb_context::Context;
use bb_mutants::Mutant;
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{decode, encode};
use bb_proto::{Kind, NodeId, ServiceClass};
use bb_transport::{Address, CallError, Outgoing};
use futures_util::future::join_all;
use prost::Message;

use super::{Shard, StartError};

const FRAMING: Framing = Framing { magic: *b"BBMK", version: 1 };
/// Time between two marks. Each costs the backing file system a create, a flush and a rename.
const MARK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a refused server tries to tell the cluster, which must first have marked it down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The body of the note `mark.NODE`.
#[derive(Clone, PartialEq, Eq, Message)]
struct MarkNote {
    /// The UUID of the commit log. An earlier cluster may have left a note with the same name.
    #[prost(bytes = "vec", tag = "1")]
    log: Vec<u8>,
    #[prost(uint64, tag = "2")]
    mark: u64,
}

fn note_name(node: NodeId) -> String {
    format!("mark.{node}")
}

/// Checks that the log, which has the mark `logged`, is as new as the backing file system shows.
pub(super) async fn check_mark(ctx: &Context, logged: u64) -> Result<(), StartError> {
    let node = ctx.shared.node;
    let bytes = ctx.bfs.read_note(&note_name(node)).await?.unwrap_or_default();
    let note = FRAMING.decode(&bytes).ok().and_then(|file| MarkNote::decode(file.body).ok());
    let is_old =
        note.is_some_and(|note| note.log == ctx.log.identity().log.0 && logged < note.mark);
    // An administrator removes the node's record to permit the start.
    if is_old && ctx.bfs.node_record(node).await?.is_some() && !Mutant::TrustOldCopy.is_active() {
        return Err(OwnershipError::OldCopy { node: node.0 }.into());
    }
    Ok(())
}

/// What became of a proposal to one server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    NoReply,
    Refused,
    Recorded,
}

/// Tells the cluster that this start was refused, so that its status can say so.
pub(super) async fn report_refusal(ctx: &Context) {
    let map = ctx.shared.map();
    let command = Command::annex(AnnexChange::OldCopy(ctx.shared.node.0));
    let body = encode(&Propose { command: command.encode_command() });
    let tell = async |node: &NodeEntry| {
        let request =
            Outgoing::new(Kind::Propose, ServiceClass::Control, CALL_TIMEOUT, body.clone());
        match ctx.caller.call(&Address::from(node.address.as_str()), request).await {
            Ok(reply) if is_accepted(&reply.body) => Report::Recorded,
            Ok(_) | Err(CallError::Refused(..)) => Report::Refused,
            Err(_) => Report::NoReply,
        }
    };
    let deadline = ctx.rt.now() + REPORT_TIMEOUT;
    while ctx.rt.now() < deadline {
        // The old map may not show the current voters.
        let peers =
            map.nodes.iter().filter(|node| !node.has_left() && node.id != ctx.shared.node.0);
        if join_all(peers.map(&tell)).await.into_iter().max() != Some(Report::Refused) {
            return;
        }
        ctx.rt.sleep(RETRY_DELAY).await;
    }
}

fn is_accepted(reply: &[u8]) -> bool {
    let executed = decode::<ProposeReply>(reply).and_then(|reply| decode(&reply.outcome));
    executed.is_ok_and(|executed: CommandResult| executed.rejection.is_empty())
}

impl Shard {
    /// Marks the log whenever one of its rings has grown. Call it on the first shard.
    pub(super) async fn keep_marking(self: Rc<Self>) {
        let mut marked = None;
        while !self.stopping.get() {
            let records = self.count_logged_records().await;
            if marked != Some(records) {
                // The mark is one record itself.
                marked = self.mark_log().await.then_some(records + 1);
            }
            self.ctx.rt.sleep(MARK_INTERVAL).await;
        }
    }

    async fn count_logged_records(&self) -> u64 {
        self.links.call_all(async |shard| shard.ctx.log.stats().records).await.into_iter().sum()
    }

    /// Raises the mark, and writes it to the backing file system. Returns false if that fails, which
    /// only lets more copies pass for current.
    pub(super) async fn mark_log(&self) -> bool {
        let Ok(mark) = self.membership().local().raise_mark().await else { return false };
        let note = MarkNote { log: self.ctx.log.identity().log.0.to_vec(), mark };
        let bytes = FRAMING.encode(&note.encode_to_vec());
        let written = self.ctx.bfs.write_note(&note_name(self.ctx.shared.node), bytes).await;
        written.inspect_err(|error| tracing::debug!(%error, "cannot write the log's mark")).is_ok()
    }
}
