//! The guest's side: runs the server and the workload.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::LocalCluster;

use super::client::Client;
use super::timeline::READY;
use super::workload::{self, FILES, ROUNDS};
use super::{cluster_spec, fua};
use crate::Outcome;
use crate::cargo::output;
use crate::vm::{Provider, SHARE, at, node};

/// File in the shared directory: see [`READY`].
pub const ACKNOWLEDGEMENTS: &str = "acknowledgements";
/// File in the shared directory: the log of `bbd format`, then of `bbd run`.
pub const TRACE: &str = "trace";
/// The client library's default server.
const ADDRESS: &str = "127.0.0.1:7400";

/// Arguments of the guest's side.
#[derive(clap::Args)]
pub struct Task {
    provider: Provider,
    programs: PathBuf,
    seed: u64,
}

/// Formats a server, runs the workload on it, and kills it.
pub fn run_task(task: &Task) -> Outcome {
    let bfs = Path::new("/run/bfs");
    node::mount_disk(bfs)?;
    let store = |address: &String| node::store(address, 1, task.provider);
    let stores = node::controllers()?.iter().map(store).collect();
    let mut spec = cluster_spec(&task.programs, Path::new("/tmp"), stores, bfs);
    spec.servers[0].address = Some(ADDRESS.to_owned());
    spec.servers[0].environment.push(("BB_LOG", fua::FILTER));
    let mut cluster = LocalCluster::create(spec)?;
    node::bind_controllers(&cluster)?;

    cluster.bootstrap()?;
    write_files(task)?;
    let server = &mut cluster.servers[0];
    server.kill()?;
    let trace = server.format_log() + &server.log();
    let file = Path::new(SHARE).join(TRACE);
    std::fs::write(&file, trace).map_err(at(&file))?;
    // The workload changes nothing on the backing file system after it has created the files, so
    // this state of it fits every cut.
    output(Command::new("umount").arg(bfs)).map(drop)
}

fn write_files(task: &Task) -> Outcome {
    let client = Client::load(&task.programs)?;
    let mut descriptors = Vec::new();
    for file in 0..FILES {
        descriptors.push(client.create(&workload::name(file))?);
        client.fsync(descriptors[file])?;
    }
    let path = Path::new(SHARE).join(ACKNOWLEDGEMENTS);
    let notes = File::options().create(true).append(true).open(&path).map_err(at(&path))?;
    let notes = std::sync::Mutex::new(notes);
    // The shared directory is not cached: the host has the byte when the write returns.
    let note = |byte| notes.lock().expect("no writer panics").write_all(&[byte]).map_err(at(&path));
    note(READY)?;
    let writer = |file: u8| {
        let descriptor = descriptors[usize::from(file)];
        for (number, round) in (1..).zip(workload::rounds(task.seed, file.into())) {
            for write in round {
                client.write(descriptor, write.offset, &write.data)?;
            }
            client.fsync(descriptor)?;
            note(file)?;
            if file == 0 && number % 30 == 0 {
                println!("round {number} of {ROUNDS}");
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writer = &writer;
        let threads: Vec<_> =
            (0..).take(FILES).map(|file| scope.spawn(move || writer(file))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no writer panics"))
    })
}
