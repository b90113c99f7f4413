//! `bbd`, the Burstbay server.

#[cfg(feature = "mimalloc")]
mod allocator;
mod backing;
mod check;
mod core_dump;
mod dev;
mod ime_server;
mod output;
mod salvage;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bb_proto::DeviceId;
use bb_server::config::Config;
use bb_server::daemon::{self, DaemonError, FormatOptions, InspectOptions, Restart, Slowdown};
use bb_transport::encryption::ServerKey;
use clap::{Args, CommandFactory, Parser, Subcommand};
use serde_json::json;

use crate::output::{outln, print_json, print_warning};

const DEFAULT_CONFIG: &str = "/etc/burstbay/bb.conf";

/// The Burstbay server. It stores data on this node's devices and moves it to and from the backing
/// file system.
#[derive(Parser)]
#[command(name = "bbd", version = bb_version::version!())]
struct Arguments {
    /// Path of the node's configuration file.
    #[arg(long, short, default_value = DEFAULT_CONFIG, global = true)]
    config: PathBuf,
    /// Print results and errors as JSON on standard output, one object per line.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the server until SIGTERM or SIGINT. SIGHUP reloads `log_level` from the configuration.
    ///
    /// If the cluster marks this node down (after a network partition or a long stall), the server
    /// restarts itself under the same process ID.
    ///
    /// An ejected server exits. With IM_STOP_ON_EJECTED=yes in the environment, it keeps running
    /// instead, idle. With IM_SERVER_EJECT_NODE_ON_NET_DEV_FAILURE=1, the server asks to be ejected
    /// when any of its network devices fails.
    ///
    /// Exit status: 0 = clean shutdown; 2 = invalid configuration; 3 = a device or the commit log
    /// is unusable, the node was removed from the cluster, or another cluster has taken over the
    /// backing file system; 75 = the supervisor must restart the
    /// server; 1 = any other error.
    Run(RunOptions),
    /// Format this node's devices and commit log, and create or join a cluster.
    ///
    /// The node joins an existing cluster if the configuration sets `join`. Otherwise this command
    /// creates a new cluster and marks the backing file system as belonging to it. That is
    /// refused while other servers of the file system's current cluster may exist.
    ///
    /// All checks and the warnings about dirty data come before the first change. A failed or
    /// interrupted format removes what it has made, and can be repeated.
    ///
    /// Exit status: 0 = formatted; 2 = invalid configuration; 3 = a device is not blank or unusable,
    /// the cluster cannot be joined, or the backing file system is another cluster's; 1 = any other
    /// error.
    Format {
        /// Overwrite devices that contain data, which is then lost. Devices in use by a running
        /// server are still refused.
        #[arg(long)]
        force: bool,
        /// Do not zero-fill device files. Formatting is faster, but the first write to each block
        /// is slower.
        #[arg(long)]
        sparse: bool,
        /// Create a new cluster although other servers may use the backing file system. They stop,
        /// and the data that they have not synced is lost. This does not imply --force.
        #[arg(long)]
        take_over: bool,
    },
    /// Return the backing file system to this node's cluster after a takeover.
    ///
    /// The servers of the cluster that has it now stop, and their dirty data becomes unreachable.
    /// No device is changed. Run this on one stopped server, and then start all servers.
    TakeOver,
    /// Compare the configuration with this machine and with the formatted cluster.
    ///
    /// An error, such as a missing device, prevents a format or a start. A warning,
    /// such as a geometry that needs more nodes or a value that differs from the formatted cluster,
    /// does not change the exit status.
    ///
    /// The server may be running. No device is changed. As root, the command also probes the
    /// backing file system in a temporary directory.
    ///
    /// Exit status: 0 = no error; 1 = the backing file system or the kernel cannot be used; 2 =
    /// invalid configuration; 3 = a device or the commit log is missing or unusable, or the backing
    /// file system is another cluster's.
    Check,
    /// Print the servers' public key, for /etc/burstbay/server.pub on the clients.
    ///
    /// A client with that file accepts only servers that have the cluster key. The output is not
    /// secret, and is the same on all servers.
    PublicKey,
    /// Accept a backing file system whose files were restored or copied.
    ///
    /// Servers refuse such a file system, because the buffer's data belongs to the original files.
    /// Save dirty data with `bbadm data recover`, then run this command on one server once the
    /// restore is complete. Running servers resume without a restart.
    Adopt {
        /// Instead, identify future files without their birth time. A cluster that release 0.3 or
        /// earlier has formatted on Lustre needs this once, after all servers are upgraded. The
        /// servers may be running, and all files keep their buffered data.
        #[arg(long)]
        drop_birth_time: bool,
    },
    /// Summarize the commit log and check whether `bbd run` could replay it.
    ///
    /// This command only reads. The server must be stopped.
    ///
    /// Exit status: 0 = replay would succeed; 4 = replay would fail; 2 = invalid configuration; 3 =
    /// the log could not be inspected.
    LogInspect {
        /// Also list every record (with --json: one line per record, before the report).
        #[arg(long)]
        records: bool,
    },
    /// Copy the blocks of lost parity groups from a failed device or an ejected node.
    ///
    /// Run this on the server that had the device, once the device is readable again. The cluster
    /// must be running. The command only reads the device, and verifies each block. Neither the
    /// device nor the node returns to service. An interrupted run can be repeated.
    ///
    /// Exit status: 0 = all needed blocks were copied; 4 = some are damaged; 2 = invalid
    /// configuration; 3 = no failed device could be read, or the commit log is unusable; 1 = any
    /// other error.
    Salvage {
        /// Read these block devices or image files instead of the configured devices.
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Print the token that the status page and the metrics need.
    ///
    /// Send it in the header `Authorization: Bearer TOKEN`, or open the page as
    /// `http://HOST:PORT/#token=TOKEN`. The token is derived from the cluster key, and is the same
    /// on all servers. The command reads only the configuration and that key.
    ///
    /// Exit status: 0 = printed; 1 = authentication is off, so there is no token; 2 = invalid
    /// configuration or key.
    MonitoringToken,
    /// Run a trial cluster on files and loopback, and print how to use it.
    ///
    /// DIR gets the servers' devices and the backing file system. If it already holds a trial
    /// cluster, that cluster starts again with its data. The cluster serves only the user who
    /// runs it.
    ///
    /// SIGINT, SIGTERM and SIGHUP stop the cluster. If a server exits, the others keep running, and
    /// SIGUSR1 starts it again.
    ///
    /// Exit status: 0 = stopped by a signal; 1 = the cluster did not start, or all servers exited.
    Dev(dev::Options),
    /// Print the man page.
    #[command(hide = true)]
    Man,
    /// Print completions for a shell.
    #[command(hide = true)]
    Completions {
        /// The shell to print completions for.
        shell: clap_complete::Shell,
    },
}

#[derive(Args)]
struct RunOptions {
    /// Write a core dump into this directory if the server crashes. This needs a relative
    /// kernel.core_pattern. The dump contains the cluster key and users' data.
    #[arg(long, value_name = "DIRECTORY")]
    coredump_dir: Option<PathBuf>,
    /// Mark this device as failed permanently and start without it. DEVICE is its id in the
    /// cluster map. Reads reconstruct its data from the other devices. May be repeated.
    #[arg(long, value_name = "DEVICE")]
    give_up: Vec<u32>,
    /// Exit with status 75 instead of restarting (same as `restart = false` in `[node]`).
    #[arg(long)]
    no_restart: bool,
    /// For `bbctl adhoc`: do not spin, and ignore SIGTERM and SIGINT.
    #[arg(long, hide = true, requires = "no_restart")]
    in_job: bool,
    /// For placement tests: slow down every data device operation by this factor.
    #[arg(long, value_name = "TIMES", default_value_t = 1, hide = true)]
    testing_slow_devices: u32,
    /// For tests: slow down every commit log operation by this factor.
    #[arg(long, value_name = "TIMES", default_value_t = 1, hide = true)]
    testing_slow_log: u32,
}

fn main() -> ExitCode {
    bb_server::log_level::start();
    let arguments =
        if ime_server::is_invoked() { ime_server::parse() } else { Arguments::try_parse() };
    let arguments = arguments.unwrap_or_else(|error| output::exit_with_usage(&error));
    let outcome = execute(&arguments).and_then(|status| output::finish().map(|()| status));
    bb_runtime::log_limit::report_all();
    outcome.unwrap_or_else(|error| {
        // The report of `log-inspect` includes this error, and must remain the last line.
        if arguments.json && !matches!(error, DaemonError::Replay(_)) {
            output::print_json_error(&(&error).into());
        }
        output::print_error(&error.to_string());
        ExitCode::from(error.exit_code())
    })
}

/// The command line of the name under which the program was started.
fn definition() -> clap::Command {
    if ime_server::is_invoked() { ime_server::ImeServer::command() } else { Arguments::command() }
}

fn execute(arguments: &Arguments) -> Result<ExitCode, DaemonError> {
    let (path, json) = (&arguments.config, arguments.json);
    match &arguments.command {
        Command::Run(options) => run(path, options, json)?,
        &Command::Format { force, sparse, take_over } => {
            format(path, FormatOptions { force, sparse, take_over }, json)?;
        }
        Command::TakeOver => take_over(path, json)?,
        Command::Check => return Ok(check::run(path, json)),
        Command::PublicKey => public_key(path, json)?,
        &Command::Adopt { drop_birth_time } => {
            let config = Config::load(path)?;
            daemon::choose_users(&config.auth);
            backing::adopt(&config.bfs.path, drop_birth_time, json)?;
        }
        &Command::LogInspect { records } => {
            let config = Config::load(path)?;
            let mut out = std::io::BufWriter::new(std::io::stdout().lock());
            daemon::log_inspect(&config, InspectOptions { json, records }, &mut out)?;
        }
        Command::Salvage { paths } => return salvage::run(&Config::load(path)?, paths, json),
        Command::MonitoringToken => monitoring_token(path, json)?,
        Command::Dev(options) => {
            return Ok(dev::run(options, path != Path::new(DEFAULT_CONFIG), json));
        }
        Command::Man => print_document(json, |out| render_man(&definition(), out))?,
        Command::Completions { shell } => print_document(json, |out| {
            let name = definition().get_name().to_owned();
            clap_complete::generate(*shell, &mut definition(), name, out);
            Ok(())
        })?,
    }
    Ok(ExitCode::SUCCESS)
}

fn run(path: &Path, options: &RunOptions, json: bool) -> Result<(), DaemonError> {
    let restart = Restart::capture()?;
    if let Some(directory) = &options.coredump_dir {
        let context = "cannot use the directory for core dumps";
        core_dump::enable(directory).map_err(|error| DaemonError::Os { context, error })?;
    }
    let mut config = Config::load(path)?;
    config.node.in_job = options.in_job;
    bb_server::log_level::configure(&config.node.log_level);
    let slowdown =
        Slowdown { devices: options.testing_slow_devices, log: options.testing_slow_log };
    let give_up: Vec<DeviceId> = options.give_up.iter().copied().map(DeviceId).collect();
    let listen = config.node.listen.clone();
    let announce = move |state: &str| {
        if json {
            print_json(&json!({ "state": state, "listen": listen }));
        }
    };
    if Restart::is_idle() {
        tracing::warn!("this node was ejected, and stays idle because IM_STOP_ON_EJECTED is yes");
        announce("ejected");
        Restart::idle()?;
        announce("stopped");
        return Ok(());
    }
    let ejection = daemon::EjectionSettings::from_environment()?;
    let on_ready = announce.clone();
    let ready = move || on_ready("serving");
    let outcome = daemon::run(&config, &give_up, slowdown, ready);
    bb_runtime::log_limit::report_all();
    match outcome {
        Err(error @ DaemonError::MustRestart(_)) if config.node.restart && !options.no_restart => {
            daemon::notify_restart(&error.to_string());
            announce("restarting");
            restart.exec()?;
        }
        Err(error @ DaemonError::NodeRemoved(_)) if ejection.idles_when_ejected => {
            tracing::error!("{error}");
            return Err(restart.exec_idle());
        }
        outcome => outcome?,
    }
    announce("stopped");
    Ok(())
}

fn public_key(path: &Path, json: bool) -> Result<(), DaemonError> {
    let config = Config::load(path)?;
    let key = ServerKey::of(&daemon::load_key(&config.auth)?);
    if json {
        print_json(&json!({ "public_key": key.to_string() }));
    } else {
        outln!("{key}");
    }
    Ok(())
}

fn monitoring_token(path: &Path, json: bool) -> Result<(), DaemonError> {
    let token = daemon::monitoring_token(&Config::load(path)?)?.ok_or(DaemonError::NoToken)?;
    if json {
        print_json(&json!({ "token": token }));
    } else {
        outln!("{token}");
    }
    Ok(())
}

fn take_over(path: &Path, json: bool) -> Result<(), DaemonError> {
    let config = Config::load(path)?;
    let cluster = daemon::take_over(&config, &mut |warning| {
        print_warning(warning);
        if json {
            print_json(&json!({ "warning": warning }));
        }
    })?;
    let bfs = config.bfs.path.display().to_string();
    if json {
        print_json(&json!({ "cluster": cluster, "path": bfs }));
    } else {
        outln!("{bfs} belongs to cluster {cluster}");
    }
    Ok(())
}

fn format(path: &Path, options: FormatOptions, json: bool) -> Result<(), DaemonError> {
    let config = Config::load(path)?;
    let mut shown = u64::MAX;
    let terminal = std::io::stderr().is_terminal();
    let mut warn = |warning: &daemon::FormatWarning| {
        print_warning(&warning.warning);
        if json {
            print_json(warning);
        }
    };
    let report = daemon::format(&config, options, &mut warn, &mut |what, done, all| {
        let percent = done.saturating_mul(100) / all.max(1);
        if terminal && percent != shown {
            shown = percent;
            let _ = write!(std::io::stderr(), "\r{what}: {percent:3} %\x1b[K");
        }
    })?;
    if terminal {
        let _ = write!(std::io::stderr(), "\r\x1b[K");
    }
    if json {
        print_json(&report);
        return Ok(());
    }
    outln!(
        "cluster {}: node {} formatted: {} devices, {} MiB",
        report.cluster,
        report.node,
        report.devices,
        report.device_bytes >> 20
    );
    if report.shards > 1 {
        outln!("{} shards", report.shards);
    }
    for store in &report.stores {
        outln!("{} {}: {} MiB", store.role, store.path, store.bytes.unwrap_or(0) >> 20);
    }
    if report.key_created {
        outln!(
            "created cluster key {}; copy it to every other server before running `bbd format` \
             there",
            config.auth.key.display()
        );
    }
    if let Some(finding) = daemon::first_node_geometry(&config) {
        outln!("note: {}", finding.detail.message);
    }
    Ok(())
}

/// Prints the man page or a completion script.
fn print_document(
    json: bool,
    render: impl FnOnce(&mut dyn Write) -> std::io::Result<()>,
) -> Result<(), DaemonError> {
    let failed = |error| DaemonError::Os { context: "cannot print the document", error };
    let mut text = Vec::new();
    render(&mut text).map_err(failed)?;
    if json {
        print_json(&json!({ "text": String::from_utf8_lossy(&text) }));
        return Ok(());
    }
    output::print(&text);
    Ok(())
}

/// Renders the man page, with a section for each subcommand.
fn render_man(command: &clap::Command, out: &mut dyn std::io::Write) -> std::io::Result<()> {
    clap_mangen::Man::new(command.clone()).section("8").render(out)?;
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let name = format!("{} {}", command.get_name(), sub.get_name());
        writeln!(out, ".SH \"{}\"", name.to_uppercase())?;
        let man = clap_mangen::Man::new(sub.clone().bin_name(name));
        man.render_synopsis_section(out)?;
        man.render_description_section(out)?;
        man.render_options_section(out)?;
    }
    Ok(())
}
