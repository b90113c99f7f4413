//! The command lines of `bbctl trace`, `iot`, `llfie` and `ipsctl`.

use std::ffi::OsString;
use std::path::PathBuf;

use bb_icf::{Flavor, Probe};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum};

/// Run a program, and record what it and its children do with their files.
///
/// This is `bbctl trace`. It needs no root, no recompilation and no cluster. The exit status is the
/// program's, or 125 if the trace could not start, and 126 or 127 if the program did not.
#[derive(Parser, Debug)]
#[command(name = "iot", version = crate::version::text())]
pub(super) struct Iot {
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[command(flatten)]
    pub trace: Trace,
}

/// Record where the extents of files lie on their devices.
///
/// This is `bbctl trace extents`.
#[derive(Parser, Debug)]
#[command(name = "llfie", version = crate::version::text())]
pub(super) struct Llfie {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub extents: Extents,
}

/// List and stop the servers of the layer proxy.
///
/// This is `bbctl trace proxies`.
#[derive(Parser, Debug)]
#[command(name = "ipsctl", version = crate::version::text())]
pub(super) struct Ipsctl {
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Option<ProxyCommand>,
}

/// `trace`
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub struct Trace {
    /// The command, if no program is given.
    #[command(subcommand)]
    pub tool: Option<Tool>,
    /// The program to trace.
    #[command(flatten)]
    pub launch: Launch,
}

/// A traced run.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct Launch {
    /// The icf file, which selects programs, files, layers and probes [default: all programs and
    /// files, with the kernel's probes]
    #[arg(short = 'f', long, value_name = "FILE")]
    pub icf: Option<PathBuf>,
    /// Collect all processes in one trace: a file, tcp://HOST:PORT or unix:PATH [default: a file
    /// PROGRAM.PID.trace for each]
    #[arg(short, long, value_name = "DESTINATION", value_parser = clap::builder::OsStringValueParser::new().try_map(destination))]
    pub collect: Option<OsString>,
    /// The MPI implementation; Open MPI needs this to trace ranks on other hosts
    #[arg(short, long, value_name = "FLAVOR", value_parser = flavors())]
    pub mpi: Option<Flavor>,
    /// Trace each process only from its MPI_Init on
    #[arg(long)]
    pub from_mpi_init: bool,
    /// 0 records sums per process, 1 per file, and 2 each call [default: the icf file, otherwise 2]
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u8).range(..=2))]
    pub detail: Option<u8>,
    /// Further probes, separated by commas
    #[arg(long, value_name = "PROBE", value_delimiter = ',', value_parser = Probe::ALL.map(|it| it.1))]
    pub probe: Vec<String>,
    /// Print only warnings and errors
    #[arg(short, long)]
    pub quiet: bool,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

fn destination(text: OsString) -> Result<OsString, &'static str> {
    let shown = text.to_string_lossy();
    let is_address =
        |(host, port): (&str, &str)| port.parse::<u16>().is_ok() && !host.contains(['/', ':']);
    match &*shown {
        "" | "-" => Err("expected a file or a socket"),
        _ if shown.split_once(':').is_some_and(is_address) => {
            Err("write tcp://HOST:PORT for a socket, or ./NAME for a file")
        }
        _ => Ok(text),
    }
}

fn flavors() -> impl TypedValueParser<Value = Flavor> {
    let find =
        |name: String| Flavor::ALL.iter().find(|it| it.1 == name).map(|it| it.0).ok_or("unknown");
    PossibleValuesParser::new(Flavor::ALL.map(|it| it.1)).try_map(find)
}

/// Commands of `bbctl trace`.
#[derive(Subcommand, Debug)]
pub enum Tool {
    /// Summarize traces with findings and remedies, as text or as one HTML file
    Report(Report),
    /// Convert traces to CSV, or to Chrome's trace format for Perfetto
    Export(Export),
    /// Receive traces on a socket, and show a live summary.
    ///
    /// It admits only your own programs, but does not encrypt. A bare port is one of the loopback
    /// address.
    Listen(Listen),
    /// Record where the extents of files lie on their devices (also named llfie)
    Extents(Extents),
    /// List and stop the servers of the layer proxy (also named ipsctl)
    Proxies {
        /// The operation [default: list]
        #[command(subcommand)]
        command: Option<ProxyCommand>,
    },
    /// Collect the events of this host
    #[command(hide = true)]
    Collect {
        /// The standard streams lead to the launcher
        #[arg(long)]
        launched: bool,
    },
}

/// Traces, and the part of them to show.
#[derive(Args, Debug)]
pub struct Input {
    /// The traces, which are merged
    #[arg(required = true, value_name = "TRACE")]
    pub traces: Vec<PathBuf>,
    /// Only the files that match this wildcard pattern; may be repeated
    #[arg(long, value_name = "PATTERN")]
    pub file: Vec<String>,
    /// Only the calls from this many seconds after the start on
    #[arg(long, value_name = "SECONDS", value_parser = nanoseconds)]
    pub from: Option<u64>,
    /// Only the calls before this many seconds after the start
    #[arg(long, value_name = "SECONDS", value_parser = nanoseconds)]
    pub to: Option<u64>,
}

fn nanoseconds(text: &str) -> Result<u64, String> {
    let seconds = text.trim_end_matches('s').parse().ok();
    let time = seconds.and_then(|it| std::time::Duration::try_from_secs_f64(it).ok());
    time.and_then(|it| it.as_nanos().try_into().ok())
        .ok_or_else(|| "expected seconds, such as 1.5".into())
}

/// `trace report`
#[derive(Args, Debug)]
pub struct Report {
    /// The traces.
    #[command(flatten)]
    pub input: Input,
    /// Write an HTML file with plots, instead of text
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Show all rows of the tables in the text
    #[arg(long, conflicts_with = "output")]
    pub all: bool,
}

/// The formats of an export.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One table, for spreadsheets and pandas
    Csv,
    /// JSON for Perfetto and chrome://tracing
    Chrome,
}

/// The tables of an export.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum TableName {
    /// Each call
    Calls,
    /// The sums for each file and kind of call
    Files,
    /// The sums for each process and kind of call
    Processes,
    /// Each sample of a probe
    Probes,
    /// Each extent that llfie has recorded
    Extents,
}

/// `trace export`
#[derive(Args, Debug)]
pub struct Export {
    /// The traces.
    #[command(flatten)]
    pub input: Input,
    /// The file to write [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// The format [default: chrome for a name that ends with .json, otherwise csv]
    #[arg(long)]
    pub format: Option<Format>,
    /// The table, for CSV [default: calls]
    #[arg(long)]
    pub table: Option<TableName>,
}

/// `trace listen`
#[derive(Args, Debug)]
pub struct Listen {
    /// PORT, tcp://HOST:PORT or unix:PATH; port 0 selects a free one
    pub address: String,
    /// Also store the merged trace in this file
    #[arg(short = 'c', long, visible_short_alias = 'o', value_name = "FILE")]
    pub collect: Option<PathBuf>,
    /// Exit when the last sender has ended, instead of at Ctrl-C
    #[arg(long)]
    pub once: bool,
}

/// `trace extents`
#[derive(Args, Debug)]
pub struct Extents {
    /// The files
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Write a trace for `bbctl trace report`, instead of a table
    #[arg(short = 'c', long, visible_short_alias = 'o', value_name = "TRACE")]
    pub collect: Option<PathBuf>,
}

/// Commands of `ipsctl`.
#[derive(Subcommand, Debug)]
pub enum ProxyCommand {
    /// List your proxies; `bbctl adhoc status NAME` shows the space and traffic of one
    List,
    /// Write all data to the directory, and stop the server
    Stop {
        /// Names of proxies, or hosts for all their proxies
        #[arg(value_name = "NAME", required_unless_present = "all", conflicts_with = "all")]
        names: Vec<String>,
        /// Stop all your proxies
        #[arg(long)]
        all: bool,
        /// Stop even if the data cannot be written; it is then lost
        #[arg(long)]
        force: bool,
    },
}
