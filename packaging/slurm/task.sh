#!/bin/bash
# Runs `bbctl slurm start` or `finish` ($1) with the settings of the site and of the job.
directory=$PWD path=${PATH:-}
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

bbctl=$(command -v bbctl) scancel=$(command -v scancel)
# The job's data operations need its PATH and its directory.
PATH=${path:+$path:}$PATH
cd -- "$directory" || exit
[[ $1 != start ]] || exec "${bbctl:-bbctl}" slurm start
# A stage-out continues after scancel, until Slurm kills it.
trap '' TERM
# Slurm ignores the status of a TaskEpilog. A job that has been requeued meanwhile must stay.
"${bbctl:-bbctl}" slurm finish || "${scancel:-scancel}" --state=RUNNING "$SLURM_JOB_ID"
