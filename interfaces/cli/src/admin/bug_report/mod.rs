//! `bbadm report`: collects what a bug report needs into one archive.

mod configuration;
mod parts;
mod pending;

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use self::parts::Part;
use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::{output, report};

/// `report`
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// The archive to create; it must not exist [default: burstbay-report-HOST-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The configuration file of this machine's server
    #[arg(long, short, value_name = "FILE", default_value = "/etc/burstbay/bb.conf")]
    config: PathBuf,
    /// Add the last 16 MiB of a log that is not in the journal; may be repeated
    #[arg(long = "log", value_name = "FILE")]
    logs: Vec<PathBuf>,
}

/// Writes the archive, and prints what it lacks.
pub fn run(arguments: &ReportArgs, connection: &ConnectionArgs) -> ExitCode {
    report::status_of(collect(arguments, connection))
}

fn collect(arguments: &ReportArgs, connection: &ConnectionArgs) -> Result<(), CommandError> {
    let now_s = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec;
    let time = output::format_time(now_s.saturating_mul(1_000_000_000), c"%Y%m%d-%H%M%S");
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = format!("burstbay-report-{host}-{time}");
    let path = arguments.output.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let cannot_write = |error: io::Error| {
        CommandError::from(error).context(format_args!("cannot write {}", path.display()))
    };
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = file.map_err(cannot_write)?;
    if !connection.json {
        report::to_stderr(
            "collecting, which can take a minute if servers or mounts do not reply\n",
        );
    }
    let parts = parts::collect(arguments, connection);
    if let Err(error) = write_archive(file, &name, now_s.unsigned_abs(), &parts) {
        let _ = std::fs::remove_file(&path);
        return Err(cannot_write(error));
    }
    super::print_result(summary(&path, &parts, connection.json));
    Ok(())
}

/// Writes the parts into `directory`. The file `missing.txt` says why others are absent.
fn write_archive(file: File, directory: &str, time_s: u64, parts: &[Part]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut append = |name: &str, contents: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(time_s);
        archive.append_data(&mut header, Path::new(directory).join(name), contents)
    };
    for part in parts {
        if let Ok(contents) = &part.contents {
            append(&part.name, contents)?;
        }
    }
    let lines: Vec<String> = missing(parts).map(|(name, why)| format!("{name}: {why}\n")).collect();
    append("missing.txt", lines.concat().as_bytes())?;
    archive.into_inner()?.finish()?.sync_all()
}

/// The name of each part that could not be collected, and the reason.
fn missing(parts: &[Part]) -> impl Iterator<Item = (&str, &str)> {
    parts
        .iter()
        .filter_map(|part| Some((part.name.as_str(), part.contents.as_ref().err()?.as_str())))
}

fn summary(path: &Path, parts: &[Part], as_json: bool) -> String {
    let collected = parts.iter().filter(|part| part.contents.is_ok());
    let files: Vec<&str> = collected.map(|part| part.name.as_str()).collect();
    if as_json {
        let missing = missing(parts).map(|(name, why)| json!({ "name": name, "reason": why }));
        let missing = Vec::from_iter(missing);
        return json!({ "path": path.to_string_lossy(), "files": files, "missing": missing })
            .to_string();
    }
    let mut lines: Vec<String> = missing(parts)
        .map(|(name, why)| format!("without {name}: {}", output::line(why)))
        .collect();
    lines.push(format!(
        "wrote {}, with {}",
        path.display(),
        output::counted(files.len() as u64, "file")
    ));
    lines.join("\n")
}
