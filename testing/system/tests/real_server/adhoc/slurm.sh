# shellcheck shell=bash
# Drives Slurm's task hooks without Slurm. `./x slurm-test` runs them under it.
# shellcheck disable=SC2016 # the stand-ins and job scripts expand their variables later

stand_in_for_slurm() {
    mkdir slurm jobs
    printf '%s\n' '#!/bin/bash' 'cat ~/jobs/*' >slurm/squeue
    printf '%s\n' '#!/bin/bash' 'echo "$*" >>~/scontrol; echo "   StdErr=errors"' >slurm/scontrol
    printf '%s\n' '#!/bin/bash' 'while [[ $1 == --* ]]; do shift; done; exec "$@"' >slurm/srun
    printf '%s\n' '#!/bin/bash' 'echo "$*" >>~/scancel' >slurm/scancel
    chmod +x slurm/*
    export PATH=$HOME/slurm:$PATH SLURM_JOB_NODELIST=$HOSTNAME SLURMD_NODENAME=$HOSTNAME
}

# Makes $1 the current job, in the state $2. The other arguments are its directives.
list_job() {
    export SLURM_JOB_ID=$1
    {
        printf '%s\x1f' "$1" "$1" N/A "$2" 1 1 1 N/A UNLIMITED '' all '' '' user name "$HOME"
        printf '#BB_LUA %s\n' "${@:3}"
        printf '\x1e\n'
    } >"jobs/$1"
}

# Runs the script $1 between the hooks, as slurmstepd does.
batch_step() {
    local status=0 hooks=../share/burstbay/slurm
    : >errors
    BB_ADM_JOB=$SLURM_JOB_ID bash -c 'SLURM_TASK_PID=$$ "$0/task-prolog.sh" >prolog || exit
        while read -r verb word; do "$verb" "$word"; done <prolog; exec bash -ec "$1"' $hooks "$1" || status=$?
    BB_ADM_JOB=$SLURM_JOB_ID $hooks/task-epilog.sh
    return $status
}

admire_hooks() {
    local bfs=$IM_CLIENT_BFS_PATH/job producer
    stand_in_for_slurm
    mkdir -p "$bfs/in" "$bfs/out"
    echo input >"$bfs/in/file"
    printf '%s\n' '[[operation]]' 'origin = "gekkofs:/out"' 'command = "gzip -c"' 'suffix = ".gz"' \
        '[[operation]]' 'origin = "gekkofs:/bad"' 'command = "ls /missing"' >ops.toml
    producer=('ADM_input lustre: /job/in gekkofs: /in' 'ADM_adhoc_options --memory 320MiB'
        'ADM_output gekkofs:/out lustre:/job/out gekkofs:/bad lustre:/job/bad.%j'
        'ADM_in_transit_ops ops.toml' 'ADM_adhoc_background_flush true')

    # A consumer of a pending job gets a dependency, whichever name it has for the data.
    list_job 7 PENDING "${producer[@]}"
    list_job 8 PENDING "ADM_input $bfs/bad.7 ./copy"
    bbctl slurm prepare
    same "$(cat scontrol)" 'update JobId=8 Dependency=afterany:7'

    list_job 7 RUNNING "${producer[@]}"
    BB_SLURM_FLUSH_SECONDS=1 batch_step 'cp -r /adhoc/in /adhoc/out
        timeout 60 sh -c "until test -e $IM_CLIENT_BFS_PATH/job/out/file.gz; do sleep 0.2; done"
        echo late | tee /adhoc/out/late >/adhoc/bad'
    same "$(zcat "$bfs"/out/{file,late}.gz | xargs) $(cat burstbay-unsaved-7/2/bad)" 'input late late'
    grep -q 'saved adhoc.job-7:/out' errors
    grep -q '/missing' errors
    same "$(cat scancel)" '--state=RUNNING 7'
    fails 1 'not saved: adhoc.job-7:/bad to lustre:/job/bad.7' bbctl slurm conclude
    same "$(bbctl adhoc list)" 'no instance is running'

    # The consumer does not compute on an old version.
    list_job 7 COMPLETED
    echo old >"$bfs/bad.7"
    list_job 8 RUNNING "ADM_input $bfs/bad.7 ./copy" 'ADM_output ./result lustre:/job/result'
    batch_step 'touch ran' && return 1
    grep -q '^print .*an output of job 7' prolog
    [[ ! -e ran && ! -e copy && $(bbctl ops list --json) == *'"transfers":[]'* ]]
}
