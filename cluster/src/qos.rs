//! The stored rules for quality of service, and the command that changes them.

use bb_proto::accounting::{HOST_BYTES_MAX, JOB_BYTES_MAX};
use bb_proto::qos::{Class, PACED, Payer, Rule, RuleChange, Scope, Subject, UNLIMITED, WEIGHT_MAX};
use prost::Message;

use crate::event::{Event, EventKind};
use crate::map::{ClusterMap, NodeEntry};
use crate::rendezvous::{HashPurpose, weight};

/// The most rules of administrators, and their encoded bytes. Users together have half as much
/// again. The annex and the map must fit in one reply.
const CAPACITY: (usize, usize) = (4_096, 192 << 10);
const RULES_PER_OWNER_MAX: usize = 16;
const PATH_BYTES_MAX: usize = 512;
/// A lower rate is most likely a number without its unit.
const BYTES_PER_SECOND_MIN: u64 = 4_096;
/// Batch systems reuse job ids, and no server learns of a job's end.
const JOB_LIFETIME_MS: u64 = 30 * 86_400_000;

/// All rules.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RuleSet {
    /// The epoch of the map at the last change, or 0.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The id of the newest rule.
    #[prost(uint32, tag = "2")]
    pub last_id: u32,
    /// Sorted by subject.
    #[prost(message, repeated, tag = "3")]
    pub rules: Vec<Rule>,
}

/// Changes a rule, or without a change removes the rules that have expired.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RuleCommand {
    /// The proposer's Unix time in milliseconds.
    #[prost(uint64, tag = "1")]
    pub now_ms: u64,
    /// The change.
    #[prost(message, optional, tag = "2")]
    pub change: Option<RuleChange>,
}

fn has_expired(rule: &Rule, now_ms: u64) -> bool {
    (1..=now_ms).contains(&rule.expires_ms)
}

impl RuleSet {
    /// The rule of a subject.
    pub fn get(&self, subject: &Subject) -> Option<&Rule> {
        self.position(subject).ok().map(|at| &self.rules[at])
    }

    /// Whether any rule is due to be removed.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.rules.iter().any(|rule| has_expired(rule, now_ms))
    }

    fn position(&self, subject: &Subject) -> Result<usize, usize> {
        self.rules.binary_search_by(|rule| rule.subject.cmp(subject))
    }

    /// Applies a command. `epoch` is that of the map afterwards.
    ///
    /// # Errors
    /// Why the change is refused. The rules are then unchanged.
    pub fn apply(&mut self, command: &RuleCommand, epoch: u64) -> Result<(), String> {
        let has_changed = match &command.change {
            Some(change) => self.change(change, command.now_ms)?,
            None => self.rules.extract_if(.., |rule| has_expired(rule, command.now_ms)).count() > 0,
        };
        if has_changed {
            self.epoch = epoch;
        }
        Ok(())
    }

    fn change(&mut self, change: &RuleChange, now_ms: u64) -> Result<bool, String> {
        check(change)?;
        let subject = &change.subject;
        let expiry =
            |lifetime_ms| if lifetime_ms == 0 { 0 } else { now_ms.saturating_add(lifetime_ms) };
        let mut rule = self.get(subject).cloned().unwrap_or_else(|| Rule {
            subject: subject.clone(),
            id: self.last_id % (PACED - 1) + 1,
            expires_ms: expiry(if subject.scope() == Scope::Job { JOB_LIFETIME_MS } else { 0 }),
            ..Rule::default()
        });
        let limit = |class: Class| change.limits.get(&class.into()).copied().or(rule.limit(class));
        rule.limits = Class::ALL.map(|class| limit(class).unwrap_or(0)).into();
        rule.weight = change.weight.unwrap_or(rule.weight);
        rule.expires_ms = change.lifetime_ms.map_or(rule.expires_ms, expiry);
        match self.position(subject) {
            Ok(at) if rule == self.rules[at] => return Ok(false),
            Ok(at) if rule.is_empty() => drop(self.rules.remove(at)),
            Ok(at) => self.rules[at] = rule,
            Err(_) if rule.is_empty() => return Ok(false),
            Err(at) => {
                self.check_room(subject.owner)?;
                self.last_id = rule.id;
                self.rules.insert(at, rule);
            }
        }
        Ok(true)
    }

    fn check_room(&self, owner: Option<u32>) -> Result<(), String> {
        let alike =
            self.rules.iter().filter(|rule| rule.subject.owner.is_some() == owner.is_some());
        let of_owner = alike.clone().filter(|rule| rule.subject.owner == owner).count();
        if owner.is_some() && of_owner >= RULES_PER_OWNER_MAX {
            return Err(format!("a user can have at most {RULES_PER_OWNER_MAX} rules"));
        }
        let (divisor, whose) = if owner.is_some() { (2, "users") } else { (1, "administrators") };
        let (count, bytes) = (CAPACITY.0 / divisor, CAPACITY.1 / divisor);
        if alike.clone().count() >= count || alike.map(Rule::encoded_len).sum::<usize>() >= bytes {
            let kib = bytes >> 10;
            return Err(format!(
                "the cluster holds at most {count} rules of {whose}, in {kib} KiB"
            ));
        }
        Ok(())
    }
}

fn check(change: &RuleChange) -> Result<(), String> {
    let Subject { scope, uid, name, owner } = &change.subject;
    let scope = Scope::try_from(*scope).map_err(|_| "unknown kind of rule")?;
    let length = match scope {
        Scope::Job => 1..=JOB_BYTES_MAX,
        Scope::Node => 1..=HOST_BYTES_MAX,
        Scope::Path => 1..=PATH_BYTES_MAX,
        _ => 0..=0,
    };
    if !length.contains(&name.len()) {
        let (least, most) = length.into_inner();
        return Err(format!("the name of a {} must have {least} to {most} bytes", scope.name()));
    }
    if *uid == Payer::SYSTEM.uid || scope != Scope::User && *uid != 0 {
        return Err("invalid user id".into());
    }
    if owner.is_some_and(|owner| name.is_empty() && (scope, *uid) != (Scope::User, owner)) {
        return Err("a user's own rule is for that user, or for a job, node or path".into());
    }
    for (&class, &rate) in change.limits.iter().filter(|(_, rate)| **rate != 0) {
        let class = Class::try_from(class).map_err(|_| "unknown kind of limit")?;
        if scope == Scope::Cluster && class != Class::BfsBandwidth {
            return Err("the cluster's rule takes only bfs-bandwidth".into());
        }
        if rate == UNLIMITED && matches!(scope, Scope::Node | Scope::Path) {
            return Err("only a user or a job can be exempt; \"none\" clears a limit".into());
        }
        if class != Class::Operations && rate < BYTES_PER_SECOND_MIN {
            return Err(format!("{} must be at least 4KiB/s; give a unit", class.name()));
        }
    }
    match change.weight() {
        0 => Ok(()),
        _ if scope == Scope::Cluster => Err("the cluster's rule takes only bfs-bandwidth".into()),
        _ if owner.is_some() && scope != Scope::User => {
            Err(format!("only an administrator can give a {} a weight", scope.name()))
        }
        1..=WEIGHT_MAX => Ok(()),
        _ => Err(format!("a weight must be at most {}", WEIGHT_MAX / 100)),
    }
}

impl RuleCommand {
    /// Users' own rules are left out, so that no user can flush the event log.
    pub(crate) fn event(&self, before: &RuleSet) -> Option<Event> {
        let text = match &self.change {
            Some(change) if change.subject.owner.is_some() => return None,
            Some(change) => {
                let has_effect = before.clone().change(change, self.now_ms) == Ok(true);
                has_effect.then(|| change.to_string())?
            }
            None => {
                let mut expired = (before.rules.iter())
                    .filter(|rule| rule.subject.owner.is_none() && has_expired(rule, self.now_ms));
                match (&expired.next()?.subject, expired.count()) {
                    (first, 0) => format!("the QoS rule for {first} expired"),
                    (first, more) => format!("the QoS rules for {first} and {more} more expired"),
                }
            }
        };
        Some(Event::new(EventKind::Settings, 0, text))
    }
}

/// The node that holds a token bucket. The failure of another node does not move the bucket.
pub fn bucket_coordinator(map: &ClusterMap, bucket: u64) -> Option<&NodeEntry> {
    let key = u32::try_from(bucket >> 32).unwrap_or_default();
    map.data_nodes().max_by_key(|node| weight(HashPurpose::Bucket, key, node.id))
}
