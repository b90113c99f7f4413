//! `ime-traffic-monitor`: the bytes that client nodes have written and read.

#[path = "traffic_counts.rs"]
mod counts;
#[path = "traffic_files.rs"]
mod files;
#[path = "traffic_hosts.rs"]
mod hosts;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bb_client::config::{Config, Overrides};
use bb_client::{ClusterMap, Observer};
use bb_proto::accounting::AccountingQuery;
use bb_runtime::Rt;
use bb_staging::paths::mounts;
use clap::Parser;

use self::counts::{Baselines, Reading};
use crate::admin::{first_reply, observe_as};
use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::output::{self, path};
use crate::usage::{ClusterUsage, REPORT_DELAY, TIMEOUT};
use crate::{FAILED, USAGE, documents, report};

/// The name under which the program runs this command.
pub const NAME: &str = "ime-traffic-monitor";

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";
/// The length of the rule in IME's output.
const RULE_WIDTH: usize = 77;

const REFERENCE: &str = "\
A reset applies to your later calls on this machine. It is kept in /tmp/ime, or in the directory \
that IME_TRAFFIC_DIR names. With munge, you see only your own traffic, unless you are an \
administrator.

The command connects to the servers by itself and needs no mount. ime-environment-variables(7) \
lists its settings.

Exit status: 0 on success, 1 after a failure, 2 for a usage error. Partial figures cause only a \
warning.";

/// Report the bytes that client nodes have written to and read from the buffer.
///
/// Call it with -c at the start of a job, and with -d at its end. Without -c, -d or -i, the report
/// goes to the output file. The figures cover the mount, the preload library and the C API.
#[derive(Parser)]
#[command(name = NAME, version = crate::version::text(), args_override_self = true, after_long_help = REFERENCE)]
struct TrafficMonitor {
    /// Reset the traffic count of the nodes to 0, before any report
    #[arg(short, long)]
    clean: bool,
    /// Display the current traffic
    #[arg(short, long)]
    display: bool,
    /// Write the report to this file, in batch mode [default: /tmp/ime/ime_traffic.log]
    #[arg(short, long, value_name = "FILE", conflicts_with = "interactive")]
    file: Option<PathBuf>,
    /// Interactive mode: display the traffic every second, until interrupted
    #[arg(short, long)]
    interactive: bool,
    /// The client nodes, separated by commas; ranges such as "node[01-04,07]" are expanded
    #[arg(short, long, value_name = "LIST", value_parser = bb_proto::bb_conf::hosts::expand)]
    list: Hosts,
    /// Also print the servers, the files and the times of the resets, on standard error
    #[arg(short, long)]
    verbose: bool,
}

/// The whole list is one value: clap would take a plain `Vec` for a repeated option.
type Hosts = Vec<String>;

/// Runs the command with the words after the program's name.
pub fn start(words: &[OsString]) -> ExitCode {
    report::set_program(NAME);
    let shell = |name: &OsString| name.to_str()?.parse().ok();
    match words {
        [option] if option == "--man" => return documents::man::<TrafficMonitor>(),
        [option, name] if option == "--completions" => {
            if let Some(shell) = shell(name) {
                return documents::completions::<TrafficMonitor>(shell, NAME);
            }
        }
        _ => {}
    }
    let tool = match TrafficMonitor::try_parse_from([&[NAME.into()], words].concat()) {
        Ok(tool) => tool,
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) => {
            let message = crate::output::line(&report::usage_message(&error));
            report::error(format!("{message}; see {NAME} --help"));
            return ExitCode::from(USAGE);
        }
    };
    let is_configured = Config::load(&Overrides::new()).is_set("servers");
    let mount = if is_configured { None } else { mounts::find(&[]) };
    let servers = mount.map(|mount| mount.servers()).unwrap_or_default();
    let arguments = ConnectionArgs { servers, timeout: None, json: false };
    observe_as(NAME, &arguments, async |rt, observer, connection| {
        let map = first_reply(rt, observer, connection, async || observer.map(TIMEOUT).await).await;
        let Some(map) = map else { return FAILED };
        tool.run(rt, observer, map).await.map_err(report::error).map_or(FAILED, |()| 0)
    })
}

fn cannot(doing: &str, path: &Path) -> impl FnOnce(io::Error) -> CommandError {
    move |error| CommandError::from(error).cannot(doing, path.as_os_str().as_encoded_bytes())
}

fn replace_contents(file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)
}

async fn fetch(rt: &Rt, observer: &Observer, map: &ClusterMap) -> (ClusterUsage, u64) {
    let query = AccountingQuery { by_host: true, ..AccountingQuery::default() };
    let usage = ClusterUsage::fetch(observer, map, &query).await;
    (usage, u64::try_from(rt.wall().0 / 1_000_000).unwrap_or(0))
}

impl TrafficMonitor {
    async fn run(
        &self,
        rt: &Rt,
        observer: &Observer,
        mut map: ClusterMap,
    ) -> Result<(), CommandError> {
        // The traffic of the command before this one belongs before a reset, and into a report.
        rt.sleep(REPORT_DELAY).await;
        let (mut usage, mut time_ms) = fetch(rt, observer, &map).await;
        if usage.replies().next().is_none() {
            usage.missing().iter().for_each(report::warning);
            return Err(CommandError::new(libc::ENOTCONN, "no server has returned its counts"));
        }
        let reading = Reading::new(&usage, time_ms);
        let baselines = self.baselines(&output::uuid(&map.cluster), &reading)?;
        self.describe(&usage, &baselines);
        if !self.interactive {
            baselines.warnings(&reading, &self.list).iter().for_each(report::warning);
            return self.write_batch(&self.text(&baselines, &reading));
        }
        let clear = if io::stdout().is_terminal() { CLEAR } else { "" };
        loop {
            let (next, reading) = (rt.now() + REFRESH_INTERVAL, Reading::new(&usage, time_ms));
            match writeln!(io::stdout(), "{clear}{}", self.text(&baselines, &reading)) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
            baselines.warnings(&reading, &self.list).iter().for_each(report::warning);
            map = observer.poll_again(map, TIMEOUT).await.map;
            rt.sleep_until(next).await;
            (usage, time_ms) = fetch(rt, observer, &map).await;
        }
    }

    /// Loads the cluster's baselines. With `-c`, first replaces those of the listed nodes.
    fn baselines(&self, cluster: &str, reading: &Reading<'_>) -> Result<Baselines, CommandError> {
        let (mut file, name) = files::baselines()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(cannot("read", &name))?;
        let mut all: BTreeMap<String, Baselines> =
            serde_json::from_slice(&bytes).unwrap_or_else(|_| {
                if !bytes.is_empty() {
                    report::warning(format_args!(
                        "{} is damaged; earlier resets are lost",
                        name.display()
                    ));
                }
                BTreeMap::new()
            });
        if self.clean {
            all.entry(cluster.to_owned()).or_default().reset(reading, &self.list);
            let bytes = serde_json::to_vec(&all).map_err(io::Error::from)?;
            replace_contents(&file, &bytes).map_err(cannot("write", &name))?;
        }
        self.note(format_args!("resets are kept in {}", name.display()));
        Ok(all.remove(cluster).unwrap_or_default())
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        if self.verbose {
            // Standard error may be closed.
            let _ = writeln!(io::stderr(), "{NAME}: {}", crate::output::line(&text.to_string()));
        }
    }

    fn describe(&self, usage: &ClusterUsage, baselines: &Baselines) {
        for (node, reply) in usage.replies() {
            self.note(format_args!("node {node} has counted for {} s", reply.uptime_ms / 1_000));
        }
        if usage.is_restricted() {
            self.note(format_args!("the servers show only your own traffic"));
        }
        for host in self.list.iter().filter(|_| self.verbose) {
            match baselines
                .reset_ms(host)
                .and_then(|ms| i64::try_from(ms).ok()?.checked_mul(1_000_000))
            {
                Some(ns) => self.note(format_args!("{host} was reset at {}", output::time(ns))),
                None => self.note(format_args!("{host} has not been reset")),
            }
        }
    }

    /// The report, as in figure 6 of IME's Developer Guide.
    fn text(&self, baselines: &Baselines, reading: &Reading<'_>) -> String {
        let (list, rule) = (path(self.list.join(",").as_bytes()), "_".repeat(RULE_WIDTH));
        let mut text = format!("Monitored IME Traffic for node {list} in Byte and MiB\n{rule}\n");
        for host in &self.list {
            let [written, read] = baselines.traffic(reading, host);
            let (host, written_mib, read_mib) = (path(host.as_bytes()), written >> 20, read >> 20);
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "{host}: WRITE {written} ({written_mib} MiB) READ {read} ({read_mib} MiB)"
            );
        }
        text
    }

    fn write_batch(&self, text: &str) -> Result<(), CommandError> {
        if self.display
            && let Err(error) = io::stdout().write_all(text.as_bytes())
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(error.into());
        }
        let name = match &self.file {
            None if self.display || self.clean => return Ok(()),
            Some(name) if *name != files::directory().join(files::LOG) => {
                std::fs::write(name, text).map_err(cannot("write", name))?;
                name.clone()
            }
            _ => {
                let (file, name) = files::log()?;
                replace_contents(&file, text.as_bytes()).map_err(cannot("write", &name))?;
                name
            }
        };
        self.note(format_args!("the report is in {}", name.display()));
        Ok(())
    }
}
