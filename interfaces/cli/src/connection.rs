//! The options with which all commands reach the cluster.

use std::ops::Deref;

use bb_client::InterfaceName;
use bb_client::config::Config;
use bb_staging::connection::{ConnectOptions, ConnectionSettings, Interfaces};
use clap::Args;

use crate::error::CommandError;
use crate::report;

/// Options that all commands share.
#[derive(Args, Clone, Debug, Default)]
pub struct ConnectionArgs {
    /// Servers to contact for the cluster map, separated by commas; one reachable server is enough
    /// [default: BB_SERVERS, then the configuration file, then 127.0.0.1:7400]
    ///
    /// The configuration file is the first of IM_CLIENT_CFG_FILE, /etc/ddn/ime/ime.conf and
    /// /etc/burstbay/bb.conf. The default port is 7400.
    #[arg(long = "server", global = true, value_name = "HOST[:PORT]", value_parser = parse_servers)]
    pub servers: Vec<String>,
    /// How long to wait for unresponsive servers or for free space in the buffer [default: the
    /// settings command_timeout and init_timeout, otherwise 600; 120 for `bbctl adhoc`]
    #[arg(long, global = true, value_name = "SECONDS")]
    pub timeout: Option<u64>,
    /// Print JSON; bytes in file names that are not valid UTF-8 become U+FFFD
    #[arg(long, global = true)]
    pub json: bool,
}

fn parse_servers(text: &str) -> Result<String, bb_client::config::AddressError> {
    bb_client::config::parse_addresses(text).map(|list| list.join(","))
}

impl ConnectionArgs {
    /// The options for the libraries.
    pub fn options(&self, interfaces: Option<Interfaces>) -> ConnectOptions {
        ConnectOptions { servers: self.servers.clone(), timeout: self.timeout, interfaces }
    }
}

/// The settings of a command, and the form of its output.
pub struct Connection {
    /// How to reach the cluster.
    pub settings: ConnectionSettings,
    /// Whether `--json` was given.
    pub json: bool,
}

impl Deref for Connection {
    type Target = ConnectionSettings;

    fn deref(&self) -> &ConnectionSettings {
        &self.settings
    }
}

impl Connection {
    /// Reads the settings, and prints warnings about them. Returns `None` after it has reported an
    /// error.
    pub fn configure(program: &'static str, arguments: &ConnectionArgs) -> Option<Self> {
        crate::warnings::print_as(program);
        let settings =
            ConnectionSettings::new(&arguments.options(None)).map_err(report::error).ok()?;
        Some(Self { settings, json: arguments.json })
    }

    /// Applies settings that the caller has loaded, and prints warnings about them.
    pub fn from_config(config: &Config, arguments: &ConnectionArgs) -> Result<Self, CommandError> {
        let settings = ConnectionSettings::from_config(config, &arguments.options(None))?;
        Ok(Self { settings, json: arguments.json })
    }
}

/// The options that all commands of `bbctl` share.
#[derive(Args, Debug)]
pub struct CommonArgs {
    /// Options that all commands share.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Network interfaces to use, such as ib0-verbs,ib1-verbs or eth0-tcp [default: verbs where
    /// both ends have it, otherwise TCP]
    #[arg(
        long,
        global = true,
        value_name = "INTERFACE-PROTOCOL,...",
        env = "IM_CLIENT_NET_IF",
        value_parser = InterfaceName::parse_list
    )]
    pub net_if: Option<Interfaces>,
}
