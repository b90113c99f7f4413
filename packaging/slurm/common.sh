# shellcheck shell=bash
# The settings and functions of the scripts for Slurm. See docs/admin/slurm.md.

scripts=$(dirname -- "$(readlink -f -- "${BASH_SOURCE[0]}")")
# Slurm runs a prolog without a PATH. The working directory may be closed to a job's owner.
export PATH=${scripts%/share/*}/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin
cd / || exit

export BB_SLURM_ADMIRE=0
export BB_SLURM_LICENCES=burstbay
export BB_SLURM_SCRATCH=
export BB_SLURM_STAGING_JOBS=16
export BB_SLURM_STAGE_TIMEOUT=86400
export BB_SLURM_PROLOG_TIMEOUT=600
export BB_SLURM_COMPLETING_TIMEOUT=300
set -a
if [[ -e /etc/burstbay/slurm.env ]]; then
    # shellcheck source=/dev/null
    source /etc/burstbay/slurm.env
fi
set +a

# Prints the squeue fields $2 of the job $1, which must not contain text of a user. squeue also
# lists the other tasks of an array and the other components of a heterogeneous job.
job_fields() {
    squeue --noheader --states=all --jobs="$1" --format="%A $2" | sed -n "s/^$1 //p"
}

# Sets the variables that stage() needs, for the job $1. `directives` is empty unless the burst
# buffer plugin handles the job.
read_job() {
    local fields records unit=$'\x1f' end=$'\x1e'
    job=$1
    # The owner comes from a query of its own, in which the job's name cannot forge a record.
    fields=$(job_fields "$job" '%U %u %F %K') || return
    read -r uid user array task <<<"$fields"
    fields=JobID:$unit,Name:$unit,WorkDir:$unit,BurstBuffer:$end
    records=$(squeue --noheader --states=all --jobs="$job" --Format="$fields") || return
    records=$end$'\n'$records
    if [[ ! $uid =~ ^[0-9]+$ || $records != *"$end"$'\n'"$job$unit"* ]]; then
        echo "squeue does not list the job $job"
        return 1
    fi
    records=${records#*"$end"$'\n'"$job$unit"}
    IFS=$unit read -r -d "$end" name directory directives <<<"$records"
    [[ $directives != *'#BB_LUA'* ]] && directives=
    [[ $task != N/A ]] || array='' task=''
}

# Waits until the job's processes have exited on all nodes other than $1. After scancel or at the
# time limit, Slurm starts the stage-out while the job may still write a checkpoint.
wait_for_processes() {
    local state deadline=$((SECONDS + BB_SLURM_COMPLETING_TIMEOUT))
    while ((SECONDS < deadline)); do
        if state=$(job_fields "$job" '%T %N'); then
            [[ $state == COMPLETING* && $state != "COMPLETING $1" ]] || return 0
        fi
        sleep 1
    done
}

# Prints how often the job has been requeued.
restart_count() {
    squeue --noheader --states=all --jobs="$job" --Format=JobID:=,RestartCnt:= | sed -n "s/^$job=\(.*\)=/\1/p"
}

# Names the job for scancel and scontrol. The id of an array's last task would mean the whole array.
selector() {
    if [[ -n $array ]]; then echo "${array}_$task"; else echo "$job"; fi
}

# True if RequeueExit or RequeueExitHold lists the job's exit status, or if Slurm does not tell.
# Slurm applies these settings only after the stage-out.
has_requeue_status() {
    local status settings range
    status=$(scontrol show job "$(selector)" 2>/dev/null | sed -n 's/^   Requeue=.* ExitCode=\([0-9]*\):.*/\1/p')
    # The other components of a heterogeneous job follow.
    status=${status%%$'\n'*}
    [[ $status != 0 ]] || return 1
    [[ $status =~ ^[0-9]+$ ]] && settings=$(scontrol show config) || return 0
    for range in $(sed -n 's/^RequeueExit\(Hold\)\? *= \([0-9]\)/\2/p' <<<"$settings" | tr , ' '); do
        ((status < 10#${range%-*} || status > 10#${range#*-})) || return 0
    done
    return 1
}

# True if the job will run again, or if Slurm does not tell. During its epilog, such a job is only
# COMPLETING, but its count exceeds the `restarts` that its prolog has recorded.
is_requeued() {
    if [[ -n ${restarts:-} ]]; then
        [[ $(restart_count) != "$restarts" ]]
    else
        [[ $(job_fields "$job" %T) =~ ^(PENDING|REQUEUE.*|SPECIAL_EXIT|COMPLETING)?$ ]]
    fi || has_requeue_status
}

# Stages in or out ($1), and waits at most $2 seconds for the servers. It stops if the command $3
# fails. The other arguments are a command that runs its arguments as the job's owner.
stage() {
    local direction=$1 timeout=$2 is_wanted=$3 input holder status requeued=
    shift 3
    [[ $direction == out ]] && is_requeued && requeued=1
    # as-owner.sh stops when its input ends, which also happens if Slurm kills these processes.
    exec {input}< <(
        exec 2>/dev/null
        printf '%s\0' "$timeout" "$job" "$user" "$array" "$task" "$name" "$directory" "$directives" \
            "$requeued" "${scratch:-}"
        # Slurm waits for every process that a hook has started.
        trap 'kill $!; exit' TERM
        while { sleep 5 & } && wait $! && kill -0 $$ && "$is_wanted"; do :; done
    )
    holder=$!
    "$@" "$scripts/as-owner.sh" "$direction" <&"$input" 2>&1
    status=$?
    kill "$holder" 2>/dev/null
    return "$status"
}

# Holds the jobs that wait for the success of this one, whose stage-out has failed. Slurm does not
# let the state of a finished job change. Their owners can release them.
hold_successors() {
    local successor dependencies ids=$job
    [[ -z $array ]] || ids="$job|${array}(_(\*|$task))?"
    squeue --noheader --states=PENDING --format='%i %E' | while read -r successor dependencies; do
        [[ $dependencies =~ (afterok|aftercorr|afterburstbuffer):($ids)($|[^0-9_]) ]] || continue
        scontrol uhold "$successor"
        scontrol update JobId="$successor" AdminComment="burstbay: the stage-out of job $job has failed"
    done
}

# Shortens the errors of a stage-in or stage-out to one line for a job's record.
summary() {
    awk 'NR <= 3 { printf "%s%s", (NR > 1 ? "; " : ""), substr($0, 1, 300) }
         END { if (NR > 3) printf "; %d more lines", NR - 3; if (NR) print "" }'
}
