//! Kept directories. The registry is in the annex, and any node's first shard serves the requests.
//!
//! | module | purpose |
//! |---|---|
//! | `runner` | measures and loads one directory again and again, and ends its keep |
//! | `walk` | one pass over a directory |

mod runner;
mod walk;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, confirmed};
use bb_cluster::{Command, Keep, KeepChange, KeepEnd};
use bb_context::authorize::{effective_credentials, is_in_admin_group};
use bb_context::event_queue::unix_ms;
use bb_files::context::to_failure;
use bb_files::viewer::Viewer;
use bb_files::{FileContext, WHOLE_NODE, fid_of};
use bb_membership::Membership;
use bb_proto::keep::{
    KeepAction, KeepFigures, KeepInfo, KeepReply, KeepRequest, KeepStart, KeepSurvey,
    KeepSurveyReply, SECONDS_MAX,
};
use bb_proto::meta::{Credentials, decode, encode};
use bb_proto::{Code, Failure, Kind, ServiceClass};
use bb_transport::{Address, Incoming, Outgoing, Peer, Response};
use futures_util::future::join_all;

use crate::rule_path::{normalized, real_directory};
use crate::trees::TreeRegistry;

/// A listing omits the figures of a node that does not reply within this time.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// The figures of the keeps that this node runs, by id.
pub(crate) type Runners = Rc<RefCell<BTreeMap<u64, KeepFigures>>>;

/// Changes the registry of keeps, and runs this node's share of them.
#[derive(Clone)]
pub(crate) struct KeepRegistry {
    pub ctx: FileContext,
    pub membership: Rc<Membership>,
    pub trees: TreeRegistry,
    pub runners: Runners,
    /// The metadata budget of this node, which stands for that of each node.
    pub metadata_bytes_max: u64,
}

impl KeepRegistry {
    /// Handles `Kind::Keep`.
    pub(crate) async fn serve(self, request: &Incoming) -> Result<Response, Failure> {
        let reply = match self.perform(decode(&request.body)?, &request.peer).await {
            Ok(keeps) => KeepReply { keeps, refusal: None },
            Err(failure) => match failure.kind() {
                Code::Errno | Code::Invalid => KeepReply { refusal: Some(failure), keeps: vec![] },
                Code::NotLeader | Code::BfsUnavailable => {
                    return Err(Failure::new(Code::Busy, failure.to_string()));
                }
                _ => return Err(failure),
            },
        };
        Ok(Response::body(encode(&reply)))
    }

    async fn perform(&self, request: KeepRequest, peer: &Peer) -> Result<Vec<KeepInfo>, Failure> {
        let unknown = || Failure::new(Code::Unsupported, "unknown action on a keep");
        let action = request.action.ok_or_else(unknown)?;
        let caller = effective_credentials(&self.ctx.shared, request.credentials, peer).await?;
        // A waiting command polls, which must not load the Raft leader.
        if !matches!(action, KeepAction::Progress(_)) {
            self.membership.catch_up().await?;
        }
        match action {
            KeepAction::List(()) => self.list(&caller, peer).await,
            KeepAction::Start(start) => Ok(vec![self.start(&start, caller, peer).await?]),
            KeepAction::End(path) => self.end_all(&path, &caller, peer).await,
            KeepAction::Progress(id) => Ok(vec![self.progress(id, &caller).await?]),
        }
    }

    async fn start(
        &self,
        start: &KeepStart,
        user: Credentials,
        peer: &Peer,
    ) -> Result<KeepInfo, Failure> {
        if !(1..=SECONDS_MAX).contains(&start.seconds) {
            return Err(Failure::errno(libc::EINVAL, "a keep lasts from 1 s to 365 days"));
        }
        let (path, root) = real_directory(&self.ctx, &user, &normalized(&start.path)?).await?;
        let annex = self.ctx.shared.annex();
        if walk::is_write_back(&annex, &root.bfs_handle)
            || annex.tree_of(&path).is_some_and(|tree| tree.write_back.is_some())
        {
            let why = "it is in a write-back tree or a scratch directory, which cannot be kept";
            return Err(Failure::errno(libc::EINVAL, why));
        }
        self.check_listing(&user, &path).await.map_err(|error| to_failure(&error))?;
        let new = Keep {
            path,
            fid: fid_of(&root.bfs_handle).into(),
            root: root.bfs_handle,
            user,
            expires_ms: unix_ms(&self.ctx.rt) + start.seconds * 1_000,
            ..Keep::default()
        };
        let command = Command::keep(KeepChange::Start(new.clone())).because(requested_by(peer));
        self.membership.change_annex(&command).await?;
        let annex = self.ctx.shared.annex();
        let entered = annex.keeps.iter().find(|keep| keep.is_like(&new));
        let mut entered = entered.map(info).ok_or_else(ended)?;
        if root.attributes.uid == new.user.uid
            && let Err(failure) = self.trees.start_for_keep(&new).await
        {
            entered.tree_refusal = Some(reason(&failure));
        }
        Ok(entered)
    }

    /// Fails unless the user may reach and list the directory.
    async fn check_listing(&self, user: &Credentials, path: &[u8]) -> Result<(), BfsError> {
        let bfs = &*self.ctx.bfs;
        let listing = (libc::R_OK | libc::X_OK).cast_unsigned();
        confirmed(bfs, bfs.access(user, path, listing).await).await
    }

    /// Ends the caller's keep of a directory, or for an administrator those of all users.
    async fn end_all(
        &self,
        path: &[u8],
        caller: &Credentials,
        peer: &Peer,
    ) -> Result<Vec<KeepInfo>, Failure> {
        let path = normalized(path)?;
        let is_admin = caller.uid == 0 || is_in_admin_group(&self.ctx.shared, peer).await?;
        // The listed path also names a directory that the caller can no longer reach.
        let found = real_directory(&self.ctx, caller, &path).await.ok();
        let root = found.map(|(_, found)| found.bfs_handle);
        let annex = self.ctx.shared.annex();
        let mut keeps = Vec::new();
        for keep in &annex.keeps {
            let is_named = keep.path == path || root.as_ref() == Some(&keep.root);
            if is_named && (is_admin || keep.user.uid == caller.uid) {
                self.end(KeepEnd { id: keep.id, expired_ms: None }, &requested_by(peer)).await?;
                keeps.push(info(keep));
            }
        }
        if keeps.is_empty() {
            let why = if is_admin { "it is not kept" } else { "you do not keep it" };
            return Err(Failure::errno(libc::EINVAL, format!("{why}; see `bbctl keep`")));
        }
        Ok(keeps)
    }

    async fn end(&self, end: KeepEnd, cause: &str) -> Result<(), Failure> {
        let keep = self.ctx.shared.annex().keep(end.id).cloned();
        self.membership.change_annex(&Command::keep(KeepChange::End(end)).because(cause)).await?;
        if let Some(keep) = keep {
            self.trees.finish_for_keep(&keep).await;
        }
        Ok(())
    }

    async fn list(&self, caller: &Credentials, peer: &Peer) -> Result<Vec<KeepInfo>, Failure> {
        let annex = self.ctx.shared.annex();
        let mut viewer = Viewer::of(&self.ctx, peer).await?;
        let all = self.survey(|_| !annex.keeps.is_empty()).await;
        let mut listed = Vec::new();
        for keep in &annex.keeps {
            let is_own = keep.user.uid == caller.uid;
            if let Some(viewer) = viewer.as_mut().filter(|_| !is_own)
                && !(viewer.may_see(&keep.path).await?
                    && viewer.may_see_from(&keep.path, &keep.path).await?)
            {
                continue;
            }
            let found = all.iter().find(|figures| figures.id == keep.id);
            let mut figures = found.cloned().unwrap_or_default();
            for walk in figures.latest.iter_mut().chain(&mut figures.loaded) {
                walk.failure.take_if(|_| !is_own);
            }
            listed.push(KeepInfo { figures, ..info(keep) });
        }
        listed.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(listed)
    }

    /// The runner of a keep that was refused still has the reason for a while.
    async fn progress(&self, id: u64, caller: &Credentials) -> Result<KeepInfo, Failure> {
        let runner = runner::node_of(&self.ctx.shared.map(), id);
        // The runner can start and refuse the keep while its node's reply is in flight.
        let has_ended = self.ctx.shared.annex().has_keep_ended(id);
        let all = self.survey(|node| Some(node) == runner).await;
        let is_wanted = |figures: &KeepFigures| figures.id == id && figures.uid == Some(caller.uid);
        match all.into_iter().find(is_wanted) {
            None if has_ended => Err(ended()),
            found => Ok(KeepInfo { id, figures: found.unwrap_or_default(), ..KeepInfo::default() }),
        }
    }

    /// Sums the figures of the active nodes that `is_asked` selects.
    async fn survey(&self, is_asked: impl Fn(u32) -> bool) -> Vec<KeepFigures> {
        let map = self.ctx.shared.map();
        let nodes = map.nodes.iter().filter(|node| node.is_active() && is_asked(node.id));
        let calls = nodes.map(|node| {
            let body = encode(&KeepSurvey::default());
            let request =
                Outgoing::new(Kind::KeepSurvey, ServiceClass::Client, SURVEY_TIMEOUT, body);
            self.ctx.caller.call(&Address::from(node.address.as_str()), request.to(WHOLE_NODE, 0))
        });
        let replies = join_all(calls).await.into_iter().flatten();
        KeepSurveyReply::sum(replies.filter_map(|reply| decode(&reply.body).ok()).collect()).figures
    }
}

fn info(keep: &Keep) -> KeepInfo {
    KeepInfo {
        id: keep.id,
        path: keep.path.clone(),
        uid: keep.user.uid,
        expires_ms: keep.expires_ms,
        revision: keep.revision,
        ..KeepInfo::default()
    }
}

/// It names no user, because the status page shows it.
fn requested_by(peer: &Peer) -> String {
    format!("requested from host {}", peer.host)
}

fn ended() -> Failure {
    Failure::errno(libc::ECANCELED, "the keep has ended; see `bbadm events --kind keep`")
}

/// The text of a failure for a user.
fn reason(failure: &Failure) -> String {
    if failure.detail.is_empty() { failure.to_string() } else { failure.detail.clone() }
}
