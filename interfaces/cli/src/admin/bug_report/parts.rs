//! The files of a report, and how each is obtained.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{ReportArgs, configuration};
use crate::connection::ConnectionArgs;

/// The most that is taken from the end of one log file.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// How long each query waits for the cluster, unless `--timeout` is given.
const TIMEOUT_SECONDS: u64 = 10;

/// The files that are the output of this program, with its arguments.
const QUERIES: [(&str, &str); 8] = [
    ("status.txt", "cluster status --devices"),
    ("status.json", "--json cluster status"),
    ("health.txt", "health"),
    ("cluster-settings.txt", "cluster get"),
    ("events.txt", "events"),
    ("top.json", "--json top --count 1"),
    ("qos.txt", "qos list"),
    ("trees.txt", "cluster trees"),
];

/// The files that are the output of `journalctl`, with the arguments that select them.
const JOURNALS: [(&str, &str); 2] = [
    ("journal.txt", "--unit=bbd --unit=bbfs* --unit=burstbay* --lines=50000"),
    ("kernel.txt", "--dmesg --lines=2000"),
];

/// One file of the archive.
pub(super) struct Part {
    pub name: String,
    /// The contents, or why they are missing.
    pub contents: Contents,
}

type Contents = Result<Vec<u8>, String>;

impl Part {
    fn new(name: &str, contents: Contents) -> Self {
        Self { name: name.to_owned(), contents }
    }
}

/// Collects all parts. The queries run side by side, because each may wait for its timeout.
pub(super) fn collect(arguments: &ReportArgs, connection: &ConnectionArgs) -> Vec<Part> {
    std::thread::scope(|scope| {
        let queries = QUERIES.map(|(name, words)| (name, scope.spawn(|| query(connection, words))));
        let mut parts = local_parts(arguments, connection);
        for (name, thread) in queries {
            let contents = thread.join().unwrap_or_else(|_| Err("the query failed".to_owned()));
            parts.push(Part::new(name, contents));
        }
        parts
    })
}

fn local_parts(arguments: &ReportArgs, connection: &ConnectionArgs) -> Vec<Part> {
    let settings = connection.options(None).load_config().map_err(|error| error.to_string());
    let mut parts = vec![
        Part::new("versions.txt", Ok(versions().into())),
        Part::new("client-settings.txt", settings.map(|config| config.show().into())),
    ];
    let config = fs::read_to_string(&arguments.config).map_err(about(&arguments.config));
    let config = config.map(|text| configuration::without_secrets(&text));
    if let Some(address) = config.as_deref().ok().and_then(configuration::metrics_address) {
        parts.push(Part::new("metrics.txt", scrape(&address)));
    }
    parts.push(Part::new("bb.conf", config.map(String::into_bytes)));
    for (name, selection) in JOURNALS {
        let mut journal = Command::new("journalctl");
        journal.args(["--quiet", "--no-pager", "--output=short-iso-precise"]);
        parts.push(Part::new(name, output_of(journal.args(selection.split(' ')))));
    }
    for (number, path) in (1..).zip(&arguments.logs) {
        let name = format!("logs/{number}-{}", path.file_name().unwrap_or_default().display());
        parts.push(Part::new(&name, read_end(path).map_err(about(path))));
    }
    parts
}

fn about(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// The servers' versions are in the status.
fn versions() -> String {
    let system = ["/proc/version", "/etc/os-release"].map(fs::read_to_string);
    let system: String = system.into_iter().flatten().collect();
    format!("bbadm {}\n{system}", crate::version::text())
}

fn query(connection: &ConnectionArgs, words: &str) -> Contents {
    let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
    command.arg(format!("--timeout={}", connection.timeout.unwrap_or(TIMEOUT_SECONDS)));
    command.args(connection.servers.iter().map(|list| format!("--server={list}")));
    output_of(command.args(words.split(' ')))
}

/// Returns a command's output whatever its exit status, which may only describe the cluster.
fn output_of(command: &mut Command) -> Contents {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.stdout.is_empty() && !output.stderr.is_empty() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    Ok(output.stdout)
}

fn scrape(address: &str) -> Contents {
    let url = format!("http://{address}/metrics");
    let timeout = Some(Duration::from_secs(TIMEOUT_SECONDS));
    let agent =
        ureq::Agent::config_builder().proxy(None).timeout_global(timeout).build().new_agent();
    let body = agent.get(&url).call().and_then(|mut response| response.body_mut().read_to_vec());
    body.map_err(|error| format!("{url}: {error}"))
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
