//! Lists, changes and expires the rules. Any node's first shard serves these requests.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{AnnexChange, Command, RuleCommand};
use bb_context::authorize::{check_admin, effective_credentials, visible_user};
use bb_context::event_queue::unix_ms;
use bb_files::FileContext;
use bb_files::viewer::Viewer;
use bb_membership::Membership;
use bb_proto::meta::{Credentials, decode, encode};
use bb_proto::qos::{
    Class, Rule, RuleChange, RulesReply, RulesRequest, Scope, Subject, UNLIMITED, WEIGHT_DEFAULT,
    node_name,
};
use bb_proto::{Code, Failure};
use bb_transport::{Incoming, Peer, Response};

use crate::rule_path::{normalized, real_directory};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct RuleRegistry {
    pub ctx: FileContext,
    pub membership: Rc<Membership>,
}

impl RuleRegistry {
    /// Handles `QosRules`.
    pub async fn serve(self, request: &Incoming) -> Result<Response, Failure> {
        let reply = match self.perform(decode(&request.body)?, &request.peer).await {
            Err(failure) if matches!(failure.kind(), Code::Errno | Code::Denied) => {
                RulesReply { refusal: Some(failure), ..RulesReply::default() }
            }
            reply => reply?,
        };
        Ok(Response::body(encode(&reply)))
    }

    async fn perform(&self, request: RulesRequest, peer: &Peer) -> Result<RulesReply, Failure> {
        let shared = &self.ctx.shared;
        let user = visible_user(shared, peer).await?;
        let user = user.or_else(|| request.as_user.then(|| peer.user(request.uid)));
        self.membership.catch_up().await?;
        let Some(mut change) = request.change else {
            return Ok(RulesReply { rules: self.list(user, peer).await?, ..RulesReply::default() });
        };
        // An unprivileged user's `bbadm` can only mean that user's own traffic in these cases.
        let is_own = |uid: &u32| {
            request.as_user
                || change.subject == Subject::user(*uid)
                || change.subject.scope() == Scope::Job && change.subject.owner.is_none()
        };
        match user.filter(is_own) {
            Some(uid) => change.subject.owner = Some(uid),
            None => check_admin(shared, peer, &change.to_string()).await?,
        }
        change.subject.name = self.stored_name(&change, user.is_some(), peer).await?;
        if let Some(uid) = user {
            self.check_tightens(&change, uid)?;
        }
        let subject = change.subject.clone();
        let stored = || shared.annex().rules().get(&subject).cloned();
        let before = stored();
        let cause = format!("requested from host {}", peer.host);
        self.membership.change_annex(&self.command(Some(change)).because(cause)).await?;
        let has_changed = stored() != before;
        let rule = stored().unwrap_or_else(|| Rule { subject: subject.clone(), ..Rule::default() });
        Ok(RulesReply { rules: vec![rule], has_changed, refusal: None })
    }

    /// All rules, or those that can concern `user` and name no directory that is hidden from them.
    async fn list(&self, user: Option<u32>, peer: &Peer) -> Result<Vec<Rule>, Failure> {
        let annex = self.ctx.shared.annex();
        let mut viewer = Viewer::of(&self.ctx, peer).await?;
        let mut listed = Vec::new();
        for rule in &annex.rules().rules {
            let subject = &rule.subject;
            if user.is_some_and(|uid| !may_apply(subject, uid)) {
                continue;
            }
            if let Some(viewer) = &mut viewer
                && subject.scope() == Scope::Path
                && subject.owner.is_none()
                && !viewer.may_see(&subject.name).await?
            {
                continue;
            }
            listed.push(rule.clone());
        }
        Ok(listed)
    }

    fn command(&self, change: Option<RuleChange>) -> Command {
        Command::annex(AnnexChange::Rules(RuleCommand { now_ms: unix_ms(&self.ctx.rt), change }))
    }

    async fn stored_name(
        &self,
        change: &RuleChange,
        is_user: bool,
        peer: &Peer,
    ) -> Result<Vec<u8>, Failure> {
        let subject = &change.subject;
        let path = match subject.scope() {
            Scope::Path => normalized(&subject.name)?,
            Scope::Node => return Ok(node_name(&String::from_utf8_lossy(&subject.name)).into()),
            _ => return Ok(subject.name.clone()),
        };
        // The directory of an existing rule may be gone.
        let as_given = Subject { name: path.clone(), ..subject.clone() };
        if self.ctx.shared.annex().rules().get(&as_given).is_some() {
            return Ok(path);
        }
        let mut caller = Credentials::default();
        if let Some(proven) = peer.proven.filter(|_| is_user) {
            let claimed = Credentials { uid: proven.uid, gid: proven.gid, ..caller };
            caller = effective_credentials(&self.ctx.shared, claimed, peer).await?;
        }
        match real_directory(&self.ctx, &caller, &path).await {
            Err(failure) if failure.kind() == Code::Errno && change.only_clears() => Ok(path),
            found => Ok(found?.0),
        }
    }

    /// A user's rule applies beside the administrators', so a looser one would have no effect.
    fn check_tightens(&self, change: &RuleChange, uid: u32) -> Result<(), Failure> {
        let refuse = |why: String| Err(Failure::errno(libc::EPERM, why));
        let (annex, same) =
            (self.ctx.shared.annex(), Subject { owner: None, ..change.subject.clone() });
        let rules = annex.rules();
        if same.name.is_empty() && same != Subject::user(uid) {
            return refuse(format!("only an administrator can change the rule for {same}"));
        }
        if change.only_clears()
            && rules.get(&change.subject).is_none()
            && rules.get(&same).is_some()
        {
            return refuse(format!("only an administrator can lift the rule for {same}"));
        }
        let of_user = [Subject::user(uid), Subject::new(Scope::DefaultUser, "")];
        let of_user = of_user.iter().filter_map(|subject| rules.get(subject));
        let of_jobs =
            rules.get(&Subject::new(Scope::DefaultJob, "")).filter(|_| same.scope() == Scope::Job);
        for class in Class::ALL {
            let (name, rate) = (class.name(), change.limits.get(&class.into()).copied());
            let sets_it = |rule: &&Rule| rule.limit(class).is_some();
            let of_subject = rules.get(&same).into_iter().chain(of_jobs).find(sets_it);
            let mut above = of_subject.into_iter().chain(of_user.clone().find(sets_it));
            if let Some(Rule { subject, .. }) = above.find(|rule| rule.limit(class) < rate) {
                return refuse(format!(
                    "users can only tighten limits, and the rule for {subject} has a lower one on {name}"
                ));
            }
            if rate == Some(UNLIMITED) {
                return refuse("users can only tighten limits; \"none\" clears your own".into());
            }
        }
        let weight = of_user.map(|rule| rule.weight).find(|weight| *weight != 0);
        if change.weight() > weight.unwrap_or(WEIGHT_DEFAULT) {
            return refuse("users can only lower their weight".into());
        }
        Ok(())
    }

    /// Removes the expired rules while this node is the Raft leader, in an endless loop.
    pub async fn expire(self) {
        loop {
            self.ctx.rt.sleep(EXPIRY_INTERVAL).await;
            if self.membership.leader() == Some(self.ctx.shared.node)
                && self.ctx.shared.annex().rules().has_expired(unix_ms(&self.ctx.rt))
                && let Err(failure) = self.membership.change_annex(&self.command(None)).await
            {
                tracing::debug!(%failure, "cannot remove the expired QoS rules; will retry");
            }
        }
    }
}

/// Whether a rule can concern a user's traffic. No server knows the owner of a job.
fn may_apply(subject: &Subject, uid: u32) -> bool {
    subject.owner.is_none_or(|owner| owner == uid)
        && (subject.scope() != Scope::User || subject.uid == uid)
}
