# shellcheck shell=bash
# The mount of a job, and jobs that end suddenly.
# shellcheck disable=SC2016 # inner shells expand their own variables

prepare() {
    set_fuse_mode 666
    # fusermount3 needs the user's name.
    { cat /etc/passwd; echo "alice:x:4242:4242::$SITE/home/4242:/bin/sh"; } >passwd
    mount --bind passwd /etc/passwd
    install -d -o 4242 -g 5000 -m 770 "$B/project"
}

has_no_mount() { has_no_mount_process && ! grep -q fuse.bbfs <(grep -F "$1" /proc/self/mountinfo); }

# Describes the mount and the process.
export RANK='env -u LD_PRELOAD stat -c %d "$BB_FUSE_MOUNT"; readlink /proc/self/ns/user; id -u; id -G'

# The ranks of a job start at once, and wait for each other.
ranks() {
    local rank pids=()
    rm -f rank.*
    for rank in 1 2 3 4; do
        "$@" bash -c "($RANK) | xargs >rank.$rank"'; until (($(cat rank.* | wc -l) == 4)); do sleep 0.05; done' &
        pids+=($!)
    done
    for rank in "${pids[@]}"; do wait "$rank"; done
    same "$(sort -u rank.* | wc -l) $(cut -d ' ' -f 3- rank.1)" "1 $(id -u) $(id -G)"
}

# Root gets a mount namespace. A user gets a visible mount on a directory of their own, and a user
# namespace for one that they cannot create.
job_mount() {
    local point=$1 job
    [[ $point == /* ]] || point=$PWD/$point
    [[ $(id -u) != 0 ]] || point=$SITE$point
    local run=(bbctl run --mount-point "$point" --)
    ranks "${run[@]}"
    await has_no_mount "$point"
    "${run[@]}" env -u LD_PRELOAD sh -ec 'cd "$0/project"; echo raw >"$$"; mv "$$" "${0##*/}"' "$point"
    same "$("${run[@]}" cat "$point/project/${point##*/}")" raw
    fails 1 'No such file' bbctl run --no-mount --mount-point "$point.2" -- env -u LD_PRELOAD cat "$point.2/project"

    # A launcher starts a task with the job's environment, but outside its process tree.
    await has_no_mount "$point"
    "${run[@]}" env -0 >environment
    await has_no_mount "$point"
    mapfile -d '' variables <environment
    ranks env -i "${variables[@]}"

    "${run[@]}" sh -c 'touch started; exec sleep 600' &
    job=$!
    await rm started 2>/dev/null
    kill -s KILL $job
    wait $job || true
    await has_no_mount "$point"
}

# A static program starts in the directory that its mount covers, and causes no warning.
inside_the_mount_point() {
    echo 'int main(void) { return access("project", 0); }' | cc -static -include unistd.h -x c -o static -
    same "$(env -C own bbctl run --mount-point "$PWD/own" -- "$PWD/static" 2>&1; echo $?)" 0
    await has_no_mount "$PWD/own"
}

# Slurm kills the mount's process too.
under_slurm() {
    local job
    SLURM_JOB_ID=7 bbctl run --mount-point own -- sh -c 'touch started; exec sleep 600' &
    job=$!
    await rm started 2>/dev/null
    kill -s KILL $job "$(pgrep -x bbfs -r S,R)"
    wait $job || true
    await has_no_mount "$PWD/own"
    same "$(ls own)" ''
}

without_a_mount() {
    local rank
    for rank in 1 2 3; do
        bbctl run --mount-point own -- sh -c "touch rank.$rank"'; ls own/project
            until [ $(ls rank.* | wc -l) = 3 ]; do sleep 0.05; done' 2>>errors &
    done
    wait
    same "$(wc -l <errors) $(grep -c 'cannot open /dev/fuse.*does not buffer writes' errors)" '1 1'
    fails 0 'does not buffer writes' env BB_AUTO_MOUNT=0 bbctl run --mount-point own -- true
    same "$(PMI_RANK=1 bbctl run --no-mount -- true 2>&1)" ''
    same "$(bbctl run --preload --no-mount --mount-point own -- true 2>&1)" ''
    killed_writer --mount-point own
    killed_writer --no-mount
}

# Two instances use one mount point at the same time.
instances() {
    local run=(bbctl adhoc run --scratch --memory 400MiB --mount-point own -- sh -ec)
    unset BB_SERVERS
    "${run[@]}" 'echo 1 >own/first; touch started; until [ -e ended ]; do sleep 0.05; done; ls own' >first 2>errors &
    await test -e started
    same "$("${run[@]}" 'echo 2 >own/second; ls own')" second
    touch ended
    wait $!
    same "$(<first)" first
    same "$(<errors)" ''
    has_no_mount "$PWD/own"
    fails 1 'No such file' bbctl adhoc run --scratch --no-mount --memory 400MiB --mount-point absent -- env -u LD_PRELOAD cat absent
    fails 0 libbb_preload.so bbctl adhoc run --scratch --preload --memory 400MiB -- printenv LD_PRELOAD

    # A job that this one has submitted inherits the variables, and starts after the instance's end.
    "${run[@]}" 'env -0' >environment
    mapfile -d '' variables <environment
    same "$(env -i "${variables[@]}" echo started)" started

    # The redirection and the name are one file, which the instance saves.
    mkdir results
    bbctl adhoc run --memory 400MiB --mount-point results -- sh -c 'echo 1; echo 2 >>results/log; echo 3' >>results/log
    same "$(xargs <results/log)" '1 2 3'
}

bypass() {
    cc -o bypass "$SITE/src/bypass.c"
    bbctl mkdir "bb:/$1"
    [[ $1 == default ]] || bbctl tree write-back "bb:/$1"
    fails 137 '' bbctl run --preload --mount-point own -- env -C "own/$1" "$PWD/bypass"
    same "$(bbctl cat "bb:/$1/renamed" | tr -cd a | wc -c)" 200000
}

has_log() { [[ $(bbctl cat bb:/project/log.1 2>/dev/null) == 'step 1' ]]; }

aborted_job() {
    mpicc.mpich -o abort "$SITE/src/abort.c"
    UCX_TLS=self,sm bbctl run --preload --mount-point /bb-of-user -- \
        mpiexec.mpich -launcher fork -hosts 127.0.0.1 -n 2 env -C /bb-of-user/project "$PWD/abort" &
    await has_log
    bbctl mkdir bb:/project/go
    if wait $!; then return 1; fi
    same "$(bbctl cat bb:/project/log.0 | xargs)" 'step 1 negative density'
    bbctl run --mount-point own -- flock -n own/project/log.0 true
    # A busy machine may need longer than the failing rank waits, but not every time.
    for attempt in 1 2 3 4 5; do
        bbctl mkdir "bb:/project/$attempt"
        UCX_TLS=self,sm bbctl run --preload --mount-point /bb-of-user -- mpiexec.mpich -launcher fork \
            -hosts 127.0.0.1 -n 2 env -C "/bb-of-user/project/$attempt" "$PWD/abort" now || true
        [[ $(bbctl cat "bb:/project/$attempt/log.1") != 'step 1' ]] || return 0
    done
    return 1
}

# The instance has its defaults, and its mount point does not exist.
training() {
    unset BB_SERVERS
    PATH=$SITE/python/bin:$PATH HF_HUB_OFFLINE=1 bbctl adhoc run --scratch --mount-point /bb -- bash -ec '
        status=0; python "$SITE/src/train.py" /bb first || status=$?
        test $status = 137
        python "$SITE/src/train.py" /bb resumed
        export UV_CACHE_DIR=/bb/cache UV_OFFLINE=1
        uv venv --python "$(command -v python)" /bb/environment
        uv pip install --python /bb/environment "$SITE"/python/lib/python3.*/ensurepip/_bundled/pip-*.whl
        /bb/environment/bin/pip --version'
}
