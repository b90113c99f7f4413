//! The files of a report, and how each is obtained.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bb_proto::bb_conf::{FILE_BYTES_MAX, decode_lossy};

use super::pending::{Deadline, Pending};
use super::{ReportArgs, configuration};
use crate::connection::ConnectionArgs;

/// The most that is taken from the end of one log file.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// How long each query waits for the cluster, unless `--timeout` is given.
const TIMEOUT_SECONDS: u64 = 10;
/// A query connects, and may then ask twice.
const TIMEOUTS_PER_QUERY: u32 = 3;
/// The time for the journal and the other local files.
const LOCAL_TIME: Duration = Duration::from_secs(15);

/// Marks the server's log message that quotes the fence command, which may print its arguments.
const FENCE_OUTPUT: &[u8] = b"output of the fence command";
/// Replaces the client's error messages if they may quote its file, which is often the server's.
const INVALID_SETTINGS: &str = "the client's settings are invalid; `bbctl settings` says why";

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

pub(super) type Contents = Result<Vec<u8>, String>;

/// Collects all parts side by side. Any of them may hang on a server or a mount.
pub(super) fn collect(arguments: &ReportArgs, connection: &ConnectionArgs) -> Vec<Part> {
    let timeout = Duration::from_secs(connection.timeout.unwrap_or(TIMEOUT_SECONDS));
    let deadline = Deadline::after(timeout.saturating_mul(TIMEOUTS_PER_QUERY) + LOCAL_TIME);
    let queries = QUERIES.map(|(name, words)| {
        let connection = connection.clone();
        Pending::start(name, move || query(&connection, words))
    });
    let own_connection = connection.clone();
    let settings = Pending::start("client-settings.txt", move || client_settings(&own_connection));
    let mut parts = local_parts(arguments, deadline);
    let settings = settings.finish(deadline);
    for query in queries {
        let mut part = query.finish(deadline);
        part.contents = part.contents.map_err(|why| settings.contents.clone().err().unwrap_or(why));
        parts.push(part);
    }
    parts.push(settings);
    parts
}

/// The known settings. No other variable of the environment is copied.
fn client_settings(connection: &ConnectionArgs) -> Contents {
    match connection.options(None).load_config() {
        Ok(config) if config.errors().is_empty() => Ok(config.show().into()),
        _ => Err(INVALID_SETTINGS.to_owned()),
    }
}

fn local_parts(arguments: &ReportArgs, deadline: Deadline) -> Vec<Part> {
    let mut pending = vec![Pending::start("versions.txt", || Ok(versions().into()))];
    for (name, selection) in JOURNALS {
        pending.push(Pending::start(name, || journal(selection)));
    }
    for (number, path) in (1..).zip(arguments.logs.clone()) {
        let name = format!("logs/{number}-{}", path.file_name().unwrap_or_default().display());
        pending.push(Pending::start(&name, move || {
            read_end(&path).map(|log| without_fence_output(&log)).map_err(about(&path))
        }));
    }
    let path = arguments.config.clone();
    let config = Pending::start("bb.conf", move || harmless_config(&path).map_err(about(&path)));
    let config = config.finish(deadline);
    let text = String::from_utf8_lossy(config.contents.as_deref().unwrap_or_default());
    if let Some(address) = configuration::metrics_address(&text) {
        let path = arguments.config.clone();
        pending.push(Pending::start("metrics.txt", move || scrape(&address, &path)));
    }
    let mut parts: Vec<Part> = pending.into_iter().map(|part| part.finish(deadline)).collect();
    parts.push(config);
    parts
}

fn journal(selection: &str) -> Contents {
    let mut command = Command::new("journalctl");
    command.args(["--quiet", "--no-pager", "--output=short-iso-precise"]);
    output_of(command.args(selection.split(' '))).map(|log| without_fence_output(&log))
}

fn harmless_config(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_regular(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    let text = decode_lossy(&bytes).map_err(io::Error::other)?;
    Ok(configuration::harmless_part(&text).into_bytes())
}

fn without_fence_output(log: &[u8]) -> Vec<u8> {
    let is_quote = |line: &[u8]| line.windows(FENCE_OUTPUT.len()).any(|part| part == FENCE_OUTPUT);
    let lines = log.split_inclusive(|byte| *byte == b'\n');
    lines.filter(|line| !is_quote(line)).flatten().copied().collect()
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

/// Only `bbd` knows where its key is. Its error message may quote the configuration.
fn monitoring_token(config: &Path) -> Option<String> {
    let mut command = Command::new(bb_instances::process::sibling("bbd").ok()?);
    let output = output_of(command.arg("--config").arg(config).arg("monitoring-token")).ok()?;
    Some(String::from_utf8(output).ok()?.trim_end().to_owned())
}

fn scrape(address: &str, config: &Path) -> Contents {
    let url = format!("http://{address}/metrics");
    let timeout = Some(Duration::from_secs(TIMEOUT_SECONDS));
    let agent =
        ureq::Agent::config_builder().proxy(None).timeout_global(timeout).build().new_agent();
    let mut request = agent.get(&url);
    if let Some(token) = monitoring_token(config) {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let body = request.call().and_then(|mut response| response.body_mut().read_to_vec());
    body.map_err(|error| format!("{url}: {error}"))
}

fn open_regular(path: &Path) -> io::Result<File> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    File::open(path)
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = open_regular(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
