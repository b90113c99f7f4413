//! What the start of a job hands to its background flush and to its end, which are other processes.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use bb_instances::directory::replace;
use bb_instances::lock::Lock;
use bb_staging::store::location::display_local;
use serde::{Deserialize, Serialize};

use super::Result;
use super::jobs::{self, Jobs};
use super::request::Route;
use crate::error::CommandError;
use crate::output::line;

/// The state of a running job.
#[derive(Serialize, Deserialize, Default)]
pub struct Record {
    pub job: u32,
    pub directory: PathBuf,
    pub error_file: PathBuf,
    /// The process that becomes the job script.
    pub task: Option<i32>,
    /// The instance's directory, if the job has one.
    pub instance: Option<PathBuf>,
    /// The id of the context, if that instance outlives the job.
    pub context: Option<u32>,
    pub flushes: bool,
    /// Each output, with the handle of its held transfer.
    pub outputs: Vec<(Route, String)>,
    /// False until all inputs are there. Saving an output earlier could overwrite an input.
    pub has_started: bool,
}

/// The place of a job's record.
pub struct Place(pub PathBuf);

impl Place {
    /// Clusters can share a home directory, and have jobs with equal ids.
    pub fn of_own_job() -> Result<Self> {
        let cluster = std::env::var("SLURM_CLUSTER_NAME").unwrap_or_default().replace('/', "_");
        let home = PathBuf::from(bb_client::config::instance::home()?);
        Ok(Self(home.join(format!(".slurm-{cluster}/{}.json", jobs::own_id()?))))
    }

    /// Creates the directory. Returns the ended jobs that have left a record, which is removed.
    pub fn prepare(&self, jobs: &Jobs) -> Result<BTreeSet<u32>> {
        let directory = self.0.with_file_name("");
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.map_err(|why| CommandError::from(why).context(display_local(&directory)))?;
        // A job that was submitted after the listing is not in it.
        let newest = jobs.active().map(|job| job.id).max();
        let has_ended =
            |id: &u32| jobs.find(*id).map_or(Some(*id) < newest, |job| !job.is_active());
        let removed = fs::read_dir(directory)?.flatten().filter_map(|entry| {
            let id = entry.path().file_prefix()?.to_str()?.parse().ok().filter(has_ended)?;
            fs::remove_file(entry.path()).ok().map(|()| id)
        });
        Ok(removed.collect())
    }

    pub fn save(&self, record: &Record) -> Result<()> {
        replace(&self.0, &serde_json::to_vec(record).map_err(|why| why.to_string())?)
    }

    pub fn load(&self) -> Result<Option<Record>> {
        match fs::read(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => Ok(Some(serde_json::from_slice(&read?).map_err(|why| why.to_string())?)),
        }
    }

    /// The lock of the process that saves outputs. `None` while another has it.
    pub fn lock(&self) -> Result<Option<Lock>> {
        Lock::exclusive(&self.0.with_extension("lock"))
    }

    pub fn remove(&self) {
        let _ = [self.0.clone(), self.0.with_extension("lock")].map(fs::remove_file);
    }
}

impl Record {
    /// The instance's directory, if it ends with the job.
    pub fn own_instance(&self) -> Option<&str> {
        self.instance.as_ref().filter(|_| self.context.is_none())?.to_str()
    }

    /// Appends a message to the job's error file. Slurm discards the output of a TaskEpilog. If the
    /// file cannot be written, the controller still names the unsaved outputs.
    pub fn tell(&self, text: impl std::fmt::Display) {
        let file = File::options().append(true).open(&self.error_file);
        let _ = file.and_then(|mut file| file.write_all(prefixed("burstbay: ", text).as_bytes()));
    }
}

/// Puts `prefix` before each line, so that a program's output cannot pass for a line of ours.
pub fn prefixed(prefix: &str, text: impl std::fmt::Display) -> String {
    text.to_string().lines().flat_map(|text| [prefix.to_owned(), line(text), "\n".into()]).collect()
}
