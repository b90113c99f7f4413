//! Runs the reference data path (`crate::reference`) as one of the measured systems.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::cluster::Geometry;
use super::load::{Work, run_ranks};
use super::options::Options;
use super::workdir::Workdir;
use super::workloads::Benchmark;
use crate::process::{ChildGuard, Counters, tie_to_parent};
use crate::reference::Layout;

/// The same number of servers as `burstbay-2+1`.
const SERVERS: usize = 4;

/// The reference data path, with its preallocated files.
pub struct Reference {
    files: Vec<PathBuf>,
    clients: u64,
    bytes: u64,
    /// Length of the leading range of each file that the 4 KiB read benchmarks use.
    data_bytes: u64,
    geometry: Geometry,
    /// The directory in which small files are created.
    names: PathBuf,
}

impl Reference {
    /// Creates the servers' files, with space for `bytes` bytes of data and its parity.
    ///
    /// # Errors
    /// Fails on a file system error or an interrupt.
    pub fn prepare(workdir: &Workdir, clients: u64, bytes: u64) -> Result<Self, String> {
        let geometry = Geometry { data: 2, parity: 1 };
        let folder = workdir.folder("floor")?;
        let each = bytes / clients / (2 << 20) * (2 << 20);
        let coded = geometry.to_string().parse().map_err(|error| format!("reference: {error}"))?;
        let layout = Layout { geometry: coded, servers: SERVERS, ranks: clients, bytes: each };
        // In a very small run, a server may hold no data block.
        let data_bytes = layout.data_slots().max(1) * geometry.block_bytes();
        let mut files = Vec::new();
        for server in 0..SERVERS {
            let path = folder.join(format!("blocks{server}"));
            // Create the files the same way as Burstbay's devices.
            bb_nvme::create_file(&path, layout.slots() * geometry.block_bytes(), true, |_| ())
                .map_err(|error| format!("{}: {error}", path.display()))?;
            super::clock::check()?;
            files.push(path);
        }
        let names = folder.join("names");
        Ok(Self { files, clients, bytes: each, data_bytes, geometry, names })
    }

    /// Runs a benchmark. Returns `None` if the reference does not implement it.
    ///
    /// # Errors
    /// Fails if a process fails.
    pub fn run(&self, benchmark: &Benchmark, options: &Options) -> Option<Result<Outcome, String>> {
        match benchmark.name {
            "seq-write" | "seq-read" => Some(self.large(benchmark.name == "seq-read")),
            "small-create" | "small-create-spread" => Some(self.files(benchmark, options)),
            "fsync-64" => Some(self.small(benchmark, options)),
            "rand-read-64" => Some(self.pages(benchmark, options)),
            "fsync-1" | "rand-read-1" => Some(self.serial(benchmark, options)),
            _ => None,
        }
    }

    /// Writes or reads all blocks.
    fn large(&self, read: bool) -> Result<Outcome, String> {
        let start = |file| Server::start(|command| command.arg("floor-server").arg(file));
        let servers = self.files.iter().map(start).collect::<Result<Vec<_>, _>>()?;
        let mut clients = Vec::new();
        for rank in 0..self.clients {
            let mut command = this_program()?;
            command.args(["floor-client", "--geometry", &self.geometry.to_string()]);
            command.args(["--rank", &rank.to_string(), "--bytes", &self.bytes.to_string()]);
            command.args(["--ranks", &self.clients.to_string()]);
            if read {
                command.arg("--read");
            }
            command.args(servers.iter().map(|server| &server.address));
            clients.push(command);
        }
        measure(&servers, clients)
    }

    /// Runs one operation at a time, each on a random server.
    fn serial(&self, benchmark: &Benchmark, options: &Options) -> Result<Outcome, String> {
        let start = |file| Server::start(|command| command.arg("floor-lone-server").arg(file));
        let mut servers = self.files.iter().map(start).collect::<Result<Vec<_>, _>>()?;
        let addresses: Vec<String> = servers.iter().map(|server| server.address.clone()).collect();
        for (server, backup) in servers.iter_mut().zip(addresses.iter().cycle().skip(1)) {
            server.send_line(backup)?;
        }
        let mut command = this_program()?;
        command.args(["floor-lone", "--ops", &options.ops_of(benchmark).to_string()]);
        command.args(["--seconds", &options.seconds().to_string()]);
        if !benchmark.durable {
            command.args(["--read", &self.data_bytes.to_string()]);
        }
        command.args(&addresses);
        measure(&servers, vec![command])
    }

    /// Reads random pages from all servers.
    fn pages(&self, benchmark: &Benchmark, options: &Options) -> Result<Outcome, String> {
        let start = |file| Server::start(|command| command.arg("floor-page-server").arg(file));
        let servers = self.files.iter().map(start).collect::<Result<Vec<_>, _>>()?;
        let ranks = self.clients;
        let mut clients = Vec::new();
        for rank in 0..ranks {
            let mut command = this_program()?;
            command.args(["floor-pages", "--bytes", &self.data_bytes.to_string()]);
            command.args(["--rank", &rank.to_string()]);
            command.args(["--depth", &(benchmark.depth / ranks).max(1).to_string()]);
            command.args(["--seconds", &options.seconds().to_string()]);
            command.args(servers.iter().map(|server| &server.address));
            clients.push(command);
        }
        measure(&servers, clients)
    }

    /// Creates small files and checks that they exist afterwards.
    fn files(&self, benchmark: &Benchmark, options: &Options) -> Result<Outcome, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.names.display());
        std::fs::create_dir(&self.names).map_err(failed)?;
        let outcome = self.small(benchmark, options);
        let created = std::fs::read_dir(&self.names).map_err(failed)?.count();
        std::fs::remove_dir_all(&self.names).map_err(failed)?;
        let outcome = outcome?;
        if created as u64 != outcome.0.ops {
            return Err(format!("found {created} files, expected {}", outcome.0.ops));
        }
        Ok(outcome)
    }

    /// Runs small durable writes, each stored on two servers. Client i uses server i mod 4, whose
    /// backup is the next server.
    ///
    /// In `small-create` one server handles all files, so that they share its directory fsync. In
    /// `small-create-spread` the files are spread as in Burstbay: server i mod 4 creates client i's
    /// files and announces each to the server that will store its data.
    fn small(&self, benchmark: &Benchmark, options: &Options) -> Result<Outcome, String> {
        let creates_files = benchmark.phase == "small-create";
        let mut servers = Vec::new();
        for file in &self.files {
            servers.push(Server::start(|command| {
                command.arg("floor-log").arg(file);
                if creates_files {
                    command.arg("--names").arg(&self.names);
                }
                command
            })?);
        }
        let addresses: Vec<String> = servers.iter().map(|server| server.address.clone()).collect();
        let spread = benchmark.name == "small-create-spread";
        for (at, server) in servers.iter_mut().enumerate() {
            let backup = &addresses[(at + 1) % addresses.len()];
            let all = if spread { addresses.join(" ") } else { String::new() };
            server.send_line(&format!("{backup} {all}"))?;
        }
        let ranks = self.clients;
        let mut clients = Vec::new();
        let used = if creates_files { &addresses[..1] } else { &addresses[..] };
        for (rank, server) in (0..ranks).zip(used.chunks(1).cycle()) {
            let mut command = this_program()?;
            command.args(["floor-jobs", "--rank", &rank.to_string()]);
            command.args(if spread { &addresses } else { server });
            command.args(["--depth", &(benchmark.depth / ranks).max(1).to_string()]);
            command.args(["--len", &benchmark.len.to_string()]);
            command.args(["--ops", &options.ops_of(benchmark).to_string()]);
            command.args(["--seconds", &options.seconds().to_string()]);
            if creates_files {
                command.arg("--names").arg(&self.names);
            }
            clients.push(command);
        }
        measure(&servers, clients)
    }
}

/// The clients' results, and the kernel's counters for each server.
pub type Outcome = (Work, Vec<(String, Counters)>);

fn measure(servers: &[Server], clients: Vec<Command>) -> Result<Outcome, String> {
    let mut counted: Vec<Vec<Counters>> = Vec::new();
    let work = run_ranks(clients, 300, || {
        counted.push(servers.iter().map(|server| Counters::of(server.process.pid())).collect());
    })?;
    let [before, after] = &counted[..] else {
        return Err("the server counters were not read".to_owned());
    };
    let each = before.iter().zip(after).enumerate();
    Ok((work, each.map(|(i, (b, a))| (format!("floor{i}"), a.since(b))).collect()))
}

/// A running reference server that has printed its address.
struct Server {
    process: ChildGuard,
    address: String,
}

impl Server {
    fn start(configure: impl FnOnce(&mut Command) -> &mut Command) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("reference: {error}");
        let mut command = this_program()?;
        configure(&mut command).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;
        let out = child.stdout.take().ok_or("no pipe")?;
        let process = ChildGuard(child);
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line).map_err(failed)?;
        Ok(Self { process, address: line.trim().to_owned() })
    }

    fn send_line(&mut self, line: &str) -> Result<(), String> {
        let mut input = self.process.0.stdin.take().ok_or("no pipe")?;
        writeln!(input, "{line}").map_err(|error| format!("reference: {error}"))
    }
}

fn this_program() -> Result<Command, String> {
    let path = std::env::current_exe().map_err(|error| error.to_string())?;
    Ok(tie_to_parent(Command::new(path)))
}
