# shellcheck shell=bash
# The jobs with ADMIRE's options, and their checks. jobs.sh has the shared functions.
# shellcheck disable=SC2016,SC2154 # job scripts expand their variables later; jobs.sh sets `bfs`

# Instances need bbd, and a directory that the nodes share.
prepare_node() {
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        jq /srv/burstbay/burstbay-server_*.deb
    install -d -o alice /scratch/alice
    alice ln -sfn /scratch/alice /home/alice/.local
}

install_compiler() {
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends gcc libc6-dev libslurm-dev
}

# Creates a case. `dir` is its path in the tier lustre, which has no spaces, as in ADMIRE's examples.
begin() {
    dir=/admire/$1 bfs=/scratch/admire/$1
    install -d -m 777 /mnt/bb/admire
    rm -rf "/mnt/bb$dir"
    alice mkdir -p "$bfs/in"
    cd "/mnt/bb$dir" || return
    echo input | alice tee "$bfs/in/file" >/dev/null
}

# Submits the script $1 with the other arguments as options, and sets `job`.
run() { job=$(alice sbatch --parsable --output=/scratch/logs/%j "${@:2}" <<<$'#!/bin/bash\n'"$1"); }

log() { cat "/scratch/logs/$job"; }
logs() { grep -qsF -- "$1" "/scratch/logs/$job"; }
put() { printf '%s\n' "${@:2}" | alice tee "$1" >/dev/null; }

# Nothing of a job may outlast it.
is_clean() {
    [[ -z $(squeue --noheader) ]] || return
    same "$(alice bbctl ops list --json | jq -c .transfers) $(alice bbctl dataset list)" '[] '
}

saved() {
    ends_as "${1:-COMPLETED}"
    [[ $(reason) != *'not saved'* ]] || { reason >&2 && return 1; }
}

refuses() {
    local errors
    errors=$(! alice sbatch "${@:2}" 2>&1 <<<$'#!/bin/sh\n'"${script:-true}")
    contains "$errors" "$1"
}

not_enabled() {
    begin disabled
    script='#BB_LUA ADM_adhoc_nodes 1' refuses 'has not enabled'
}

wrong_options() {
    begin wrong
    refuses 'expected one of in_job:shared' --ADM_adhoc_context=in_job:private
    refuses 'an origin and a target' --ADM_input=lustre:/a
    refuses @slice --ADM_input='dataclay: mathlib.matrix.Block/b01_12@slice([: 2, : 2]) gekkofs:/a'
    refuses 'needs ADM_adhoc_context_id' --ADM_adhoc_context='separate: existing'
    refuses 'ADM_adhoc_access cannot change' --ADM_adhoc_context=separate:existing \
        --ADM_adhoc_context_id=42 --ADM_adhoc_access=read-only
    refuses 'needs ADM_output' --ADM_adhoc_background_flush=true
    refuses 'the job has only 1' --nodes=1 --ADM_adhoc_nodes=2 --ADM_adhoc_context=injob:shared
    refuses 'No such file' --ADM_output='gekkofs:/a lustre:/a' --ADM_in_situ_ops=missing.toml
    refuses 'line break' --ADM_input=$'a:/b c:/d\n#BB_LUA DISCARD in'
    script='#BB_LUA ADM_imput a:/b c:/d' refuses 'did you mean ADM_input?'
    script='#BB_LUA ADM_adhoc_nodes 1' refuses 'given twice' --ADM_adhoc_nodes=2
    contains "$(! alice salloc --ADM_adhoc_nodes=1 true 2>&1)" 'need sbatch'
    same "$(squeue --noheader)" ''
    run true --ADM_adhoc_context=separate:existing --ADM_adhoc_context_id=4242
    await shows "$job" 'the context 4242 has ended'
    scancel "$job"
    run '#BB_LUA ADM_adhoc_nodes 2' --nodes=1
    await shows "$job" 'the job has only 1'
    scancel "$job"
}

workflow() {
    local name
    begin workflow
    for name in workflow.sh compress.toml; do
        alice awk -v RS='```[a-z]*\n' -v name="$name" 'index($0, "# " name "\n") { printf "%s", $0 >name }' \
            /srv/burstbay/slurm-admire.md
    done
    alice mv in input
    put simulate '#!/bin/sh' 'tr a-z A-Z <"$1/file" >"$2/$SLURMD_NODENAME"'
    chmod +x simulate
    job=$(alice env PATH="$PWD:$PATH" sbatch --parsable --output=/scratch/logs/%j workflow.sh)
    saved
    same "$(cd "$bfs/results/$job" && echo * && zcat bb3.gz bb4.gz)" $'bb3.gz bb4.gz\nINPUT\nINPUT'
    is_clean
}

HOSTS='bbctl adhoc status --json | jq -r "[.servers[].host] | join(\",\")"'

# Repeated options add up. The job that this one submits inherits none of them.
input_and_output() {
    begin io
    run "set -e; $HOSTS"'; cat /adhoc/some/other/dir/file /adhoc/part; mkdir /adhoc/out
        srun -N 1 -n 1 -w bb4 cp /adhoc/part /adhoc/out/; test "$BB_JOB_START_TIME" -le "$(date +%s)"
        sbatch --parsable --hold --wrap true >nested' \
        --nodes=2 --ADM_adhoc_nodes=2 --ADM_adhoc_context='in_job: shared' \
        --ADM_input="lustre:$bfs/in gekkofs:/some/other/dir" \
        --ADM_input="lustre: $dir/in/file@ranges=0+2, 5+1 gekkofs: /part" \
        --ADM_output="gekkofs:/out lustre:$dir/out"
    saved
    same "$(log | head -3 | xargs) $(cat "$bfs/out/part")" 'bb3,bb4 input in in'
    [[ $(scontrol show job "$(<nested)") != *ADM_* ]]
    scancel "$(<nested)"
    is_clean
}

# A write succeeds in spite of the hint, and a failed script's output is saved. The job is submitted
# as from another job's step.
inout_and_access() {
    begin inout
    SLURM_STEP_ID=0 run "#SBATCH --ADM_inout=\"lustre:$dir/in gekkofs:/data\" --ADM_adhoc_access=read-only
        $HOSTS"'; BB_INSTANCE= bbctl dataset list --json | jq -r ".datasets[0].hints.access"
        srun hostname | sort; echo more >>/adhoc/data/file; exit 3' --nodes=2 --ADM_adhoc_nodes=1
    saved FAILED
    same "$(log | head -4 | xargs) $(xargs <"$bfs/in/file")" 'bb4 read bb3 bb4 input more'
    is_clean
}

# Steps that run at once would spread to an idle node.
dedicated() {
    begin dedicated
    run "$HOSTS"'; srun hostname; for _ in 1 2; do srun -n 1 --exact sh -c "sleep 2; hostname" & done; wait' \
        --nodes=2 --ntasks-per-node=2 --ADM_adhoc_nodes=1 --ADM_adhoc_context='in_job: dedicated'
    saved
    same "$(log | xargs)" 'bb4 bb3 bb3 bb3 bb3'
}

distribution() {
    local script='for n in {1..16}; do dd if=/dev/urandom of=/adhoc/$n bs=1M count=4 conv=fsync status=none; done
        bbctl adhoc status --json | jq -c "[.servers[].used_bytes > 1e6]"'
    begin distribution
    run "$script" --nodes=2 --ADM_adhoc_distribution=local
    saved
    same "$(log)" '[true,false]'
    run "$script" --nodes=2 --ADM_adhoc_distribution=wide-striping
    saved
    same "$(log)" '[true,true]'
}

# The script ends only when its output has arrived.
background_flush() {
    begin flush
    run "mkdir /adhoc/out; echo early >/adhoc/out/early
        until test -e $bfs/out/early; do sleep 1; done; echo late >/adhoc/out/late" \
        --export=ALL,BB_SLURM_FLUSH_SECONDS=2 --ADM_adhoc_background_flush=true \
        --ADM_output="gekkofs:/out lustre:$dir/out"
    saved
    same "$(cat "$bfs"/out/* | xargs)" 'early late'
    is_clean
}

operations() {
    begin operations
    alice gzip "$bfs/in/file"
    put 'in situ.toml' '[[operation]]' 'command = ["sh", "-c", "cat; id -un; hostname; echo \"$0\"", "$(id)"]' \
        'suffix = ".txt"'
    put transit.toml '[[operation]]' 'command = "gzip -c"' 'suffix = ".gz"' \
        '[[operation]]' 'origin = "lustre: in"' 'command = "gzip -dc"' 'strip_suffix = ".gz"'
    run 'cp -r /adhoc/in /adhoc/out' --nodelist=bb3 --ADM_input='lustre:in gekkofs:/in' \
        --ADM_output='gekkofs:/out lustre:out' --ADM_in_situ_ops='in situ.toml' --ADM_in_transit_ops=transit.toml
    saved
    same "$(zcat "$bfs/out/file.txt.gz")" $'input\nalice\nbb3\n$(id)'
}

# The second job is submitted before the instance exists.
separate() {
    local first server
    begin separate
    run "$HOSTS; hostname; echo \$BB_CONTEXT_ID >/adhoc/left" --begin=now+10 --nodes=1 \
        --ADM_adhoc_nodes=1 --ADM_adhoc_context='separate: new' --ADM_adhoc_walltime=60
    first=$job
    run 'until test -s /adhoc/left; do sleep 1; done' --ADM_adhoc_context='separate: existing' \
        --ADM_adhoc_context_id="$first" --ADM_output="gekkofs:/left lustre:$dir/left"
    saved
    same "$(cat "$bfs/left")" "$first"
    job=$first
    saved
    same "$(log | sort | xargs)" 'bb3 bb4'
    read -r server limit < <(squeue --noheader --name="burstbay-context-$first" --format='%A %l')
    same "$limit" 1:00:00
    alice bbctl adhoc stop "context-$first"
    job=$server
    ends_as COMPLETED
    is_clean
}

walltime() {
    begin walltime
    run true --ADM_adhoc_nodes=1 --ADM_adhoc_context=separate:new --ADM_adhoc_walltime=1
    saved
    alice bbctl adhoc status "context-$job"
    local context=$job
    job=$(squeue --noheader --name="burstbay-context-$job" --format=%A)
    ends_as TIMEOUT
    [[ ! -e /scratch/alice/state/burstbay/context-$context ]]
}

# The consumer names the data differently, would find an old version, and needs all nodes.
consumer() {
    run 'cat /adhoc/file' --nodes=2 --exclusive --ADM_input="bb:$dir/in/file gekkofs:/file"
    await shows "$job" "Dependency=afterany:$1"
}

producer_and_consumer() {
    local producer first
    begin chain
    run 'mkdir /adhoc/out; echo new >/adhoc/out/file; echo started; until test -e go; do sleep 1; done' \
        --hold --ADM_output="gekkofs:/out lustre:$bfs/in"
    producer=$job
    consumer "$producer"
    first=$job
    scontrol release "$producer"
    await grep -qs started "/scratch/logs/$producer"
    same "$(alice bbctl ops list --json | jq -r '.transfers[].state')" held
    consumer "$producer"
    touch go
    saved
    same "$(log)" new
    job=$first
    saved
    same "$(log)" new
    is_clean
}

array_of_producers() {
    begin array
    run '#BB_LUA ADM_output gekkofs:/result lustre:parts/%a
        echo $SLURM_ARRAY_TASK_ID >/adhoc/result' --array=1-3 --begin=now+10
    run $'#BB_LUA ADM_input lustre:parts /tmp/parts.%j\ncat /tmp/parts.$SLURM_JOB_ID/*'
    saved
    same "$(log | xargs)" '1 2 3'
    is_clean
}

failed_stage_in() {
    begin missing
    run 'touch ran' --ADM_inout='lustre:in gekkofs:/in' --ADM_input='lustre:missing gekkofs:/missing'
    ends_as FAILED
    contains "$(log)" "missing': No such file or directory"
    same "$(ls) $(cat in/file)" 'in input'
    same "$(alice bbctl adhoc list)" 'no instance is running'
    is_clean
}

# The consumer must not read the old version.
failed_stage_out() {
    local producer
    begin unsaved
    put fail.toml '[[operation]]' 'command = ["sh", "-c", "echo no licence >&2; exit 1"]'
    run 'mkdir /adhoc/out; echo new >/adhoc/out/file' --hold \
        --ADM_output='gekkofs:/out lustre:in' --ADM_in_transit_ops=fail.toml
    producer=$job
    consumer "$producer"
    scontrol release "$producer"
    ends_as FAILED
    contains "$(log)" "an output of job $producer"
    job=$producer
    ends_as CANCELLED
    contains "$(log)" 'no licence'
    shows "$job" 'not saved'
    same "$(cat in/file "burstbay-unsaved-$job"/1/out/file | xargs)" 'input new'
    is_clean
}

# The script writes its checkpoint after an instance would normally have ended.
CHECKPOINTING='mkdir /adhoc/out; trap "sleep ${DELAY:-0}; echo saved >/adhoc/out/checkpoint; exit" TERM
    echo first >/adhoc/out/first; echo started; while true; do sleep 1 & wait; done'

cancelled_job() {
    begin cancelled
    run "$CHECKPOINTING" --nodes=2 --export=ALL,DELAY=17 --ADM_output='gekkofs:/out lustre:out'
    await logs started
    alice scancel "$job"
    saved CANCELLED
    same "$(cat "$bfs"/out/* | xargs)" 'saved first'
    is_clean
}

# The script never exits, so only the flush saves a file.
killed_job() {
    begin killed
    run 'trap "" TERM; mkdir /adhoc/out; echo first >/adhoc/out/first; echo started; sleep 600' \
        --ADM_output='gekkofs:/out lustre:out'
    await logs started
    alice scancel "$job"
    ends_as CANCELLED
    shows "$job" "not saved: adhoc.job-$job:/out to lustre:$PWD/out"
    same "$(cat "$bfs/out/first")" first
    is_clean
}

timed_out_job() {
    begin timeout
    run "$CHECKPOINTING" --time=1 --ADM_output='gekkofs:/out lustre:out'
    await test -e "$bfs/out/first"
    saved TIMEOUT
    same "$(cat "$bfs"/out/* | xargs)" 'saved first'
    is_clean
}

no_hooks_for_admire() {
    same "$(cat /etc/slurm/{slurm,plugstack}.conf | grep -ciE 'task-|clifilter|spank' || true)" 0
}

refused_without_lua() {
    begin prolog
    submit alice '#BB_LUA ADM_input lustre:in gekkofs:/in' 'touch ran'
    ends_as CANCELLED
    contains "$(reason)" 'need burst_buffer.lua'
    same "$(ls)" in
}
