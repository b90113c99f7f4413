#!/bin/sh
# Uses the flags, configuration keys, exit codes and JSON of bbd, bbctl and bbadm as they were at
# c3f7d93. It does not depend on the text of any message.
# Usage: commands.sh PROGRAMS EMPTY_DIRECTORY ADDRESS ADDRESS ADDRESS
# shellcheck disable=SC2016 # jq programs have their own variables
set -eu

PATH=$(realpath "$1"):$PATH
cd "$2"
work=$PWD first=$3 second=$4 witness=$5
export BB_SERVERS="$first"
pids=
trap 'for pid in $pids; do kill -s KILL "$pid" 2>/dev/null || true; done; wait' EXIT
trap 'exit 1' INT TERM

fail() {
    echo "commands.sh: $*" >&2
    tail -n 20 out errors ./*.log >&2 || true
    exit 1
}

# exits CODE COMMAND...: runs the command with its output in the file "out".
exits() {
    expected=$1 code=0
    shift
    "$@" >out 2>errors || code=$?
    [ "$code" = "$expected" ] || fail "exit code $code instead of $expected: $*"
}

ok() { exits 0 "$@"; }

# holds CONDITION: checks the last JSON document in "out". "$all" has all of them.
holds() {
    jq -e -s --arg first "$first" "
        def fields(kind; \$names): . as \$object | all(\$names | splits(\"\\\\s+\");
            . as \$name | \$object | has(\$name) and (.[\$name] | type == kind));
        def numbers(\$names): fields(\"number\"; \$names);
        def strings(\$names): fields(\"string\"; \$names);
        def counts: numbers(\"dirty pending clean deletable fragments groups\");
        . as \$all | last | $1" out >/dev/null 2>&1
}

json() { holds "$1" || fail "not true of the output: $1"; }

# wait_for CONDITION: polls the cluster status.
wait_for() {
    for _ in $(seq 300); do
        bbadm --timeout 1 --json cluster status >out 2>errors || true
        holds "$1" && return
        sleep 0.2
    done
    fail "timed out waiting for: $1"
}

# start NAME FLAG...: sets "pid".
start() {
    name=$1
    shift
    BB_LOG=info setpriv --pdeathsig KILL bbd --config "$name.conf" run "$@" 2>"$name.log" &
    pid=$!
    pids="$pids $pid"
}

# finish PID SIGNAL CODE
finish() {
    kill -s "$2" "$1"
    exits "$3" wait "$1"
    pids=$(echo "$pids " | sed "s/ $1 / /")
}

# Every configuration key.
mkdir bfs
cat >first.conf <<CONFIG
[node]
id = 1
listen = "$first"
buffers = "64MiB"
metadata_memory = "64M"
reactors = 1
batch_scheduling = false
huge_pages = false
witness = false
restart = true
[log]
path = "$work/first-log"
size = "64MiB"
[[device]]
path = "$work/first-device0"
size = 67108864
[[device]]
path = "$work/first-device1"
size = "65536 KiB"
[bfs]
path = "$work/bfs"
threads = 2
[auth]
method = "none"
key = "$work/cluster.key"
munge_socket = "$work/munge.socket"
[cluster]
geometry = "1+1"
partitions = 4
region = "16MiB"
placement = "least-loaded"
[client]
servers = ["$first"]
CONFIG
# joiner NAME ADDRESS NODE_KEYS TABLES
joiner() {
    printf '[node]\nlisten = "%s"\nbuffers = "64MiB"\n%s\n' "$2" "$3"
    printf '[log]\npath = "%s"\nsize = "64MiB"\n%s\n' "$work/$1-log" "$4"
    printf '[bfs]\npath = "%s"\n[cluster]\njoin = ["%s"]\n' "$work/bfs" "$first"
}
joiner second "$second" 'restart = false' "[[device]]
path = \"$work/second-device0\"
size = \"64MiB\"" >second.conf
joiner witness "$witness" 'witness = true' '' >witness.conf

# Commands that need no cluster.
for program in bbd bbctl bbadm; do
    ok "$program" --version
    ok "$program" --help
    ok "$program" man
    ok "$program" completions bash
    exits 2 "$program" --no-such-flag
done
ok bbd run --give-up 1 --give-up 2 --help
ok bbd -c first.conf check
sed 's/least-loaded/deterministic/' first.conf >other.conf
ok bbd check --config other.conf
sed 's/^threads/no_such_key/' first.conf >other.conf
exits 2 bbd --config other.conf check
exits 2 bbd --config absent.conf run
exits 1 bbd --config first.conf run
exits 1 bbadm --timeout 1 cluster status

# A cluster of one.
ok bbd --config first.conf format --sparse
exits 3 bbd --config first.conf format --sparse
ok bbd --config first.conf format --sparse --force
start first --no-restart
first_pid=$pid
wait_for '.state == "reduced" and .nodes[0].state == "active"'
json '.spread == "on different devices only, for want of nodes"'
exits 3 bbadm cluster status --devices
exits 3 bbd --config first.conf log-inspect

# A second server and a witness join.
for name in second witness; do
    ok bbd --config "$name.conf" format --sparse
    start "$name"
    [ "$name" = witness ] || second_pid=$pid
done
witness_pid=$pid
ok bbadm --json --timeout 60 cluster join "$second"
json 'strings("progress") and .done == true'
wait_for '.state == "full" and (.raft.voters | length) == 3 and all(.nodes[]; .state == "active")'
ok bbadm --server "$first,$second" --json cluster status
json 'strings("cluster") and numbers("epoch tick") and .problems == [] and (.bytes | counts)'
json '.data == 1 and .parity == 1 and .deterministic == false'
json '.spread == "each block of a group on a node of its own"'
json '.raft | numbers("leader term")'
json '.partitions | .count == 4 and .full == 4
    and numbers("copies_wanted copies_possible reduced down lost filling given_up")'
json '.groups | numbers("degraded unreadable crowded")'
json '[.nodes[] | [.node, .witness]] == [[1, false], [2, false], [3, true]]'
json '[.nodes[].raft] | sort | IN(["leader", "voter", "witness"], ["leader, witness", "voter", "voter"])'
json '.nodes[0] | .address == $first and .reachable == true and .has_lease == true
    and .bfs_problem == "" and (.bytes | counts)
    and numbers("incarnation primaries copies filling epoch tick term leader log_bytes
        log_used_bytes log_read_bytes log_written_bytes log_flushes bfs_calls bfs_us metadata_bytes
        metadata_bytes_max sessions reconstructed_blocks")
    and (.replicas | numbers("serving changing following filling absent"))'
json '.nodes[0].devices[0] | .given_up == false and .problem == "" and strings("name")
    and numbers("device capacity_bytes used_bytes unmap_bytes blocks read_bytes written_bytes flushes")'
bbadm --json cluster status --watch 0.1 | head -n 2 >out
json '$all | length == 2'

# Copies and names.
mkdir -p tree/sub
seq 20000 >tree/large
seq 10 >tree/sub/small
ln -s large tree/link
size=$(wc -c <tree/large)
ok bbctl --json cp -rp --fsync --jobs 2 tree bb:/tree
json ".files == 2 and .directories == 2 and .skipped == 1 and .failed == 0 and .bytes == $size + 21"
json 'numbers("seconds bytes_per_second reconstructed_blocks longest_call_seconds longest_gap_seconds")'
ok bbctl cp --recursive --preserve --dereference tree bb:/followed
ok bbctl cp -rL bb:/followed back
cmp tree/large back/link
ok bbctl mkdir -p /a/b
ok bbctl mkdir --parents /a/b
exits 1 bbctl mkdir /a
ok bbctl cp --parents tree/sub/small bb:/a
ok bbctl --server "$second" --timeout 60 cat /a/tree/sub/small
cmp out tree/sub/small
attributes='numbers("inode mode links uid gid size atime_ns mtime_ns ctime_ns")'
ok bbctl --json stat bb:/tree/large
json "$attributes and .path == \"/tree/large\" and .size == $size"
ok bbctl --json ls -laR /tree
json "all(\$all[]; $attributes) and any(\$all[]; .path == \"/tree/sub/small\")"
ok bbctl ls --all --recursive
ok bbctl mv /a/tree /a/moved
ok bbctl mv -n --help
ok bbctl mv --no-clobber /a/moved /a/again
ok bbctl rm -r /a
ok bbctl rm --recursive --force /followed /absent
ok bbctl rm -f /absent
exits 1 bbctl stat /a
exits 2 bbctl cp tree/large copy

# Residency.
frag_stat() {
    ok bbctl --json frag-stat /tree/large
    head -n 1 out >line
    mv line out
}
# residency OPERATION FLAG...: runs the operation on /tree/large, then gets the file's statistics.
residency() {
    ok bbctl --json "$@" /tree/large
    json ".operation == \"$1\" and .files == 1 and .failed == 0 and numbers(\"bytes seconds\")"
    frag_stat
}
residency pin
json "counts and .path == \"/tree/large\" and .size == $size and .dirty == $size"
json '.pinned == true and .conflict == false'
residency unpin --recursive
json '.pinned == false'
residency sync -r
json ".dirty == 0 and .clean == $size"
cmp tree/large bfs/tree/large
residency purge
json '.clean == 0'
residency prestage --force backing
json ".clean == $size"
ok bbctl cp tree/sub/small bb:/tree/large
echo "an out-of-band change" >bfs/tree/large
exits 1 bbctl sync /tree/large
frag_stat
json '.conflict == true'
residency sync --force buffer
cmp tree/sub/small bfs/tree/large
ok bbctl cp tree/large bb:/tree/large
residency purge --dirty
json '.dirty == 0'
ok bbctl --json frag-stat -rs /tree
json '.total | counts and .files == 2'
ok bbctl frag-stat --recursive --summarize /tree
ok bbctl sync --no-wait /tree/sub/small

# Failures.
finish "$witness_pid" TERM 0
wait_for '.nodes[2].state == "down"'
json '.nodes[2].reachable == false'
exits 3 bbadm cluster status
finish "$second_pid" KILL 137
wait_for '.state == "interrupted"'
json '.nodes[1] | .state == "unreachable" and strings("error")'
json '.problems | length > 0 and all(type == "string")'
exits 4 bbadm cluster status
finish "$first_pid" KILL 137

# The log of a killed server. Its devices are released a moment after its exit.
for _ in $(seq 50); do
    bbd --config first.conf log-inspect >out 2>errors && break
    sleep 0.1
done
ok bbd --config first.conf log-inspect --json --records
json 'strings("log cluster") and numbers("groups used_bytes last_incarnation end")'
json '.replay.WouldSucceed | numbers("end map_epoch incarnation partitions")'
json '[.streams[].owner] | contains(["map", "device", "partition"])'
json '.streams[0] | numbers("streams snapshots checkpoints") and has("oldest_start")
    and (.records | numbers("records payload_bytes"))'
json '.kinds | keys as $kinds | all("votes", "node", "put", "pg commit", "file meet", "file register",
    "file set pinned", "file set conflict", "file sync begin", "file sync end", "region sync begin",
    "region purge", "session open", "session close"; IN($kinds[]))'
json '$all[0] | numbers("lsn payload_bytes") and strings("owner kind")'
