#!/bin/sh
# Writes servers.tar.xz, bfs.tar.xz and files.jsonl with the given programs. Needs root.
# Usage: make-state.sh PROGRAMS OUTPUT_DIRECTORY
set -eu

# The cluster map stores the servers' addresses. A private network keeps the ports free.
if [ -z "${BB_IN_NAMESPACES:-}" ]; then
    BB_IN_NAMESPACES=1 exec unshare --mount --net sh "$0" "$@"
fi
ip link set lo up

PATH=$(realpath "$1"):$PATH
output=$(realpath "$2")
work=$(mktemp -d /var/tmp/bb-state.XXXXXX)
export BB_SERVERS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
pids=

# stop SIGNAL
stop() {
    for pid in $pids; do kill -s "$1" "$pid" || true; done
    wait
    pids=
}
trap 'stop KILL; umount --lazy --quiet "$work/bfs" || true; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
cd "$work"

start() {
    bbd --config "server$1/bb.conf" run 2>>"bbd$1.log" &
    pids="$pids $!"
}

# wait_for JQ_CONDITION
wait_for() {
    for _ in $(seq 300); do
        status=$(bbadm --timeout 1 --json cluster status 2>/dev/null) || true
        [ -n "$status" ] && echo "$status" | jq -e "$1" >/dev/null && return
        sleep 0.2
    done
    echo "timed out waiting for: $1" >&2
    exit 1
}

# contents LABEL BYTES: lines of 512 bytes that differ from each other and still compress well.
contents() {
    awk -v label="$1" -v bytes="$2" \
        'BEGIN { for (i = 0; i * 512 < bytes; i++) printf "%-511s\n", label " " i }' | head -c "$2"
}

# put PATH BYTES [LABEL]
put() {
    contents "${3:-$1}" "$2" >input
    bbctl cp --fsync input "bb:$1"
}

blocks() {
    bbadm --json cluster status | jq '[.nodes[].devices[].blocks] | add'
}

truncate -s 16M bfs.img
mkfs.ext4 -q -b 4096 -I 256 bfs.img
mkdir bfs
mount -o loop bfs.img bfs

for number in 1 2 3; do
    mkdir "server$number"
    cat >"server$number/bb.conf" <<CONFIG
[node]
id = $number
listen = "127.0.0.1:740$number"
buffers = "64MiB"
[log]
path = "$work/server$number/log"
size = "64MiB"
[[device]]
path = "$work/server$number/device0"
size = "64MiB"
[bfs]
path = "$work/bfs"
[cluster]
geometry = "2+1"
partitions = 6
CONFIG
    [ "$number" = 1 ] || echo 'join = ["127.0.0.1:7401"]' >>"server$number/bb.conf"
    bbd --config "server$number/bb.conf" format --sparse
    start "$number"
    wait_for ".nodes[$number - 1].state == \"active\""
done
balanced='.state == "full" and all(.nodes[]; .primaries > 0)'
wait_for "$balanced"

# These files precede a clean shutdown.
put /inline 1000
[ "$(blocks)" = 0 ] || { echo "/inline is not stored inline" >&2; exit 1; }
put /dirty 4500000
put /clean 300000
put /pinned 200000
put /purged 100000
bbctl sync /clean /purged
bbctl purge /purged
bbctl pin /pinned
stop TERM
for number in 1 2 3; do start "$number"; done
wait_for "$balanced"

# These precede a crash.
bbctl mkdir /directory
put /before-rename 50000 /directory/renamed
bbctl mv /before-rename /directory/renamed
put /inline-clean 2000
put /rewritten 80000 old
put /removed 40000
bbctl sync /inline-clean /rewritten
put /rewritten 60000
bbctl rm /removed
contents /prestaged 150000 >bfs/prestaged
bbctl prestage /prestaged
bbctl pin /prestaged
bbctl --json frag-stat /inline /dirty /clean /pinned /purged /directory/renamed /inline-clean \
    /rewritten /prestaged | jq -c 'select(.path)' >"$output/files.jsonl"
stop KILL

# The ring of a killed server keeps its files open for a moment.
until umount bfs 2>/dev/null; do sleep 0.2; done
# archive NAME FILE...
archive() {
    name=$1
    shift
    for file; do fallocate --dig-holes "$file"; done
    tar --create --sparse --numeric-owner "$@" | xz -9e >"$output/$name.tar.xz"
}
archive servers server?/log server?/device0
archive bfs bfs.img
