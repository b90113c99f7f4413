#!/bin/bash
# Runs `bbctl slurm start` or `finish` ($1) with the settings of the site and of the job.
directory=$PWD path=${PATH:-}
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

bbctl=$(command -v bbctl)
# The job's data operations need its PATH and its directory.
PATH=${path:+$path:}$PATH
cd -- "$directory" || exit
# A stage-out continues after scancel, until Slurm kills it.
[[ $1 == start ]] || trap '' TERM
exec "${bbctl:-bbctl}" slurm "$1"
