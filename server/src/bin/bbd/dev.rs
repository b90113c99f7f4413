//! `bbd dev`: a trial cluster on files and loopback.

mod directory;
mod ports;
mod servers;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bb_proto::bb_conf::parse_size;
use bb_server::config::Config;
use bb_server::daemon::{DaemonError, ErrorReport, monitoring_token};
use serde_json::{Value, json};

use self::directory::{Addresses, Directory};
use self::servers::{Event, Servers};
use crate::output::{print_error, print_json, print_json_error, print_warning};

/// Arguments of `bbd dev`.
#[derive(clap::Args)]
pub struct Options {
    /// A new or empty directory, or one that holds a trial cluster.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Number of servers of a new cluster [default: 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    servers: Option<u8>,
    /// Data and parity blocks of a new cluster [default: 2+1; 1+1 with two servers; 1+0 with one].
    #[arg(long, value_name = "N+K")]
    geometry: Option<String>,
    /// Size of each of a new server's two sparse device files [default: 1GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
}

/// Why the cluster ends.
enum Stop {
    /// A signal asked for it.
    Requested,
    /// An error, with its message.
    Failed(String),
}

impl From<String> for Stop {
    fn from(message: String) -> Self {
        Self::Failed(message)
    }
}

/// Turns an I/O error into a message that names the file.
fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// Runs the cluster until a signal arrives, or until no server is left.
pub fn run(options: &Options, has_config: bool, json: bool) -> ExitCode {
    let output = Output { json };
    let Err(stop) = if has_config {
        Err("--config does not apply to `bbd dev`, which writes its own files".to_owned().into())
    } else {
        serve(options, output)
    };
    match stop {
        Stop::Requested => {
            output.print(
                &json!({ "state": "stopped" }),
                "stopped; the same command starts the cluster again",
            );
            ExitCode::SUCCESS
        }
        Stop::Failed(message) => {
            print_error(&message);
            if json {
                print_json_error(&ErrorReport { message, errno: None, path: None });
            }
            ExitCode::FAILURE
        }
    }
}

fn serve(options: &Options, output: Output) -> Result<std::convert::Infallible, Stop> {
    let signals = servers::Signals::watch()?;
    let directory = Directory::open(options)?;
    let is_new = !directory.is_formatted();
    if is_new {
        directory.configure(&ports::free(directory.count())?)?;
    } else {
        ports::replace_taken(&directory, &signals, output)?;
    }
    let addresses = directory.addresses()?;
    let mut servers = Servers::new(&directory, &signals)?;
    if is_new {
        // Each server joins through the first, which must be running.
        for index in 0..directory.count() {
            output.progress(&format!("formatting and starting server {}", index + 1));
            servers.format(index)?;
            servers.start(index..index + 1)?;
        }
        directory.set_formatted()?;
    } else {
        output.progress("starting the servers");
        servers.start(0..directory.count())?;
    }
    directory.configure_clients(&addresses)?;
    let fragment = page_fragment(&directory).map_err(|error| error.to_string())?;
    announce(&directory, &addresses, &fragment, &servers, is_new, output);
    let stop = supervise(&mut servers, output);
    output.progress("stopping the servers");
    Err(stop)
}

/// Reports servers that exit, and starts them again on request. The others keep running, so that a
/// user can watch a failover.
fn supervise(servers: &mut Servers<'_>, output: Output) -> Stop {
    loop {
        match servers.next_event() {
            Err(stop) => return stop,
            Ok(Event::Serving(index)) => {
                let (number, pid) = (index + 1, servers.pid(index));
                let object = json!({ "state": "server-serving", "server": number, "pid": pid });
                output.print(&object, &format!("server {number} is serving again"));
            }
            Ok(Event::Exited(index, message)) => {
                if output.json {
                    let number = index + 1;
                    print_json(
                        &json!({ "state": "server-exited", "server": number, "message": message }),
                    );
                }
                print_warning(&message);
                if servers.stopped().len() == servers.count() {
                    return Stop::Failed("all servers have exited".to_owned());
                }
                output.progress(&format!("to start it again: kill -USR1 {}", std::process::id()));
            }
            Ok(Event::RestartRequested) => {
                let started = servers.stopped().into_iter().try_for_each(|one| servers.spawn(one));
                started.unwrap_or_else(|message| print_warning(&message));
            }
        }
    }
}

/// The end of the status page's URL. A browser sends a fragment to no server or proxy.
fn page_fragment(directory: &Directory) -> Result<String, DaemonError> {
    let token = monitoring_token(&Config::load(&directory.config(0))?)?;
    Ok(token.map(|token| format!("#token={token}")).unwrap_or_default())
}

fn announce(
    directory: &Directory,
    addresses: &[Addresses],
    fragment: &str,
    servers: &Servers<'_>,
    is_new: bool,
    output: Output,
) {
    let (bfs, mount_point) = (directory.bfs(), directory.mount_point());
    let (mut table, mut objects) = (String::new(), Vec::new());
    for (index, Addresses { listen, metrics }) in addresses.iter().enumerate() {
        let (number, log) = (index + 1, directory.log(index));
        let pid = servers.pid(index).unwrap_or(0);
        let page = format!("http://{metrics}/{fragment}");
        table += &format!("  server {number}: {listen}, process {pid}, log {}\n", log.display());
        objects.push(json!({
            "server": number, "listen": listen, "pid": pid, "status_page": page,
            "config": directory.config(index), "log": log,
        }));
    }
    let client_config = directory.client_config();
    let [client, synced, mount] = [&client_config, &bfs, &mount_point].map(|path| quoted(path));
    let page = objects[0]["status_page"].as_str().unwrap_or_default();
    let text = format!(
        "The trial cluster is serving:\n{table}
In any shell of the same user that has these programs in its PATH:
  export IM_CLIENT_CFG_FILE={client}
  bbadm cluster status          # healthy after a few seconds
  bbctl cp /bin/sh bb:/hello    # write into the buffer
  bbctl sync bb:/hello          # copy to the backing file system
  ls -l {synced}
  bbfs {mount}    # mount the buffer; unmount it before you stop the cluster

Only you can connect, because the servers ask for the key in that directory.
The status page is {page}
Ctrl-C or kill stops the cluster and keeps its data."
    );
    let object = json!({
        "state": "serving", "created": is_new, "client_config": client_config, "bfs": bfs,
        "mount_point": mount_point, "servers": objects,
    });
    output.print(&object, &text);
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    // Only a NUL byte cannot be quoted, and no path has one.
    shlex::try_quote(&text).unwrap_or_default().into_owned()
}

/// Prints for a person or for a program. A closed terminal must not end the cluster halfway.
#[derive(Clone, Copy)]
struct Output {
    json: bool,
}

impl Output {
    fn print(self, object: &Value, text: &str) {
        if self.json {
            print_json(object);
        } else {
            let _ = writeln!(std::io::stdout(), "{text}");
        }
    }

    fn progress(self, text: &str) {
        if !self.json {
            let _ = writeln!(std::io::stderr(), "bbd: {text}");
        }
    }
}
