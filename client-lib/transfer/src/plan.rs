//! The plan of a transfer, which the queue stores as JSON. A later release must read it, so a new
//! field needs a default, and a change of meaning a new [`VERSION`].

#![expect(missing_docs, reason = "the plain fields repeat the options of the same names")]

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bb_proto::transfer::Part;
use bb_staging::store::location::join;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The version of the plans that this release writes and runs.
pub const VERSION: u32 = 1;
/// Starts the names of temporary files and of spool directories.
pub const TEMPORARY_PREFIX: &str = ".bbtransfer-";

/// A path or an argument. JSON has it as a string if it is UTF-8.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[serde(from = "Spelling", into = "Spelling")]
pub struct Text(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Spelling {
    Unicode(String),
    Bytes(Vec<u8>),
}

impl From<Spelling> for Text {
    fn from(spelling: Spelling) -> Self {
        match spelling {
            Spelling::Unicode(text) => Self(text.into_bytes()),
            Spelling::Bytes(bytes) => Self(bytes),
        }
    }
}

impl From<Text> for Spelling {
    fn from(text: Text) -> Self {
        String::from_utf8(text.0)
            .map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Unicode)
    }
}

impl Text {
    pub fn of(path: impl AsRef<OsStr>) -> Self {
        Self(path.as_ref().as_bytes().to_vec())
    }

    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

/// A cluster that a mover connects to.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "snake_case")]
pub enum ClusterName {
    Site,
    /// The directory of an ad hoc instance.
    Instance(String),
}

/// The system that holds a tier's data.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Store {
    Cluster(ClusterName),
    /// The file systems of the mover's host.
    Directory,
    /// It has no credentials, because the servers must not see them.
    Bucket {
        bucket: String,
        endpoint: String,
        region: Option<String>,
        profile: Option<String>,
    },
}

/// A last component that differs between the parts of a task.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum PerPart {
    Host,
    Index,
}

/// A file or a tree, as a mover finds it.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub store: Store,
    /// Absolute, without a trailing slash.
    pub path: Text,
    /// The user has written a trailing slash.
    pub is_directory: bool,
    pub per_part: Option<PerPart>,
}

impl Endpoint {
    pub const fn new(store: Store, path: Vec<u8>) -> Self {
        Self { store, path: Text(path), is_directory: false, per_part: None }
    }

    pub fn join(&self, name: &str) -> Self {
        Self::new(self.store.clone(), join(&self.path.0, name.as_bytes()))
    }

    pub fn for_each(&self, per_part: PerPart) -> Self {
        Self { per_part: Some(per_part), is_directory: false, ..self.clone() }
    }

    pub const fn is_in_cluster(&self) -> bool {
        matches!(self.store, Store::Cluster(_))
    }
}

/// A name after its tier was looked up.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Dataset {
    /// The name as the user wrote it.
    pub text: String,
    pub endpoint: Endpoint,
    /// The hosts that must access it, or empty.
    pub hosts: Vec<String>,
    /// Each host has its own data under this name.
    pub is_local: bool,
    /// It is on a cluster's backing file system.
    pub is_backing: bool,
    pub ranges: Vec<Range<u64>>,
}

impl Dataset {
    /// Whether `other` is this dataset or lies below it.
    pub fn contains(&self, other: &Self) -> bool {
        let is_anywhere = |it: &Self| !it.is_local || it.hosts.is_empty();
        self.endpoint.store == other.endpoint.store
            && other.endpoint.path.as_path().starts_with(self.endpoint.path.as_path())
            && (is_anywhere(self)
                || is_anywhere(other)
                || self.hosts.iter().any(|host| other.hosts.contains(host)))
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    pub fn is_same(&self, other: &Self) -> bool {
        self.contains(other) && other.contains(self)
    }
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub source: Dataset,
    pub targets: Vec<Dataset>,
}

#[derive(Serialize, Deserialize, ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Lifespan {
    /// Remove the job's new files at its end
    Temporary,
    /// Sync the data that is in the buffer
    Persistent,
}

#[derive(Serialize, Deserialize, ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Usage {
    /// Go before other transfers
    Input,
    /// Sync and purge the data from the buffer
    Output,
    /// Go before other transfers, and sync the data
    Inout,
}

#[derive(Serialize, Deserialize, ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// Pin the data in the buffer until the job's end
    #[value(alias = "read-only")]
    Read,
    /// Do not prestage the data
    #[value(alias = "write-only")]
    Write,
    /// Load the data, and do not pin it
    ReadWrite,
    /// The same as read-write
    ReadModifyWrite,
}

/// What a job says about a dataset.
#[derive(Serialize, Deserialize, clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[command(next_help_heading = "Hints")]
pub struct Hints {
    /// Whether the dataset outlives the job
    #[arg(long, value_enum, ignore_case = true)]
    pub lifespan: Option<Lifespan>,
    /// What the dataset is for
    #[arg(long, value_enum, ignore_case = true)]
    pub usage: Option<Usage>,
    /// How the job accesses the dataset; this is not enforced
    #[arg(long, value_enum, ignore_case = true)]
    pub access: Option<Access>,
    /// Other jobs use the dataset too: keep it, and put it first under the policy shared-first
    #[arg(long)]
    pub shared: bool,
}

impl Hints {
    pub const fn is_input(self) -> bool {
        matches!(self.usage, Some(Usage::Input | Usage::Inout))
    }

    pub const fn is_temporary(self) -> bool {
        matches!(self.lifespan, Some(Lifespan::Temporary))
    }
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    InSitu,
    InTransit,
}

/// A user's program.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub place: Stage,
    /// The program and its arguments.
    pub command: Vec<String>,
    pub timeout_seconds: u64,
    /// The submitter's working directory.
    pub directory: Text,
}

impl Operation {
    pub const INPUT: &str = "{input}";
    pub const DATASET: &str = "{dataset}";
    pub const OUTPUT: &str = "{output}";

    /// Whether an argument has this placeholder.
    pub fn has(&self, placeholder: &str) -> bool {
        self.command.iter().skip(1).any(|word| word.contains(placeholder))
    }
}

/// A change of the names of files.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Renaming {
    pub strip_suffix: String,
    pub suffix: String,
}

/// What the user has asked for.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub routes: Vec<Route>,
    /// For the record of a hint: the datasets that it concerns. Its tasks run at the job's end.
    pub hinted: Vec<Dataset>,
    pub hints: Hints,
    /// The transfer has its own `--lifespan temporary`, which will cover its whole targets.
    pub owns_targets: bool,
    /// The paths in `hinted` that the job's end must not remove.
    pub spared: Vec<Text>,
    /// The start of the job, in nanoseconds since 1970.
    pub job_start_ns: i64,
    pub operations: Vec<Operation>,
    pub renaming: Renaming,
    pub is_update: bool,
    pub min_age_seconds: Option<u64>,
    /// The submitter's host.
    pub host: String,
    /// The directory for data on its way between hosts. Only this transfer uses it.
    pub spool: Option<Endpoint>,
}

/// An operation on a file's data in a buffer.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Prestage,
    Sync,
    Purge,
    Pin,
    Unpin,
}

/// The actions on a new file.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// These run before the file replaces another.
    pub before_rename: Vec<Action>,
    /// A rename drops a file's clean data, so a sync that should keep it comes afterwards.
    pub after_rename: Vec<Action>,
}

impl Actions {
    pub const NONE: &Self = &Self { before_rename: Vec::new(), after_rename: Vec::new() };

    pub fn all(&self) -> Vec<Action> {
        [&self.before_rename[..], &self.after_rename].concat()
    }
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub endpoint: Endpoint,
    /// What happens to each file in a buffer.
    pub residency: Actions,
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Copy {
    pub source: Endpoint,
    pub ranges: Vec<Range<u64>>,
    pub targets: Vec<Target>,
    pub operations: Vec<Operation>,
    /// The name of a single file that goes into a directory.
    pub name: Text,
    pub is_from_spool: bool,
    pub is_to_spool: bool,
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Residency {
    pub root: Endpoint,
    pub ranges: Vec<Range<u64>>,
    pub actions: Vec<Action>,
    /// Only a hint asks for the step, so the files may be missing and do not count as progress.
    pub is_optional: bool,
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    Copy(Copy),
    Residency(Residency),
    /// Removes the files that were created since the job's start.
    Discard(Endpoint),
    RemoveSpool(Endpoint),
}

/// Steps that each of some hosts runs, as one part of the transfer.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Task {
    /// Empty for the mover of the submitter's environment.
    pub hosts: Vec<String>,
    pub stage: u32,
    pub is_cleanup: bool,
    pub steps: Vec<Step>,
}

/// A task on one of its hosts.
pub struct Share<'a> {
    pub task: &'a Task,
    /// The position among the task's hosts.
    pub index: usize,
    /// Empty for any.
    pub host: &'a str,
}

#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub version: u32,
    pub request: Request,
    pub tasks: Vec<Task>,
}

impl Plan {
    /// The work of each part, in order.
    pub fn shares(&self) -> impl Iterator<Item = Share<'_>> {
        self.tasks.iter().flat_map(|task| {
            let host = |index| task.hosts.get(index).map_or("", String::as_str);
            (0..task.hosts.len().max(1)).map(move |index| Share { task, index, host: host(index) })
        })
    }

    /// The parts for the queue. Other hosts cannot have the submitter's `context`.
    pub fn parts(&self, context: u64) -> Vec<Part> {
        let part = |Share { task, host, .. }| Part {
            host: host.to_owned(),
            context: if host.is_empty() || host == self.request.host { context } else { 0 },
            stage: task.stage,
            is_cleanup: task.is_cleanup,
        };
        self.shares().map(part).collect()
    }

    pub const fn is_hint(&self) -> bool {
        !self.request.hinted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_bytes_that_are_not_utf8() {
        for (bytes, json) in [(&b"/a\n"[..], r#""/a\n""#), (b"/\xff", "[47,255]")] {
            assert_eq!(serde_json::to_string(&Text(bytes.to_vec())).unwrap(), json);
            assert_eq!(serde_json::from_str::<Text>(json).unwrap().0, bytes);
        }
    }
}
