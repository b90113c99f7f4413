#!/bin/bash
# Stages in or out ($1) as a job's owner. This is the only command that sudo grants to Slurm's user.
# It reads the job from standard input, as stage() in common.sh writes it.
set -uo pipefail
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

for variable in timeout SLURM_JOB_ID SLURM_JOB_USER SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID \
    SLURM_JOB_NAME directory directives requeued BB_SCRATCH; do
    IFS= read -r -d '' "${variable?}" || exit 2
done
export "${!SLURM_@}" BB_SCRATCH IM_CLIENT_INIT_TIMEOUT=${timeout:?} IM_CLIENT_COMMAND_TIMEOUT=$timeout

# Runs bbctl under the name $1 until standard input ends. Slurm's user cannot signal the command.
run() {
    local command watcher status
    (exec -a "$1" bbctl "${@:2}" <<<"$directives") &
    command=$!
    { read -r _ || kill "$command"; } <&0 &>/dev/null &
    watcher=$!
    wait "$command"
    status=$?
    kill "$watcher" 2>/dev/null
    return "$status"
}

ime() { run "$@" --directory="$directory" --job-script=-; }

admire() {
    local pattern='#BB_LUA[[:blank:]]+(--)?ADM_'
    [[ ! ${directives^^} =~ $pattern ]] || run bbctl slurm "$1"
}

case ${1:-} in
    # A mistake in the names of the output must stop the job before it has computed anything.
    in) ime ime-stage-out --check --wait && ime ime-stage-in && admire prepare ;;
    out)
        admire conclude
        concluded=$?
        ime ime-stage-out ${requeued:+--no-discard} && exit "$concluded"
        ;;
    *) exit 2 ;;
esac
