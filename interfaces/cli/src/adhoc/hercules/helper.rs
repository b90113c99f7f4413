//! `bbctl adhoc hercules`, the other end of [`bb_hosted::hercules::Deployment`].

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use bb_erasure::Geometry;
use bb_hosted::hercules::{CAPACITY_BYTES, READY};
use bb_instances::directory::Instance;
use bb_instances::launch::Launch;
use bb_instances::lock::Lock;
use bb_instances::options::{HostArgs, Placement, Shape, Start};
use bb_instances::sizes::Sizes;
use bb_instances::start::Plan;
use bb_instances::state::{Phase, State};
use bb_instances::{end, hosts, process};
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Result, invalid};
use bb_transfer::instance_end::finish_transfers;
use clap::Args;
use procfs_core::FromRead;
use procfs_core::process::Stat;

use crate::output::line;

const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Another process may create or end the instance between two steps of this one.
const ATTEMPTS: u32 = 4;

/// The fields of a deployment.
#[derive(Args, Debug)]
pub struct Request {
    name: String,
    socket: RawFd,
    #[arg(long)]
    stop: bool,
    #[arg(long)]
    hostfile: Option<PathBuf>,
    #[arg(long = "servers")]
    count: Option<u16>,
    #[arg(long, default_value_t = CAPACITY_BYTES)]
    capacity: u64,
    #[arg(long)]
    total: Option<u64>,
    #[arg(long, default_value_t = 0)]
    parity: u8,
    #[arg(long)]
    local: bool,
    #[arg(long)]
    mount_point: Option<PathBuf>,
    #[arg(long)]
    owner: Option<u32>,
    #[arg(long)]
    collective: bool,
}

pub(in crate::adhoc) fn run(request: &Request) -> Result<()> {
    let mut socket = take_over_process(request.socket)?;
    let options = ConnectOptions::default();
    let instance = Instance::named(&request.name)?;
    if request.stop {
        return reply(&mut socket, &end::stop(&instance, false, &options, finish_transfers));
    }
    let owner = request.owner.map(|pid| (pid, start_time(pid)));
    let attached = ensure(request, &instance, &options);
    reply(&mut socket, &attached)?;
    let (Ok(lock), Some((pid, started))) = (attached, owner) else { return Ok(()) };
    rustix::stdio::dup2_stderr(File::create("/dev/null")?).map_err(std::io::Error::from)?;
    std::env::set_current_dir("/")?;
    socket.set_read_timeout(Some(OWNER_CHECK_INTERVAL))?;
    while started.is_some() && start_time(pid) == started {
        match socket.read(&mut [0]) {
            Ok(1) => {
                drop(lock);
                return reply(&mut socket, &end_if_abandoned(&instance, &options));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // The owner has closed its end, as at an exec.
            _ => process::sleep(OWNER_CHECK_INTERVAL),
        }
    }
    Ok(())
}

/// Drops the descriptors and the signal settings of the program that has started this one.
fn take_over_process(socket: RawFd) -> Result<UnixStream> {
    let open = process::other_descriptors();
    if !open.contains(&socket) {
        return Err(invalid("this command is for the libraries of Hercules"));
    }
    // SAFETY: nothing in this process owns the inherited descriptors, and all zeros is an empty set.
    let socket = unsafe {
        open.into_iter().filter(|fd| *fd != socket).for_each(|fd| _ = libc::close(fd));
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        libc::sigprocmask(libc::SIG_SETMASK, &std::mem::zeroed(), std::ptr::null_mut());
        UnixStream::from_raw_fd(socket)
    };
    // A program that handles SIGTERM still needs its instance.
    process::Caught::watch(&[libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2])?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)
        .and(rustix::stdio::dup2_stdout(&null))
        .map_err(std::io::Error::from)?;
    Ok(socket)
}

fn reply<T>(socket: &mut UnixStream, result: &Result<T>) -> Result<()> {
    let text = result
        .as_ref()
        .map_or_else(|error| line(&error.to_string().replace('\n', "; ")), |_| READY.into());
    Ok(socket.write_all((text + "\n").as_bytes())?)
}

/// Tells a live process from a later one with its id.
fn start_time(pid: u32) -> Option<u64> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    (stat.state != 'Z' || stat.num_threads != 1).then_some(stat.starttime)
}

/// Starts or joins the instance. Returns the owners' lock.
fn ensure(request: &Request, instance: &Instance, options: &ConnectOptions) -> Result<Lock> {
    for _ in 0..ATTEMPTS {
        if instance
            .state()
            .is_ok_and(|state| state.phase != Phase::Starting || !instance.is_controlled())
        {
            end_if_abandoned(instance, options)?;
        }
        let outcome = match instance.state() {
            Ok(state) => join(request, instance, &state),
            Err(_) => plan(request)?.start(options),
        };
        if !outcome.as_ref().is_err_and(|error| error.errno() == Some(libc::EEXIST)) {
            return outcome;
        }
    }
    Err(invalid(format!("instance {} can be neither joined nor created", request.name)))
}

fn join(request: &Request, instance: &Instance, state: &State) -> Result<Lock> {
    let owner = instance.attach()?;
    if state.phase == Phase::Starting && request.collective {
        for launch in own_launches(state).iter().filter(|it| !instance.is_alive(it.slots[0])) {
            launch.spawn(instance, state)?.wait()?;
        }
    }
    match instance.control().and_then(|_control| instance.state()) {
        Ok(now) if now.id == state.id && now.phase == Phase::Running => Ok(owner),
        _ => Err(invalid(format!(
            "instance {} did not start; the process that created it reports why",
            request.name
        ))),
    }
}

/// Ends an instance whose programs or servers are all gone, without waiting for an agent to notice.
fn end_if_abandoned(instance: &Instance, options: &ConnectOptions) -> Result<()> {
    let is_abandoned = |state: &State| {
        state.phase != Phase::Running
            || state.is_attached && !instance.has_owner()
            || !state.slots.keys().any(|slot| instance.is_alive(*slot))
    };
    if instance.state().is_ok_and(|state| is_abandoned(&state))
        && let Ok(control) = instance.control()
        && let Some(state) = instance.state().ok().filter(is_abandoned)
    {
        end::end(instance, state, &control, false, options, finish_transfers)?;
    }
    Ok(())
}

fn own_launches(state: &State) -> Vec<Launch> {
    let own = state.slots.iter().filter(|(_, host)| hosts::is_own(host));
    own.map(|(slot, _)| Launch { launcher: None, slots: vec![*slot] }).collect()
}

fn plan(request: &Request) -> Result<Plan> {
    if request.count == Some(0) {
        return Err(invalid("an instance needs at least one server"));
    }
    let hosts = HostArgs {
        hostfile: request.hostfile.clone(),
        hosts: request.hostfile.is_none().then(|| "localhost".to_owned()),
        count: request.count,
        launcher: None,
    };
    let shape = Shape {
        hosts,
        geometry: Geometry::new(1, request.parity).ok(),
        placement: request.local.then_some(Placement::Local),
        scratch: true,
        ..Shape::default()
    };
    let mut plan = Plan::new(
        &request.name,
        &Start { name: None, mount_point: request.mount_point.clone(), shape },
        None,
    )?;
    let state = &mut plan.state;
    let share = request.total.map(|total| total.div_ceil(state.slots.len() as u64));
    // The device keeps a few percent in reserve.
    let capacity = share.unwrap_or(request.capacity);
    state.spec.memory_bytes = Sizes::memory_for(capacity.saturating_add(capacity / 16));
    // Any dataset may ask for local placement.
    state.spec.rebalances = false;
    state.is_attached = request.owner.is_some();
    if request.collective {
        plan.launches = own_launches(state);
    }
    Ok(plan)
}
