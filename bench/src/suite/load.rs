//! Compiles the load generator, starts its processes together, and collects their results.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use serde_json::Value;

use super::clock;
use super::histogram::Histogram;
use crate::process::{ChildGuard, output, tie_to_parent};

/// Timeout for a process to report that it is ready.
const READY_SECONDS: u64 = 60;

/// The compiled load generator, linked against the library under its installed names.
#[derive(Debug)]
pub struct Loader {
    folder: PathBuf,
    environment: Vec<(&'static str, PathBuf)>,
    /// The words before the program's name.
    launcher: Vec<String>,
    /// The user's client settings apply, because they lead to an existing cluster.
    pub keeps_user_settings: bool,
    /// The processes run with this user and group id.
    pub user: Option<u32>,
}

/// The combined results of a benchmark's ranks.
#[derive(Clone, Debug, Default)]
pub struct Work {
    /// Time from the first start to the last end.
    pub seconds: f64,
    /// Application bytes written or read.
    pub bytes: u64,
    /// Total operations.
    pub ops: u64,
    /// Operations per rank.
    pub ops_of_ranks: Vec<u64>,
    /// User and system time per rank.
    pub cpu_seconds: Vec<f64>,
    /// Peak memory per rank.
    pub peak_kib: Vec<u64>,
    /// Latencies of single calls, if they are timed.
    pub latencies: Histogram,
}

impl Loader {
    /// Compiles bench/c/load into `folder`, as a user would.
    ///
    /// # Errors
    /// Fails if the library is missing or the compiler fails.
    pub fn compile(folder: &Path, library: &Path) -> Result<Self, String> {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
        // Another user may not be able to reach the original.
        let copy = folder.join("libbb_capi.so");
        fs::copy(library, &copy).map_err(|e| format!("{}: {e}", library.display()))?;
        for name in ["libbb_client.so.1", "libbb_client.so", "libim_client.so"] {
            symlink(&copy, folder.join(name)).map_err(failed)?;
        }
        let sources = fs::read_dir(here.join("c/load")).map_err(failed)?;
        let mut sources: Vec<PathBuf> = sources.flatten().map(|entry| entry.path()).collect();
        sources.retain(|path| path.extension().is_some_and(|extension| extension == "c"));
        let mut command = Command::new("cc");
        command.args(["-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O2", "-I"]);
        command.arg(here.join("../client-lib/c-api/include")).arg("-L").arg(folder);
        command.arg("-o").arg(folder.join("load")).args(sources);
        output({
            command.args(["-lim_client", "-pthread", "-lm"]);
            command
        })?;
        Ok(Self {
            folder: folder.to_path_buf(),
            environment: Vec::new(),
            launcher: Vec::new(),
            keeps_user_settings: false,
            user: None,
        })
    }

    /// Returns the same program under the preload library, which serves `mount_point`.
    #[must_use]
    pub fn preloading(&self, library: PathBuf, mount_point: PathBuf) -> Self {
        let environment = vec![("LD_PRELOAD", library), ("BB_FUSE_MOUNT", mount_point)];
        Self {
            folder: self.folder.clone(),
            environment,
            launcher: Vec::new(),
            keeps_user_settings: false,
            user: self.user,
        }
    }

    /// Returns the same program under `bbctl run`, which mounts the buffer on `mount_point`.
    #[must_use]
    pub fn in_job(&self, bbctl: &Path, mount_point: PathBuf) -> Self {
        Self {
            folder: self.folder.clone(),
            environment: vec![("BB_FUSE_MOUNT", mount_point)],
            launcher: vec![bbctl.display().to_string(), "run".to_owned(), "--".to_owned()],
            keeps_user_settings: false,
            user: self.user,
        }
    }

    /// Selects the ad hoc instance that has this directory.
    #[must_use]
    pub fn on_instance(self, directory: PathBuf) -> Self {
        Self { environment: vec![("BB_INSTANCE", directory)], ..self }
    }

    /// Runs one process per argument list with [`run_ranks`]. `configuration` is the client
    /// library's file.
    ///
    /// # Errors
    /// Fails if a process fails or exceeds `seconds_max`.
    pub fn run(
        &self,
        ranks: &[Vec<String>],
        configuration: Option<&Path>,
        seconds_max: u64,
        measure: impl FnMut(),
    ) -> Result<Work, String> {
        let commands =
            ranks.iter().map(|arguments| self.command(arguments, configuration)).collect();
        run_ranks(commands, seconds_max, measure)
    }

    /// Returns the command for one process.
    pub fn command(&self, arguments: &[String], configuration: Option<&Path>) -> Command {
        self.command_under(&[], arguments, configuration)
    }

    /// Returns the command for one process, prefixed with `tool`.
    pub fn command_under(
        &self,
        tool: &[String],
        arguments: &[String],
        configuration: Option<&Path>,
    ) -> Command {
        let program = self.folder.join("load").display().to_string();
        let line = [tool, &self.launcher, &[program], arguments].concat();
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]).env("LD_LIBRARY_PATH", &self.folder);
        if !self.keeps_user_settings {
            remove_user_settings(&mut command);
        }
        command.envs(self.environment.iter().cloned());
        if let Some(id) = self.user {
            command.uid(id).gid(id);
        }
        if let Some(path) = configuration {
            command.env("IM_CLIENT_CFG_FILE", path);
        }
        tie_to_parent(command)
    }
}

/// Removes the user's own client settings, which must not affect the measurement.
pub fn remove_user_settings(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os() {
        let is_setting = |name: &str| name.starts_with("IM_") || name.starts_with("BB_");
        // The test kit has set this one, for the munged that it has started.
        if name.to_str().is_some_and(is_setting) && name != "BB_MUNGE_SOCKET" {
            command.env_remove(name);
        }
    }
    command
}

/// Starts the commands, waits until all are ready, releases them together, and sums their results.
/// Calls `measure` once when all are ready and once when all have reported.
///
/// # Errors
/// Fails if a process fails or exceeds `seconds_max`.
pub fn run_ranks(
    commands: Vec<Command>,
    seconds_max: u64,
    mut measure: impl FnMut(),
) -> Result<Work, String> {
    let mut all = commands.into_iter().map(Rank::start).collect::<Result<Vec<_>, _>>()?;
    for rank in &mut all {
        let line = rank.line(READY_SECONDS)?;
        if line != "ready" {
            return Err(format!("a client printed '{line}' instead of 'ready'"));
        }
    }
    measure();
    for rank in &mut all {
        rank.input
            .write_all(b"go\n")
            .map_err(|error| format!("cannot write to a client: {error}"))?;
    }
    let mut lines = Vec::new();
    for rank in &mut all {
        lines.push(rank.line(seconds_max)?);
    }
    measure();
    for rank in &mut all {
        rank.wait()?;
    }
    sum(&lines)
}

struct Rank {
    child: ChildGuard,
    input: ChildStdin,
    lines: Receiver<String>,
    errors: Receiver<String>,
}

impl Rank {
    fn start(mut command: Command) -> Result<Self, String> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child =
            command.spawn().map_err(|error| format!("cannot start the load generator: {error}"))?;
        let (Some(input), Some(out), Some(err)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err("no pipes".to_owned());
        };
        let child = ChildGuard(child);
        Ok(Self { child, input, lines: lines_of(out)?, errors: lines_of(err)? })
    }

    fn line(&mut self, seconds: u64) -> Result<String, String> {
        let start = clock::now();
        loop {
            match self.lines.recv_timeout(Duration::from_millis(50)) {
                Ok(line) => return Ok(line),
                Err(RecvTimeoutError::Disconnected) => return Err(self.failure_message()),
                Err(RecvTimeoutError::Timeout) => clock::check()?,
            }
            if start.elapsed().as_secs() >= seconds {
                return Err(format!(
                    "a client timed out after {seconds} s; {}",
                    self.stderr_tail()
                ));
            }
        }
    }

    /// Waits for the process to exit. Its status matters, because it writes back buffered data at
    /// exit.
    fn wait(&mut self) -> Result<(), String> {
        let mut status = None;
        let child = &mut self.child.0;
        clock::wait("a client to exit", READY_SECONDS, || {
            status = child.try_wait().map_err(|error| error.to_string())?;
            Ok(status.is_some())
        })?;
        if status.is_some_and(|status| status.success()) {
            Ok(())
        } else {
            Err(self.failure_message())
        }
    }

    fn failure_message(&mut self) -> String {
        let status = self.child.0.wait().map_or_else(|e| e.to_string(), |s| s.to_string());
        format!("a client failed ({status}): {}", self.stderr_tail())
    }

    fn stderr_tail(&self) -> String {
        let lines: Vec<String> = self.errors.try_iter().collect();
        lines[lines.len().saturating_sub(4)..].join("; ")
    }
}

fn lines_of(pipe: impl std::io::Read + Send + 'static) -> Result<Receiver<String>, String> {
    let (send, receive) = mpsc::channel();
    let reader = move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            if send.send(line).is_err() {
                break;
            }
        }
    };
    std::thread::Builder::new().spawn(reader).map_err(|error| error.to_string())?;
    Ok(receive)
}

fn sum(lines: &[String]) -> Result<Work, String> {
    let mut work = Work::default();
    let (mut start, mut end) = (f64::INFINITY, 0.0_f64);
    for line in lines {
        let result: Value = serde_json::from_str(line).map_err(|e| format!("'{line}': {e}"))?;
        let real = |name: &str| {
            result[name].as_f64().ok_or_else(|| format!("client result lacks {name}: {line}"))
        };
        let whole = |name: &str| {
            result[name].as_u64().ok_or_else(|| format!("client result lacks {name}: {line}"))
        };
        start = start.min(real("start")?);
        end = end.max(real("end")?);
        work.bytes += whole("bytes")?;
        work.ops += whole("ops")?;
        work.ops_of_ranks.push(whole("ops")?);
        work.cpu_seconds.push(real("user")? + real("system")?);
        work.peak_kib.push(whole("peak_kib")?);
        work.latencies.add(&result["histogram"])?;
    }
    work.seconds = end - start;
    Ok(work)
}

#[cfg(test)]
mod tests {
    use super::sum;

    fn line(start: f64, end: f64) -> String {
        format!(
            "{{\"start\":{start},\"end\":{end},\"bytes\":10,\"ops\":2,\"user\":0.5,\
             \"system\":0.25,\"peak_kib\":7,\"histogram\":[[320,2]]}}"
        )
    }

    #[test]
    fn duration_spans_first_start_to_last_end() {
        let work = sum(&[line(1.0, 3.0), line(1.5, 4.5)]).unwrap();
        assert_eq!((work.seconds, work.bytes, work.ops), (3.5, 20, 4));
        assert_eq!(work.cpu_seconds, [0.75, 0.75]);
        assert!(sum(&["{}".to_owned()]).is_err());
    }
}
