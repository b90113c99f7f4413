//! Limits on transfers, and the user's QoS rules for jobs, nodes and datasets.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};

use bb_hosted::host_file::comparable;
use bb_hosted::json::FileStatus;
use bb_hosted::json::qos::{Rate, Rule, RuleList};
use bb_hosted::json::transfer::Limits;

use crate::boundary::{
    Code, Out, Result, allocate_list, call, call_into, choice, create, destructors, given, invalid,
    list,
};
use crate::dataset::Dataset;
use crate::job::{self, Caller, JobHandle};
use crate::nodes::Node;
use crate::server::{Command, Server};
use crate::transfer::Transfer;

/// `ADM_qos_class_t`
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Bandwidth,
    Operations,
}

const CLASSES: [Class; 2] = [Class::Bandwidth, Class::Operations];

impl Class {
    /// Its option.
    fn key(self) -> &'static str {
        ["bandwidth", "operations"][self as usize]
    }

    fn argument(self, value: u64) -> String {
        match (self, value) {
            (_, 0) => "none".to_owned(),
            (Self::Bandwidth, mib) => format!("{mib}MiB"),
            (Self::Operations, count) => count.to_string(),
        }
    }

    fn rate(self, limits: &Limits) -> Option<u64> {
        match self {
            Self::Bandwidth => limits.bandwidth,
            Self::Operations => limits.operations,
        }
    }

    /// A rate below 1 MiB/s must not read as "no limit".
    fn value(self, rate: u64) -> u64 {
        if self == Self::Bandwidth { rate.div_ceil(1 << 20) } else { rate }
    }
}

#[derive(Clone)]
pub enum Entity {
    Dataset(Dataset),
    Node(Node),
    Job(String),
    Transfer(Transfer),
}

#[derive(Clone)]
pub struct Limit {
    entity: Option<Entity>,
    class: Class,
    /// MiB or operations per second. 0 is no limit.
    value: u64,
}

impl Limit {
    pub fn bandwidth(mib_per_second: u64) -> Self {
        Self { entity: None, class: Class::Bandwidth, value: mib_per_second }
    }
}

/// Adds the lowest limit of each class to a new transfer.
pub fn with_limits<'a>(command: Command<'a>, limits: &[Limit]) -> Command<'a> {
    CLASSES.into_iter().fold(command, |command, class| {
        let values = limits.iter().filter(|it| it.class == class && it.value > 0);
        let lowest = values.map(|limit| limit.value).min();
        command.optional(class.key(), lowest.map(|value| class.argument(value)))
    })
}

/// The cluster that has a dataset, and the dataset's path there.
fn directory(caller: &Caller<'_>, dataset: &Dataset) -> Result<(Server, Vec<u8>)> {
    let name = caller.resolve(dataset)?;
    let server = match (name.instance(), &*name.tier) {
        (Some(instance), _) => caller.server.on_instance(instance),
        (None, "bb" | "bfs" | "lustre") => caller.server.clone(),
        (None, tier) => {
            return Err(invalid(format!(
                "a QoS rule needs a directory in bb, bfs, lustre or an ad hoc storage, not in {tier}"
            )));
        }
    };
    Ok((server, name.path))
}

/// Sets a rule on one cluster. `scope` is the option that takes `name`.
fn set_rule(server: &Server, scope: &'static str, name: &[u8], limit: &Limit) -> Result<()> {
    let command = server.command("qos set").option(scope, name);
    let value = limit.class.argument(limit.value);
    let command = command.option(limit.class.key(), &value);
    // The servers move the data of a sync or a prestage, which has a limit of its own. They refuse
    // it if the administrators have set a lower one.
    if limit.class == Class::Bandwidth {
        match command.clone().option("bfs-bandwidth", &value).run() {
            Err(error) if error.message.contains("tighten") => {}
            result => return result,
        }
    }
    command.run()
}

/// The limits of a job and its nodes, which also apply to the job's storage.
#[derive(Default)]
pub struct JobRules(BTreeMap<(&'static str, String, Class), Limit>);

impl JobRules {
    pub fn apply(&self, instance: &Server) -> Result<()> {
        for ((scope, name, _), limit) in &self.0 {
            set_rule(instance, scope, name.as_bytes(), limit)?;
        }
        Ok(())
    }
}

fn set(caller: &Caller<'_>, entity: &Entity, limit: &Limit) -> Result<()> {
    let (scope, name, job_id) = match entity {
        Entity::Transfer(transfer) => {
            let value = limit.class.argument(limit.value);
            return transfer.command("ops limit").option(limit.class.key(), value).run();
        }
        Entity::Dataset(dataset) => {
            let (server, path) = directory(caller, dataset)?;
            return set_rule(&server, "path", &path, limit);
        }
        Entity::Job(id) => ("job", id.as_str(), Some(id)),
        Entity::Node(node) => ("node", node.name(), caller.job_id.as_ref()),
    };
    set_rule(caller.server, scope, name.as_bytes(), limit)?;
    let Some(job) = job_id.and_then(|id| job::find(id)) else { return Ok(()) };
    job.rules().0.insert((scope, name.to_owned(), limit.class), limit.clone());
    job.instance().map_or(Ok(()), |instance| set_rule(&instance, scope, name.as_bytes(), limit))
}

fn limits_of(rule: &Rule) -> Limits {
    // The conversion fails for an unlimited rate, which is negative.
    let limit = |rate: Option<Rate>| u64::try_from(rate?).ok();
    Limits { bandwidth: limit(rule.bandwidth), operations: limit(rule.operations) }
}

/// The entity's rates: those of the user's rule and of the administrators'.
fn rules(caller: &Caller<'_>, entity: &Entity) -> Result<Vec<Limits>> {
    let listed = |server: &Server, scope: &str, is_subject: &dyn Fn(&str) -> bool| {
        let RuleList { rules } = server.command("qos list").read()?;
        let matches = |Rule { subject, .. }: &&Rule| {
            subject.scope == scope && is_subject(subject.name.as_deref().unwrap_or_default())
        };
        Ok(rules.iter().filter(matches).map(limits_of).collect())
    };
    match entity {
        Entity::Transfer(transfer) => Ok(vec![transfer.report()?.0.limits]),
        Entity::Job(id) => listed(caller.server, "job", &|name| name == id),
        Entity::Node(node) => {
            listed(caller.server, "node", &|name| comparable(name) == comparable(node.name()))
        }
        Entity::Dataset(dataset) => {
            let (server, path) = directory(caller, dataset)?;
            let found: FileStatus = server.command("stat").operands([path]).read()?;
            listed(&server, "path", &|name| found.path == name)
        }
    }
}

/// # Safety
/// `data` is NULL, or a handle of the type that the scope names.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ADM_qos_entity_create(
    scope: c_int,
    data: *const c_void,
) -> Option<Box<Entity>> {
    create(|| {
        choice(scope, &[(); 4], "ADM_qos_scope_t")?;
        // SAFETY: the caller's guarantee.
        let entity = unsafe {
            match scope {
                0 => data.cast::<Dataset>().as_ref().cloned().map(Entity::Dataset),
                1 => data.cast::<Node>().as_ref().cloned().map(Entity::Node),
                2 => data.cast::<JobHandle>().as_ref().map(|job| Entity::Job(job.id.clone())),
                _ => data.cast::<Transfer>().as_ref().cloned().map(Entity::Transfer),
            }
        };
        given(entity, "the entity's handle")
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_qos_limit_create(
    entity: Option<&Entity>,
    class: c_int,
    value: u64,
) -> Option<Box<Limit>> {
    create(|| {
        let class = choice(class, &CLASSES, "ADM_qos_class_t")?;
        Ok(Limit { entity: entity.cloned(), class, value })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_qos_limit_get_class(limit: Option<&Limit>) -> c_int {
    limit.map_or(0, |limit| limit.class as c_int)
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_qos_limit_get_value(limit: Option<&Limit>) -> u64 {
    limit.map_or(0, |limit| limit.value)
}

list!(ADM_qos_limit_list_create, ADM_qos_limit_list_destroy: Limit);
destructors!(ADM_qos_entity_destroy: Entity, ADM_qos_limit_destroy: Limit);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_set_qos_constraints(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    entity: Option<&Entity>,
    limit: Option<&Limit>,
) -> Code {
    call(|| {
        let (caller, limit) = (Caller::new(server, job)?, given(limit, "the limit")?);
        set(&caller, given(entity.or(limit.entity.as_ref()), "the entity")?, limit)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_get_qos_constraints(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    entity: Option<&Entity>,
    out: Out<'_, *mut Limit>,
) -> Code {
    call_into(out, || {
        let entity = given(entity, "the entity")?;
        let rules = rules(&Caller::new(server, job)?, entity)?;
        let lowest = |class: Class| {
            let rate = rules.iter().filter_map(|limits| class.rate(limits)).min()?;
            Some(Limit { entity: Some(entity.clone()), class, value: class.value(rate) })
        };
        allocate_list(CLASSES.into_iter().filter_map(lowest).collect())
    })
}
