//! The final checks, after all faults are removed: all data is readable, it reaches the backing
//! file system, the counters add up, and space is reclaimed.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{ClientOptions, Error};
use bb_proto::meta::Residency;

use super::accounting;
use super::replicas;
use crate::nemesis::cluster::calm_down;
use crate::nemesis::node::heal;
use crate::scenario::profile::Family;
use crate::workload::{Bench, STRANGER, appended_records};
use crate::world::ClientProcess;

/// Time for background work to finish: orphan collection, releases and session expiry.
const SETTLE: Duration = Duration::from_secs(90);
/// An upper bound on the size of a workload file.
const FILE_BYTES: usize = 4 << 20;

/// Runs all final checks and records failures as violations.
pub async fn check_all(bench: &Rc<Bench>) {
    if bench.family.has_nodes() {
        calm_down(bench).await;
    } else {
        heal(bench).await;
    }
    if bench.has_failed() {
        return;
    }
    if bench.family == Family::NodesCalm && bench.world.tally.borrow().ended_by_themselves > 0 {
        return bench.violation("a server exited although no fault was injected".to_owned());
    }
    let options =
        ClientOptions { command_timeout: Duration::from_secs(200), ..ClientOptions::default() };
    let process = match bench.world.connect(options).await {
        Ok(process) => process,
        Err(why) => return bench.violation(format!("the final client cannot connect: {why}")),
    };
    let (bench2, process2) = (bench.clone(), process.clone());
    let checks = process.rt.spawn(async move {
        let result = check(&bench2, &process2).await;
        if let Err(error) = result {
            bench2.violation(format!("after all faults were removed: {error}"));
        }
    });
    let _ = checks.await;
    bench.world.kill_client(&process);
}

async fn check(bench: &Rc<Bench>, process: &Rc<ClientProcess>) -> Result<(), Error> {
    let files: Vec<(String, u64)> = (0..bench.names.len())
        .map(|at| bench.names.get(at))
        .filter_map(|slot| slot.file.map(|file| (slot.path, file)))
        .collect();
    for (path, id) in &files {
        read_whole(bench, process, path, *id).await?;
        sync_whole(bench, process, path, *id).await?;
        if bench.has_failed() {
            return Ok(());
        }
    }
    check_appended(bench, process).await?;
    settle(bench).await;
    check_counts(bench, process).await?;
    if bench.family.has_nodes() {
        replicas::check_replicas(bench).await;
    }
    remove_all(bench, process).await?;
    settle(bench).await;
    let tally = &bench.world.tally;
    tally.borrow_mut().reconstructed += process.client.reconstructed_blocks();
    check_space(bench, process).await
}

async fn settle(bench: &Bench) {
    bench.rt().sleep(SETTLE).await;
}

async fn read_whole(
    bench: &Bench,
    process: &ClientProcess,
    path: &str,
    id: u64,
) -> Result<(), Error> {
    let begun = bench.tick();
    let file = process.client.open(path.as_bytes(), libc::O_RDONLY, 0).await?;
    let mut bytes = vec![0xEE; FILE_BYTES];
    let got = file.pread(&mut bytes, 0).await?;
    bench.note(|| format!("{path} (f{id}) final read: {got} bytes"));
    let verdict = {
        let model = bench.model.borrow();
        model
            .check_read(id, process.actor, begun, begun, 0, &bytes[..got])
            .and_then(|()| model.check_size(id, process.actor, begun, begun, got as u64))
    };
    bench.judge("final read", process.actor, verdict);
    file.close().await
}

async fn sync_whole(
    bench: &Bench,
    process: &ClientProcess,
    path: &str,
    id: u64,
) -> Result<(), Error> {
    let file = process.client.open(path.as_bytes(), libc::O_RDONLY, 0).await?;
    let begun = bench.tick();
    file.start(Residency::Sync, 0, 0, 0).await?.wait(|_| {}).await?;
    file.close().await?;
    let Some(bytes) = bench.world.bfs.files().remove(path.as_bytes()) else {
        bench.violation(format!("{path} is not on the backing file system"));
        return Ok(());
    };
    let verdict = {
        let model = bench.model.borrow();
        model
            .check_read(id, STRANGER, begun, begun, 0, &bytes)
            .and_then(|()| model.check_size(id, STRANGER, begun, begun, bytes.len() as u64))
    };
    bench.judge("final BFS check", STRANGER, verdict);
    Ok(())
}

async fn check_appended(bench: &Bench, process: &ClientProcess) -> Result<(), Error> {
    let file = match process.client.open(b"/append", libc::O_RDONLY, 0).await {
        Ok(file) => file,
        Err(error) if error.errno() == libc::ENOENT && bench.appended.borrow().is_empty() => {
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let mut bytes = vec![0; 16 << 20];
    let got = file.pread(&mut bytes, 0).await?;
    let found = appended_records(&bytes[..got]);
    for (number, durable) in bench.appended.borrow().iter() {
        let times = found.get(number).copied().unwrap_or(0);
        if times > 1 || *durable && times == 0 {
            bench.violation(format!("record {number} (durable: {durable}) appears {times} times"));
            break;
        }
    }
    file.close().await
}

/// Checks the accounting after all files were synced. No bytes may still be pending.
async fn check_counts(bench: &Bench, process: &ClientProcess) -> Result<(), Error> {
    accounting::check_quiet(bench, process).await?;
    let bytes = accounting::all_bytes(&accounting::status(bench, process).await?);
    bench.note(|| format!("bytes by state: {bytes:?}"));
    if bytes.pending != 0 {
        bench.violation(format!("{} bytes are pending, but no sync is in flight", bytes.pending));
    }
    Ok(())
}

async fn remove_all(bench: &Bench, process: &ClientProcess) -> Result<(), Error> {
    for entry in process.client.readdir(b"/").await? {
        let path = [b"/", &entry.name[..]].concat();
        let attributes = process.client.lstat(&path).await?;
        if attributes.mode & libc::S_IFMT == libc::S_IFDIR {
            process.client.rmdir(&path).await?;
        } else {
            process.client.unlink(&path).await?;
        }
    }
    let left = bench.world.bfs.files();
    if !left.is_empty() {
        let names: Vec<_> = left.keys().map(|name| String::from_utf8_lossy(name)).collect();
        bench.violation(format!("still on the backing file system: {names:?}"));
    }
    Ok(())
}

/// Checks that no space is in use and no silly-rename entry remains after all files were removed.
async fn check_space(bench: &Bench, process: &ClientProcess) -> Result<(), Error> {
    accounting::check_quiet(bench, process).await?;
    let status = accounting::status(bench, process).await?;
    let nodes = bench.world.nodes();
    let leftovers = || accounting::leftovers(&nodes);
    for device in &accounting::devices(&nodes, &status) {
        // A failed device frees nothing.
        let well = device.problem.is_empty();
        if well && (device.used_bytes != 0 || device.blocks != 0) {
            bench.violation(format!(
                "device {} holds {} blocks, {} bytes, but no file exists: {}",
                device.device,
                device.blocks,
                device.used_bytes,
                leftovers()
            ));
        }
    }
    let bytes = accounting::all_bytes(&status);
    if bytes.fragments != 0 {
        let leftovers = leftovers();
        bench.violation(format!("fragments remain, but no file exists: {bytes:?}: {leftovers}"));
    }
    let hidden = bench.world.bfs.hidden_names();
    if !hidden.is_empty() {
        bench.violation(format!("silly-rename entries remain, but no file is open: {hidden:?}"));
    }
    Ok(())
}
