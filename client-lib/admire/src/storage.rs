//! Ad hoc storage, which is an ad hoc instance of the same name.
//!
//! The locks are taken in this order: `Storage::control`, those of a job, and then any other.

use std::ffi::{c_char, c_int};
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bb_hosted::host_file::is_loopback;
use bb_hosted::json::TierList;
use bb_hosted::json::instance::InstanceReport;

use crate::boundary::{
    Code, Out, Result, Text, allocate_with_text, call, call_into, choice, create, destructors,
    given, handle, invalid, lock,
};
use crate::job::{self, JobHandle};
use crate::names::Name;
use crate::nodes::Resources;
use crate::pfs;
use crate::server::{Command, Server, instance_name};
use crate::status::Report;
use crate::storage_context::{Context, Mode};
use crate::transfer::{Transfer, reports};

static REGISTERED: Mutex<Vec<StorageHandle>> = Mutex::new(Vec::new());

/// `ADM_adhoc_storage_t`
pub type StorageHandle = Arc<Storage>;

pub struct Storage {
    pub name: String,
    pub context: Context,
    /// Where preloaded programs find it.
    pub mount_point: Vec<u8>,
    /// Held during each change of the storage or of its jobs.
    control: Mutex<Control>,
    /// False until this process has started or joined the instance. Another instance of the same
    /// name is therefore never resized or stopped.
    is_deployed: AtomicBool,
}

pub struct Control {
    /// If it is empty, the storage takes the nodes of its job.
    nodes: Resources,
}

pub fn find(matches: impl Fn(&Storage) -> bool) -> Option<StorageHandle> {
    lock(&REGISTERED).iter().find(|storage| matches(storage)).cloned()
}

/// The instance's status. `NotFound` if it does not exist.
pub fn status(instance: &str) -> Result<InstanceReport> {
    Server::default().command("adhoc status").operands([instance]).read()
}

/// Adds the servers to a command. Each entry of `nodes` is one.
fn with_servers<'a>(command: Command<'a>, nodes: &Resources, names_hosts: bool) -> Command<'a> {
    let hosts = (names_hosts && !nodes.0.is_empty()).then(|| nodes.0.join(","));
    let count = (!nodes.0.is_empty()).then(|| nodes.0.len().to_string());
    command.optional("hosts", hosts).optional("servers", count)
}

impl Storage {
    fn new(
        name: Text<'_>,
        kind: c_int,
        context: Option<&Context>,
        nodes: Option<&Resources>,
    ) -> Result<Self> {
        let name = instance_name(name.utf8("the name")?)?;
        let (mut context, nodes) = (given(context, "the context")?.clone(), nodes.cloned());
        if !choice(kind, &[true, false, true, true], "ADM_adhoc_storage_type_t")? {
            return Err(Code::UnsupportedType.because("dataClay's objects are not supported"));
        }
        let default = || format!("/adhoc/{name}").into_bytes();
        let mount_point = context.options.entry("mount-point").or_insert_with(default).clone();
        let control = Mutex::new(Control { nodes: nodes.unwrap_or_default() });
        Ok(Self { name, context, mount_point, control, is_deployed: false.into() })
    }

    pub fn control(&self) -> MutexGuard<'_, Control> {
        lock(&self.control)
    }

    pub fn is_deployed(&self) -> bool {
        self.is_deployed.load(Ordering::SeqCst)
    }

    /// Adopts the running instance, with its mount point.
    fn join(&mut self) -> Result<()> {
        if let Some(path) = status(&self.name)?.mount_point {
            self.mount_point = path.into_os_string().into_vec();
        }
        self.is_deployed = true.into();
        Ok(())
    }

    fn start(&self, control: &Control) -> Result<()> {
        let Context { mode, walltime_minutes, options, .. } = &self.context;
        if *mode == Mode::SeparateExisting {
            return status(&self.name).map(drop);
        }
        let follows_job = control.nodes.0.is_empty() && *mode == Mode::InJob;
        let job = job::using(self).into_iter().next().filter(|_| follows_job);
        let nodes = job.map_or_else(|| control.nodes.clone(), |job| job.nodes());
        // Without hosts, the instance listens only on loopback. In a job it would take all nodes.
        let names_hosts = !nodes.0.iter().all(|host| is_loopback(host))
            || std::env::var_os("SLURM_JOB_NODELIST").is_some();
        let server = Server::default();
        let command = server.command("adhoc start").option("name", &self.name);
        // ADMIRE saves only the declared outputs, also if the mount point exists.
        let command = command.flag("scratch", !options.contains_key("backing"));
        let limit = (*walltime_minutes > 0).then(|| format!("{walltime_minutes}m"));
        let command = with_servers(command.optional("time-limit", limit), &nodes, names_hosts);
        options.iter().fold(command, |it, (name, value)| it.option(name, value)).run()
    }

    fn deploy(&self) -> Result<()> {
        let control = self.control();
        if !self.is_deployed() {
            self.start(&control)?;
            self.is_deployed.store(true, Ordering::SeqCst);
        }
        job::using(self).iter().try_for_each(job::stage_in)
    }

    /// Changes the servers, if the instance runs.
    fn resize(&self, nodes: &Resources) -> Result<()> {
        if nodes.0.is_empty() {
            return Err(invalid(format!("ad hoc storage {} would have no node", self.name)));
        } else if !self.is_deployed() {
            return Ok(());
        }
        let server = Server::default();
        let command = with_servers(server.command("adhoc resize"), nodes, true);
        command.operands([&self.name]).run()
    }

    /// Follows a change of its job's nodes.
    pub fn follow(&self, control: &mut Control, [before, after]: [&Resources; 2]) -> Result<()> {
        if self.context.mode != Mode::InJob || before == after {
            return Ok(());
        } else if control.nodes.0.is_empty() {
            return self.resize(after);
        }
        let nodes = control.nodes.without_departed(before, after);
        if nodes != control.nodes {
            self.resize(&nodes)?;
            control.nodes = nodes;
        }
        Ok(())
    }

    /// The server of the user's queue, and whether the queue is on this instance and ends with it.
    fn queue(&self, server: &Server) -> Result<(Server, bool)> {
        let TierList { tiers } = server.command("tiers").read()?;
        let tier = |name: &str| tiers.iter().find(|tier| tier.name == name);
        let has_site = tier("lustre").is_some_and(|tier| tier.kind != "directory");
        let location = tier("bb").map(|tier| &tier.location);
        Ok(match location.and_then(|location| location.strip_prefix("instance ")) {
            Some(instance) => (server.clone(), instance == self.name),
            None if has_site => (server.clone(), false),
            None => (server.on_instance(&self.name), true),
        })
    }

    /// Saves all that would be lost with the instance.
    fn vacate(&self, server: &Server) -> Result<()> {
        let (server, has_queue) = self.queue(server)?;
        let (jobs, stays) = (job::using(self), self.context.mode == Mode::SeparateExisting);
        let left: Vec<_> = jobs.iter().map(|job| job.leave_storage(false)).collect();
        left.into_iter().collect::<Result<()>>()?;
        if stays {
            return Ok(());
        }
        self.drain(&server, has_queue)?;
        jobs.iter().filter(|_| has_queue).try_for_each(|job| job.end(&server))
    }

    /// Waits for the transfers that read or write the instance, or that it has in its queue.
    fn drain(&self, server: &Server, has_queue: bool) -> Result<()> {
        let uses = |report: &Report| {
            has_queue || report.pairs().flatten().any(|name| Name::may_be_on(name, &self.name))
        };
        let mut pending = reports(server.command("ops list"))?;
        pending.retain(|report| report.is_pending() && uses(report));
        if let Some(held) = pending.iter().find(|report| report.is_held()) {
            let id = held.id();
            return Err(Code::Busy.because(format!("transfer {id} is held; release or cancel it")));
        }
        pending.iter().try_for_each(|report| Transfer::new(server, report).complete())
    }

    fn terminate(&self, server: &Server, _control: &Control) -> Result<()> {
        if !self.is_deployed() {
            return Ok(());
        }
        // An instance that has reached its walltime is gone.
        if status(&self.name).is_err_and(|error| error.code == Code::NotFound) {
            self.is_deployed.store(false, Ordering::SeqCst);
            let left: Vec<_> = job::using(self).iter().map(|job| job.leave_storage(true)).collect();
            return left.into_iter().collect();
        }
        let stays = format!("ad hoc storage {} keeps running", self.name);
        self.vacate(server).map_err(|error| error.context(stays))?;
        if self.context.mode != Mode::SeparateExisting {
            Server::default().command("adhoc stop").operands([&self.name]).run()?;
        }
        self.is_deployed.store(false, Ordering::SeqCst);
        Ok(())
    }
}

fn on_storage(
    server: Option<&Server>,
    storage: Option<&StorageHandle>,
    body: impl FnOnce(&Server, &StorageHandle) -> Result<()>,
) -> Code {
    call(|| body(given(server, "the server")?, given(storage, "the ad hoc storage")?))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_adhoc_storage_create(
    name: Text<'_>,
    kind: c_int,
    _id: u64,
    context: Option<&Context>,
    nodes: Option<&Resources>,
) -> Option<Box<StorageHandle>> {
    create(|| {
        let mut storage = Storage::new(name, kind, context, nodes)?;
        if let Some(registered) = find(|it| it.name == storage.name) {
            return Ok(registered);
        }
        match storage.join() {
            Err(error) if error.code != Code::NotFound => Err(error),
            _ => Ok(Arc::new(storage)),
        }
    })
}

destructors!(ADM_adhoc_storage_destroy: StorageHandle);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_register_adhoc_storage(
    server: Option<&Server>,
    name: Text<'_>,
    kind: c_int,
    context: Option<&Context>,
    nodes: Option<&Resources>,
    out: Out<'_, StorageHandle>,
) -> Code {
    call_into(out, || {
        given(server, "the server")?;
        let mut storage = Storage::new(name, kind, context, nodes)?;
        if storage.context.mode == Mode::SeparateExisting {
            storage.join()?;
        }
        let (name, is_pfs) = (&storage.name, pfs::find(&storage.name).is_some());
        let mut registered = lock(&REGISTERED);
        if is_pfs || registered.iter().any(|it| it.name == *name) {
            return Err(Code::Exists.because(format!("the name {name} is already registered")));
        }
        let storage = Arc::new(storage);
        registered.push(storage.clone());
        Ok(handle(storage))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_deploy_adhoc_storage(
    server: Option<&Server>,
    storage: Option<&StorageHandle>,
    path: Out<'_, c_char>,
) -> Code {
    on_storage(server, storage, |_, storage| {
        let path = path.map(|path| path.write(std::ptr::null_mut()));
        storage.deploy()?;
        if let Some(path) = path {
            *path = allocate_with_text(&storage.mount_point, |_| ())?.cast();
        }
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_update_adhoc_storage(
    server: Option<&Server>,
    storage: Option<&StorageHandle>,
    nodes: Option<&Resources>,
) -> Code {
    on_storage(server, storage, |_, storage| {
        let (nodes, mut control) = (given(nodes, "the resources")?, storage.control());
        storage.resize(nodes).map(|()| control.nodes = nodes.clone())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_set_io_resources(
    server: Option<&Server>,
    _job: Option<&JobHandle>,
    storage: Option<&StorageHandle>,
    nodes: Option<&Resources>,
) -> Code {
    ADM_update_adhoc_storage(server, storage, nodes)
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_terminate_adhoc_storage(
    server: Option<&Server>,
    storage: Option<&StorageHandle>,
) -> Code {
    on_storage(server, storage, |server, storage| storage.terminate(server, &storage.control()))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_remove_adhoc_storage(
    server: Option<&Server>,
    storage: Option<&StorageHandle>,
) -> Code {
    on_storage(server, storage, |server, storage| {
        storage.terminate(server, &storage.control())?;
        lock(&REGISTERED).retain(|other| !Arc::ptr_eq(other, storage));
        Ok(())
    })
}
