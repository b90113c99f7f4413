//! One server of a local cluster: its files, its process and its logs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::Signal;

use crate::{ClusterSpec, Kernel, Process, Result, ServerSpec, at, clock, tie_to_parent};

/// Limit for a start or a clean shutdown. It allows for an emulated CPU.
const START_STOP_SECONDS: u64 = 120;
/// `bbd run` logs this message once it accepts requests.
const READY_MESSAGE: &str = "serving";

/// A server that may or may not be running. It is killed on drop.
#[derive(Debug)]
pub struct Server {
    /// Changes to the wrappers, arguments and environment apply to the next command. Other changes
    /// need [`configure`](crate::LocalCluster::configure).
    pub spec: ServerSpec,
    number: usize,
    address: String,
    directory: PathBuf,
    program: PathBuf,
    logs: PathBuf,
    is_detachable: bool,
    kernel: Kernel,
    process: Option<Process>,
    runs: u32,
}

impl Server {
    pub(crate) fn new(cluster: &ClusterSpec, index: usize, address: String, root: &Path) -> Self {
        let number = index + 1;
        Self {
            spec: cluster.servers[index].clone(),
            number,
            address,
            directory: root.join(format!("server{number}")),
            program: cluster.programs.join("bbd"),
            logs: cluster.logs.as_deref().unwrap_or(root).to_owned(),
            is_detachable: cluster.detachable,
            kernel: cluster.kernel,
            process: None,
            runs: 0,
        }
    }

    /// The position in the cluster, from 1. The cluster map numbers servers in the order in which
    /// they join, which may differ.
    pub fn number(&self) -> usize {
        self.number
    }

    /// The `listen` address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The directory of `bb.conf`, and of the log and the devices if they are files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The path of `bb.conf`.
    pub fn config(&self) -> PathBuf {
        self.directory.join("bb.conf")
    }

    /// The process id, if the server has been started and not ended since.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// `bbd` with this server's configuration and no subcommand yet.
    pub fn command(&self) -> Command {
        self.wrapped_command(&[])
    }

    fn wrapped_command(&self, inner_wrapper: &[String]) -> Command {
        let wrappers = self.spec.wrapper.iter().chain(inner_wrapper).map(OsStr::new);
        let line: Vec<&OsStr> = wrappers.chain([self.program.as_os_str()]).collect();
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).arg("--config").arg(self.config());
        command.envs(self.spec.environment.iter().copied()).stdin(Stdio::null());
        self.kernel.filter().apply(&mut command);
        if self.is_detachable {
            command.process_group(0);
        } else {
            tie_to_parent(&mut command);
        }
        command
    }

    pub(crate) fn spawn_format(&self, arguments: &[String]) -> Result<Process> {
        let mut command = self.command();
        command.arg("format").args(arguments);
        command.stdout(self.create_log("format.out")?).stderr(self.create_log("format.log")?);
        Process::spawn(&mut command, &format!("bbd format of server {}", self.number))
    }

    /// Starts the server without waiting for it.
    pub fn spawn(&mut self) -> Result<()> {
        if self.process.is_some() {
            return Err(format!("server {} is already running", self.number));
        }
        self.runs += 1;
        let mut command = self.wrapped_command(&self.spec.run_wrapper);
        command.arg("run").args(&self.spec.run_arguments);
        command.stdout(Stdio::null()).stderr(self.create_log(&format!("{}.log", self.runs))?);
        self.process = Some(Process::spawn(&mut command, &format!("server {}", self.number))?);
        Ok(())
    }

    /// Starts the server and waits until it serves. If it exits instead, the error quotes the end
    /// of its log, and [`Self::wait_for_exit`] returns its status.
    pub fn start(&mut self) -> Result<()> {
        self.spawn()?;
        let number = self.number;
        clock::wait(&format!("the start of server {number}"), START_STOP_SECONDS, || {
            let exited = self.process()?.exit_status()?;
            let log = self.log();
            let Some(status) = exited else { return Ok(log.contains(READY_MESSAGE)) };
            let last = log.lines().next_back().unwrap_or_default();
            Err(format!("server {number} exited at startup ({status}): {last}"))
        })
    }

    /// Sends SIGKILL and waits for the exit. Fails if the server had already exited.
    pub fn kill(&mut self) -> Result<()> {
        self.process()?.signal(Signal::KILL)?;
        self.process = None;
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit. Fails unless the exit status is 0.
    pub fn stop(&mut self) -> Result<()> {
        self.terminate()?;
        match self.wait_for_exit(START_STOP_SECONDS)? {
            status if status.success() => Ok(()),
            status => Err(format!("server {} failed during shutdown ({status})", self.number)),
        }
    }

    pub(crate) fn terminate(&mut self) -> Result<()> {
        self.process()?.signal(Signal::TERM)
    }

    /// Sends SIGSTOP. The server keeps its connections open and does not reply.
    pub fn pause(&mut self) -> Result<()> {
        self.process()?.signal(Signal::STOP)
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self) -> Result<()> {
        self.process()?.signal(Signal::CONT)
    }

    /// Waits at most `seconds` for the server to exit by itself. Otherwise kills it and fails.
    pub fn wait_for_exit(&mut self, seconds: u64) -> Result<ExitStatus> {
        let status = self.process()?.wait(seconds);
        self.process = None;
        status
    }

    /// The standard error of the latest `bbd run`.
    pub fn log(&self) -> String {
        self.read_log(&format!("{}.log", self.runs))
    }

    /// The standard error of the latest `bbd format`.
    pub fn format_log(&self) -> String {
        self.read_log("format.log")
    }

    /// The number and the standard error of every `bbd run`.
    pub(crate) fn run_logs(&self) -> impl Iterator<Item = (u32, String)> {
        (1..=self.runs).map(|run| (run, self.read_log(&format!("{run}.log"))))
    }

    pub(crate) fn print_logs(&self) {
        for (run, log) in self.run_logs() {
            println!("--- server {}, run {run}:\n{log}", self.number);
        }
    }

    pub(crate) fn take_process(&mut self) -> Option<Process> {
        self.process.take()
    }

    pub(crate) fn read_log(&self, suffix: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(suffix)).unwrap_or_default()).into_owned()
    }

    fn create_log(&self, suffix: &str) -> Result<File> {
        let path = self.log_path(suffix);
        File::create(&path).map_err(at(&path))
    }

    fn log_path(&self, suffix: &str) -> PathBuf {
        self.logs.join(format!("bbd{}.{suffix}", self.number))
    }

    fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().ok_or_else(|| format!("server {} is not running", self.number))
    }
}
