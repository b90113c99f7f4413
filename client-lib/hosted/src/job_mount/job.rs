//! Tells the jobs of one user apart. A scheduler kills all processes of a job at its end, also a
//! keeper that the job has started, so no other job may depend on that keeper.

use std::ffi::OsString;

use super::message::digest;
use crate::syscalls;

/// These name the job under Slurm, PBS, LSF, Grid Engine, HTCondor and Flux.
const JOB_VARIABLES: [&str; 7] = [
    "SLURM_JOB_ID",
    "PBS_JOBID",
    "LSB_JOBID",
    "LSB_JOBINDEX",
    "SGE_JOB_SPOOL_DIR",
    "_CONDOR_JOB_AD",
    "FLUX_JOB_ID",
];
/// Slurm and Cray's launcher kill the processes of each step at its end.
const STEP_VARIABLES: [&str; 2] = ["SLURM_STEP_ID", "PALS_APID"];

/// The values that identify the scheduler's job.
pub(super) fn of_scheduler() -> [Option<OsString>; JOB_VARIABLES.len()] {
    JOB_VARIABLES.map(std::env::var_os)
}

/// True if a known scheduler has started this process.
pub fn has_scheduler() -> bool {
    of_scheduler().iter().any(Option::is_some)
}

/// Identifies the processes that are killed together with this one.
pub fn key() -> String {
    if has_scheduler() {
        // Slurm gives each task of a step its own cgroup.
        return digest((of_scheduler(), STEP_VARIABLES.map(std::env::var_os)));
    }
    // Other schedulers find a job's processes by their cgroup, or by an additional group.
    digest((std::fs::read("/proc/self/cgroup").ok(), syscalls::groups()))
}
