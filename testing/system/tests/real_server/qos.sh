# shellcheck shell=bash
# The cases of qos.rs. They run in the mount. A slow machine cannot fail them: only the shortest
# possible times are checked.
set -x
unset SLURM_JOB_ID
# Other users may not be able to reach the target directory.
mkdir -p "$OUTSIDE/bin"
cp -n "$PROGRAMS/bbctl" "$PROGRAMS/bbadm" "$PRELOAD" "$OUTSIDE/bin"
PATH=$OUTSIDE/bin:$PATH

alice() { setpriv --reuid 4242 --regid 4242 --clear-groups "$@"; }
bob() { setpriv --reuid 4243 --regid 4243 --clear-groups "$@"; }
shows() { "${@:2}" --json | jq -ce "$1" | grep -q true; }

refused() {
    local output
    if output=$("${@:2}" 2>&1); then return 1; fi
    grep "$1" <<<"$output"
}

eventually() {
    for _ in {1..100}; do
        if "$@"; then return; fi
        sleep 0.3
    done
    return 1
}

takes_a_second() {
    local began=${EPOCHREALTIME/./}
    "$@"
    ((${EPOCHREALTIME/./} - began > 1000000))
}

rights() {
    eventually refused 'no such rule' bbadm qos remove --user 5001
    eventually bbadm qos set --user 4242 --bandwidth 200MiB/s
    [[ $(bbadm events --kind settings) != *'user 5001'* ]]
    alice bbctl qos set --bandwidth 100MiB --weight 0.5
    refused tighten alice bbctl qos set --bandwidth 300MiB
    refused 'lower their weight' alice bbctl qos set --weight 2
    refused administrator bob bbctl qos set --user 4242 --operations 1
    refused 'root\|administrator' bob bbadm qos set --default-user --operations 1
    refused exempt bbadm qos set --path / --bandwidth unlimited
    refused unit bbadm qos set --user 4242 --bandwidth 200
    shows '[.rules[].bandwidth] == [209715200, 104857600]' alice bbctl qos
    shows '.rules == []' bob bbctl qos
    alice bbctl qos remove
    refused administrator alice bbctl qos remove
    bbadm events --kind settings | grep 'QoS rule for user 4242'
}

metrics() {
    grep -rh -A 1 --include bb.conf '^\[metrics' "$CLUSTER" |
        grep -o '127[0-9.]*:[0-9]*' | while read -r address; do
        { printf 'GET /metrics HTTP/1.0\r\n%s\r\n\r\n' "$AUTHORIZATION" >&0 && cat; } \
            <>"/dev/tcp/${address/://}"
    done
}

# The writers would need an hour. They are more than the kernel's usual queue holds.
waiting_job() {
    bbadm qos set --job 7 --bandwidth 4KiB
    sleep 2
    local writers=() writer
    for writer in {1..20}; do
        SLURM_JOB_ID=7 alice dd if=/dev/zero of="slow$writer" bs=256k count=4 status=none &
        writers+=($!)
    done
    eventually shows '.throttled[0] | .job_id == "7" and .waited_ms > 1000' \
        bbadm top --count 1 --interval 0.1
    bbadm top --by job --count 1 --interval 0.1 | grep 'bandwidth *job 7'
    shows '.throttled == []' bob bbadm top --by job --count 1 --interval 0.1
    metrics | grep '^burstbay_qos_throttled_seconds_total.*scope="job"'
    SLURM_JOB_ID=8 alice timeout 60 dd if=/dev/zero of=fast bs=1M count=8 conv=fsync status=none
    SLURM_JOB_ID=8 alice timeout 60 ls -l >/dev/null
    kill -0 "${writers[@]}"
    bbadm qos remove --job 7
    for writer in "${writers[@]}"; do wait "$writer"; done
    cat slow* | cmp - <(head -c 20M /dev/zero)
    SLURM_JOB_ID=7 alice bbctl job stats 7 | grep 'throttled for .* job 7'
}

# The requests of these programs would keep the next one waiting for an hour.
killed_job() {
    bbadm qos set --job 9 --bandwidth 4KiB
    local -x SLURM_JOB_ID=9
    local operands
    sleep 2
    for operands in 'if=fast of=/dev/null '{,iflag=direct} 'if=/dev/zero of=slow1 conv=notrunc oflag=direct'; do
        # shellcheck disable=SC2086
        alice timeout --foreground -s KILL 1 dd bs=8M count=1 $operands &
    done
    wait
    alice timeout 20 dd if=/dev/zero of=next count=1 status=none
}

other_interfaces() {
    bob mkdir project
    bob ln -s project link
    bbadm qos set --path /link --bandwidth 1MiB --bfs-bandwidth 1MiB | grep 'path /project'
    takes_a_second bob env BB_FUSE_MOUNT="$PWD" LD_PRELOAD="$OUTSIDE/bin/${PRELOAD##*/}" \
        dd if=/dev/zero of="$PWD/link/f" bs=4k count=400 status=none
    takes_a_second bob bbctl sync /project/f
    takes_a_second bob cat project/f >/dev/null
}

after_restart() {
    eventually shows '.job_statistics | .bytes.written == 8388608 and (.partial | not)' bbctl job stats 8
    shows '.job_statistics.throttled[0].waited_ms > 1000' bbctl job stats 7
    takes_a_second bob bbctl cat /project/f >/dev/null
}
