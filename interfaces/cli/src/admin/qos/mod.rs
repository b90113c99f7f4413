//! `bbadm qos` and `bbctl qos`.

pub(crate) mod arguments;
pub(crate) mod show;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use bb_client::{Error, Observer};
use bb_proto::Kind;
use bb_proto::qos::{RuleChange, RulesReply, RulesRequest, Scope, Subject};
use bb_runtime::Rt;
use bb_staging::error::explain_refusal;
use bb_staging::paths::{self, Effect};
use serde_json::json;

use self::arguments::{AnySubject, NamedSubject};
use super::settings::{CHANGE_TIMEOUT_MAX, REQUEST_TIMEOUT};
use super::{POLL_TIMEOUT, first_reply, observe_as, print_result};
use crate::connection::{Connection, ConnectionArgs};
use crate::error::CommandError;
use crate::{FAILED, console, report};

pub use self::arguments::{AdminQos, UserQos};

/// Runs `bbadm qos`.
pub(super) fn as_admin(command: &AdminQos, connection: &ConnectionArgs) -> ExitCode {
    let subject = |given: &AnySubject| match given {
        AnySubject { default_user: true, .. } => Some(Subject::new(Scope::DefaultUser, "")),
        AnySubject { default_job: true, .. } => Some(Subject::new(Scope::DefaultJob, "")),
        AnySubject { cluster: true, .. } => Some(Subject::new(Scope::Cluster, "")),
        AnySubject { named, .. } => subject_of("bbadm", named, connection),
    };
    let change = match command {
        AdminQos::List => return run("bbadm", None, connection),
        AdminQos::Set { subject: given, values } => subject(given).map(|it| values.change(it)),
        AdminQos::Remove { subject: given, owner } => {
            subject(given).map(|it| RuleChange::removal(Subject { owner: *owner, ..it }))
        }
    };
    change.map_or(FAILED.into(), |change| run("bbadm", Some(change), connection))
}

/// Runs `bbctl qos`.
pub fn as_user(command: Option<&UserQos>, connection: &ConnectionArgs) -> ExitCode {
    let subject = |given| subject_of("bbctl", given, connection);
    let change = match command {
        None | Some(UserQos::List) => return run("bbctl", None, connection),
        Some(UserQos::Set { subject: given, values }) => subject(given).map(|it| values.change(it)),
        Some(UserQos::Remove(given)) => subject(given).map(RuleChange::removal),
    };
    change.map_or(FAILED.into(), |change| run("bbctl", Some(change), connection))
}

fn own_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

/// Returns `None` after it has reported an error.
fn subject_of(
    program: &'static str,
    given: &NamedSubject,
    connection: &ConnectionArgs,
) -> Option<Subject> {
    Some(match given {
        NamedSubject { job: Some(job), .. } => Subject::new(Scope::Job, job.as_str()),
        NamedSubject { node: Some(node), .. } => Subject::new(Scope::Node, node.as_str()),
        NamedSubject { path: Some(path), .. } => {
            Subject::new(Scope::Path, directory(program, path, connection)?)
        }
        NamedSubject { user, .. } => Subject::user(user.unwrap_or_else(own_uid)),
    })
}

/// Reads a path as the other commands do, for example below a mount point.
fn directory(
    program: &'static str,
    text: &OsString,
    connection: &ConnectionArgs,
) -> Option<Vec<u8>> {
    let mut found = Vec::new();
    let failures = console::run(program, connection, None, async |session| {
        found = paths::existing(session, std::slice::from_ref(text), Effect::Harmless).await;
        if found.len() > 1 {
            session.report_error(CommandError::new(
                libc::EINVAL,
                "a rule is for one directory, but --path matches several",
            ));
        }
        session.failures()
    });
    found.pop().filter(|_| failures == 0)
}

fn run(program: &'static str, change: Option<RuleChange>, connection: &ConnectionArgs) -> ExitCode {
    let request = RulesRequest { uid: own_uid(), as_user: program == "bbctl", change };
    observe_as(program, connection, async |rt, observer, connection| {
        let Some(reply) = send(rt, observer, connection, &request).await else { return FAILED };
        let text = match &request.change {
            None => reply
                .map(|reply| show::list(&reply.rules, connection.json))
                .map_err(|error| error.context("cannot list the rules")),
            Some(change) => {
                reply.and_then(|reply| outcome(change, &reply, connection.json)).map_err(|error| {
                    error.context(format_args!(
                        "cannot change the rule for {}",
                        show::label(&change.subject)
                    ))
                })
            }
        };
        text.map_err(report::error).map_or(FAILED, print_result)
    })
}

fn outcome(change: &RuleChange, reply: &RulesReply, json: bool) -> Result<String, CommandError> {
    let missing = || CommandError::new(libc::ENOENT, "no such rule exists; see `qos list`");
    let rule = reply.rules.first().ok_or_else(missing)?;
    // Clearing a single value is idempotent. The other changes need their rule.
    let needs_rule = *change == RuleChange::removal(change.subject.clone())
        || change.limits.is_empty() && change.weight.is_none();
    if needs_rule && rule.is_empty() && !reply.has_changed {
        return Err(missing());
    }
    Ok(match json {
        true => json!({ "rule": show::object(rule), "changed": reply.has_changed }).to_string(),
        false if rule.is_empty() && reply.has_changed => {
            format!("removed the rule for {}", show::label(&rule.subject))
        }
        false if rule.is_empty() => format!("{} has no rule", show::label(&rule.subject)),
        false => show::list(&reply.rules, false),
    })
}

/// Tries the active nodes in turn. Returns `None` after it has reported an unreachable cluster.
async fn send(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    request: &RulesRequest,
) -> Option<Result<RulesReply, CommandError>> {
    let map =
        first_reply(rt, observer, connection, async || observer.map(POLL_TIMEOUT).await).await?;
    let deadline = rt.now() + Duration::from_secs(connection.timeout).min(CHANGE_TIMEOUT_MAX);
    let mut why = "no node is active".to_owned();
    for node in map.nodes.iter().filter(|node| node.is_active()).cycle() {
        match observer.request(&node.address, Kind::QosRules, request, REQUEST_TIMEOUT).await {
            Ok(RulesReply { refusal: Some(failure), .. }) => {
                let errno = Error::from(failure.clone()).errno();
                return Some(Err(match failure.detail.as_str() {
                    _ if errno == libc::ENOENT => CommandError::new(
                        errno,
                        "the buffer has no such directory; its root is /, without the mount point",
                    ),
                    "" => CommandError::from_errno(errno),
                    detail => CommandError::new(errno, detail),
                }));
            }
            Ok(reply) => return Some(Ok(reply)),
            Err(error) => why = explain_refusal(&error).to_string(),
        }
        if rt.now() >= deadline {
            break;
        }
        rt.sleep(Duration::from_millis(100)).await;
    }
    let text = format!(
        "the cluster gave no answer ({why}); it needs a Raft leader; see `bbadm cluster status`"
    );
    Some(Err(CommandError::new(libc::ETIMEDOUT, text)))
}
