# shellcheck shell=bash
# The way in which a job sees its files. B is the backing file system.
# shellcheck disable=SC2016 # inner shells expand their own variables

# A write that has returned survives its process. The arguments are options of `bbctl run`.
killed_writer() {
    fails 137 '' bbctl run "$@" -- python3 -c 'import os
file = os.open("ime://project/killed", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
for _ in range(100): os.write(file, b"x" * 1000)
os.kill(os.getpid(), 9)'
    same "$(bbctl cat bb:/project/killed | tr -cd x | wc -c)" 100000
}

# Every descriptor is a real one, and the program has no further thread.
only_the_mount() {
    local point=$PWD/own
    killed_writer --mount-point own
    bbctl run --mount-point own -- bash -ec 'cd "$0/project"
        exec 3>descriptor
        [[ $(readlink /proc/self/fd/3) == "$0/project/descriptor" && $(ls /proc/$$/task) == $$ ]]
        flock 3; ! flock -n descriptor true || exit
        mkfifo pipe; echo text >pipe & [[ $(paste pipe) == text ]]
        seq 3 >input
        bwrap --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 \
            --bind "$0/project" /mnt /usr/bin/wc -l - /mnt/input <input >output 2>&1' "$point"
    same "$(bbctl cat bb:/project/output | xargs)" '3 - 3 /mnt/input 6 total'
    # The library stays for the commands within a job that has asked for it.
    fails 0 libbb_preload.so bbctl run --preload -- bbctl run -- printenv LD_PRELOAD
}

# The arguments are options of `bbctl run`.
prefixed_paths() {
    bbctl run "$@" -- python3 "$SITE/src/prefixed.py" "$B"
    bbctl run "$@" -- sh -ec 'mkdir -p ime://project/a/b; echo text >ime://project/a/b/f
        tar c -C ime://project a >ime://project/a.tar; rm -r ime://project/a
        tar x -C ime://project <ime://project/a.tar; sed -i s/text/edited/ ime://project/a/b/f'
    same "$(bbctl cat bb:/project/a/b/f)" edited
    bbctl rm -r bb:/project/a
}

has_no_temporary_mount() { has_no_mount burstbay- && [[ -z $(ls /tmp/burstbay-"$(id -u)"-0) ]]; }

private_temporary_directory() {
    mkdir -p /tmp/burstbay-4242-0
    mount -t tmpfs -o uid=4242,mode=755 tmpfs /tmp/burstbay-4242-0
}

without_a_mount_point() {
    prefixed_paths --timeout 60
    SLURM_JOB_ID=7 prefixed_paths --timeout 60
    await has_no_temporary_mount
}

# The host's mount serves the job, unless it shows another cluster.
on_the_hosts_mount() {
    same "$(bbctl run -- sh -c 'cd -P ime://project; pwd -P')" "$M/project"
    same "$(bbctl run --no-mount --mount-point "$M" -- stat -c %d "$M" 2>&1)" "$(stat -c %d "$M")"
    fails 125 'another buffer is mounted' bbctl run --server 127.0.0.1:1 --no-mount --mount-point "$M" -- true
    fails 125 'cannot connect' bbctl run --server 127.0.0.1:1 --timeout 1 --mount-point own -- true
    bbctl run -- sh -c 'echo data >ime://project/self; bbctl sync bb:/project/self'
    fails 1 'busy' bbctl run -- mv "$B/project/self" ime://project/self
}

with_fakeroot() {
    touch file
    tar cf image.tar --owner 0 --group 42 file
    same "$(bbctl run --mount-point /bb-of-user -- fakeroot sh -c 'tar xf image.tar; stat -c %u:%g file')" 0:42
}

# A private mount covers the backing path too, except for the mounts below it.
backing_path() {
    local job
    for job in '--mount-point /bb-of-user' --one-path; do
        # shellcheck disable=SC2086 # a list of words
        bbctl run $job -- sh -ec 'echo unsynced >ime://project/both
            test "$(cat "$B/project/both" "$B/project/data sets/sample")" = "$(echo unsynced; echo sample)"'
    done
}

add_nested_mount() {
    mkdir "$B/project/data sets"
    mount -t tmpfs tmpfs "$B/project/data sets"
    echo sample >"$B/project/data sets/sample"
}

redirections() {
    local run=(bbctl run --one-path --)
    cd "$B/project" || return
    "${run[@]}" sh -c 'seq 3 >input; echo first >log; seq 100 >replaced; echo old >shared'
    "${run[@]}" wc -l <input >"$HOME/count"
    "${run[@]}" sh -c 'echo second; echo third >>log; echo fourth >&2' >>log 2>&1
    "${run[@]}" sh -c 'echo out; echo error >&2' >replaced 2>&1
    same "$(<"$HOME/count") $(bbctl cat bb:/project/{log,replaced} | xargs)" '3 first second third fourth out error'

    # The caller goes on writing to its own log, as a batch script does.
    { "${run[@]}" echo a; echo b; "${run[@]}" echo c; } >>shared
    { echo d; "${run[@]}" echo e; "${run[@]}" echo f; } >script
    bbctl sync -r bb:/project
    same "$(cat shared script | xargs)" 'old a b c d e f'
    "${run[@]}" sh -c 'echo unsynced >>shared'
    { "${run[@]}" true 2>"$HOME/errors" && return 1; true; } >shared
    grep -q 'descriptor 1 bypasses the buffer' "$HOME/errors"
}
