#!/bin/bash
# The work of burst_buffer.lua, as Slurm's user: `in JOB`, `out JOB` or `status`.
set -uo pipefail
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

if [[ $1 == status ]]; then
    if bbadm health --timeout 5; then
        bbctl df --timeout 5
    fi
    exit 0
fi

# A controller that is starting or busy may not reply at once.
for pause in 1 2 4 8 16 32 none; do
    read_job "$2" && break
    [[ $pause != none ]] || exit
    sleep "$pause"
done
if [[ -z $directives ]]; then
    echo "squeue shows no directives for the job $job"
    exit 1
fi

# Slurm does not kill a stage-out after `scancel --hurry`. It could later discard the files of the
# user's next job.
is_wanted() {
    local states
    states=$(squeue --noheader --states=all --jobs="$job" --Format=JobID:=,BurstBufferState:=) || return 0
    grep -qE "^$job=($wanted)" <<<"$states"
}

wanted=staging-in
if [[ $1 == out ]]; then
    wanted='post-run|staging-out'
    wait_for_processes none
fi
if ! is_wanted; then
    echo "Slurm no longer waits for this staging"
    exit 1
fi
stage "$1" "$BB_SLURM_STAGE_TIMEOUT" is_wanted sudo --non-interactive --user="#$uid" -- | summary
