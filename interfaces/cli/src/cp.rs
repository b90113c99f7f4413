//! `bbctl cp`. The arguments are classified and validated before it connects.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bb_hosted::paths::strip_ime_prefix;
use bb_staging::in_place::{self, Copied, CopyOptions, Request};
use bb_staging::paths::syntax::exact;
use bb_staging::paths::{Effect, Resolver};
use bb_staging::session::Session;
use bb_staging::store::location::{Location, means_directory};
use clap::Args;
use serde::Serialize;
use serde_json::json;

use crate::error::CommandError;
use crate::{console, list, report};

/// `cp`
#[derive(Args, Debug)]
pub struct Cp {
    /// Copy directories recursively, keeping symbolic and hard links; special files are skipped,
    /// and symbolic links below the destination are never followed
    #[arg(short, visible_short_alias = 'R', long)]
    pub recursive: bool,
    /// The same as --recursive --preserve
    #[arg(short, long)]
    pub archive: bool,
    /// Follow symbolic links in local sources
    #[arg(short = 'L', long)]
    pub dereference: bool,
    /// Preserve permissions and timestamps, and ownership when run as root
    #[arg(short, long)]
    pub preserve: bool,
    /// Append the full source path to the destination, creating parent directories as needed
    #[arg(long)]
    pub parents: bool,
    /// Call fsync on each file, and make links durable too; a file that is copied into the buffer is
    /// durable without this
    #[arg(long)]
    pub fsync: bool,
    /// Number of files to copy concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub jobs: u16,
    /// One or more sources, followed by the destination; prefix paths in the buffer with "bb:" or
    /// "ime:", and write "-" for standard input or output
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub paths: Vec<OsString>,
}

impl Cp {
    const fn is_recursive(&self) -> bool {
        self.recursive || self.archive
    }

    const fn preserves(&self) -> bool {
        self.preserve || self.archive
    }
}

/// One argument of `cp`.
#[derive(Debug, PartialEq, Eq)]
pub enum Operand {
    /// A local path.
    Local(PathBuf),
    /// An argument with the prefix `bb:` or `ime:`, which is not resolved yet.
    Buffer(OsString),
    /// Standard input as a source, and standard output as the destination.
    Stream,
}

/// The validated arguments of `cp`.
pub struct CopyPlan {
    /// The sources. Standard input is always the only one.
    pub sources: Vec<Operand>,
    /// The destination.
    pub destination: Operand,
    /// The destination argument ends with a slash, so it must be a directory.
    pub to_directory: bool,
    /// The copy options.
    pub options: CopyOptions,
}

impl Operand {
    /// `device` is the name of the stream under /dev.
    fn parse(text: &OsStr, device: &str) -> Result<Self, CommandError> {
        let (bytes, path) = (text.as_bytes(), Path::new(text));
        if text == "-" || (text == device && !path.is_file()) {
            return Ok(Self::Stream);
        }
        if bytes.starts_with(b"bb:") {
            exact(bytes).transpose()?;
            return Ok(Self::Buffer(text.to_owned()));
        }
        // "ime:" can also begin the name of a local file or directory.
        // The preload library would find the name in the buffer, but not after "./".
        let local = Path::new(".").join(path);
        let is_local = || {
            local.symlink_metadata().is_ok()
                || path.components().count() > 1 && local.parent().is_some_and(Path::is_dir)
        };
        if strip_ime_prefix(bytes).is_some() && !is_local() {
            return Ok(Self::Buffer(text.to_owned()));
        }
        Ok(Self::Local(path.to_owned()))
    }
}

impl CopyPlan {
    /// Validates the arguments. An error is a usage error.
    pub fn new(cp: &Cp) -> Result<Self, CommandError> {
        let (last, sources) = cp.paths.split_last().ok_or("missing destination operand")?;
        let sources = sources.iter().map(|text| Operand::parse(text, "/dev/stdin"));
        let sources = sources.collect::<Result<Vec<_>, _>>()?;
        let destination = Operand::parse(last, "/dev/stdout")?;
        let in_buffer = |side: &Operand| matches!(side, Operand::Buffer(_));
        if !in_buffer(&destination) && !sources.iter().all(in_buffer) {
            return Err("source or destination must be in the buffer; prefix buffer paths with \
                        bb:, as in bb:/dir/file"
                .into());
        }
        let from_input = sources.contains(&Operand::Stream);
        let to_output = destination == Operand::Stream;
        if from_input && sources.len() > 1 {
            return Err("standard input must be the only source".into());
        }
        if (from_input || to_output) && (cp.preserves() || cp.parents) {
            return Err("--preserve and --parents do not apply to standard input or output".into());
        }
        if to_output && (cp.is_recursive() || cp.fsync) {
            return Err("--recursive and --fsync do not apply to standard output".into());
        }
        let options = CopyOptions {
            recursive: cp.is_recursive(),
            dereference: cp.dereference,
            parents: cp.parents,
            preserve: cp.preserves(),
            fsync: cp.fsync,
            jobs: usize::from(cp.jobs),
        };
        Ok(Self { sources, destination, to_directory: means_directory(last.as_bytes()), options })
    }
}

/// What `--json` prints at the end.
#[derive(Serialize)]
struct Summary {
    files: u64,
    directories: u64,
    /// The total size of `files`, including holes and every name of a file with hard links.
    bytes: u64,
    /// Entries that are neither regular files nor directories. Released scripts rely on this value,
    /// so it includes `symbolic_links`.
    skipped: u64,
    /// Symbolic links that were copied as links.
    symbolic_links: u64,
    /// Those of `files` that became another name of an earlier copy.
    hard_links: u64,
    failed: u64,
    seconds: f64,
    bytes_per_second: f64,
    reconstructed_blocks: u64,
    /// The duration of the slowest call that wrote to the buffer.
    longest_call_seconds: f64,
    /// The longest time in which such calls were in flight and none completed.
    longest_gap_seconds: f64,
    errors: Vec<String>,
}

/// Bytes per second.
#[expect(clippy::cast_precision_loss, reason = "for display only")]
fn rate(bytes: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { bytes as f64 / seconds } else { 0.0 }
}

/// Runs the copy, and reports its failures.
///
/// # Errors
/// A usage error: an argument is not a valid path with the cluster's mount points.
pub async fn run(session: &Session, plan: &CopyPlan) -> Result<(), CommandError> {
    let resolver = Resolver::new(session, Effect::Harmless);
    for operand in plan.sources.iter().chain([&plan.destination]) {
        if let Operand::Buffer(text) = operand {
            resolver.parse(text.as_bytes())?;
        }
    }
    report::hold_errors();
    match execute(session, &resolver, plan).await {
        Ok(copied) => summarize(session, copied),
        Err(error) => session.report_error(error),
    }
    Ok(())
}

async fn execute(
    session: &Session,
    resolver: &Resolver<'_>,
    plan: &CopyPlan,
) -> Result<Copied, CommandError> {
    let mut sources = Vec::new();
    for operand in &plan.sources {
        match operand {
            Operand::Local(path) => sources.push(Location::Local(path.clone())),
            Operand::Buffer(text) => match resolver.existing(text.as_bytes()).await {
                Ok(paths) => sources.extend(paths.into_iter().map(Location::Buffer)),
                Err(error) => session.report_error(error),
            },
            Operand::Stream => {}
        }
    }
    let target = match &plan.destination {
        Operand::Local(path) => Location::Local(path.clone()),
        Operand::Buffer(text) => Location::Buffer(resolver.destination(text.as_bytes()).await?),
        Operand::Stream => {
            let paths: Vec<_> = sources.iter().map(|from| from.as_bytes().to_vec()).collect();
            let (files, bytes) = list::concatenate(session, &paths).await;
            return Ok(Copied { files, bytes, ..Copied::default() });
        }
    };
    let request = Request {
        sources: (plan.sources != [Operand::Stream]).then_some(sources),
        target,
        has_many_sources: plan.sources.len() > 1,
        to_directory: plan.to_directory,
        options: plan.options,
    };
    in_place::run(session, &request).await
}

fn summarize(session: &Session, copied: Copied) {
    let Copied { files, directories, bytes, skipped, symbolic_links, hard_links } = copied;
    let seconds = session.seconds();
    let summary = Summary {
        files,
        directories,
        bytes,
        skipped: skipped + symbolic_links,
        symbolic_links,
        hard_links,
        failed: session.failures(),
        seconds,
        bytes_per_second: rate(bytes, seconds),
        reconstructed_blocks: session.client.reconstructed_blocks(),
        longest_call_seconds: session.stalls.longest_call().as_secs_f64(),
        longest_gap_seconds: session.stalls.longest_gap().as_secs_f64(),
        errors: report::held_messages(),
    };
    console::print_summary(json!(summary));
}
