//! Slurm's records of this user's jobs.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bb_instances::process;

use super::request::Request;
use super::{Result, commands, directives};

/// Separators that names and directives do not contain.
const UNIT: char = '\x1f';
const END: &str = "\x1e\n";
const FIELDS: [&str; 17] = [
    "JobID",
    "ArrayJobID",
    "ArrayTaskID",
    "State",
    "BatchFlag",
    "MaxNodes",
    "SubmitTime",
    "EndTime",
    "TimeLimit",
    "Dependency",
    "Partition",
    "Account",
    "QOS",
    "UserName",
    "Name",
    "WorkDir",
    "BurstBuffer",
];
/// The states of a job that has no nodes, and will get none.
const ENDED: [&str; 10] = [
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "STAGE_OUT",
    "TIMEOUT",
];
/// A controller that restarts is silent for a while.
const RETRY_SECONDS: [u64; 5] = [1, 2, 4, 8, 16];
/// Stands for a symbol that differs between the tasks of a pending array.
pub const UNKNOWN: char = '\x01';

/// A job, or the pending tasks of an array.
#[derive(Clone, Debug, Default)]
pub struct Job {
    pub id: u32,
    /// The id that sbatch has printed.
    pub array: u32,
    task: Option<String>,
    pub state: String,
    pub is_batch: bool,
    /// 0 if the job has no such limit.
    pub nodes_max: usize,
    /// Seconds since 1970.
    pub submitted: u64,
    pub end: Option<u64>,
    pub minutes: Option<u32>,
    pub is_singleton: bool,
    /// The variables that give another job the same partition, account and quality of service.
    pub placement: Vec<(&'static str, String)>,
    user: String,
    pub name: String,
    pub directory: PathBuf,
    directives: String,
}

/// Parses `[[DAYS-]HOURS:]MINUTES:SECONDS`.
fn minutes(limit: &str) -> Option<u32> {
    let mut parts = limit.rsplit([':', '-']).skip(1).zip([1, 60, 1_440]);
    let sum = parts.try_fold(0_u32, |sum, (part, unit)| {
        sum.checked_add(part.parse::<u32>().ok()?.checked_mul(unit)?)
    });
    sum.filter(|sum| *sum > 0)
}

fn parse(record: &str) -> Option<Job> {
    let fields: [&str; FIELDS.len()] =
        Vec::from_iter(record.splitn(FIELDS.len(), UNIT)).try_into().ok()?;
    let [id, array, task, state, batch, nodes, submitted, end, limit, dependency, rest @ ..] =
        fields;
    let [partition, account, qos, user, name, directory, directives] = rest;
    let placement =
        [("SBATCH_PARTITION", partition), ("SBATCH_ACCOUNT", account), ("SBATCH_QOS", qos)];
    let placement = placement.into_iter().filter(|(_, value)| !matches!(*value, "" | "(null)"));
    Some(Job {
        id: id.parse().ok()?,
        array: array.parse().or_else(|_| id.parse()).ok()?,
        task: (task != "N/A").then(|| task.to_owned()),
        state: state.to_owned(),
        is_batch: batch != "0",
        nodes_max: nodes.parse().unwrap_or(0),
        submitted: submitted.parse().unwrap_or(0),
        end: end.parse().ok(),
        minutes: minutes(limit),
        is_singleton: dependency.contains("singleton"),
        placement: placement.map(|(variable, value)| (variable, value.to_owned())).collect(),
        user: user.to_owned(),
        name: name.to_owned(),
        directory: directory.into(),
        directives: directives.to_owned(),
    })
}

/// The jobs of this user.
pub struct Jobs(Vec<Job>);

impl Jobs {
    pub fn read() -> Result<Self> {
        let format = FIELDS.join(&format!(":{UNIT},")) + ":" + END.trim_end_matches('\n');
        let list = || {
            let mut squeue = Command::new("squeue");
            squeue.args(["--noheader", "--all", "--states=all", &format!("--Format={format}")]);
            squeue.arg(format!("--user={}", rustix::process::getuid().as_raw()));
            // The user's defaults could hide jobs.
            let names = std::env::vars_os().map(|(name, _)| name);
            for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"SQUEUE_")) {
                squeue.env_remove(name);
            }
            commands::text(squeue.env("SLURM_TIME_FORMAT", "%s"))
        };
        let text = RETRY_SECONDS.iter().fold(list(), |listed, seconds| {
            listed.or_else(|_| {
                process::sleep(Duration::from_secs(*seconds));
                list()
            })
        })?;
        Ok(Self(text.split(END).filter_map(parse).collect()))
    }

    /// The job for which this command runs.
    pub fn own(&self) -> Result<&Job> {
        let id = own_id()?;
        Ok(self.find(id).ok_or_else(|| format!("squeue does not list the job {id}"))?)
    }

    pub fn find(&self, id: u32) -> Option<&Job> {
        self.0.iter().find(|job| job.id == id)
    }

    /// The jobs that are pending, or have nodes.
    pub fn active(&self) -> impl Iterator<Item = &Job> {
        self.0.iter().filter(|job| job.is_active())
    }
}

pub fn own_id() -> Result<u32> {
    let id = std::env::var("SLURM_JOB_ID").ok().and_then(|id| id.parse().ok());
    Ok(id.ok_or("this command runs only in Slurm's hooks, which set SLURM_JOB_ID")?)
}

impl Job {
    pub fn is_active(&self) -> bool {
        !ENDED.contains(&&*self.state)
    }

    pub fn is_pending(&self) -> bool {
        self.state == "PENDING" || self.state.starts_with("REQUEUE") || self.state == "SPECIAL_EXIT"
    }

    pub fn has_directives(&self) -> bool {
        self.directives.to_ascii_uppercase().contains("ADM_")
    }

    fn is_several(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.parse::<u32>().is_err())
    }

    /// Names the job for Slurm's commands. The id of an array's last task would mean the whole array.
    pub fn selector(&self) -> String {
        match self.task.as_ref().filter(|_| !self.is_several()) {
            Some(task) => format!("{}_{task}", self.array),
            None => self.id.to_string(),
        }
    }

    fn symbol(&self, letter: u8) -> std::result::Result<Vec<u8>, String> {
        let value = match (letter, &self.task) {
            (b'a' | b'j', _) if self.is_several() => UNKNOWN.to_string(),
            (b'A' | b'a', None) => return Err(format!("%{} needs a job array", letter as char)),
            (b'A', _) => self.array.to_string(),
            (b'a', Some(task)) => task.clone(),
            (b'j', _) => self.id.to_string(),
            (b'd', _) => self.directory.to_string_lossy().into_owned(),
            (b'u', _) => self.user.clone(),
            _ => self.name.clone(),
        };
        Ok(value.into_bytes())
    }

    /// The job's directives, with anchored names and without their operations.
    pub fn request(&self) -> Result<Request> {
        if self.directives.contains(char::REPLACEMENT_CHARACTER) {
            return Err("the directives of a job with ADM_ options must be UTF-8".into());
        }
        let read = directives::read(self.directives.as_bytes(), &|letter| self.symbol(letter))?;
        let mut request = Request::new(&read)?;
        request.anchor(self.id, &self.directory);
        Ok(request)
    }

    /// The file that gets the job's standard error. Only scontrol replaces its symbols.
    pub fn error_file(&self) -> Result<PathBuf> {
        let text =
            commands::text(Command::new("scontrol").args(["show", "job", &self.selector()]))?;
        let path = text.lines().find_map(|line| line.strip_prefix("   StdErr="));
        Ok(self.directory.join(path.ok_or("scontrol does not show the job's error file")?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_become_minutes() {
        let limits = ["5:00", "1:30:00", "2-00:01:00", "UNLIMITED", "Partition_Limit"];
        assert_eq!(limits.map(minutes), [Some(5), Some(90), Some(2_881), None, None]);
    }

    bb_fuzz::parser!(fuzz_job_records, ["2-00:01:00"], |text: text| {
        parse(text).is_some() | minutes(text).is_some()
    });
}
