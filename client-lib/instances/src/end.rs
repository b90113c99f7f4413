//! Ends an instance. Every ending takes this path, so every ending syncs first.

use bb_client::ClusterView;
use bb_proto::Kind;
use bb_proto::engine::RefuseWrites;
use bb_staging::connection::ConnectOptions;
use bb_staging::error::{Error, Result};
use bb_staging::events;
use bb_staging::text::{bytes, counted, shown};
use futures_util::future::join_all;

use crate::admin::flush::{self, Flushed};
use crate::cluster::{self, Cluster, REQUEST_TIMEOUT};
use crate::directory::Instance;
use crate::lock::Lock;
use crate::process::Progress;
use crate::state::{Phase, State};

/// How long the agents may take to exit. One that is later finds its directory gone, and exits then.
const EXIT_SECONDS: u64 = 30;
/// The timeout of a sync that cannot complete, because too many servers are lost.
const HOPELESS_SYNC_SECONDS: u64 = 5;

/// Completes the transfers out of an instance, and describes those that have not succeeded. It gives
/// up after the given seconds without progress. The crate of the transfers provides this function,
/// because it depends on this one.
pub type FinishTransfers = fn(&Instance, &State, u64) -> Vec<String>;

/// Waits for other commands, and ends the instance. Returns the bytes of a final sync.
pub fn stop(
    instance: &Instance,
    force: bool,
    options: &ConnectOptions,
    transfers: FinishTransfers,
) -> Result<Option<u64>> {
    match instance.control().and_then(|control| Ok((instance.state()?, control))) {
        Ok((state, control)) => end(instance, state, &control, force, options, transfers),
        // An agent or another command has ended it meanwhile.
        Err(error) if error.errno() == Some(libc::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Warns before a final sync if clients may hold writes that they have not sent.
pub fn warn_of_clients(instance: &Instance, options: &ConnectOptions) {
    let state = instance.state().ok().filter(State::needs_sync);
    let view = state.and_then(|state| Cluster::new(instance, &state, options).ok()?.view().ok());
    let mut statuses = view.iter().flat_map(|view| &view.reports).flat_map(|it| &it.status);
    if statuses.any(|status| status.sessions > 0) {
        events::warning(
            "a mount or a program has not disconnected; if it has a file open, its writes since \
             the last fsync may be lost, and its close then fails",
        );
    }
}

/// Ends the instance. If a transfer or the sync fails, it stays, detached and without a time limit.
pub fn end(
    instance: &Instance,
    state: State,
    control: &Lock,
    force: bool,
    options: &ConnectOptions,
    transfers: FinishTransfers,
) -> Result<Option<u64>> {
    let lost = state.slots.keys().filter(|slot| !instance.is_alive(**slot)).count();
    let mut unsaved = Vec::new();
    if !force && state.phase == Phase::Running && lost <= state.spare_servers() {
        unsaved = transfers(instance, &state, cluster::timeout(options));
    }
    let mut synced = None;
    let mut place = String::new();
    if let Some(backing) = state.spec.backing.as_deref().filter(|_| state.needs_sync()).map(shown) {
        // A full home directory must not prevent the sync.
        let syncing = State { phase: Phase::Syncing, ..state.clone() };
        instance.save(&syncing, control).unwrap_or_else(events::warning);
        match sync(instance, &state, options) {
            Ok(bytes) => synced = Some(bytes),
            Err(reasons) => {
                unsaved.extend(reasons);
                place = format!(" in {backing}");
            }
        }
    }
    if !force && !unsaved.is_empty() {
        // The user may have to write in order to remove the cause.
        if let Ok(cluster) = Cluster::new(instance, &state, options) {
            let _ = cluster.view().and_then(|view| refuse_writes(&cluster, &view, false));
        }
        let name = instance.name();
        let list = unsaved.join("\n  ");
        let kept =
            State { phase: Phase::Running, is_attached: false, deadline: None, unsaved, ..state };
        instance.save(&kept, control).unwrap_or_else(events::warning);
        let text = format!(
            "instance {name} has data that is not saved{place}:\n  {list}\nThe instance stays, \
             detached. Remove the cause and run `bbctl adhoc stop {name}`, or add --force to \
             discard that data."
        );
        return Err(Error::new(libc::EIO, text));
    }
    unsaved.iter().for_each(|why| events::warning(format!("discarded: {why}")));
    tear_down(instance, state, control).map(|()| synced)
}

/// Makes the agents exit, and removes the instance's files.
pub fn tear_down(instance: &Instance, state: State, control: &Lock) -> Result<()> {
    let state = State { phase: Phase::Stopping, ..state };
    // Without room for the new state, the removal of the directory tells the agents.
    if instance.save(&state, control).is_ok() {
        await_exits(instance, state.slots.iter());
    }
    instance.remove(&state)
}

/// Waits until the agents of these slots have ended their servers.
pub fn await_exits<'a>(instance: &Instance, slots: impl Iterator<Item = (&'a u32, &'a String)>) {
    let mut progress = Progress::new();
    for (slot, host) in slots {
        while instance.is_alive(*slot) {
            if progress.seconds() >= EXIT_SECONDS {
                events::warning(format_args!("the server on {host} has not exited yet"));
                break;
            }
            progress.pause(&format!("waiting for the server on {host} to exit"));
        }
    }
}

/// Returns the synced bytes, or a description of the unsaved data.
fn sync(
    instance: &Instance,
    state: &State,
    options: &ConnectOptions,
) -> std::result::Result<u64, Vec<String>> {
    let mut cluster = Cluster::new(instance, state, options).map_err(|it| vec![it.to_string()])?;
    let lost = state.slots.iter().filter(|(slot, _)| !instance.is_alive(**slot));
    let mut unsaved: Vec<String> = lost
        .map(|(_, host)| format!("the server on {host} is gone, with its unsynced data"))
        .collect();
    if unsaved.len() > state.spare_servers() {
        cluster.connection.timeout = options.timeout.unwrap_or(HOPELESS_SYNC_SECONDS);
    } else {
        unsaved.clear();
    }
    match flush_without_writers(&cluster) {
        Ok(flushed) if flushed.failures.is_empty() => return Ok(flushed.bytes),
        Ok(flushed) => {
            unsaved.extend(flushed.failures.iter().map(ToString::to_string));
            let dirty = flushed.dirty_bytes;
            unsaved.extend((dirty > 0).then(|| format!("{} remain in the instance", bytes(dirty))));
            let names = flushed.unpublished_names;
            unsaved.extend(
                (names > 0).then(|| format!("it has {}", counted(names, "unpublished name"))),
            );
        }
        Err(error) => unsaved.push(error.to_string()),
    }

    Err(unsaved)
}

/// A server that restarts accepts writes again, so the flush is then repeated.
fn flush_without_writers(cluster: &Cluster) -> Result<Flushed> {
    let Cluster { connection, observer, executor } = cluster;
    let processes = |view: &ClusterView| -> Vec<(u32, u64)> {
        view.map.data_nodes().map(|node| (node.id, node.incarnation)).collect()
    };
    loop {
        let view = cluster.retry(|view| refuse_writes(cluster, &view, true).map(|()| view))?;
        let refusing = processes(&view);
        let flushed = executor.block_on(flush::flush(&executor.rt(), observer, connection, view));
        if !flushed.failures.is_empty() || processes(&cluster.retry(Ok)?) == refusing {
            return Ok(flushed);
        }
    }
}

fn refuse_writes(cluster: &Cluster, view: &ClusterView, refuse: bool) -> Result<()> {
    let request = RefuseWrites { refuse };
    let calls = view.map.data_nodes().map(async |node| {
        let call = cluster.observer.request::<_, ()>(
            &node.address,
            Kind::RefuseWrites,
            &request,
            REQUEST_TIMEOUT,
        );
        call.await.map_err(|error| Error::from(error).context(&node.address))
    });
    cluster.executor.block_on(join_all(calls)).into_iter().collect()
}
