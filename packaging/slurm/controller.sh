#!/bin/bash
# The work of burst_buffer.lua, as Slurm's user: `status`, `check`, `scratch [JOB]`,
# `teardown [JOB [UID [polled]]]`, or `in|out JOB [UID [polled]]`.
set -uo pipefail
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

if [[ $1 == status ]]; then
    if bbadm health --timeout 5; then
        bbctl df --timeout 5
    fi
    exit 0
fi

if [[ $1 == check ]]; then
    # Without the task hooks, a job would compute without its input, and lose its output.
    if [[ $BB_SLURM_ADMIRE != 1 ]]; then
        echo "this site has not enabled ADM_ directives; see BB_SLURM_ADMIRE in Burstbay's manual" >&2
        exit 1
    fi
    # slurmctld serves nothing meanwhile.
    exec timeout --signal=KILL 5 bbctl slurm check
fi

# The path of the job's scratch directory, which as-owner.sh gets from stage().
scratch=${BB_SLURM_SCRATCH:+${BB_SLURM_SCRATCH%/}/job-${2:-}}
if [[ $1 == scratch ]]; then
    if [[ $scratch != /* ]]; then
        echo "this site has not enabled SCRATCH; see BB_SLURM_SCRATCH in Burstbay's manual"
        exit 1
    fi
    echo "$scratch"
    exit 0
fi

# shellcheck source=packaging/slurm/slots.sh
source "$scripts/slots.sh"

# A stopping controller can mistake a poll that it has just killed for a failure. The teardown that
# follows would make the next controller forget the staging. Slurm repeats a teardown that fails.
if [[ $1 == teardown ]]; then
    if may_be_stopping && ! timeout 3 scontrol show licenses &>/dev/null; then
        pause_polls in 30
        pause_polls out 30
        echo "the controller does not reply; the teardown is postponed"
        exit 1
    fi
    [[ -n ${2:-} && -n $scratch ]] || exit 0
    uid=${3:-$(job_fields "$2" %U)}
    if [[ -z $uid ]]; then
        echo "squeue does not list the job, so $scratch may remain"
        exit 0
    fi
    # A stage-out ignores the size.
    job=$2 user='' array='' task='' name='' directory=$BB_SLURM_SCRATCH directives='#BB_LUA SCRATCH 1G'
    stage out "$BB_SLURM_COMPLETING_TIMEOUT" true sudo --non-interactive --user="#$uid" -- | summary
    exit
fi

# The exit status that makes the hook try again.
readonly BUSY=75
job=$2 polled=${4:-}
wanted=staging-in
[[ $1 == in ]] || wanted='post-run|staging-out'

# Slurm does not kill a stage-out after `scancel --hurry`. It could later discard the files of the
# user's next job. `silence` is squeue's error if the controller has not replied.
is_wanted() {
    local states
    silence=
    if states=$(squeue --noheader --states=all --jobs="$job" --Format=JobID:=,BurstBufferState:= 2>&1); then
        grep -qE "^$job=($wanted)" <<<"$states"
    else
        silence=${states:-squeue has failed}
        [[ $states != *'Invalid job id'* ]]
    fi
}

finish() {
    release_slot
    exit "$1"
}

finish_unless_wanted() {
    if ! is_wanted; then
        echo "Slurm no longer waits for this staging"
        finish 1
    elif [[ -n $silence && -n $polled ]]; then
        echo "$silence"
        pause_polls in 30
        pause_polls out 30
        finish "$BUSY"
    fi
}

admit "$1" "${3:-}" "$polled" || finish "$BUSY"

# A controller that is starting or busy may not reply at once.
for pause in 1 2 4 8 16 32 none; do
    finish_unless_wanted
    read_job "$job" && break
    [[ $pause != none ]] || finish "$BUSY"
    sleep "$pause"
done
if [[ -z $directives ]]; then
    echo "squeue shows no directives for the job $job"
    finish 1
fi

if [[ $1 == out ]]; then
    wait_for_processes none
    finish_unless_wanted
fi
stage "$1" "$BB_SLURM_STAGE_TIMEOUT" is_wanted sudo --non-interactive --user="#$uid" -- | summary
status=$?
# The hook is repeated after a signal.
if [[ $1 == out ]] && ((status > 0 && status <= 128 && status != BUSY)); then
    hold_successors
fi
finish "$status"
