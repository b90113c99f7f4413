//! `bbd`, the Burstbay server.

#[cfg(feature = "mimalloc")]
mod allocator;
mod backing;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bb_proto::DeviceId;
use bb_server::config::{AuthConfig, Config};
use bb_server::daemon::{self, DaemonError, FormatOptions, InspectOptions, Restart, Slowdown};
use bb_transport::auth::{ClusterKey, KeyError};
use clap::{CommandFactory, Parser, Subcommand};
use sd_notify::NotifyState;

/// The Burstbay server. It stores data on this node's devices and moves it to and from the backing
/// file system.
#[derive(Parser)]
#[command(name = "bbd", version)]
struct Arguments {
    /// Path of the node's configuration file.
    #[arg(long, short, default_value = "/etc/burstbay/bb.conf", global = true)]
    config: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the server until SIGTERM or SIGINT.
    ///
    /// If the cluster marks this node down (after a network partition or a long stall), the server
    /// restarts itself under the same process ID.
    ///
    /// Exit status: 0 = clean shutdown; 2 = invalid configuration; 3 = a device or the commit log
    /// is unusable, the node was removed from the cluster, or another cluster has taken over the
    /// backing file system; 75 = the supervisor must restart the
    /// server; 1 = any other error.
    Run {
        /// Mark this device as failed permanently and start without it. DEVICE is its id in the
        /// cluster map. Reads reconstruct its data from the other devices. May be repeated.
        #[arg(long, value_name = "DEVICE")]
        give_up: Vec<u32>,
        /// Exit with status 75 instead of restarting (same as `restart = false` in `[node]`).
        #[arg(long)]
        no_restart: bool,
        /// For placement tests: slow down every data device operation by this factor.
        #[arg(long, value_name = "TIMES", default_value_t = 1, hide = true)]
        testing_slow_devices: u32,
        /// For tests: slow down every commit log operation by this factor.
        #[arg(long, value_name = "TIMES", default_value_t = 1, hide = true)]
        testing_slow_log: u32,
    },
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
        /// Print JSON: one line per warning, then the result.
        #[arg(long)]
        json: bool,
    },
    /// Return the backing file system to this node's cluster after a takeover.
    ///
    /// The servers of the cluster that has it now stop, and their dirty data becomes unreachable.
    /// No device is changed. Run this on one stopped server, and then start all servers.
    TakeOver,
    /// Validate the configuration, probe the backing file system, and print a summary.
    ///
    /// The probe works in a temporary directory on the backing file system. It is skipped without
    /// root, or if the configured directory does not exist. A note says if another cluster
    /// would make `bbd format` refuse.
    ///
    /// Exit status: 0 = no problem found; 1 = the backing file system cannot be used; 2 = invalid
    /// configuration.
    Check {
        /// Print the findings about the backing file system as JSON, instead of the summary.
        #[arg(long)]
        json: bool,
    },
    /// Accept a backing file system whose files were restored or copied.
    ///
    /// Servers refuse such a file system, because the buffer's data belongs to the original files.
    /// Save dirty data with `bbadm data recover`, then run this command on one server once the
    /// restore is complete. Running servers resume without a restart.
    Adopt,
    /// Summarize the commit log and check whether `bbd run` could replay it.
    ///
    /// This command only reads. The server must be stopped.
    ///
    /// Exit status: 0 = replay would succeed; 4 = replay would fail; 2 = invalid configuration; 3 =
    /// the log could not be inspected.
    LogInspect {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// Also list every record (with --json: one line per record, before the report).
        #[arg(long)]
        records: bool,
    },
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

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("BB_LOG")
                .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info")),
        )
        .init();
    match execute(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            for line in error.to_string().lines() {
                eprintln!("bbd: {line}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}

fn execute(arguments: &Arguments) -> Result<(), DaemonError> {
    match &arguments.command {
        Command::Run { give_up, no_restart, testing_slow_devices, testing_slow_log } => {
            let slowdown = Slowdown { devices: *testing_slow_devices, log: *testing_slow_log };
            run(&arguments.config, give_up, slowdown, *no_restart)
        }
        &Command::Format { force, sparse, take_over, json } => {
            format(&arguments.config, FormatOptions { force, sparse, take_over }, json)
        }
        Command::TakeOver => {
            let config = Config::load(&arguments.config)?;
            let cluster = daemon::take_over(&config, &mut print_warning)?;
            println!("{} belongs to cluster {cluster}", config.bfs.path.display());
            Ok(())
        }
        Command::Check { json } => check(&arguments.config, *json),
        Command::Adopt => backing::adopt(&Config::load(&arguments.config)?.bfs.path),
        Command::LogInspect { json, records } => {
            let config = Config::load(&arguments.config)?;
            let show = InspectOptions { json: *json, records: *records };
            let mut out = std::io::BufWriter::new(std::io::stdout().lock());
            daemon::log_inspect(&config, show, &mut out)
        }
        Command::Man => print_man(),
        Command::Completions { shell } => {
            clap_complete::generate(
                *shell,
                &mut Arguments::command(),
                "bbd",
                &mut std::io::stdout(),
            );
            Ok(())
        }
    }
}

fn run(
    path: &Path,
    give_up: &[u32],
    slowdown: Slowdown,
    no_restart: bool,
) -> Result<(), DaemonError> {
    let restart = Restart::capture()?;
    let config = Config::load(path)?;
    let give_up: Vec<DeviceId> = give_up.iter().copied().map(DeviceId).collect();
    match daemon::run(&config, &give_up, slowdown, || notify(&[NotifyState::Ready])) {
        Err(error @ DaemonError::MustRestart(_)) if config.node.restart && !no_restart => {
            // Report the restart to the service manager as a reload: the process ID stays the same.
            let why = error.to_string();
            match NotifyState::monotonic_usec_now() {
                Ok(time) => notify(&[NotifyState::Reloading, time, NotifyState::Status(&why)]),
                Err(error) => tracing::warn!(%error, "cannot notify the service manager"),
            }
            restart.exec()
        }
        outcome => outcome,
    }
}

/// Notifies systemd, if it started this process.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

fn print_warning(text: &str) {
    eprintln!("bbd: warning: {text}");
}

fn print_json(value: &impl serde::Serialize) {
    // A closed output must not end a format halfway.
    let _ = serde_json::to_string(value).map(|line| writeln!(std::io::stdout(), "{line}"));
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
            eprint!("\r{what}: {percent:3} %\x1b[K");
        }
    })?;
    if terminal {
        eprint!("\r\x1b[K");
    }
    if json {
        print_json(&report);
        return Ok(());
    }
    println!(
        "cluster {}: node {} formatted: {} devices, {} MiB",
        report.cluster,
        report.node,
        report.devices,
        report.device_bytes >> 20
    );
    if report.key_created {
        println!(
            "created cluster key {}; copy it to every other server before running `bbd format` \
             there",
            config.auth.key.display()
        );
    }
    if let Some(note) = too_few_devices(&config) {
        println!("{note}");
    }
    Ok(())
}

fn check(path: &Path, json: bool) -> Result<(), DaemonError> {
    let config = Config::load(path)?;
    daemon::check_providers(&config)?;
    if !json {
        summarize(path, &config)?;
    } else if config.auth.munge {
        match ClusterKey::load(&config.auth.key) {
            Ok(_) | Err(KeyError::Missing { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    backing::check(&config.bfs.path, json)
}

fn summarize(path: &Path, config: &Config) -> Result<(), DaemonError> {
    println!("{}: configuration is valid", path.display());
    let reactors = match config.node.reactors {
        1 => "1 reactor".to_owned(),
        count => format!("{count} reactors"),
    };
    println!("node {} on {}, {reactors}", config.node.id, config.node.listen);
    config.rails.iter().for_each(|rail| println!("rail {rail}"));
    println!(
        "{} data devices, {}+{} parity, {} partitions, backing file system {}",
        config.devices.len(),
        config.cluster.data,
        config.cluster.parity,
        config.cluster.partitions,
        config.bfs.path.display()
    );
    let roles = std::iter::once("log").chain(std::iter::repeat("device"));
    for (role, store) in roles.zip(config.stores()) {
        println!("{role} {} ({})", store.address, store.address.provider().name());
    }
    if config.auth.munge {
        println!("authentication: munge, cluster key {}", config.auth.key.display());
        // `bbd format` creates the key on the first server, so it may not exist yet.
        match ClusterKey::load(&config.auth.key) {
            Ok(_) => {}
            Err(error @ KeyError::Missing { .. }) => println!("note: {error}"),
            Err(error) => return Err(error.into()),
        }
    } else {
        println!("note: {}", AuthConfig::NO_AUTH_WARNING);
    }
    if let Some(note) = too_few_devices(config) {
        println!("{note}");
    }
    if let Err(error) = daemon::check_format(config) {
        println!("note: `bbd format` would refuse: {}", error.to_string().replace('\n', "\n  "));
    }
    Ok(())
}

/// Returns a note if the first node has too few devices for a full-width parity group.
fn too_few_devices(config: &Config) -> Option<String> {
    let (data, parity) = (config.cluster.data, config.cluster.parity);
    let (has, needs) = (config.devices.len(), usize::from(data) + usize::from(parity));
    (config.cluster.join.is_empty() && has < needs).then(|| {
        format!(
            "note: geometry {data}+{parity} needs {needs} devices, but this node has {has}; \
             until more nodes join, {}",
            if has > usize::from(parity) {
                "parity groups have fewer data blocks"
            } else {
                "nothing can be written"
            }
        )
    })
}

/// Prints the man page, with a section for each subcommand.
fn print_man() -> Result<(), DaemonError> {
    let failed = |error| DaemonError::Os { context: "cannot print the man page", error };
    render_man(&Arguments::command(), &mut std::io::stdout().lock()).map_err(failed)
}

fn render_man(command: &clap::Command, out: &mut dyn std::io::Write) -> std::io::Result<()> {
    clap_mangen::Man::new(command.clone()).render(out)?;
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
