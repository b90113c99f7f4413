//! Finds a process's batch job in its environment.

use bb_proto::accounting::{JOB_BYTES_MAX, clipped};

const SLURM_JOB: &str = "SLURM_JOB_ID";
const SLURM_STEP: &str = "SLURM_STEP_ID";
const PBS_JOB: &str = "PBS_JOBID";

/// A job of the batch scheduler, and one of its steps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchJob {
    /// The scheduler's id for the job.
    pub id: String,
    /// The step. `None` for the job script itself.
    pub step: Option<u32>,
}

impl BatchJob {
    /// The job that this process's environment names.
    pub fn of_this_process() -> Option<Self> {
        Self::from_variables(|name| Some(text_of(std::env::var_os(name)?.as_encoded_bytes())))
    }

    /// The job that an environment names, in the format of `/proc/PID/environ`.
    pub fn from_environ(environ: &[u8]) -> Option<Self> {
        Self::from_variables(|name| {
            let mut entries = environ.split(|byte| *byte == 0);
            let value =
                entries.find_map(|e| e.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
            Some(text_of(value))
        })
    }

    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let text = |name| {
            let value = variable(name)?;
            Some(clipped(value.trim(), JOB_BYTES_MAX).to_owned()).filter(|text| !text.is_empty())
        };
        match text(SLURM_JOB) {
            Some(id) => Some(Self { id, step: text(SLURM_STEP).and_then(|s| s.parse().ok()) }),
            None => text(PBS_JOB).map(|id| Self { id, step: None }),
        }
    }
}

/// An id that is not UTF-8 is escaped, so that two such ids stay distinct.
fn text_of(value: &[u8]) -> String {
    str::from_utf8(value).map_or_else(|_| value.escape_ascii().to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slurm_takes_precedence_over_pbs_and_names_must_match_exactly() {
        let job = |environ: &[u8]| BatchJob::from_environ(environ).map(|job| (job.id, job.step));
        let both = b"PBS_JOBID=9.head\0SLURM_STEP_ID=3\0SLURM_JOB_ID=17\0";
        assert_eq!(job(both), Some(("17".into(), Some(3))));
        assert_eq!(job(b"SLURM_JOB_ID=\0PBS_JOBID=9[2].head"), Some(("9[2].head".into(), None)));
        assert_eq!(job(b"SLURM_JOB_ID=17\0SLURM_STEP_ID=x\0"), Some(("17".into(), None)));
        assert_eq!(job(b"SLURM_JOB_IDS=1\0X=SLURM_JOB_ID=2\0SLURM_STEP_ID=3\0"), None);
        assert_eq!(job(b"SLURM_JOB_ID=\xff\0"), Some((r"\xff".into(), None)));
        let long = format!("SLURM_JOB_ID=a{}", "é".repeat(100));
        assert_eq!(job(long.as_bytes()).unwrap().0.len(), 63);
    }
}
