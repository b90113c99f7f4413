//! The interpreter processes that run one program in one directory.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

use crate::program::{ENDINGS, Op, Step};

/// A step that takes this long hangs.
pub const STEP_SECONDS: u64 = 40;

/// The result of a step.
#[derive(PartialEq, Eq, Default)]
pub struct Reply {
    pub text: String,
    pub data: Vec<u8>,
}

struct Interpreter {
    pid: Pid,
    parent: Option<Pid>,
    socket: BufReader<UnixStream>,
}

impl Interpreter {
    fn send(&mut self, name: &str, arguments: &[usize]) -> io::Result<()> {
        let numbers: Vec<String> = arguments.iter().map(usize::to_string).collect();
        self.socket.get_mut().write_all(format!("{name} {}\n", numbers.join(" ")).as_bytes())
    }
}

fn receive(socket: &mut BufReader<UnixStream>) -> io::Result<Reply> {
    let mut line = String::new();
    socket.read_line(&mut line)?;
    let (len, text) = line.split_once(' ').ok_or_else(|| io::Error::other("the process died"))?;
    let mut data = vec![0; len.parse().map_err(io::Error::other)?];
    socket.read_exact(&mut data)?;
    Ok(Reply { text: text.trim_end().to_owned(), data })
}

/// Dropping this kills the processes. The test must be a subreaper, so that it inherits orphans.
pub struct Processes {
    running: BTreeMap<usize, Interpreter>,
    listener: UnixListener,
    directory: TempDir,
}

impl Processes {
    pub fn new() -> io::Result<Self> {
        let directory = TempDir::with_prefix("differential-")?;
        let listener = UnixListener::bind(directory.path().join("socket"))?;
        set_socket_timeout(&listener, Timeout::Recv, Some(Duration::from_secs(STEP_SECONDS)))?;
        Ok(Self { running: BTreeMap::new(), listener, directory })
    }

    /// Starts the interpreter `command` as process `p`.
    pub fn start(&mut self, p: usize, mut command: Command) -> io::Result<Reply> {
        // A shell starts background jobs with SIGINT ignored.
        // SAFETY: signal(2) is safe after a fork.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                Ok(())
            });
        }
        command.arg(self.directory.path().join("socket")).spawn()?;
        self.accept(p, None)
    }

    /// Waits for a new process or program, which reports its id and then its descriptors.
    fn accept(&mut self, p: usize, parent: Option<Pid>) -> io::Result<Reply> {
        let (socket, _) = self.listener.accept()?;
        socket.set_read_timeout(Some(Duration::from_secs(STEP_SECONDS)))?;
        let mut socket = BufReader::new(socket);
        let pid = receive(&mut socket)?.text.parse().ok().and_then(Pid::from_raw);
        self.running.insert(p, Interpreter { pid: pid.expect("a process id"), parent, socket });
        self.reply(p)
    }

    fn process(&mut self, p: usize) -> &mut Interpreter {
        self.running.get_mut(&p).expect("the process runs")
    }

    fn reply(&mut self, p: usize) -> io::Result<Reply> {
        receive(&mut self.process(p).socket)
    }

    /// Runs a step of a running process.
    pub fn take(&mut self, step: &Step) -> io::Result<Reply> {
        let [p, first, len, tag, other, other_fd] = step.arguments;
        if step.op == Op::End {
            return self.end(p, ENDINGS[first]);
        }
        let process = self.process(p);
        process.send(&step.op.name(), &step.arguments[1..])?;
        let (pid, parent) = (process.pid, process.parent);
        match step.op {
            Op::Exec => self.accept(p, parent),
            Op::Fork | Op::Spawn => self.reply(p).and_then(|_| self.accept(first, Some(pid))),
            Op::Race => {
                self.process(other).send("race", &[other_fd, len, tag])?;
                let text = format!("{} and {}", self.reply(p)?.text, self.reply(other)?.text);
                Ok(Reply { text, data: Vec::new() })
            }
            _ => self.reply(p),
        }
    }

    /// Ends a process, and returns its wait status.
    fn end(&mut self, p: usize, ending: &str) -> io::Result<Reply> {
        let process = self.process(p);
        let (pid, parent) = (process.pid, process.parent);
        match ending {
            "SIGTERM" => kill_process(pid, Signal::TERM)?,
            "SIGINT" => kill_process(pid, Signal::INT)?,
            "SIGKILL" => kill_process(pid, Signal::KILL)?,
            _ => process.send(ending, &[])?,
        }
        // Unlike a wait, this has a timeout.
        let mut data = Vec::new();
        process.socket.read_to_end(&mut data)?;
        self.running.remove(&p);
        let text = match self.running.values_mut().find(|other| Some(other.pid) == parent) {
            Some(parent) => {
                parent.send("wait", &[pid.as_raw_pid().cast_unsigned() as usize])?;
                receive(&mut parent.socket)?.text
            }
            None => {
                waitpid(Some(pid), WaitOptions::empty())?.expect("a status").1.as_raw().to_string()
            }
        };
        Ok(Reply { text, data })
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in self.running.values() {
            let _ = kill_process(process.pid, Signal::KILL);
        }
        // A child can be reaped only after its parent has died.
        for _ in 0..self.running.len() {
            self.running.retain(|_, one| waitpid(Some(one.pid), WaitOptions::empty()).is_err());
        }
    }
}

/// Reaps the helper processes of the preload library that have exited. `kept` are the children that
/// have another owner.
pub fn reap_orphans(kept: &[u32]) {
    let list = std::fs::read_to_string(format!("/proc/self/task/{}/children", std::process::id()));
    let pids = list.iter().flat_map(|list| list.split_whitespace()).flat_map(str::parse::<u32>);
    for pid in
        pids.filter(|pid| !kept.contains(pid)).filter_map(|pid| Pid::from_raw(pid.cast_signed()))
    {
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}
