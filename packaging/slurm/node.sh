# shellcheck shell=bash
# What prolog.sh and epilog.sh share. They run as root on each node of a job.

# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "${BASH_SOURCE[0]}")")/common.sh"

# The job's variables for the epilog. The file exists only on the node that has staged the job in.
# shellcheck disable=SC2034
record=/run/burstbay/slurm/${SLURM_JOB_ID:?}

# Stages in or out ($1) as the job's owner. Reports a failure in the system's log and in the job's
# error file, because Slurm does not let the record of a finished job change.
stage_on_node() {
    local errors file as_owner=(setpriv --reuid="$uid" --regid="${SLURM_JOB_GID:?}" --init-groups env -i)
    if errors=$(stage "$1" "$BB_SLURM_PROLOG_TIMEOUT" true "${as_owner[@]}" | summary); then
        [[ -z $errors ]] || logger --tag burstbay --priority notice -- "stage-$1 of job $job: $errors"
        return 0
    fi
    logger --tag burstbay --priority warning -- "stage-$1 of job $job failed: $errors"
    file=$(scontrol show job "$(selector)" | sed -n 's/^   StdErr=//p')
    # The file may be in the mount of a buffer that is down.
    timeout --signal=KILL 10 "${as_owner[@]}" "$(command -v tee)" --append -- "$file" \
        <<<"burstbay: stage-$1 failed: $errors" >/dev/null
    return 1
}
