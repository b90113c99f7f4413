//! Jobs, and the staging of their inputs and outputs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bb_client::BatchJob;

use crate::boundary::{
    Array, Code, Out, Result, Text, call, call_into, create, destructors, given, handle, invalid,
    lock,
};
use crate::dataset::{Dataset, Route};
use crate::flush::Flusher;
use crate::names::Name;
use crate::nodes::Resources;
use crate::qos::JobRules;
use crate::server::{Command, Server};
use crate::storage::{self, Storage, StorageHandle};
use crate::transfer::Transfer;

/// A job stays here until it is removed, so that the end of its storage still saves its outputs if
/// the program has destroyed its handle.
static REGISTERED: Mutex<Vec<JobHandle>> = Mutex::new(Vec::new());

/// The most names that `bbctl transfer` takes.
const NAMES_MAX: usize = 1_024;

/// `ADM_job_t`
pub type JobHandle = Arc<Job>;

#[derive(Clone, Default)]
pub struct Requirements {
    inputs: Vec<Route>,
    outputs: Vec<Route>,
    expected_outputs: Vec<Route>,
    storage: Option<StorageHandle>,
}

/// A source and its target.
type Pair = [Name; 2];

#[derive(Default)]
pub struct Job {
    pub id: String,
    server: Server,
    storage: Option<StorageHandle>,
    inputs: Vec<Pair>,
    outputs: Vec<Pair>,
    /// These may be missing.
    expected_outputs: Vec<Pair>,
    nodes: Mutex<Resources>,
    rules: Mutex<JobRules>,
    /// Held during a stage-in or a stage-out.
    stage: Mutex<Stage>,
}

#[derive(Default)]
struct Stage {
    /// True once the inputs have arrived.
    has_run: bool,
    flusher: Option<Flusher>,
    /// Held transfers, which the storage runs if it reaches its walltime. The keys count through the
    /// outputs, and then through the expected ones.
    declared: BTreeMap<usize, Transfer>,
    /// True once the outputs on the storage are saved, or their loss has been reported.
    has_left_storage: bool,
    /// True once all outputs are saved, and the hints have been applied.
    has_ended: bool,
}

/// The server and the job of a call. Without a handle, the job is that of the environment.
pub struct Caller<'a> {
    pub server: &'a Server,
    pub job_id: Option<String>,
    job: Option<JobHandle>,
}

impl<'a> Caller<'a> {
    pub fn new(server: Option<&'a Server>, job: Option<&JobHandle>) -> Result<Self> {
        let job_id = job.map(|job| job.id.clone());
        let job_id = job_id.or_else(|| Some(BatchJob::of_this_process()?.id));
        let job = job.cloned().or_else(|| find(job_id.as_ref()?));
        Ok(Self { server: given(server, "the server")?, job_id, job })
    }

    pub fn required_job(&self) -> Result<&str> {
        self.job_id
            .as_deref()
            .ok_or_else(|| invalid("the job is NULL, and SLURM_JOB_ID is not set"))
    }

    pub fn is_registered(&self) -> bool {
        self.job_id.as_deref().and_then(find).is_some()
    }

    pub fn resolve(&self, dataset: &Dataset) -> Result<Name> {
        Name::resolve(&dataset.0, self.job.as_ref().and_then(|job| job.storage.as_deref()))
    }

    /// The start of a command that submits a transfer.
    pub fn transfer(&self) -> Command<'a> {
        self.server.launching("transfer").optional("job", self.job_id.as_ref())
    }
}

pub fn find(id: &str) -> Option<JobHandle> {
    lock(&REGISTERED).iter().find(|job| job.id == id).cloned()
}

fn forget(job: &JobHandle) {
    lock(&REGISTERED).retain(|other| !Arc::ptr_eq(other, job));
}

/// The registered jobs that require `storage`.
pub fn using(storage: &Storage) -> Vec<JobHandle> {
    let uses =
        |job: &&JobHandle| job.storage.as_deref().is_some_and(|it| std::ptr::eq(it, storage));
    lock(&REGISTERED).iter().filter(uses).cloned().collect()
}

impl Job {
    pub fn rules(&self) -> std::sync::MutexGuard<'_, JobRules> {
        lock(&self.rules)
    }

    /// The job's storage, while that runs.
    pub fn instance(&self) -> Option<Server> {
        let storage = self.storage.as_ref().filter(|storage| storage.is_deployed())?;
        Some(self.server.on_instance(&storage.name))
    }

    pub fn nodes(&self) -> Resources {
        lock(&self.nodes).clone()
    }

    fn transfer(&self) -> Command<'_> {
        self.server.launching("transfer").option("job", &self.id).flag("pairs", true)
    }

    fn copy(&self, command: &Command<'_>, pairs: &[Pair]) -> Result<()> {
        pairs.chunks(NAMES_MAX / 2).try_for_each(|pairs| {
            match Transfer::submit(&self.server, command.clone(), pairs.as_flattened()) {
                // The size of a plan depends on the names and their tiers.
                Err(error) if error.is_too_large && pairs.len() > 1 => {
                    pairs.chunks(pairs.len().div_ceil(2)).try_for_each(|it| self.copy(command, it))
                }
                transfer => transfer?.complete(),
            }
        })
    }

    fn flush_interval(&self) -> Option<std::time::Duration> {
        self.storage.as_ref()?.context.flush_interval
    }

    /// Copies the output files that have not changed for `seconds`. The stage-out reports errors.
    fn flush(&self, seconds: u64) {
        for pair in self.outputs.chunks(1).chain(self.expected_outputs.chunks(1)) {
            let command = self.transfer().flag("update", true);
            let _ = self.copy(&command.option("min-age", format!("{seconds}s")), pair);
        }
    }

    fn is_on_storage(&self, name: &Name) -> bool {
        self.storage.as_ref().is_some_and(|storage| name.instance() == Some(&storage.name))
    }

    fn declare_outputs(&self) -> Result<BTreeMap<usize, Transfer>> {
        let mut declared = BTreeMap::new();
        let has_walltime =
            self.storage.as_ref().is_some_and(|storage| storage.context.walltime_minutes > 0);
        for (index, pair) in self.outputs.iter().chain(&self.expected_outputs).enumerate() {
            if has_walltime && self.is_on_storage(&pair[0]) {
                let command = self.transfer().flag("hold", true);
                declared.insert(index, Transfer::submit(&self.server, command, pair)?);
            }
        }
        Ok(declared)
    }

    /// Tries each selected output, and returns the first failure. A job that has not run need not
    /// have any.
    fn save(&self, stage: &mut Stage, is_selected: impl Fn(&Name) -> bool) -> Result<()> {
        stage.flusher.take().into_iter().for_each(Flusher::stop);
        let required = self.outputs.iter().map(|pair| (pair, stage.has_run));
        let all = required.chain(self.expected_outputs.iter().map(|pair| (pair, false)));
        let mut submitted = Vec::new();
        for (index, (pair @ [source, _], is_required)) in all.enumerate() {
            if !is_selected(source) {
                continue;
            }
            let command = self.transfer().flag("update", self.flush_interval().is_some());
            // The outputs on an instance that has ended are lost, not absent.
            let has_tier = || source.instance().is_none_or(|name| storage::status(name).is_ok());
            if let Some(declared) = stage.declared.remove(&index) {
                if declared.report().is_ok_and(|report| report.is_held()) {
                    declared.command("ops cancel").run()?;
                } else if declared.complete().is_ok() && !has_tier() {
                    continue;
                }
            }
            match Transfer::submit(&self.server, command, pair) {
                Err(error) if !is_required && source.is_missing(&error) && has_tier() => {}
                transfer => submitted.push(transfer),
            }
        }
        let ended: Vec<_> = submitted.into_iter().map(|transfer| transfer?.complete()).collect();
        let first: Result<()> = ended.into_iter().collect();
        first.map_err(|error| error.context(format_args!("cannot stage out job {}", self.id)))
    }

    /// Copies the outputs that are on the storage, before that ends.
    pub fn leave_storage(&self, is_gone: bool) -> Result<()> {
        let mut stage = lock(&self.stage);
        if stage.has_left_storage {
            return Ok(());
        }
        let saved = self.save(&mut stage, |source| self.is_on_storage(source));
        stage.has_left_storage = saved.is_ok() || is_gone;
        saved
    }

    /// Copies the outputs that [`Self::leave_storage`] has not, and applies the hints.
    pub fn end(&self, server: &Server) -> Result<()> {
        let mut stage = lock(&self.stage);
        if stage.has_ended {
            return Ok(());
        }
        let is_deployed = self.storage.as_deref().is_some_and(Storage::is_deployed);
        let is_on_storage = !stage.has_left_storage && (stage.has_run || is_deployed);
        // The hints may remove files, so they apply only after the outputs are saved.
        self.save(&mut stage, |source| is_on_storage || !self.is_on_storage(source))?;
        server.launching("dataset release").option("job", &self.id).run()?;
        stage.has_ended = true;
        Ok(())
    }
}

/// Copies the inputs, unless they are in place.
pub fn stage_in(job: &JobHandle) -> Result<()> {
    let mut stage = lock(&job.stage);
    if stage.has_run && !stage.has_left_storage {
        return Ok(());
    }
    if let Some(instance) = job.instance() {
        job.rules().apply(&instance)?;
    }
    let access = job.storage.as_ref().map(|storage| storage.context.access);
    let command = job.transfer().option("usage", "input").optional("access", access);
    let copied = job.copy(&command, &job.inputs);
    copied.map_err(|error| error.context(format_args!("cannot stage in job {}", job.id)))?;
    let declared = job.declare_outputs()?;
    let flusher = job.flush_interval().map(|interval| {
        let job = job.clone();
        Flusher::start(interval, move || job.flush(interval.as_secs()))
    });
    *stage = Stage { has_run: true, declared, flusher: flusher.transpose()?, ..Stage::default() };
    Ok(())
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_job_requirements_create(
    inputs: Array<'_, Route>,
    inputs_len: usize,
    outputs: Array<'_, Route>,
    outputs_len: usize,
    expected_outputs: Array<'_, Route>,
    expected_outputs_len: usize,
    storage: Option<&StorageHandle>,
) -> Option<Box<Requirements>> {
    create(|| {
        Ok(Requirements {
            inputs: inputs.copy(inputs_len, "the inputs")?,
            outputs: outputs.copy(outputs_len, "the outputs")?,
            expected_outputs: expected_outputs
                .copy(expected_outputs_len, "the expected outputs")?,
            storage: storage.cloned(),
        })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_job_open(id: Text<'_>) -> Option<Box<JobHandle>> {
    create(|| {
        let id = id.utf8("the job's id")?.to_owned();
        Ok(find(&id).unwrap_or_else(|| Arc::new(Job { id, ..Job::default() })))
    })
}

destructors!(ADM_job_requirements_destroy: Requirements, ADM_job_destroy: JobHandle);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_register_job(
    server: Option<&Server>,
    nodes: Option<&Resources>,
    requirements: Option<&Requirements>,
    slurm_id: u64,
    out: Out<'_, JobHandle>,
) -> Code {
    call_into(out, || {
        let needs = requirements.cloned().unwrap_or_default();
        let resolve = |routes: &[Route]| -> Result<Vec<Pair>> {
            let name = |dataset: &Dataset| Name::resolve(&dataset.0, needs.storage.as_deref());
            routes.iter().map(|Route([from, to])| Ok([name(from)?, name(to)?])).collect()
        };
        let job = Arc::new(Job {
            id: slurm_id.to_string(),
            server: given(server, "the server")?.clone(),
            inputs: resolve(&needs.inputs)?,
            outputs: resolve(&needs.outputs)?,
            expected_outputs: resolve(&needs.expected_outputs)?,
            storage: needs.storage.clone(),
            nodes: Mutex::new(nodes.cloned().unwrap_or_default()),
            rules: Mutex::default(),
            stage: Mutex::default(),
        });
        let _control = job.storage.as_deref().map(Storage::control);
        let mut registered = lock(&REGISTERED);
        if registered.iter().any(|other| other.id == job.id) {
            return Err(Code::Exists.because(format!("job {slurm_id} is already registered")));
        }
        registered.push(job.clone());
        drop(registered);
        if job.storage.as_deref().is_none_or(Storage::is_deployed) {
            stage_in(&job).inspect_err(|_| forget(&job))?;
        }
        Ok(handle(job.clone()))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_update_job(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    nodes: Option<&Resources>,
) -> Code {
    call(|| {
        given(server, "the server")?;
        let (job, nodes) = (given(job, "the job")?, given(nodes, "the resources")?);
        let mut control = job.storage.as_deref().map(|storage| (storage, storage.control()));
        if let Some((storage, control)) = &mut control {
            storage.follow(control, [&job.nodes(), nodes])?;
        }
        *lock(&job.nodes) = nodes.clone();
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_remove_job(server: Option<&Server>, job: Option<&JobHandle>) -> Code {
    call(|| {
        let (server, job) = (given(server, "the server")?, given(job, "the job")?);
        let _control = job.storage.as_deref().map(Storage::control);
        job.end(server).map(|()| forget(job))
    })
}
