//! The options of a transfer. Their comments are also the help of `bbctl transfer`.

use std::ffi::OsString;

use bb_client::BatchJob;
use bb_proto::qos::UNLIMITED;
use bb_staging::error::{Result, invalid};
use bb_staging::values::{self, parse_job, parse_seconds};
use clap::{Args, ValueEnum};

use crate::plan::{Hints, Operation, Renaming, Stage, Text};

const OPERATION_TIMEOUT_SECONDS: u64 = 600;

/// `transfer`
#[derive(Args, Debug)]
pub struct Transfer {
    /// Show progress until the transfer has ended; the exit status is 1 unless it succeeds
    #[arg(long, conflicts_with = "hold")]
    pub wait: bool,
    /// Take the names as pairs of a source and a target
    #[arg(long)]
    pub pairs: bool,
    /// Take all names after the first as targets
    #[arg(long, conflicts_with = "pairs")]
    pub broadcast: bool,
    /// Skip files whose target has the same modification time and size
    #[arg(long)]
    pub update: bool,
    /// Skip files that have changed in this time, such as 30s, or that change during their copy
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub min_age: Option<u64>,
    /// Queue the transfer without looking at its files, until `bbctl ops release`
    #[arg(long)]
    pub hold: bool,
    /// Only check the syntax of the names and options
    #[arg(long)]
    pub check: bool,
    /// The job that the transfer counts for [default: SLURM_JOB_ID or PBS_JOBID]
    #[arg(long, value_name = "ID", value_parser = parse_job)]
    pub job: Option<String>,
    /// The directory in the buffer through which data passes between hosts [default: the working
    /// directory if it is in the buffer, or else the root]
    #[arg(long, value_name = "NAME")]
    pub spool: Option<OsString>,
    /// How movers start.
    #[command(flatten)]
    pub launch: Launch,
    /// The limits.
    #[command(flatten)]
    pub limits: Limits,
    /// The source and the target: `TIER:/path`, `HOSTS[TIER]:/path`, or a local path. A source
    /// can end with @range=OFFSET+LENGTH or @ranges=OFFSET+LENGTH,...
    #[arg(value_name = "NAME", required_unless_present = "pairs")]
    pub names: Vec<OsString>,
    /// The hints for the targets.
    #[command(flatten)]
    pub hints: Hints,
    /// The programs.
    #[command(flatten)]
    pub operations: Operations,
}

/// The limits of a transfer. 0 sets none.
#[derive(Args, Clone, Copy, Debug)]
pub struct Limits {
    /// Bytes per second, such as 200MiB, or "none"
    #[arg(long, value_name = "RATE", value_parser = |text: &str| values::plausible_byte_rate(text).map(limit))]
    pub bandwidth: Option<u64>,
    /// Files and writes per second, such as 500 or 20k, or "none"
    #[arg(long, value_name = "RATE", value_parser = |text: &str| values::operation_rate(text).map(limit))]
    pub operations: Option<u64>,
}

const fn limit(rate: u64) -> u64 {
    if rate == UNLIMITED { 0 } else { rate }
}

/// How missing movers are started.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Launch {
    /// How movers start on other hosts [default: srun for the Slurm job's nodes, otherwise ssh]
    #[arg(long, value_enum, ignore_case = true)]
    pub launcher: Option<Launcher>,
}

/// A program that starts movers.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Launcher {
    /// A step of the current Slurm job
    Srun,
    /// ssh without a password
    Ssh,
    /// Start no mover, not even on this host
    None,
}

/// The data operations of a transfer.
#[derive(Args, Debug)]
#[command(next_help_heading = "Data operations")]
#[group(id = "data-operations")]
pub struct Operations {
    /// Pass each file through this program on the source's host. No shell runs. In the arguments,
    /// {input} and {output} replace standard input and output with paths, and {dataset} is the whole
    /// source
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    in_situ: Option<Words>,
    /// The same on the target's host
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    in_transit: Option<Words>,
    /// Append this to the names of the files, such as .gz
    #[arg(long, value_name = "TEXT", value_parser = parse_suffix, allow_hyphen_values = true)]
    suffix: Option<String>,
    /// Remove this from the names of the files
    #[arg(long, value_name = "TEXT", value_parser = parse_suffix, allow_hyphen_values = true)]
    strip_suffix: Option<String>,
    /// Kill a program that has neither read nor written for this long [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    operation_timeout: Option<u64>,
}

/// The whole list is one value: clap would take a plain `Vec` for a repeated option.
type Words = Vec<String>;

fn parse_command(text: &str) -> std::result::Result<Words, String> {
    let words = shlex::split(text).ok_or("a quote is not closed")?;
    // Text from a web page has no-break spaces.
    let spaced =
        text.replace(|character: char| character.is_whitespace() && !character.is_ascii(), " ");
    if shlex::split(&spaced).is_some_and(|parts| parts.len() != words.len()) {
        return Err("a no-break space joins two words; use a plain space, or quotes".to_owned());
    }
    let is_operator = |word: &&str| ["|", "<", ">", ">>", "2>", "&&", "||"].contains(word);
    let is_own_word = |word: &&str| words.iter().any(|other| other == word);
    if let Some(operator) = text.split_whitespace().filter(is_operator).find(is_own_word) {
        return Err(format!("no shell runs, so {operator} has no effect; use sh -c or a script"));
    }
    let has = |placeholder| words.iter().any(|word| word.contains(placeholder));
    if has(Operation::INPUT) && has(Operation::DATASET) {
        return Err("use either {input} or {dataset}".to_owned());
    }
    if words.first().is_none_or(String::is_empty) {
        return Err("expected a program and its arguments".to_owned());
    }
    Ok(words)
}

fn parse_suffix(text: &str) -> std::result::Result<String, &'static str> {
    if text.contains('/') { Err("a suffix cannot contain /") } else { Ok(text.to_owned()) }
}

impl Operations {
    pub(super) fn programs(&self) -> Result<Vec<Operation>> {
        let directory = Text::of(std::env::current_dir().unwrap_or_else(|_| "/".into()));
        let timeout_seconds = self.operation_timeout.unwrap_or(OPERATION_TIMEOUT_SECONDS);
        let given = [(Stage::InSitu, &self.in_situ), (Stage::InTransit, &self.in_transit)];
        let programs = given.into_iter().filter_map(|(place, command)| {
            let (command, directory) = (command.clone()?, directory.clone());
            Some(Operation { place, command, timeout_seconds, directory })
        });
        let programs: Vec<Operation> = programs.collect();
        if programs.is_empty() && self.operation_timeout.is_some() {
            return Err(invalid("--operation-timeout needs --in-situ or --in-transit"));
        }
        Ok(programs)
    }

    pub(super) fn renaming(&self) -> Renaming {
        let [strip_suffix, suffix] =
            [&self.strip_suffix, &self.suffix].map(|text| text.clone().unwrap_or_default());
        Renaming { strip_suffix, suffix }
    }
}

/// The given job, or that of the environment. It is empty outside a job.
pub fn job_or_own(given: Option<&String>) -> String {
    given.cloned().or_else(|| BatchJob::of_this_process().map(|job| job.id)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_split_but_not_expanded() {
        let words = parse_command(r#"tar -C '{dataset}/a b' "$HOME" * '|'"#).unwrap();
        assert_eq!(words, ["tar", "-C", "{dataset}/a b", "$HOME", "*", "|"]);
        assert!(parse_command("sh -c 'a | b > c'").is_ok());
        for text in ["", "''", "gzip 'a", "gzip -c > out", "a | b", "cmp {input} {dataset}"] {
            assert!(parse_command(text).is_err(), "{text}");
        }
    }

    bb_fuzz::parser!(fuzz_transfer_options, ["gzip -c '{input}'", ".gz"], |text: text| {
        parse_command(text).is_ok() | parse_suffix(text).is_ok()
    });
}
