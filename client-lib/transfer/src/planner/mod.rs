//! Decides which host does what, and in which order. It needs no cluster and no file.

use bb_staging::error::{Result, invalid};
use bb_staging::text::line;

use crate::plan::{
    Access, Action, Actions, Copy, Dataset, Endpoint, Hints, Lifespan, Operation, PerPart, Plan,
    Renaming, Request, Residency, Route, Stage, Step, Store, Target, Task, Text, Usage, VERSION,
};

#[cfg(test)]
mod tests;

/// The stages of a transfer: reading the sources, writing from the buffer, applying hints to the
/// sources, and removing the spool.
const READ: u32 = 0;
const DELIVER: u32 = 1;
const SETTLE: u32 = 2;
const CLEAN_UP: u32 = 3;

/// The movers that can reach a dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reach {
    Anywhere,
    /// Those with the submitter's environment.
    Submitter,
    Hosts(Vec<String>),
}

impl Reach {
    fn of(dataset: &Dataset) -> Self {
        if !dataset.hosts.is_empty() {
            Self::Hosts(dataset.hosts.clone())
        } else if dataset.is_local || matches!(dataset.endpoint.store, Store::Bucket { .. }) {
            Self::Submitter
        } else {
            Self::Anywhere
        }
    }

    fn is_several(&self) -> bool {
        matches!(self, Self::Hosts(hosts) if hosts.len() > 1)
    }

    /// The one mover that reaches both, if there is one.
    fn shared_with(&self, other: &Self, own_host: &str) -> Option<Self> {
        match (self, other) {
            _ if self.is_several() || other.is_several() => None,
            (Self::Anywhere, it) | (it, Self::Anywhere) => Some(it.clone()),
            (Self::Submitter, Self::Hosts(hosts)) | (Self::Hosts(hosts), Self::Submitter) => {
                (hosts[0] == own_host).then(|| Self::Hosts(hosts.clone()))
            }
            _ => (self == other).then(|| self.clone()),
        }
    }
}

struct Planner<'a> {
    request: &'a Request,
    tasks: Vec<Task>,
    spools: usize,
}

/// Plans a transfer, or the end of a job's hint.
pub fn plan(request: Request) -> Result<Plan> {
    let mut planner = Planner { request: &request, tasks: Vec::new(), spools: 0 };
    for route in &request.routes {
        planner.check(route)?;
        planner.route(route)?;
    }
    check_independent(&request.routes)?;
    request.hinted.iter().for_each(|dataset| planner.end_of_job(dataset));
    if let Some(spool) = request.spool.clone().filter(|_| planner.spools > 0) {
        planner.add(&Reach::Anywhere, CLEAN_UP, Step::RemoveSpool(spool));
    }
    let mut tasks = planner.tasks;
    if tasks.is_empty() {
        tasks.push(Task { hosts: Vec::new(), stage: READ, is_cleanup: false, steps: Vec::new() });
    }
    Ok(Plan { version: VERSION, request, tasks })
}

fn optional(root: &Endpoint, actions: Vec<Action>) -> Step {
    let root = root.clone();
    Step::Residency(Residency { root, ranges: Vec::new(), actions, is_optional: true })
}

/// Whether the servers move the data, between a buffer and its backing file system.
pub fn is_residency(source: &Dataset, target: &Dataset) -> bool {
    source.endpoint.is_in_cluster()
        && source.is_same(target)
        && source.is_backing != target.is_backing
}

/// Routes run in no fixed order, so none may read another's tree while that is written.
fn check_independent(routes: &[Route]) -> Result<()> {
    for (index, writer) in routes.iter().enumerate() {
        let mut written = writer.targets.iter().filter(|it| !is_residency(&writer.source, it));
        let others = || routes.iter().enumerate().filter(|(other, _)| *other != index);
        if let Some(both) = written.find(|it| others().any(|(_, other)| it.contains(&other.source)))
        {
            return Err(invalid(format!(
                "one pair writes '{}', and another reads from there; submit two transfers",
                line(&both.text)
            )));
        }
    }
    Ok(())
}

/// What the hints do to data in a buffer, after a transfer and at the job's end.
fn saving(hints: Hints) -> Vec<Action> {
    match (hints.lifespan, hints.usage) {
        (Some(Lifespan::Temporary), _) => Vec::new(),
        (_, Some(Usage::Output)) if !hints.shared => vec![Action::Sync, Action::Purge],
        (Some(Lifespan::Persistent), _) | (_, Some(Usage::Output | Usage::Inout)) => {
            vec![Action::Sync]
        }
        _ => Vec::new(),
    }
}

impl Planner<'_> {
    fn add(&mut self, reach: &Reach, stage: u32, step: Step) {
        let hosts = if let Reach::Hosts(hosts) = reach { hosts.clone() } else { Vec::new() };
        match self.tasks.iter_mut().find(|task| task.stage == stage && task.hosts == hosts) {
            Some(task) => task.steps.push(step),
            None => {
                let is_cleanup = stage == CLEAN_UP;
                self.tasks.push(Task { hosts, stage, is_cleanup, steps: vec![step] });
            }
        }
    }

    fn check(&self, Route { source, targets }: &Route) -> Result<()> {
        let Request { operations, renaming, is_update, min_age_seconds, .. } = self.request;
        let is_whole = operations.iter().any(|it| it.has(Operation::DATASET));
        if is_whole && (*is_update || min_age_seconds.is_some()) {
            return Err(invalid("--update and --min-age select files, which {dataset} does not"));
        }
        for dataset in targets.iter().chain([source]) {
            if dataset.hosts.len() > 1 && !dataset.is_local {
                let why = "all hosts see the same data there, so name at most one";
                return Err(invalid(format!("'{}': {why}", line(&dataset.text))));
            }
        }
        let is_plain = operations.is_empty() && *renaming == Renaming::default();
        for target in targets {
            let why = if !target.ranges.is_empty() {
                "only a source can have ranges"
            } else if !source.contains(target) || (is_plain && is_residency(source, target)) {
                continue;
            } else if !source.is_same(target) {
                "it lies inside the source"
            } else if *renaming == Renaming::default() || is_whole {
                if is_plain {
                    return Err(invalid(format!("'{}' is the source itself", line(&target.text))));
                }
                "it is the source itself; a data operation needs another name, or --suffix"
            } else {
                continue;
            };
            return Err(invalid(format!("cannot write to '{}': {why}", line(&target.text))));
        }
        Ok(())
    }

    fn target(&self, dataset: &Dataset) -> Target {
        let hints = self.request.hints;
        let mut residency = Actions::default();
        if dataset.is_backing {
            residency.before_rename = vec![Action::Sync, Action::Purge];
        } else if dataset.endpoint.is_in_cluster() {
            residency.after_rename = saving(hints);
            if hints.access == Some(Access::Read) {
                residency.after_rename.retain(|action| *action != Action::Purge);
                residency.before_rename.push(Action::Pin);
            }
        }
        Target { endpoint: dataset.endpoint.clone(), residency }
    }

    fn route(&mut self, Route { source, targets }: &Route) -> Result<()> {
        let Request { operations, renaming, hints, .. } = self.request;
        let is_plain = operations.is_empty() && *renaming == Renaming::default();
        let (in_place, copied): (Vec<&Dataset>, Vec<&Dataset>) =
            targets.iter().partition(|target| is_plain && is_residency(source, target));
        if let Some(target) = in_place.first() {
            let mut actions = self.target(target).residency.all();
            if !target.is_backing && hints.access != Some(Access::Write) {
                // A pin that comes first keeps the loaded data from eviction.
                actions.retain(|action| *action != Action::Purge);
                actions.push(Action::Prestage);
            } else if hints.usage != Some(Usage::Output) || hints.shared {
                actions.retain(|action| *action != Action::Purge);
            }
            let (root, ranges) = (source.endpoint.clone(), source.ranges.clone());
            let step = Residency { root, ranges, actions, is_optional: false };
            self.add(&Reach::Anywhere, READ, Step::Residency(step));
        }
        if copied.is_empty() {
            return Ok(());
        }
        let is_staged_out = source.endpoint.is_in_cluster() && !source.is_backing;
        if is_staged_out && hints.usage == Some(Usage::Output) && !saving(*hints).is_empty() {
            self.add(&Reach::Anywhere, SETTLE, optional(&source.endpoint, saving(*hints)));
        }
        match &copied[..] {
            _ if source.hosts.len() <= 1 => self.scatter(source, &copied),
            [target] => self.gather(source, target),
            _ => Err(invalid("a source with several hosts takes one target")),
        }
    }

    /// A copy with all operations.
    fn copy(&self, source: &Dataset, targets: Vec<Target>) -> Copy {
        let name = source.endpoint.path.as_path().file_name().map(Text::of).unwrap_or_default();
        Copy {
            source: source.endpoint.clone(),
            ranges: source.ranges.clone(),
            targets,
            operations: self.request.operations.clone(),
            name,
            is_from_spool: false,
            is_to_spool: false,
        }
    }

    /// Copies a source to the spool. Returns the copy from there, without its targets.
    fn spool(&mut self, source: &Dataset, reach: &Reach, each: Option<PerPart>) -> Result<Copy> {
        let spool = self.request.spool.as_ref().ok_or_else(|| invalid("there is no spool"))?;
        let endpoint = Endpoint { per_part: each, ..spool.join(&self.spools.to_string()) };
        self.spools += 1;
        let target = Target { endpoint: endpoint.clone(), residency: Actions::default() };
        let whole = self.copy(source, vec![target]);
        let (first, second) =
            whole.operations.iter().cloned().partition(|it| it.place == Stage::InSitu);
        let onward = Copy {
            source: endpoint,
            ranges: Vec::new(),
            operations: second,
            is_from_spool: true,
            ..whole.clone()
        };
        self.add(reach, READ, Step::Copy(Copy { operations: first, is_to_spool: true, ..whole }));
        Ok(onward)
    }

    /// Plans a source that exists once. It is read once, whatever the number of targets.
    fn scatter(&mut self, source: &Dataset, targets: &[&Dataset]) -> Result<()> {
        let Request { operations, host, .. } = self.request;
        let mut groups: Vec<(Reach, Vec<Target>)> = Vec::new();
        for dataset in targets {
            let (reach, target) = (Reach::of(dataset), self.target(dataset));
            let common = |other: &Reach| {
                other.shared_with(&reach, host).or_else(|| (*other == reach).then(|| reach.clone()))
            };
            match groups.iter_mut().find_map(|group| Some((common(&group.0)?, group))) {
                Some((common, group)) => {
                    group.0 = common;
                    group.1.push(target);
                }
                None => groups.push((reach, vec![target])),
            }
        }
        let from = match Reach::of(source) {
            Reach::Anywhere if operations.iter().any(|it| it.place == Stage::InSitu) => {
                Reach::Submitter
            }
            reach => reach,
        };
        if let [(to, targets)] = &groups[..]
            && let Some(reach) = from.shared_with(to, host)
        {
            self.add(&reach, READ, Step::Copy(self.copy(source, targets.clone())));
            return Ok(());
        }
        let onward = if from == Reach::Anywhere && source.endpoint.is_in_cluster() {
            let (root, ranges) = (source.endpoint.clone(), source.ranges.clone());
            let load =
                Residency { root, ranges, actions: vec![Action::Prestage], is_optional: false };
            self.add(&from, READ, Step::Residency(load));
            self.copy(source, Vec::new())
        } else {
            self.spool(source, &from, None)?
        };
        for (reach, targets) in groups {
            self.add(&reach, DELIVER, Step::Copy(Copy { targets, ..onward.clone() }));
        }
        Ok(())
    }

    /// Plans a source on several hosts.
    fn gather(&mut self, source: &Dataset, dataset: &Dataset) -> Result<()> {
        let (from, to, mut target) = (Reach::of(source), Reach::of(dataset), self.target(dataset));
        if to == Reach::Anywhere {
            target.endpoint = target.endpoint.for_each(PerPart::Host);
        }
        if to == Reach::Anywhere || to == from {
            self.add(&from, READ, Step::Copy(self.copy(source, vec![target])));
            return Ok(());
        }
        let mut onward;
        if to.is_several() {
            let (sources, targets) = (source.hosts.len(), dataset.hosts.len());
            if sources != targets {
                return Err(invalid(format!(
                    "the source has {sources} hosts and the target {targets}; they must form pairs"
                )));
            }
            onward = self.spool(source, &from, Some(PerPart::Index))?;
        } else {
            onward = self.spool(source, &from, Some(PerPart::Host))?;
            onward.source.per_part = None;
        }
        self.add(&to, DELIVER, Step::Copy(Copy { targets: vec![target], ..onward }));
        Ok(())
    }

    fn end_of_job(&mut self, dataset: &Dataset) {
        let (hints, reach) = (self.request.hints, Reach::of(dataset));
        if hints.is_temporary() && !hints.shared {
            self.add(&reach, READ, Step::Discard(dataset.endpoint.clone()));
        }
        let unpin = (hints.access == Some(Access::Read)).then_some(Action::Unpin);
        let actions: Vec<Action> = unpin.into_iter().chain(saving(hints)).collect();
        if dataset.endpoint.is_in_cluster() && !actions.is_empty() {
            self.add(&reach, READ, optional(&dataset.endpoint, actions));
        }
    }
}
