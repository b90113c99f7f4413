# shellcheck shell=bash
# Instances on one host.
# shellcheck disable=SC2016 # programs are quoted, and expand their variables later

on_new() { bbctl adhoc run --scratch --mount-point /bb "$@"; }
on_saved() { bbctl adhoc run --backing saved --mount-point /bb "$@"; }
# Precedes a script whose data must stay unsynced in an instance without parity.
lazily='bbadm cluster set sync-threshold 50 >/dev/null;'
on_default() { bbctl adhoc run --name default --mount-point /bb -- "$@"; }
make_data() { head -c 3000000 /dev/urandom >data; }

attached() {
    make_data
    on_new --memory 1GiB -- sh -ec 'mkdir /bb/d; cp data /bb/d; cmp data /bb/d/data'
    fails 7 '' on_new -- sh -c 'exit 7'
    fails 127 missing on_new -- ./missing
    await nothing_is_left
}

# A partition that moves later would stall the first writes for a lease.
balanced_at_start() {
    local began=$SECONDS primaries
    primaries=$(on_new --servers 4 --memory 320MiB -- bbadm --json cluster status |
        jq '[.nodes[].primaries] | max - min')
    # On a busy machine, the start gives up waiting.
    ((primaries <= 1 || SECONDS - began > 5))
}

killed_owner() {
    bbctl adhoc run --scratch --servers 2 -- sh -c 'echo $$ >pid; exec sleep 600' &
    await test -s pid
    same "$(status .attached)" true
    kill -KILL $!
    await nothing_is_left
    await test ! -e "/proc/$(<pid)/fd/0"
}

backing() {
    make_data
    mkdir saved
    cp data saved/input
    on_saved -- sh -ec 'cd /bb; mkdir d; cp input d/output; chmod 444 d/output'
    cmp data saved/d/output
    same "$(stat -c %a saved/d/output)" 444
}

endings() {
    make_data
    mkdir saved "it's \"timed\""
    bbctl adhoc start --name timed --backing "it's \"timed\"" --time-limit 10s
    BB_INSTANCE=timed bbctl cp data bb:/timed
    fails 137 '' on_saved -- sh -c "$lazily"'cp data /bb/program; kill -KILL $$'
    cmp data saved/program
    fails 137 '' on_saved -- sh -c "$lazily"'cp data /bb/owner; kill -KILL $PPID; exec sleep 600'
    await nothing_is_left
    cmp data saved/owner
    cmp data it*/timed
}

# A file that has left the backing directory cannot be synced.
failed_sync() {
    make_data
    mkdir saved
    # A private mount would cover the backing directory.
    fails 74 /result on_saved --no-mount --name kept --timeout 5 -- sh -ec "$lazily"'
        cp data /bb/result
        mv saved/result moved'
    same "$(status '"\(.state) \(.attached)"')" 'unsaved false'
    fails 3 /result bbctl adhoc status
    mv moved saved/result
    bbctl adhoc stop kept
    cmp data saved/result
}

# The memory of the processes and of their files, in KiB.
memory_kib() {
    local server agent total=0 file
    read -r server agent < <(status '.servers[0] | "\(.pid) \(.agent_pid)"')
    for file in "/proc/$agent/fd/"*; do
        [[ $(readlink "$file") != /memfd:* ]] || ((total += $(stat -Lc %b "$file") / 2))
    done
    awk -v total=$total '/^RssAnon/ { total += $2 } END { print total }' /proc/{"$server","$agent"}/status
}

df_mib() { on_default df -BM --output="$1" /bb | tr -dc 0-9; }
is_full() { (($(df_mib avail) < 16)); }

full() {
    make_data
    bbctl adhoc start --scratch --memory 320MiB
    (($(df_mib size) < 320 && $(df_mib avail) > 48))
    on_default cp data /bb
    fails 1 'No space left' on_default dd if=/dev/zero of=/bb/large bs=1M count=400 conv=fsync
    (($(memory_kib) > 64 << 10 && $(memory_kib) < 320 << 10))
    await is_full
    (($(du -sk .local | cut -f 1) < 1024))
    on_default sh -ec 'rm /bb/large; dd if=/dev/zero of=/bb/next bs=1M count=40 conv=fsync'
    on_default cmp data /bb/data
    bbctl adhoc stop
    await nothing_is_left
}

many_files() {
    local create=(python3 -c '
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
list(ThreadPoolExecutor(16).map(lambda n: Path(f"/bb/{n}").write_bytes(bytes(3000)), range(6000)))')
    fails 1 'raise --files' on_new --memory 320MiB -- "${create[@]}"
    on_new --memory 384MiB --files 6000 -- "${create[@]}"
}

resize() {
    bbctl adhoc start --scratch --servers 3
    start_load default
    bbctl adhoc resize --servers 5
    await all_have_written
    bbctl adhoc resize --servers 2
    finish_load
    same "$(status '"\(.state) \(.servers | length)"')" 'running 2'
    fails 1 'below two' bbctl adhoc resize --servers 1
}

all_have_written() { [[ $(status 'all(.servers[]; .written_bytes > 0)') == true ]]; }

parity() {
    bbctl adhoc start --scratch --servers 4 --geometry 2+1 --directory disk --capacity 128MiB
    start_load default
    kill -KILL "$(status '.servers[0].agent_pid')"
    await has_state degraded
    bbctl adhoc resize --servers 4
    has_state running
    # An agent restarts its server.
    kill -KILL "$(status '.servers[0].pid')"
    finish_load
    await has_state running
    bbctl adhoc stop
    await nothing_is_left
    rmdir disk
}

bad_input() {
    fails 125 'more --memory' on_new --files 1000000 -- true
    fails 1 'at least 320' bbctl adhoc start --scratch --memory 1MiB
    fails 1 'of memory' bbctl adhoc start --scratch --memory 900TiB
    fails 1 'needs 3 servers' bbctl adhoc start --scratch --geometry 2+1
    fails 1 missing bbctl adhoc start --backing missing
    fails 1 missing bbctl adhoc start --scratch --hostfile missing
    fails 2 'with a unit' bbctl adhoc start --scratch --time-limit 5
    fails 2 name bbctl adhoc start --scratch --name ../up
    fails 1 absent bbctl adhoc stop absent
    fails 125 absent bbctl adhoc run --name absent -- true
    echo '$(id)' >hosts
    fails 1 'not a host name' bbctl adhoc start --scratch --hostfile hosts
    await nothing_is_left
}

bad_host() {
    mkdir mock
    printf '%s\n' '#!/bin/bash' '[[ ${*: -2:1} == localhost ]] && exec sh -c "${*: -1}"' \
        'echo "no route to host" >&2; exit 255' >mock/ssh
    chmod +x mock/ssh
    PATH=$PWD/mock:$PATH fails 1 'on 127.0.0.2: no route to host' \
        bbctl adhoc start --scratch --launcher ssh --hosts localhost,127.0.0.2
    await nothing_is_left
}

through_mpirun() {
    same "$(on_new --launcher mpirun --servers 2 -- sh -c 'echo text >/bb/f; cat /bb/f')" text
    await nothing_is_left
}

# The environment selects a site's cluster.
interfaces() {
    make_data
    bbctl adhoc start --scratch --name own
    fails 1 own bbctl adhoc start --scratch --name own
    eval "$(bbctl adhoc env own)"
    cc -D_GNU_SOURCE -I ../src -o write ../src/write.c ../lib/libbb_client.so.1
    LD_LIBRARY_PATH=../lib ./write ime:// 2
    bbctl run sh -c 'cat data >ime://preloaded'
    mkdir mnt
    bbfs mnt
    cmp data mnt/preloaded
    same "$(stat -c '%s %u' mnt/written)" "2097152 $UID"
    cp data mnt/mounted
    fusermount3 -u mnt
    bbctl cat /mounted | cmp data
    bbadm cluster status
    unset BB_INSTANCE
    same "$(bbctl ls /)" ''
}

survivors() {
    mkdir -p saved mnt
    bbctl adhoc start --backing saved
    BB_INSTANCE=default bbfs mnt
    on_default sh -c "$lazily"
    fails 1 'instance has ended' bbctl adhoc run --preload --name default --mount-point /bb -- timeout 100 python3 -c '
import os, time
file = os.open("/bb/open", os.O_WRONLY | os.O_CREAT)
os.write(file, b"acknowledged")
os.fsync(file)
open("ready", "w")
while os.path.exists("ready"): time.sleep(0.1)
os.write(file, bytes(1 << 20))
os.close(file)' &
    await test -e ready
    fails 0 'has not disconnected' bbctl adhoc stop default
    rm ready
    wait $!
    same "$(<saved/open)" acknowledged
    fails 1 'not connected' timeout 100 touch mnt/new
    umount.imss mnt
    rmdir mnt
}

publish_address() {
    bbctl adhoc start --scratch
    status '.servers[0].address' >address
    local key=.local/state/burstbay/default/key
    same "$(stat -c %a "$key" "${key%/*}" | xargs)" '600 700'
    mkdir -m 777 public
}

other_user() {
    BB_INSTANCE=default fails 1 'ermission denied' bbctl ls /
    fails 1 owner bbctl --server "$(<address)" ls /
    (umask 077 && head -c 32 /dev/urandom >public/key)
    BB_KEY_FILE=public/key fails 1 key bbctl --server "$(<address)" ls /
}

trial_cluster() {
    make_data
    bbd dev trial --json >events &
    await grep -q client_config events
    IM_CLIENT_CFG_FILE=$(jq -r '.client_config // empty' events)
    export IM_CLIENT_CFG_FILE
    bbctl cp data bb:/data
    bbctl sync /data
    cmp data trial/bfs/data
    kill $!
    wait $!
}
