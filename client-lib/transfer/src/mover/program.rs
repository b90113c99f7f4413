//! Runs a user's program on a file or a dataset, and watches it.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bb_hosted::preloading;
use bb_instances::process;
use bb_staging::error::{Error, Result};
use bb_staging::store::location::Location;
use bb_staging::store::open_file::CHUNK_BYTES;
use bb_staging::text::line;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use procfs_core::FromRead;
use procfs_core::process::Io;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use super::attempt::Attempt;
use super::data::{Data, generate, next, read_file};
use super::place::{FileName, Place};
use crate::plan::{ClusterName, Operation};

/// Where the preload library shows a cluster to a program.
const MOUNT_POINT: &str = "/burstbay";
/// The end of the error output that reaches the user.
const ERRORS_BYTES_MAX: usize = 2_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A path that a program can open.
pub struct ProgramPath {
    path: PathBuf,
    /// The cluster that the preload library must show.
    cluster: Option<ClusterName>,
}

impl From<PathBuf> for ProgramPath {
    fn from(path: PathBuf) -> Self {
        Self { path, cluster: None }
    }
}

pub enum Input<'a> {
    Data(Data<'a>),
    Path(ProgramPath),
}

pub enum Output<'a> {
    /// It ends with an error if the program fails.
    Data(Data<'a>),
    /// The result of a program that has succeeded, and the directory that holds it.
    Path(PathBuf, TempDir),
}

/// The path at which the program can read `source` without a copy, if there is one.
pub fn direct_path(operation: &Operation, source: &Place) -> Option<ProgramPath> {
    let Place::File(name) = source else { return None };
    match &name.at {
        Location::Local(path) => Some(path.clone().into()),
        Location::Buffer(path) => {
            let program = bb_instances::programs::find(operation.command[0].as_ref())?;
            let is_preloaded =
                preloading::obstacle(&operation.directory.as_path().join(program)).is_none();
            let path = OsString::from_vec([MOUNT_POINT.as_bytes(), path].concat()).into();
            let cluster = Some(name.cluster.name.clone());
            (is_preloaded && bb_instances::programs::library().is_ok())
                .then_some(ProgramPath { path, cluster })
        }
    }
}

/// The name of a source's copy. Programs choose formats by it.
pub fn file_name(source: &Place) -> OsString {
    let name = match source {
        Place::File(name) => name.at.name(),
        Place::Object(object) => object.name(),
    };
    OsString::from_vec(name.unwrap_or_else(|| b"data".to_vec()))
}

/// Passes a file through programs. Without any, the input must be data.
pub fn chain<'a>(
    attempt: &'a Attempt<'a>,
    operations: &'a [Operation],
    input: Input<'a>,
    source: &'a Place,
) -> Data<'a> {
    let (operation, rest, input) = match (operations.split_first(), input) {
        (Some((operation, rest)), input) => (operation, rest, input),
        (None, Input::Data(data)) => return data,
        (None, Input::Path(_)) => return stream::empty().boxed_local(),
    };
    let result = async move {
        match start(attempt, operation, input, source).await? {
            Output::Data(data) => Ok::<_, Error>(data),
            Output::Path(path, scratch) => {
                let Some(found) = path.metadata().ok().filter(std::fs::Metadata::is_file) else {
                    return Err(failure(operation, source, "has not written a file at {output}"));
                };
                let data = read_file(
                    FileName::local(attempt, path),
                    (&found).into(),
                    &[],
                    rest.is_empty(),
                );
                Ok(data.inspect(move |_| _ = &scratch).boxed_local())
            }
        }
    };
    chain(attempt, rest, Input::Data(stream::once(result).try_flatten().boxed_local()), source)
}

fn failure(operation: &Operation, source: &Place, what: &str) -> Error {
    format!("{} on '{}' {what}", line(&operation.command[0]), source.display()).into()
}

/// Replaces the placeholders of an argument. The paths that it inserts are not searched again.
fn substitute(mut word: &str, input: &Path, output: &Path) -> OsString {
    let known =
        [(Operation::INPUT, input), (Operation::DATASET, input), (Operation::OUTPUT, output)];
    let mut result = OsString::new();
    while let Some((at, name, path)) =
        known.iter().filter_map(|(name, path)| Some((word.find(name)?, name, path))).min()
    {
        result.extend([OsStr::new(&word[..at]), path.as_os_str()]);
        word = &word[at + name.len()..];
    }
    result.push(word);
    result
}

fn command(
    attempt: &Attempt<'_>,
    operation: &Operation,
    input: &ProgramPath,
    output: &Path,
) -> Result<Command> {
    let mut command = Command::new(&operation.command[0]);
    if let Some(cluster) = &input.cluster {
        let servers = &attempt.clusters.options.servers;
        command = Command::new(std::env::current_exe()?);
        match cluster {
            ClusterName::Instance(directory) => command.env("BB_INSTANCE", directory),
            ClusterName::Site => command
                .env("BB_INSTANCE", "")
                .args(servers.iter().map(|it| format!("--server={it}"))),
        };
        command.args([
            "run",
            "--preload",
            "--no-mount",
            "--mount-point",
            MOUNT_POINT,
            "--",
            &operation.command[0],
        ]);
    }
    command.args(operation.command[1..].iter().map(|word| substitute(word, &input.path, output)));
    if operation.directory.as_path().join(".").is_dir() {
        command.current_dir(operation.directory.as_path());
    }
    process::tie(command.process_group(0), Signal::KILL);
    Ok(command)
}

/// Writes data to a new local file.
async fn save(attempt: &Attempt<'_>, mut data: Data<'_>, path: &Path) -> Result<()> {
    let failed = |why: Error| why.cannot("write", path.as_os_str().as_bytes());
    let file = Arc::new(File::create_new(path).map_err(|why| failed(why.into()))?);
    loop {
        let (chunk, file) = (next(&mut data).await?, file.clone());
        if chunk.data.is_empty() {
            return file.set_len(chunk.offset).map_err(|why| failed(why.into()));
        }
        attempt
            .spawn(move || Ok(file.write_all_at(&chunk.data, chunk.offset)?))
            .await
            .map_err(failed)?;
    }
}

/// Starts a program. If it has `{output}`, this returns only after its end.
pub async fn start<'a>(
    attempt: &'a Attempt<'a>,
    operation: &'a Operation,
    input: Input<'a>,
    source: &'a Place,
) -> Result<Output<'a>> {
    let takes_path = operation.has(Operation::INPUT) || operation.has(Operation::DATASET);
    let (mut copied, mut stream) = (None, None);
    let input = match input {
        Input::Path(path) => path,
        Input::Data(data) if takes_path => {
            let path = copied.insert(attempt.scratch()?).path().join(file_name(source));
            save(attempt, data, &path).await?;
            path.into()
        }
        Input::Data(data) => {
            stream = Some(data);
            PathBuf::new().into()
        }
    };
    let scratch = operation.has(Operation::OUTPUT).then(|| attempt.scratch()).transpose()?;
    let mut name = file_name(source);
    name.push(&attempt.request.renaming.suffix);
    let output = scratch.as_ref().map(|it| it.path().join(name)).unwrap_or_default();
    let command = command(attempt, operation, &input, &output)?;
    let (mut running, stdout) = Running::spawn(attempt, operation, source, command, stream)?;
    if let Some(scratch) = scratch {
        running.finish().await?;
        if output.symlink_metadata().is_err() {
            return Err(running.failure("has not created {output}"));
        }
        return Ok(Output::Path(output, scratch));
    }
    Ok(Output::Data(generate(async move |out| {
        let (_input, stdout, mut end) = (copied, Arc::new(stdout), 0);
        loop {
            let (stdout, moved) = (stdout.clone(), running.moved.clone());
            let data = running.watch(attempt.spawn(move || read_chunk(&stdout, &moved))).await?;
            if data.is_empty() {
                return running.finish().await.map(|()| end);
            }
            let length = data.len() as u64;
            out.send(end, data).await;
            end += length;
        }
    })))
}

fn read_chunk(mut pipe: &PipeReader, moved: &AtomicU64) -> Result<Vec<u8>> {
    let (mut data, mut end) = (vec![0; CHUNK_BYTES], 0);
    while end < data.len() {
        match pipe.read(&mut data[end..]) {
            Ok(0) => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            count => end += count?,
        }
        moved.fetch_add(1, Relaxed);
    }
    data.truncate(end);
    Ok(data)
}

/// Writes the data to a program. Returns false if the program has closed its input before the end.
async fn feed(
    attempt: &Attempt<'_>,
    mut data: Data<'_>,
    pipe: PipeWriter,
    moved: Arc<AtomicU64>,
    is_starved: Rc<Cell<bool>>,
) -> Result<bool> {
    let pipe = Arc::new(pipe);
    loop {
        is_starved.set(true);
        let (chunk, pipe, moved) = (next(&mut data).await?, pipe.clone(), moved.clone());
        is_starved.set(false);
        if chunk.data.is_empty() {
            return Ok(true);
        }
        let write = move || {
            let written = chunk.data.chunks(64 << 10).try_for_each(|piece| {
                moved.fetch_add(1, Relaxed);
                (&*pipe).write_all(piece)
            });
            Ok(written.is_ok())
        };
        if !attempt.spawn(write).await? {
            return Ok(false);
        }
    }
}

/// The bytes that a process and its descendants have read and written.
fn traffic(pid: u32) -> u64 {
    let own =
        Io::from_file(format!("/proc/{pid}/io")).map_or(0, |io| io.rchar.wrapping_add(io.wchar));
    let children = Pid::from_raw(pid.cast_signed()).into_iter().flat_map(process::children);
    let children = children.map(|child| traffic(child.as_raw_pid().cast_unsigned()));
    children.fold(own, u64::wrapping_add)
}

/// A program, which is killed with its process group on drop.
struct Running<'a> {
    attempt: &'a Attempt<'a>,
    operation: &'a Operation,
    source: &'a Place,
    child: Option<Child>,
    pid: u32,
    feeder: Option<LocalBoxFuture<'a, Result<bool>>>,
    has_read_all: bool,
    /// The program waits for the mover, so its silence is no hang.
    is_starved: Rc<Cell<bool>>,
    /// Grows with each use of its pipes.
    moved: Arc<AtomicU64>,
    /// The latest sign of progress, and the checks since it changed.
    activity: (u64, u64),
    errors: Arc<Mutex<Vec<u8>>>,
    errors_end: Option<LocalBoxFuture<'a, Result<()>>>,
}

impl<'a> Running<'a> {
    fn spawn(
        attempt: &'a Attempt<'a>,
        operation: &'a Operation,
        source: &'a Place,
        mut command: Command,
        input: Option<Data<'a>>,
    ) -> Result<(Self, PipeReader)> {
        let ((stdout, to_stdout), (mut stderr, to_stderr)) = (std::io::pipe()?, std::io::pipe()?);
        let (moved, is_starved) = (Arc::<AtomicU64>::default(), Rc::<Cell<bool>>::default());
        let has_output = operation.has(Operation::OUTPUT);
        command
            .stdout(if has_output { to_stderr.try_clone()? } else { to_stdout })
            .stderr(to_stderr);
        command.stdin(Stdio::null());
        let mut feeder = None;
        if let Some(data) = input {
            let (stdin, to_stdin) = std::io::pipe()?;
            command.stdin(stdin);
            feeder = Some(
                feed(attempt, data, to_stdin, moved.clone(), is_starved.clone()).boxed_local(),
            );
        }
        let child = command.spawn().map_err(|why| {
            failure(operation, source, &format!("cannot start: {}", Error::from(why)))
        })?;
        let errors = Arc::<Mutex<Vec<u8>>>::default();
        let kept = errors.clone();
        let errors_end = attempt.spawn(move || {
            let mut piece = [0; 4096];
            while let count @ 1.. = stderr.read(&mut piece)? {
                let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
                kept.extend(&piece[..count]);
                let excess = kept.len().saturating_sub(ERRORS_BYTES_MAX);
                kept.drain(..excess);
            }
            Ok(())
        });
        let (pid, child, errors_end) = (child.id(), Some(child), Some(errors_end.boxed_local()));
        let running = Self {
            attempt,
            operation,
            source,
            child,
            pid,
            feeder,
            has_read_all: true,
            is_starved,
            moved,
            activity: (0, 0),
            errors,
            errors_end,
        };
        Ok((running, stdout))
    }

    fn failure(&self, what: &str) -> Error {
        let errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
        let said = String::from_utf8_lossy(errors.trim_ascii());
        let what = if said.is_empty() { what.to_owned() } else { format!("{what}:\n{said}") };
        failure(self.operation, self.source, &what)
    }

    /// Counts a second without progress. The traffic of a program that has only pipes is ignored,
    /// because a loop that polls has some too.
    fn is_hung(&mut self) -> bool {
        let has_paths = [Operation::INPUT, Operation::DATASET, Operation::OUTPUT]
            .iter()
            .any(|it| self.operation.has(it));
        let sign =
            self.moved.load(Relaxed).wrapping_add(if has_paths { traffic(self.pid) } else { 0 });
        let is_active = sign != self.activity.0 || self.is_starved.get();
        self.activity = (sign, if is_active { 0 } else { self.activity.1 + 1 });
        self.activity.1 >= self.operation.timeout_seconds
    }

    /// Feeds the program while `work` runs. Fails if the input does, or if the program hangs.
    async fn watch<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let (mut work, rt) = (pin!(work), &self.attempt.rt);
        loop {
            let step = std::future::poll_fn(|context| {
                if let Some(Poll::Ready(fed)) =
                    self.feeder.as_mut().map(|it| it.poll_unpin(context))
                {
                    (self.feeder, self.has_read_all) = (None, fed?);
                }
                work.as_mut().poll(context)
            });
            match rt.timeout(CHECK_INTERVAL, step).await {
                Ok(result) => return result,
                Err(_) if self.is_hung() => {
                    let seconds = self.operation.timeout_seconds;
                    return Err(
                        self.failure(&format!("was killed after {seconds} s without progress"))
                    );
                }
                Err(_) => {}
            }
        }
    }

    fn kill(&self) {
        if let Some(group) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    /// Waits for the program's exit, and fails unless its status is 0.
    async fn finish(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        let status: ExitStatus = self.watch(self.attempt.spawn(move || Ok(child.wait()?))).await?;
        self.kill();
        self.pid = 0;
        if let Some(end) = self.errors_end.take() {
            let _ = self.attempt.rt.timeout(CHECK_INTERVAL, end).await;
        }
        if !status.success() {
            return Err(self.failure(&format!("has failed ({status})")));
        }
        if let Some(feeder) = self.feeder.take() {
            self.has_read_all = self.watch(feeder).await?;
        }
        if !self.has_read_all {
            self.attempt.note(
                failure(self.operation, self.source, "has not read all of its input").to_string(),
            );
        }
        Ok(())
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.kill();
        if let Some(mut child) = self.child.take() {
            drop(self.attempt.threads.run(move || child.wait()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_is_never_taken_for_a_placeholder() {
        let word =
            substitute("if={input},of={output}{}", Path::new("/{output}"), Path::new("/{input}"));
        assert_eq!(word, "if=/{output},of=/{input}{}");
    }
}
