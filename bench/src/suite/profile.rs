//! `--profile BENCHMARK`: samples CPU time with perf and draws a flame graph with inferno.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::clock;
use crate::process::{ChildGuard, output, tie_to_parent};

/// Samples per second and core. A higher rate would itself be a significant load.
const PER_SECOND: u32 = 799;
/// Name prefixes of the threads of servers and clients, and of the kernel workers that serve them.
const THREAD_PREFIXES: [&str; 6] = ["bbd", "load", "burstbay", "bfs-", "device-", "iou-wrk-"];
/// inferno's programs. They are under the CDDL, so they are run and never linked.
const COLLAPSE: &str = "inferno-collapse-perf";
const FLAMEGRAPH: &str = "inferno-flamegraph";
/// Time for perf to start recording.
const BEGIN_MS: u64 = 700;

/// A perf recording of one benchmark.
pub struct Profile {
    benchmark: String,
    data: PathBuf,
    running: Option<ChildGuard>,
}

impl Profile {
    /// Prepares to profile a benchmark. perf's files go into `folder`.
    ///
    /// # Errors
    /// Fails if perf or inferno is not installed.
    pub fn new(benchmark: &str, folder: &Path) -> Result<Self, String> {
        let mut command = Command::new("perf");
        command.arg("--version").stdin(Stdio::null());
        output(command).map_err(|_| "perf not found; install the Debian package linux-perf")?;
        let mut command = Command::new(FLAMEGRAPH);
        command.arg("--help").stdin(Stdio::null());
        output(command).map_err(|_| {
            format!("{FLAMEGRAPH} not found; run this through ./x bench, which installs inferno")
        })?;
        Ok(Self { benchmark: benchmark.to_owned(), data: folder.join("perf.data"), running: None })
    }

    /// Starts or stops the recording, if this is the profiled benchmark.
    pub fn toggle(&mut self, benchmark: &str) {
        if benchmark != self.benchmark {
            return;
        }
        if let Some(mut perf) = self.running.take() {
            perf.signal(rustix::process::Signal::INT);
            let _ = perf.0.wait();
            return;
        }
        let mut command = Command::new("perf");
        command.args(["record", "-q", "-a", "-e", "cpu-clock", "--call-graph", "dwarf,16384"]);
        command.arg("-F").arg(PER_SECOND.to_string()).arg("-o").arg(&self.data);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.running = tie_to_parent(command).spawn().ok().map(ChildGuard);
        clock::pause(BEGIN_MS);
    }

    /// Returns the flame graph.
    ///
    /// # Errors
    /// Fails if perf recorded nothing, or if perf or inferno fails.
    pub fn svg(&self) -> Result<String, String> {
        if !self.data.exists() {
            return Err("perf recorded nothing; run the benchmark as root".to_owned());
        }
        let (samples, stacks) =
            (self.data.with_extension("txt"), self.data.with_extension("folded"));
        let write = |path: &Path, text: String| {
            std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
        };
        let run = |program: &str, arguments: &[&str], input: &Path| {
            let mut command = Command::new(program);
            command.args(arguments).arg(input).stdin(Stdio::null());
            output(tie_to_parent(command))
        };
        write(&samples, run("perf", &["script", "--no-inline", "-i"], &self.data)?)?;
        write(&stacks, own_stacks(&run(COLLAPSE, &["--kernel"], &samples)?))?;
        let title = format!("{}: clients and four servers, 2+1", self.benchmark);
        run(FLAMEGRAPH, &["--deterministic", "--countname=ns", "--title", &title], &stacks)
    }
}

/// Keeps the folded stacks of Burstbay's threads, and merges threads that differ only in a number.
fn own_stacks(folded: &str) -> String {
    let own =
        folded.lines().filter(|line| THREAD_PREFIXES.iter().any(|name| line.starts_with(name)));
    let merge = |(thread, stack): (&str, &str)| {
        format!("{};{stack}\n", thread.trim_end_matches(|c: char| c.is_ascii_digit()))
    };
    own.filter_map(|line| line.split_once(';')).map(merge).collect()
}

#[cfg(test)]
mod tests {
    use super::own_stacks;

    #[test]
    fn foreign_stacks_are_dropped_and_numbered_threads_merged() {
        let folded = "bbd;put;copy 2\nbfs-12;open 1\nrustc;main 7\n";
        assert_eq!(own_stacks(folded), "bbd;put;copy 2\nbfs-;open 1\n");
    }
}
