# shellcheck shell=bash
# The order, the limits and the lifetime of transfers.

# Queues a transfer whose start is logged.
logged() { bbctl transfer --launcher none --in-situ "sh -c 'echo $1 >>$HOME/log'" ./small "./out/$1" "${@:2}"; }
run_queue() {
    : >log
    bbctl mover >/dev/null
    xargs <log
}

order() {
    echo small >small
    local a c
    a=$(logged a)
    logged b
    c=$(logged c)
    logged d --shared
    logged input --usage input
    bbctl ops | grep "$a.*no mover"
    same "$(field "$a" .position)" 2
    bbctl ops move "$c" 1
    bbctl ops move "$a" -1
    bbctl ops cancel "$(logged cancelled)"
    same "$(run_queue)" "input c a b d"
    fails 1 '' bbctl ops move "$a" 1

    bbctl ops policy shared-first
    logged a
    logged b --job 7
    logged shared --shared
    bbctl dataset hint ./out/b --job 7 --shared
    same "$(bbctl ops policy; run_queue)" $'shared-first\nshared b a'
    bbctl ops policy fifo
}

# A slow machine cannot fail this: only the shortest possible times are checked.
lasts() { (($(bbctl transfer --wait --json "${@:2}" | jq '.transfer | .ended_ms - .started_ms') > $1)); }

limits() {
    random 4000000 large
    mkdir many
    touch many/{1..30}
    lasts 1000 --bandwidth 3MB ./large bb:/large
    lasts 1000 --bandwidth 2MB bb:/large bfs:/large
    lasts 1000 --operations 20 ./many bb:/many
    bbctl qos set --job 9 --bandwidth 1MB
    lasts 1000 --job 9 ./large bb:/ruled
    bbctl qos remove --job 9
    # On a terminal, a wait shows its progress.
    TERM=xterm script -qec 'stty cols 100 rows 24; bbctl transfer --wait --bandwidth 1MB ./large ./shown' screen
    grep -q 'MiB' screen

    local id
    echo old >target
    id=$(bbctl transfer --bandwidth 1KiB ./large ./target)
    await has "$id" '.state == "running"'
    fails 1 'not ended yet' bbctl ops wait --for 1 "$id"
    bbctl ops cancel "$id"
    same "$(field "$id" .state) $(cat target)" "cancelled old"
    id=$(bbctl transfer --bandwidth 1KiB ./large ./target)
    await has "$id" '.state == "running"'
    bbctl ops limit "$id" --bandwidth none
    bbctl ops wait "$id"
    cmp large target
    has_no_temporary
}

dependencies() {
    local output input
    output=$(bbctl transfer --hold --job 1 ./result bfs:/result)
    input=$(bbctl transfer --job 2 bfs:/result ./consumed)
    same "$(field "$input" .waits_for)" "$output"
    echo computed >result
    bbctl ops release --job 1
    bbctl ops wait --job 2
    same "$(cat consumed)" computed

    output=$(bbctl transfer --hold --job 3 ./absent bfs:/result)
    input=$(bbctl transfer --job 4 bfs:/result ./stale)
    bbctl ops release "$output"
    fails 1 "$output" bbctl ops wait "$input"
    [[ ! -e stale ]]
    fails 1 'No such file' bbctl ops wait
}

idle() {
    bbctl ops policy idle
    export BB_IDLE_BANDWIDTH=10KB
    (until [[ -e quiet ]]; do bbctl cp large bb:/load; done) &
    local id load=$!
    id=$(bbctl transfer ./small ./later)
    await has "$id" '.obstacle == "busy"'
    transfer --usage input ./small ./urgent
    fails 1 'not ended yet' bbctl ops wait --for 4 "$id"
    touch quiet
    wait "$load"
    bbctl ops wait --for 120 "$id"
    bbctl ops policy fifo
    bbctl transfer --hold ./small ./private >held
}

other_user() {
    same "$(bbctl ops list --all --json | jq '.transfers | length')" 0
    fails 1 '' bbctl ops cancel "$(cat held)"
    fails 1 '' bbctl ops cancel --user 4242 "$(cat held)"
}

administrator() {
    fails 1 '' bbctl ops release --user 4242 "$(cat held)"
    bbctl ops cancel --user 4242 "$(cat held)" | grep cancelled
}

make_files() {
    mkdir files
    for name in {1..6}; do random 100000 "files/$name"; done
    random 30000000 files/large
}

# The program holds the large file back until the file "go" exists.
interrupt() {
    make_files
    mkdir -p out
    echo old >out/large
    bbctl transfer --wait ./files/1 bb:/early >early
    cat >hold <<'END'
#!/bin/bash
head -c 2000000 "$1"
until [[ $1 != *large || -e go ]]; do sleep 0.2; done
tail -c +2000001 "$1"
END
    chmod +x hold
    bbctl transfer --broadcast --in-transit './hold {input}' ./files ./out bb:/out >slow
    for name in a b; do bbctl transfer --launcher none ./files/1 "./$name" >"$name.id"; done
    bbctl ops move "$(cat b.id)" 1
    await has "$(cat slow)" '.files_done == 6'
    await compgen -G 'out/.bbtransfer-*'
    stat -c %i out/? >inodes
    movers | xargs kill -KILL
    same "$(cat out/large)" old
}

resume() {
    local id
    id=$(cat slow)
    await has "$id" '.obstacle == "no_mover" and .state == "queued"'
    same "$(field "$(cat early)" .state) $(field "$(cat b.id)" .position) $(field "$(cat a.id)" .position)" "done 2 3"
    touch go
    bbctl ops wait
    same "$(field "$id" .files_skipped) $(stat -c %i out/?)" "6 $(cat inodes)"
    diff -r files out
    bbctl cat /out/large | cmp - files/large
    has_no_temporary
}

start_slow() {
    mkdir files
    for name in {1..300}; do random 500000 "files/$name"; done
    bbctl transfer --bandwidth 300KB ./files bfs:/files >slow
}

advances() { await has "$(cat slow)" ".files_done > $(field "$(cat slow)" .files_done)"; }

finish_slow() {
    bbctl ops limit "$(cat slow)" --bandwidth none
    bbctl ops wait
    diff -r files "$BFS/files"
    has_no_temporary
}

signed() {
    echo text >small
    transfer --in-situ cat ./small ./copy
    local id
    id=$(BB_INSTANCE_HOME=$HOME/other bbctl transfer --launcher none --in-situ 'touch ran' ./small ./forged)
    fails 1 'not signed' bbctl ops link "$id" --in-transit cat
    fails 1 'not signed' bbctl ops wait "$id"
    [[ -e copy && ! -e ran && ! -e forged ]]
}

instance_alone() {
    bbctl adhoc run --scratch --memory 512MiB -- bbctl transfer --launcher none adhoc:/ ./saved
    test -d saved
    mkdir backing
    bbctl adhoc start --memory 512MiB --backing "$HOME/backing"
    eval "$(bbctl adhoc env)"
    transfer ./small adhoc:/small
    transfer bb:/small bfs:/small
    transfer bb:/small lustre:/from-instance
    same "$(cat backing/small "$BFS/from-instance" | xargs) $(bbctl ops list --all | grep -c ' transfer ')" "text text 3"
}
