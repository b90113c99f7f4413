//! The demo's job, `heat.c`: it is terminated, and restarts from its checkpoint. Its files are
//! compared with those of the same runs in a plain directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Mount, Thresholds, tie_to_parent};

use super::commands::{Commands, Job};
use super::report::{Report, Row};
use crate::cargo::{command, output, root};
use crate::vm::at;
use crate::{Outcome, clock};

/// The job's files.
const FILES: [&str; 3] = ["checkpoint", "log", "profiles"];
/// The step after which the job is terminated. It lies between two checkpoints.
const LAST_STEP: &str = "53";
/// Limit for the automatic sync and purge of the job's files.
const EVICTION_SECONDS: u64 = 180;

/// The contents of [`FILES`].
type Contents = Vec<Vec<u8>>;

/// Runs the job through a mount and under the preload library. The cluster then has the default
/// thresholds.
pub fn run(commands: Commands<'_>, report: &mut Report) -> Outcome {
    let cluster = commands.cluster;
    println!("\n== run a job in a plain directory, for comparison");
    let reference = Reference::record(commands)?;
    println!("\n== turn on automatic sync and purge, with thresholds that any data exceeds");
    cluster.set_thresholds(Thresholds::LOW)?;

    println!("\n== run the job through the mount");
    let point = cluster.directory().join("job-mount");
    match Mount::start(cluster, &point, &[]) {
        Ok(mount) => {
            let job = || unchanged(&reference.program);
            report.rows.push(reference.repeat("job through the mount", &point, "mounted", job)?);
            mount.unmount()?;
        }
        Err(error) => {
            let why = why_fuse_is_unavailable(&error).ok_or(error)?;
            let notice = format!("the job through the mount, because FUSE is unavailable: {why}");
            println!("NOT RUN: {notice}");
            report.not_run = Some(notice);
        }
    }

    println!("\n== run the job under the preload library, without a mount");
    let job = || {
        let mut bbctl = cluster.client_command("bbctl");
        bbctl
            .args(["run", "--preload", "--no-mount", "--mount-point"])
            .arg(&point)
            .arg("--")
            .arg(&reference.program);
        bbctl
    };
    report.rows.push(reference.repeat(
        "job under the preload library",
        &point,
        "preloaded",
        job,
    )?);
    cluster.set_thresholds(Thresholds::DEFAULT)
}

/// Explains a failed mount if the cause is this machine. Any other failure must fail the demo.
fn why_fuse_is_unavailable(mount_error: &str) -> Option<String> {
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        return Some(format!(
            "cannot open /dev/fuse ({error}); a container needs --device /dev/fuse"
        ));
    }
    let (_, cause) = mount_error.split_once("cannot mount on ")?;
    // The last one is the error for a missing fusermount3.
    let refusals = ["Operation not permitted", "Permission denied", "No such file"];
    let remedy = "a user needs the package fuse3, and a container --cap-add SYS_ADMIN";
    let is_refused = refusals.iter().any(|refusal| cause.contains(refusal));
    is_refused.then(|| format!("cannot mount on {}; {remedy}", cause.trim()))
}

fn unchanged(program: &Path) -> Command {
    let mut command = Command::new(program);
    tie_to_parent(&mut command);
    command
}

/// The job, and its files in a plain directory after each of its two runs.
struct Reference<'a> {
    commands: Commands<'a>,
    program: PathBuf,
    terminated: Contents,
    finished: Contents,
}

impl<'a> Reference<'a> {
    fn record(commands: Commands<'a>) -> Result<Self, String> {
        let [program, plain] =
            ["heat", "plain"].map(|name| commands.cluster.directory().join(name));
        let source = root().join("xtask/src/demo/heat.c");
        output(command("cc").args(["-O2", "-o"]).arg(&program).arg(source))?;
        fs::create_dir(&plain).map_err(at(&plain))?;
        terminate(unchanged(&program).arg(&plain), commands.logs)?;
        let terminated = read(&plain)?;
        restart(unchanged(&program).arg(&plain), commands.logs)?;
        Ok(Self { commands, program, terminated, finished: read(&plain)? })
    }

    /// Repeats both runs in a new `directory` of the buffer, which `job` sees below `point`.
    fn repeat(
        &self,
        name: &'static str,
        point: &Path,
        directory: &str,
        job: impl Fn() -> Command,
    ) -> Result<Row, String> {
        let (since, commands, in_buffer) =
            (clock::now(), self.commands, format!("bb:/{directory}"));
        commands.bbctl("mkdir", &["mkdir", &in_buffer])?;
        terminate(job().arg(point.join(directory)), commands.logs)?;
        verify("in the buffer", &self.copy_out(&in_buffer)?, &self.terminated)?;
        restart(job().arg(point.join(directory)), commands.logs)?;
        verify("in the buffer", &self.copy_out(&in_buffer)?, &self.finished)?;
        clock::wait("the automatic sync and purge", EVICTION_SECONDS, || {
            let counts = commands.bbctl("frag-stat-job", &["frag-stat", "-rs", &in_buffer])?;
            Ok(["dirty", "pending", "clean"].iter().all(|state| counts["total"][state] == 0))
        })?;
        println!("the servers have synced and purged the files by themselves");
        let backing = read(&commands.cluster.bfs().join(directory))?;
        let bytes = verify("on the backing file system", &backing, &self.finished)?;
        Ok(Row { name, bytes, files: FILES.len() as u64, took: since.elapsed() })
    }

    /// Reads the job's files with a new client, as another host would.
    fn copy_out(&self, in_buffer: &str) -> Result<Contents, String> {
        let copy = self.commands.cluster.directory().join("job-copy");
        let arguments = ["cp".as_ref(), "-r".as_ref(), in_buffer.as_ref(), copy.as_os_str()];
        self.commands.bbctl("copy-job", &arguments)?;
        let contents = read(&copy)?;
        fs::remove_dir_all(&copy).map_err(at(&copy))?;
        Ok(contents)
    }
}

fn terminate(job: &mut Command, logs: &Path) -> Outcome {
    let line = Job::spawn(job.arg(LAST_STEP), logs, "heat")?.terminate_after_a_line()?;
    println!("the job {}, and SIGTERM ended it with its output flushed but open", line.trim());
    Ok(())
}

fn restart(job: &mut Command, logs: &Path) -> Outcome {
    let line = Job::spawn(job, logs, "heat")?.finish(&[0])?;
    println!("the job read its checkpoint, and {}", line.trim());
    Ok(())
}

fn read(directory: &Path) -> Result<Contents, String> {
    let paths = FILES.map(|name| directory.join(name));
    paths.iter().map(|path| fs::read(path).map_err(at(path))).collect()
}

/// Returns the number of bytes, which are all as expected.
fn verify(place: &str, found: &Contents, expected: &Contents) -> Result<u64, String> {
    for ((name, found), expected) in FILES.iter().zip(found).zip(expected) {
        if found != expected {
            let equal = found.iter().zip(expected).take_while(|(a, b)| a == b).count();
            let (found, expected) = (found.len(), expected.len());
            return Err(format!(
                "the job's file '{name}' {place} differs from byte {equal} on; it has {found} \
                 bytes and should have {expected}"
            ));
        }
    }
    let bytes = found.iter().map(|data| data.len() as u64).sum();
    println!("  {}: all {bytes} bytes are correct {place}", FILES.join(", "));
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use bb_testkit::{ClusterSpec, LocalCluster, ServerSpec};

    use super::*;
    use crate::cargo::{cargo, target_directory};

    #[test]
    fn real_demo_job_loses_nothing_at_sigterm_and_restarts() {
        if std::env::var_os("BB_TEST_BUILT").is_none() {
            output(cargo().args(["build", "--locked", "--workspace"])).unwrap();
        }
        let target = target_directory().unwrap();
        let servers = vec![ServerSpec::on_files(64 << 20, 3, 64 << 20)];
        let mut spec = ClusterSpec::new(&target.join("debug"), &target, servers);
        (spec.partitions, spec.format_arguments) = (Some(4), vec!["--sparse".to_owned()]);
        spec.auth = bb_testkit::Auth::Key;
        let mut cluster = LocalCluster::create(spec).unwrap();
        cluster.bootstrap().unwrap();
        let mut report = Report::default();
        run(Commands { cluster: &cluster, logs: cluster.directory() }, &mut report).unwrap();
        let may_skip = report.not_run.is_some() && std::env::var_os("CI").is_none();
        assert_eq!(report.rows.len(), if may_skip { 1 } else { 2 }, "{:?}", report.not_run);
    }
}
