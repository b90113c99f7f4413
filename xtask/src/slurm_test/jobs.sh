# shellcheck shell=bash
# The jobs of `./x slurm-test`, and their checks. The functions run as root in a container.
# shellcheck disable=SC2016 # job scripts are quoted, and expand their variables later

set -E
trap 'echo "jobs.sh:$LINENO: $BASH_COMMAND" >&2; [[ -z ${job:-} ]] || scontrol show job "$job" >&2' ERR

# Each case has a directory in the mount. A shell would split its name, or run a command.
DIRECTORY='it'\''s "a" $(id) dir'

add_users() {
    useradd --uid 1501 --create-home alice
    useradd --uid 1502 --create-home bob
    install -d -m 1777 /scratch/logs
}

install_slurm() {
    install -D -m 644 /srv/burstbay/slurm.conf /etc/slurm/slurm.conf
    # Slurm 22.05 cannot disable the plugin.
    local cgroups=disabled
    [[ $(</etc/debian_version) != 12.* ]] || cgroups=cgroup/v1
    echo CgroupPlugin=$cgroups >/etc/slurm/cgroup.conf
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$1" slurm-client
    systemctl restart "$1"
}

alice() { runuser -u alice -- "$@"; }
bob() { runuser -u bob -- "$@"; }

# Repeats a command until it succeeds.
await() {
    local deadline=$((SECONDS + 180))
    until "$@"; do
        ((SECONDS < deadline)) || { echo "timed out: $*" >&2 && return 1; }
        sleep 0.5
    done
}

same() { [[ $1 == "$2" ]] || { echo "found '$1', expected '$2'" >&2 && return 1; }; }
contains() { [[ $1 == *"$2"* ]] || { echo "'$2' is not in: $1" >&2 && return 1; }; }
shows() { [[ $(scontrol show job "$1") == *"$2"* ]]; }
is_gone() { local listed && listed=$(squeue --noheader --jobs="$1") && [[ -z $listed ]]; }
bbstat_shows() { [[ $(alice scontrol show bbstat) == *"$1"* ]]; }
is_withdrawn() { [[ $(scontrol show reservations) == *"$1"-unavailable* ]]; }

# Prints the dirty, clean and syncing bytes of files.
counts() { ime-ctl --frag-stat --short -- "$@" | cut -f 1-3 | xargs; }
export -f counts

# Enters the directory of the case $1. `bfs` is its path on the backing file system.
enter() {
    bfs=/scratch/$DIRECTORY/$1
    cd "/mnt/bb/$DIRECTORY/$1" || return
    job=$(cat "/tmp/job-$1" 2>/dev/null || true)
}

# Creates that directory, with an input that is not in the buffer.
create() {
    rm -rf "/mnt/bb/$DIRECTORY/$1"
    install -d -m 777 "/mnt/bb/$DIRECTORY"{,"/$1"}
    enter "$1"
    echo input | alice tee "$bfs/input" >/dev/null
}

# Submits the script whose lines are the arguments after the user, and sets `job`.
submit() {
    job=$(printf '%s\n' '#!/bin/bash' "${@:2}" | "$1" sbatch --parsable --output=/scratch/logs/%j)
}

# Prints the places in which the two methods report a failure.
reason() {
    scontrol show job "$job" | sed -n 's/^ *SystemComment=//p'
    cat "/scratch/logs/$job"
}

ends_as() {
    await is_gone "$job"
    contains "$(scontrol show job "$job")" "JobState=$1"
}

available() {
    await bbstat_shows 'the cluster accepts writes'
    bbstat_shows 'backing file system'
    contains "$(scontrol show licenses)" solver
}

limited() { alice bash -c 'ulimit -l 64; "$@"' - "$@"; }

# Submits a job with a low memlock limit, and expects $1 KiB in its script and in a task.
has_memlock() {
    create memlock
    submit limited 'ulimit -l; srun bash -c "ulimit -l"'
    ends_as COMPLETED
    same "$(xargs <"/scratch/logs/$job")" "$1 $1"
}

inherited_memlock() { has_memlock 64; }

# A container may be unable to grant the limit that the unit asks for.
raised_memlock() {
    local limit
    same "$(systemctl show slurmd --value --property LimitMEMLOCK)" infinity
    limit=$(prlimit --pid "$(pgrep --oldest --exact slurmd)" --memlock --raw --noheadings --output HARD)
    [[ $limit == unlimited ]] || (((limit /= 1024) > 64))
    has_memlock "$limit"
}

# Slice 0 has no server.
slice_licences() {
    create licences
    await is_withdrawn slice0
    submit alice '#SBATCH --licenses=slice1' true
    ends_as COMPLETED
    submit alice '#SBATCH --licenses=slice0' true
    await shows "$job" Reason=Licenses
    alice scancel "$job"
    ends_as CANCELLED
}

wrong_directives() {
    local errors
    create wrong
    errors=$(! alice sbatch 2>&1 <<<$'#!/bin/sh\n#BB_LUA SNYC a\n#BB_LUA IN a\n#BB_LUA PURGE "b c\ntrue')
    contains "$errors" "line 2: unknown keyword 'SNYC'"
    contains "$errors" 'line 4: the quote " is not closed'
    same "$(squeue --noheader)" ''
}

completed() {
    create completed
    submit alice '#SBATCH --nodes=2 --licenses=burstbay --job-name="a b"' \
        '#BB_LUA in input' '#BB_LUA SYNC "%x.log" -r # the log' '#BB_LUA PURGE %d/out.%j' \
        '#BB_LUA RETAIN tmp/kept' "#BB_LUA DISCARD tmp '*' '\$(reboot)'" \
        'set -e; test "$(counts input)" = "0 6 0"; mkdir tmp out.$SLURM_JOB_ID' \
        'srun sh -c "echo out >out.$SLURM_JOB_ID/\$SLURMD_NODENAME"' \
        'echo x | tee -- "a b.log" -r tmp/kept tmp/gone "*" "\$(reboot)"'
    ends_as COMPLETED
    same "$(cat "$bfs/out.$job"/bb{3,4} "$bfs/a b.log" "$bfs/-r" | xargs)" 'out out x x'
    same "$(alice /opt/ddn/ime/sbin/ime-traffic-monitor.sh -d -l 'bb[3-4]' | grep -c 'bb3,bb4')" 1
    same "$(counts "out.$job/bb3" 'a b.log' tmp/kept)" '0 0 0 0 2 0 2 0 0'
    same "$(cd "$bfs" && find . -type f | LC_ALL=C sort | xargs)" \
        "./-r ./a b.log ./input ./out.$job/bb3 ./out.$job/bb4 ./tmp/kept"
}

# The policy file exists only in the buffer. One output is never written.
failed() {
    create failed
    printf 'PURGE partial\r\nSYNC final\r\n' | alice tee job.ime >/dev/null
    submit alice '#BB_LUA POLICY job.ime' 'echo partial >partial; exit 3'
    ends_as FAILED
    same "$(cat "$bfs/partial") $(counts partial)" 'partial 0 0 0'
    contains "$(reason)" 'job.ime:2: SYNC'
}

requeued() {
    create requeued
    submit alice '#SBATCH --requeue' '#BB_LUA DISCARD state' '#BB_LUA SYNC log' \
        'echo run >>log; [ ! -e state ] || exec cp state log; echo kept >state; sleep 600'
    await test -e state
    alice scontrol requeue "$job"
    await test -s "$bfs/log"
    # Slurm would let the job wait for two minutes.
    await is_restarted
    ends_as COMPLETED
    same "$(cat "$bfs/log")" kept
    test ! -e state
}

# slurm.conf has this exit status in RequeueExit.
requeued_by_status() {
    create requeued-by-status
    submit alice '#SBATCH --requeue' '#BB_LUA DISCARD state' '#BB_LUA SYNC log' \
        'echo run >>log; [ ! -e state ] || exec cp state log; echo kept >state; exit 72'
    await test -s "$bfs/log"
    await is_restarted
    ends_as COMPLETED
    same "$(cat "$bfs/log")" kept
    test ! -e state
}

is_restarted() {
    scontrol update JobId="$job" StartTime=now 2>/dev/null || true
    grep -q kept log
}

# The second node writes its checkpoint some seconds after the signal.
cancelled() {
    create cancelled
    alice tee task >/dev/null <<'END'
trap 'sleep $((4 * SLURM_NODEID)); echo saved >checkpoint.$SLURM_NODEID; exit' TERM
touch started.$SLURM_NODEID
while true; do sleep 1 & wait; done
END
    submit alice '#SBATCH --nodes=2' '#BB_LUA SYNC .' 'trap "" TERM; srun bash task'
    await test -e started.0 -a -e started.1
    alice scancel "$job"
    ends_as CANCELLED
    same "$(cat "$bfs"/checkpoint.{0,1} | xargs)" 'saved saved'
}

array() {
    create array
    submit alice '#SBATCH --array=1-3' '#BB_LUA PURGE %u.%A_%a' \
        'echo $SLURM_ARRAY_TASK_ID >alice.${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID'
    ends_as COMPLETED
    same "$(cat "$bfs/alice.$job"_{1,2,3} | xargs)" '1 2 3'
}

# The names reach the backing file system only with the stage-out, which ends the tree.
write_back_tree() {
    create tree
    submit alice '#SBATCH --nodes=2' '#BB_LUA WRITE_BACK_TREE out.%j' '#BB_LUA DISCARD out.%j/tmp' \
        'set -e; cd out.$SLURM_JOB_ID; mkdir tmp' \
        'srun sh -c "echo out | tee \$SLURMD_NODENAME >tmp/\$SLURMD_NODENAME"' \
        'chmod 640 bb3; ln -s bb4 link; test ! -e "/scratch${PWD#/mnt/bb}/bb3"'
    ends_as COMPLETED
    local published=$bfs/out.$job
    same "$(find "$published" -mindepth 1 -printf '%P\n' | sort | xargs)" 'bb3 bb4 link'
    same "$(stat -c '%U %a' "$published/bb3") $(cat "$published/link")" 'alice 640 out'
    alice mkdir "out.$job/later"
    test -d "$published/later"
}

scratch_is_refused() {
    create scratch
    contains "$(! alice sbatch 2>&1 <<<$'#!/bin/sh\n#BB_LUA SCRATCH 8M\ntrue')" 'has not enabled SCRATCH'
}

has_no_scratch() { [[ -z $(ls -A /scratch/job-scratch) && -z $(bbctl scratch) ]]; }

scratch() {
    create scratch
    mkdir --mode=1777 /mnt/bb/job-scratch
    submit alice '#SBATCH --nodes=2' '#BB_LUA SCRATCH 8M' '#BB_LUA SYNC seen' 'set -e' \
        'srun sh -c "echo x >\$BB_SCRATCH/\$SLURMD_NODENAME"' \
        'test -z "$(ls -A "/scratch${BB_SCRATCH#/mnt/bb}")"' \
        'echo $(ls "$BB_SCRATCH") $(df --output=size -BM "$BB_SCRATCH" | tail -n 1) >seen' \
        '! dd if=/dev/zero of="$BB_SCRATCH/large" bs=1M count=9'
    ends_as COMPLETED
    same "$(cat "$bfs/seen")" 'bb3 bb4 8M'
    await has_no_scratch

    # This job has no stage-out.
    submit alice '#BB_LUA SCRATCH 8M' 'touch "$BB_SCRATCH/file" started; sleep 600'
    await test -e started
    scancel --hurry "$job"
    await has_no_scratch

    submit alice '#BB_LUA SCRATCH 100T' true
    await shows "$job" 'it does not fit'
    scancel "$job"
    await has_no_scratch
}

interactive() {
    create interactive
    same "$(alice timeout 180 srun --bb='#BB_LUA IN input' bash -c 'counts input')" '0 6 0'
}

missing_input() {
    create missing
    submit alice '#BB_LUA SYNC /home/alice/out' true
    await shows "$job" 'it is not under /scratch'
    scancel "$job"
    submit alice '#BB_LUA IN late' 'test "$(counts late)" = "0 5 0"'
    await shows "$job" 'No such file or directory'
    shows "$job" 'Priority=0 '
    echo late >"$bfs/late"
    scontrol release "$job"
    ends_as COMPLETED
}

# Slurm would start the successor, although the output is not on the backing file system.
held_successor() {
    local producer
    create failed-out
    submit alice '#SBATCH --hold' '#BB_LUA SYNC absent' true
    producer=$job
    submit alice "#SBATCH --dependency=$1:$producer" 'touch ran'
    scontrol release "$producer"
    await shows "$job" "the stage-out of job $producer has failed"
    await is_gone "$producer"
    shows "$job" 'Priority=0 '
    test ! -e ran
    alice scontrol release "$job"
    ends_as COMPLETED
}

# Anyone but alice and root is denied this file, and its removal.
create_private() {
    create private
    chmod 600 input
    chmod 1777 .
}

private_file() {
    create_private
    submit bob '#BB_LUA IN input' 'touch ran'
    await shows "$job" 'Permission denied'
    scancel "$job"
    submit bob '#BB_LUA POLICY input' 'touch ran'
    await shows "$job" 'Permission denied'
    scancel "$job"
    submit bob '#BB_LUA DISCARD input' true
    ends_as COMPLETED
    contains "$(reason)" 'cannot discard'
    same "$(ls "$bfs") $(counts input)" 'input 0 0 0'
    submit alice '#BB_LUA IN input' 'test "$(counts input)" = "0 6 0"'
    ends_as COMPLETED
}

# Asks sudo what the rule permits, and runs nothing.
sudo_rule() {
    local script=/usr/share/burstbay/slurm/as-owner.sh
    permits() { sudo --list --other-user="$1" --user="$2" "${@:3}" >/dev/null && echo yes || echo no; }
    same "$(permits slurm alice $script in) $(permits slurm root $script in)" 'yes no'
    same "$(permits slurm alice /usr/bin/id) $(permits bob alice $script in)" 'no no'
}

# Starts a job that writes its output, and then runs until end_job.
start_job() {
    create "$1"
    rm -f "/tmp/end-$1"
    submit alice "#SBATCH --nodelist=$HOSTNAME --licenses=burstbay" '#BB_LUA PURGE out' \
        "echo out >out; cd /; touch /tmp/started-\$SLURM_JOB_ID; until test -e /tmp/end-$1; do sleep 0.5; done"
    echo "$job" >"/tmp/job-$1"
    await test -e "/tmp/started-$job"
    same "$(counts out)" '4 0 0'
}

end_job() { touch "/tmp/end-$1"; }

staged_out() {
    enter "$1"
    ends_as COMPLETED
    same "$(cat "$bfs/out") $(counts out)" 'out 0 0 0'
}

before_outage() {
    start_job interrupted
    start_job hurried
    create waiting
}

# The mount does not reply now, so the new jobs are submitted on the backing file system.
during_outage() {
    await is_withdrawn burstbay
    bbstat_shows 'accepts writes' && return 1
    cd "/scratch/$DIRECTORY/waiting" || return
    submit alice '#SBATCH --licenses=burstbay' true
    echo "$job" >/tmp/job-licence
    await shows "$job" Reason=Licenses
    submit alice '#BB_LUA IN input' 'cd "/mnt/bb/${PWD#/scratch/}"; test "$(counts input)" = "0 6 0"'
    echo "$job" >/tmp/job-waiting
    submit alice true
    ends_as COMPLETED
    for name in interrupted hurried; do
        shows "$(cat /tmp/job-$name)" JobState=RUNNING
        end_job $name
        await shows "$(cat /tmp/job-$name)" JobState=STAGE_OUT
    done
}

# Waits until alice has this number of staging commands on the controller.
staging_commands() { await has_commands "$1"; }
has_commands() { [[ $(pgrep --count --uid alice --exact bbctl) == "$1" ]]; }

hurry() {
    job=$(cat /tmp/job-hurried)
    alice scancel --hurry "$job"
    await is_gone "$job"
}

still_waiting() {
    await is_withdrawn burstbay
    shows "$(cat /tmp/job-licence)" JobState=PENDING
    shows "$(cat /tmp/job-waiting)" JobState=PENDING
    shows "$(cat /tmp/job-interrupted)" JobState=STAGE_OUT
}

after_outage() {
    available
    staged_out interrupted
    for name in licence waiting; do
        job=$(cat /tmp/job-$name)
        ends_as COMPLETED
    done
    enter hurried
    same "$(counts out)" '4 0 0'
}

has_jobs() {
    local states
    states=$(squeue --noheader --array --Format=BurstBufferState) && [[ $(grep -c "$1" <<<"$states") == "$2" ]]
}

# Eight jobs fill both nodes.
before_backlog() {
    local number
    create backlog
    for number in {1..8}; do
        submit alice "#BB_LUA PURGE out.$number" "echo $number >out.$number; cd /scratch/logs" \
            "touch started.$number; until test -e end-backlog; do sleep 1; done"
    done
    echo "$job" >/tmp/job-backlog
    for number in {1..8}; do await test -e "/scratch/logs/started.$number"; done
}

during_backlog() {
    touch /scratch/logs/end-backlog
    await has_jobs staging-out 8
    cd "/scratch/$DIRECTORY/backlog" || return
    for _ in {1..6}; do submit alice '#BB_LUA IN input' 'touch ran.$SLURM_JOB_ID'; done
    echo "$job" >/tmp/job-backlog-in
    await has_jobs staging-in 6
}

# Each hook that runs has one such shell.
has_hooks() { [[ $(pgrep --count --uid slurm --full '^sh -c .*controller.sh') == "$1" ]]; }

# One job stages in each direction. If Slurm polls, only two more keep a hook waiting.
bounded_load() {
    local hooks=6
    [[ $(sinfo --version) != *' 22.05.'* ]] || hooks=14
    await has_hooks $hooks
    staging_commands 2
    # This covers a round of polls.
    for _ in {1..20}; do
        has_commands 2
        sleep 1
    done
    await has_hooks $hooks
}

# slurmctld waits for its hooks before it reconfigures, and meanwhile starts more polls.
reconfigure_while_polling() {
    [[ $(sinfo --version) == *' 22.05.'* ]] || echo PollInterval=1 >>/etc/slurm/burst_buffer.conf
    for _ in 1 2; do
        # scontrol may stop waiting for the reply first.
        scontrol reconfigure || true
        await has_jobs staging-out 7
        await pgrep --uid alice --full ^ime-stage-out
    done
}

cancel_in_backlog() {
    alice scancel --hurry "$(</tmp/job-backlog)"
    alice scancel "$(</tmp/job-backlog-in)"
    await has_jobs staging-out 7
    await has_jobs staging-in 5
}

after_backlog() {
    available
    await has_jobs staging-out 0
    await has_jobs . 0
    enter backlog
    same "$(cat "$bfs"/out.{1..7} | xargs) $(counts out.8)" '1 2 3 4 5 6 7 2 0 0'
    same "$(find "$bfs" -name 'ran.*' | wc -l)" 5
}

refused_by_prolog() {
    create_private
    submit alice '#BB_LUA DISCARD input' '#BB_LUA SNYC a' 'touch ran'
    ends_as CANCELLED
    contains "$(reason)" "directive 2: unknown keyword 'SNYC'"
    submit bob '#BB_LUA IN input' 'touch ran'
    ends_as CANCELLED
    contains "$(reason)" 'Permission denied'
    submit bob '#BB_LUA DISCARD input' true
    ends_as COMPLETED
    same "$(ls "$bfs") $(counts input)" 'input 0 0 0'
    same "$(sinfo --noheader --states=drain,down --format=%N)" ''
}

# The job names only the backing file system, in which it also starts.
job_with_one_path() {
    create one-path
    cd "$bfs" || return
    mkdir /scratch/nested
    mount -t tmpfs tmpfs /scratch/nested
    touch /scratch/nested/sample
    submit alice '#SBATCH --nodes=2 --bb-one-path' '#BB_LUA RETAIN .' \
        'set -e; echo result >out; srun --nodes=1 --nodelist=bb4 ls /scratch/nested/sample' \
        'srun sh -c "cat \"\$PWD/out\" >\$SLURMD_NODENAME"'
    ends_as COMPLETED
    umount /scratch/nested
    enter one-path
    same "$(cat out bb3 bb4 | xargs) $(cat "$bfs"/{out,bb3,bb4})" 'result result result '
    same "$(findmnt --noheadings --type fuse.bbfs --output TARGET)" /mnt/bb
}

is_served() { [[ $(cat "$1" 2>/dev/null) == unsynced ]]; }

node_with_one_path() {
    create node-path
    echo unsynced | alice tee "$bfs/out" >/dev/null
    same "$(counts out)" '9 0 0'
    systemctl stop bbfs@scratch
    contains "$(! cat "$bfs/out" 2>&1)" 'not connected'
    systemctl start bbfs@scratch
    is_served "$bfs/out"
    systemctl kill --signal KILL bbfs@scratch
    await test -s "$bfs/out"
    is_served "$bfs/out"
    umount /scratch
    systemctl disable --now bbfs@scratch
    same "$(stat -c %s "$bfs/out")" 0
}
