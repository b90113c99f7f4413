# shellcheck shell=bash
# A job's mount lives as long as its job.
# shellcheck disable=SC2016 # inner shells expand their own variables

# Kills all processes with this entry in their environment, as a scheduler does through a cgroup.
kill_job() {
    # Some end by themselves after the first.
    grep -lzxF "$1" /proc/[0-9]*/environ 2>/dev/null | cut -d / -f 3 | xargs kill -s KILL 2>/dev/null || true
}

first_job() { exec env TEST_JOB=first "$@" bbctl run --mount-point own -- sh -c 'touch started; exec sleep 600'; }

second_job() {
    await rm started 2>/dev/null
    env "$@" bbctl run --mount-point own -- sh -c 'touch ready; until rm ended 2>/dev/null; do sleep 0.05; done
        ls own' >listing &
    await rm ready 2>/dev/null
    kill_job TEST_JOB=first
    touch ended
    wait $!
    same "$(<listing)" project
}

# A scheduler tells its jobs apart by a variable, or by an additional group.
beside_a_killed_job() {
    alice first_job PBS_JOBID=1 &
    alice second_job PBS_JOBID=2
    alice first_job &
    GROUP=5001 alice second_job
    # The next job removes the visible mount that the first has left.
    alice bbctl run --mount-point own -- true
    await has_no_mount own
}

# The keeper must not take a process for dead, and must wait for one that has dropped its variables.
after_the_main_thread() {
    cc -pthread -o threads "$SITE/src/threads.c"
    bbctl run --mount-point own -- ./threads own/project/late
    bbctl run --mount-point own -- env -i sh -c 'cd own; (sleep 1; echo result >"$0/project/orphan") &' "$PWD/own"
    await has_no_mount "$PWD/own"
    same "$(bbctl cat bb:/project/{late,orphan} | xargs) $(ls own)" 'result result '
}

# The mount stays, so that no write reaches the directory beneath it.
after_a_killed_bbfs() {
    fails 2 'not connected' bbctl run --mount-point own -- sh -c 'pkill -KILL -x bbfs; sleep 0.5; echo lost >own/lost'
    await has_no_mount "$PWD/own"
    same "$(ls own)" ''
}

with_little_virtual_memory() {
    local mib job='head -c 50M /dev/zero >own/project/large; for n in $(seq 50); do echo >own/project/$n; done
        cmp -n 50M /dev/zero own/project/large'
    for mib in 384 700; do
        same "$(ulimit -v $((mib << 10)) && bbctl run --mount-point own -- sh -ec "$job" 2>&1 || echo $?)" ''
        await has_no_mount "$PWD/own"
    done
    (ulimit -v $((383 << 10)) && fails 0 'virtual memory' bbctl run --mount-point own -- true)
    (ulimit -v $((383 << 10)) && fails 1 'virtual memory' bbfs own)
}

# The keeper is slow, so the mount is still there when the script removes its mount point.
removed_mount_point() {
    local keeper
    mkdir removed
    bbctl run --mount-point removed -- sh -c 'echo kept >removed/project/kept; pkill -STOP -x burstbay-mount'
    keeper=$(pgrep -x burstbay-mount -r T)
    (sleep 0.5 && kill -s CONT "$keeper") &
    rm -rf removed
    same "$(bbctl cat bb:/project/kept)" kept
}

# Only its own user can enter a visible mount, and it ends with its job.
beside_a_visible_mount() {
    local user job
    install -d -o 4242 -m 777 "$SITE/open"
    alice bbctl run --mount-point "$SITE/open" -- sh -c 'touch started; exec sleep 600' &
    await rm "$SITE/home/4242/started" 2>/dev/null
    for user in bob alice; do
        for job in '--timeout 60' --one-path "--mount-point $SITE/open"; do
            # shellcheck disable=SC2086 # a list of words
            PBS_JOBID=1 "$user" bbctl run $job -- sh -ec 'ls ime://
                test "$(stat -c %d ime://)" != "$0"' "$(alice stat -c %d "$SITE/open")"
        done
    done
}

# The shell has opened these before the mount exists.
unusable_mount_points() {
    mkdir early
    touch file
    fails 125 'not a directory' bbctl run --mount-point file -- true
    bbctl run --mount-point early -- true >early/out 2>errors && return 1
    grep -q "which the job's mount hides" errors
}
