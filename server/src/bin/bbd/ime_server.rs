//! The command line of `ime-server`, which is another name for `bbd run`.

use std::path::{Path, PathBuf};

use clap::Parser;

use crate::{Arguments, Command, RunOptions};

const NAME: &str = "ime-server";

/// Run a Burstbay server until SIGTERM or SIGINT, as `bbd run` does.
///
/// The node must have been formatted with `bbd format`. The server stays in the foreground and logs
/// to standard error. Without --coredump-dir, it uses the directory in IM_COREDUMP_DIR. bbd(8)
/// describes restarts and the exit status.
#[derive(Parser)]
#[command(name = NAME, version = bb_version::version!(), disable_version_flag = true)]
pub struct ImeServer {
    /// Path of the node's configuration file, in the format of bb.conf.
    #[arg(long, short, env = "IM_CLIENT_CFG_FILE", hide_env_values = true)]
    #[arg(value_name = "FILE", default_value = "/etc/burstbay/bb.conf")]
    config: PathBuf,
    /// IME's network stack. It is only checked: the rails in the configuration file select TCP or
    /// verbs.
    #[arg(short, value_name = "STACK", value_parser = ["CCI", "OFI"], ignore_case = true)]
    network_stack: Option<String>,
    #[command(flatten)]
    run: RunOptions,
    /// Print the version.
    #[arg(short, long, action = clap::ArgAction::Version)]
    version: (),
    /// Print the man page.
    #[arg(long, hide = true)]
    man: bool,
    /// Print completions for a shell.
    #[arg(long, value_name = "SHELL", hide = true)]
    completions: Option<clap_complete::Shell>,
}

/// Whether the program was started as `ime-server`.
pub fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(NAME))
}

/// Parses the command line, and returns the equivalent one of `bbd`.
pub fn parse() -> Result<Arguments, clap::Error> {
    let ImeServer { config, network_stack, mut run, man, completions, .. } =
        ImeServer::try_parse()?;
    if let Some(stack) = network_stack {
        tracing::info!("-n {stack} has no effect; the configured rails select the transport");
    }
    let variable = std::env::var_os("IM_COREDUMP_DIR").filter(|path| !path.is_empty());
    run.coredump_dir = run.coredump_dir.or(variable.map(PathBuf::from));
    let command = match completions {
        Some(shell) => Command::Completions { shell },
        None if man => Command::Man,
        None => Command::Run(run),
    };
    Ok(Arguments { config, json: false, command })
}
