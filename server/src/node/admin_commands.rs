//! Authorizes and logs the requests that only administrators may send.

use bb_context::Shared;
use bb_context::authorize::{check_admin, check_node_command};
use bb_membership::describe_proposal;
use bb_proto::device_change::AddDevice;
use bb_proto::eject::Eject;
use bb_proto::kind::Scope;
use bb_proto::log_level::SetLogLevel;
use bb_proto::meta::decode;
use bb_proto::pins::ReleasePins;
use bb_proto::quorum::RestoreQuorum;
use bb_proto::{Failure, Kind};
use bb_transport::{Incoming, Role};

use super::additions::NAME_BYTES_MAX;

/// Checks that the peer is an administrator or a server.
pub(super) async fn check(shared: &Shared, request: &Incoming) -> Result<(), Failure> {
    let (kind, peer) = (request.header.kind, &request.peer);
    // A server that forwards a command has already logged it with its caller.
    if peer.role == Role::Server {
        return Ok(());
    }
    let action = describe(kind, &request.body).unwrap_or_else(|| format!("{kind:?}"));
    if kind.scope() == Scope::AllShards {
        check_node_command(shared, peer, &action).await
    } else {
        check_admin(shared, peer, &action).await
    }
}

/// Describes a command for the log. Returns `None` if the body is invalid or the kind has no text.
fn describe(kind: Kind, body: &[u8]) -> Option<String> {
    Some(match kind {
        Kind::AdminPropose => describe_proposal(body)?,
        Kind::AddDevice => {
            let add =
                decode::<AddDevice>(body).ok().filter(|add| add.name.len() <= NAME_BYTES_MAX)?;
            let force = if add.force { ", overwriting its contents" } else { "" };
            format!("add device {:?} to node {}{force}", add.name, add.node)
        }
        Kind::Eject => {
            let eject: Eject = decode(body).ok()?;
            let verb = if eject.preview { "preview the ejection of" } else { "eject" };
            let force = if eject.force { " by force" } else { "" };
            format!("{verb} node {}{force}", eject.node)
        }
        Kind::RestoreQuorum => {
            let restore: RestoreQuorum = decode(body).ok()?;
            if restore.confirmed {
                format!("restore the Raft majority without nodes {:?}", restore.lost)
            } else {
                "preview a restore of the Raft majority".to_owned()
            }
        }
        Kind::SetLogLevel => {
            format!("set the log level to {}", decode::<SetLogLevel>(body).ok()?.level)
        }
        Kind::ReleasePins => {
            format!("release the pins of user {}", decode::<ReleasePins>(body).ok()?.uid)
        }
        Kind::StartScrub => "scrub".to_owned(),
        Kind::LostList => "list lost data".to_owned(),
        _ => return None,
    })
}
