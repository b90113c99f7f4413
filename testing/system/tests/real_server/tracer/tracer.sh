# shellcheck shell=bash
# The tracer, the collector and the probes. The cases run in the user's home directory.

trace() { bbctl trace --quiet --collect run.trace "$@"; }

# query FILTER [TRACE...]
query() { bbctl trace report --json "${@:2}" | jq -r "$1"; }

# of_file NAME FILTER: about the operations on a file of this directory in run.trace.
of_file() { query ".files[] | select(.path == \"$HOME/$1\") | .operations | $2" run.trace; }

# column NAME CALL NUMBER: a column of these calls in run.trace, on one line.
column() { bbctl trace export run.trace --file "./$1" | awk -F, "\$8 == \"$2\" { print \$$3 }" | xargs; }

# like_strace FILTER NAMES COMMAND...: FILTER selects the calls or the bytes of reads and writes.
like_strace() {
    local name expected
    rm -f strace.*
    strace -ff -y -s 0 -o strace -e trace=read,write,pread64,pwrite64,readv,writev "${@:3}"
    trace -- "${@:3}"
    for name in $2; do
        expected=$(cat strace.* | grep -F "<$HOME/$name>" | awk '
            { kind = /^p?read/; calls[kind]++; bytes[kind] += $NF }
            END { printf "{\"calls\":[%d,%d],\"bytes\":[%d,%d]}", calls[1], calls[0], bytes[1], bytes[0] }')
        [[ $expected != *'"bytes":[0,0]'* ]]
        same "$(of_file "$name" "{calls: [.read.calls // 0, .write.calls // 0],
            bytes: [.read.bytes // 0, .write.bytes // 0]} | $1 | tojson")" "$(jq -c "$1" <<<"$expected")"
    done
}

counts() {
    mkdir tree
    seq 100000 >tree/in
    like_strace . "tree/in out" dd if=tree/in of=out bs=1000 status=none
    like_strace . "tree/in tree.tar" tar cf tree.tar tree
    like_strace . "tree/in shared child" python3 ../src/forks.py
    like_strace .bytes "tree/in sorted" sort -o sorted tree/in
    same "$(query '.warnings | length' run.trace)" 0

    # The children's writes land where the kernel has put them.
    trace -- python3 ../src/forks.py
    same "$(column shared write 10 | xargs -n 1 | sort -nu | wc -l)" 12
    trace -- sh -c 'echo abc >>out; cat absent tree 2>/dev/null; cp tree/in copy; echo x >/dev/full' 2>/dev/null || true
    same "$(column out write 10)" "$(stat -c %s tree/in)"
    same "$(column absent open 13) $(column tree read 13) $(of_file copy .write.bytes)" "2 21 $(stat -c %s copy)"
    same "$(query '.files[] | select(.path == "/dev/full") | .operations.write.failed' run.trace)" 1

    ln -s tree link
    mkfifo tree/fifo
    echo 'FILES.include={./tree/}' >tree.icf
    trace -f tree.icf -- python3 -c "import mmap, os; fd = os.open('link/in', os.O_RDWR); mapping = mmap.mmap(fd, 0)
os.close(fd); mapping.flush(); os.chmod('tree/in', 0o600); os.write(os.open('tree/fifo', os.O_RDWR), b'x')"
    same "$(of_file tree/in '.sync.calls + .setattr.calls') $(query '.files | length' run.trace)" "2 1"
    same "$(query .calls run.trace run.trace)" "$(query .calls run.trace)"
    fails 0 'that FILES selects' trace -f tree.icf -- true
}

shares() {
    local detail kind waited
    cc -pthread -o shares ../src/shares.c -lrt
    for detail in 0 2; do
        for kind in alone threads aio; do
            waited=$(trace --detail "$detail" -- ./shares "$kind")
            rm shares.out
            same "$kind $(query ".findings[0].seconds / $waited | round" run.trace)" "$kind 1"
        done
    done
    # The kernel counts no writes to a file system in memory.
    if [[ $(stat -f -c %T .) != tmpfs && -e /proc/self/io ]]; then
        trace -- ./shares raw >/dev/null
        same "$(query '.findings[0].kind' run.trace)" incomplete
    fi
}

examples() {
    cp /bin/dd a.exe
    local data
    data=$(mktemp -d /tmp/trace-XXXXXX)
    cat >first.icf <<'END'
ilz.name={PROGRAM+"."+PID} PROGRAMS.include={"*.exe"}.exclude{"/bin/*"}  diskstats.interval={500}.devices={"sd*"}  meminfo.interval={500}  FILES.include={"/tmp/**"}  LAYERS.use={trc,psx}
END
    iot -f first.icf sh -c "./a.exe if=/dev/zero of=$data/x count=3; dd if=$data/x of=y; sleep 0.1"
    same "$(query '[.processes[].program, .files[].path] | join(" ")' a.exe.*.trace)" "$HOME/a.exe $data/x"
    same "$(echo ./*.trace | wc -w) $(query '[.probes[].probe] | index("meminfo") != null' a.exe.*.trace)" "1 true"

    echo 'FILES.include={*.dat:/tmp/**}.exclude={/scratch/**} LAYERS.use={trc,psx}' >second.icf
    for level in 0 1 2; do
        echo "trc.detail=$level" | cat second.icf - >level.icf
        iot -f level.icf -c "$level.trace" dd if="$data/x" of=a.dat bs=100
        same "$(query '.operations | [.read.calls, .write.bytes] | join(" ")' "$level.trace")" "17 1536"
    done
    rm -r "$data"
    same "$(query '.files | length' 0.trace) $(query '.files | length' 1.trace)" "1 2"
    fails 1 'only sums' bbctl trace export 1.trace
    same "$(bbctl trace export 2.trace | grep -c ',write,')" 16

    : >dd.icf
    iot -f dd.icf dd if=/dev/zero of=/dev/null count=1024 bs=1M status=none
    same "$(query .operations.write.bytes dd.*.trace)" $((1 << 30))
    printf 'trc.detail=1\nFILES.includ={a}\n' >wrong.icf
    fails 125 'wrong.icf: line 2: unknown setting' iot -f wrong.icf touch made
    [[ ! -e made ]]
}

unchanged() {
    local script='ls /proc/self/fd; grep -e SigIgn -e SigBlk /proc/self/status; cat'
    same "$(trap '' HUP PIPE; echo in | trace -- sh -c "$script")" "$(trap '' HUP PIPE; echo in | sh -c "$script")"
    fails 1 'write error' sh -c 'bbctl trace -c run.trace /bin/echo lost >&-'
    # Each signal arrives once, whether it was for the launcher or for its whole group.
    same "$(python3 ../src/signals.py bbctl trace -q -c run.trace --)" "$(python3 ../src/signals.py)"
    echo 'int main(void) { return 0; }' | cc -fsanitize=address -x c -o sanitized -
    trace -- sh -c 'ASAN_OPTIONS=detect_leaks=0 ./sanitized'
    fails 7 '' trace -- sh -c 'exit 7'
    fails 143 '' trace -- sh -c 'kill $$'
    fails 127 absent trace -- ./absent
    cc -O1 -pthread -o calls ../src/calls.c
    ./calls
    trace -- ./calls
    same "$(of_file threads .write.bytes) $(of_file handler .write.calls)" "80000 $(stat -c %s handler)"
    # A limit on the size of files must not kill the program when it creates its spool.
    fails 0 'was not traced' trace -- sh -c 'ulimit -f 1; /bin/echo fine'

    # Two processes share a descriptor, with and without the cache.
    echo 'LAYERS.use={trc,cache,psx}' >cache.icf
    for icf in /dev/null cache.icf; do
        trace -f "$icf" -- sh -c '{ for n in 1 2; do dd if=/dev/zero bs=10 count=20000 status=none & done; wait; } >both'
        same "$(stat -c %s both)" 400000
    done
    fails 125 'not a trace' bbctl trace -c both true
    fails 1 'is a trace' bbctl trace report run.trace -o run.trace
}

has_no_spool() { [[ -z $(ls spools) ]]; }
has_writes() { [[ $(of_file "$1" .write.calls) == "$2" ]]; }

incomplete() {
    mkdir spools
    export BB_TRACE_SPOOL=$HOME/spools
    fails 137 '' trace -- sh -c 'echo a >f; echo b >>f; kill -KILL $$'
    has_writes f 2
    # The launcher dies with its whole group, and the collector goes on.
    setsid --wait bbctl trace -c run.trace -- sh -c 'echo a >g; kill -KILL 0' || true
    await has_no_spool
    has_writes g 1

    mkfifo gate
    fails 0 'still run: 1' trace -- sh -c '(echo a >h; echo >ready; read -r _ <gate; echo b >>h) >/dev/null 2>&1 &
        until [ -e ready ]; do :; done'
    echo >gate
    await has_no_spool
    has_writes h 2
    trace -- sh -c '(echo >ready2; read -r _ <gate; echo late >h) >/dev/null 2>&1 & until [ -e ready2 ]; do :; done'
    trace -- true
    echo >gate
    await has_no_spool
    same "$(query '.processes | length' run.trace)" 1

    echo 'int main(void) { return 0; }' | cc -static -x c -o static -
    fails 0 'statically linked' trace -- sh -c './static; env -i /bin/true; true'
    same "$(query '.warnings | length' run.trace)" 2

    # The collector stops, so the spool overflows.
    # shellcheck disable=SC2016 # the traced shell expands these
    local collector='$(grep -laP "^[^\0]*bbctl\0trace\0collect" /proc/[0-9]*/cmdline 2>/dev/null |
        while read -r path; do grep -qa "$BB_TRACE_SPOOL" "${path%/*}/environ" && basename "${path%/*}"; done)'
    fails 0 'dropped event' trace -- sh -c "pid=$collector; kill -STOP \$pid
        dd if=/dev/zero of=i bs=1 count=30000; kill -CONT \$pid"
    same "$(query '.dropped > 40000 and .dropped + .calls > 60000' run.trace) $(stat -c %s i)" "true 30000"

    trace -- dd if=/dev/zero of=j bs=1 count=50000 status=none
    head -c $(($(stat -c %s run.trace) * 2 / 3)) run.trace >cut.trace
    same "$(query '.calls > 30000 and (.warnings[0] | test("truncated"))' cut.trace)" true
    cat cut.trace run.trace >merged.trace
    same "$(query .calls merged.trace)" "$(query .calls cut.trace run.trace)"
    gzip -t run.trace
}

ranks() {
    mpicc.mpich -O1 -o ranks ../src/ranks.c
    trace -m mpich -- mpirun.mpich -n 4 ./ranks
    same "$(query '[.processes[].rank | values] | sort | join(" ")' run.trace)" "0 1 2 3"
    same "$(of_file early .write.calls) $(of_file strided .write.calls)" "4 1200"
    same "$(query '[.findings[].kind] | contains(["small_strided_writes", "repeated_reads", "missing_names"])' run.trace)" true
    cp run.trace ranks.trace
    trace --from-mpi-init -- mpirun.mpich -n 2 ./ranks
    same "$(of_file early .write.calls)/$(of_file strided .write.calls)" /600
    # Each rank has its own launcher.
    mpirun.mpich -n 3 bbctl trace -q -c run.trace -- ./ranks
    same "$(of_file strided .write.calls)" 900
}

# Hosts that are namespaces of this machine, each with its own /dev/shm, and its own ~/local in nodes/HOST.
simulate_hosts() {
    mkdir -p bin local nodes/n{1,2}
    PATH=$HOME/bin:$PATH
    cat >bin/ssh <<'END'
#!/bin/bash
host=${*: -2:1}
[[ -d $HOME/nodes/$host ]] || { echo "no route to $host" >&2 && exit 255; }
exec unshare -cum --keep-caps bash -ec \
    "hostname $host; mount -t tmpfs none /dev/shm; mount --bind ~/nodes/$host ~/local; ${*: -1}"
END
    chmod +x bin/ssh
}

hosts() {
    simulate_hosts
    bbctl trace listen tcp://127.0.0.1:0 --once -c received.trace >heard &
    local receiver=$!
    await test -s heard
    BB_INSTANCE_HOME=$HOME/other bbctl trace listen unix:other.socket --once >other.out &
    local other=$!
    await test -s other.out
    fails 125 'another user' bbctl trace -c unix:other.socket true
    BB_INSTANCE_HOME=$HOME/other bbctl trace -c unix:other.socket true
    wait $other
    # The second host's shell loads the tracer after its own /dev/shm is mounted, as under an MPI launcher.
    # shellcheck disable=SC2016 # the traced shell expands these
    local script='echo a >here; list=$LD_PRELOAD; unset LD_PRELOAD
        ssh n1 "LD_PRELOAD=$list dd if=/dev/zero of=there count=5 status=none"; sleep 2.5'
    bbctl trace -c "$(sed 's/listening on //' heard)" -- sh -c "$script"
    wait $receiver
    grep 'calls from' heard
    trace -- sh -c "${script%;*}"
    for file in received.trace run.trace; do
        same "$(query '.processes[] | select(.host == "n1") | .operations.write.calls' $file)" 5
        same "$(query '[.processes[].host] | unique | length' $file)" 2
    done
    fails 125 'cannot connect' bbctl trace -c unix:absent true
}

extents() {
    for block in 0 50 100; do dd if=/dev/zero of=sparse bs=4k seek=$block count=2 conv=notrunc status=none; done
    same "$(llfie --json sparse | jq -c '[.extent_maps[0].extents[] | .logical / 4096]')" '[0,50,100]'
    llfie sparse -c map.trace
    same "$(bbctl trace export map.trace --table extents | wc -l)" 4
    fails 1 FIEMAP llfie /proc/version
}

# A trace for the page, with a name that is markup and a formula.
for_page() {
    ranks
    head -c 8000000 /dev/urandom >$'<img src=x onerror=alert(1)>;=1+1\n<!--'
    echo 'FILES.include={*} LAYERS.use={trc,cache,paio,psx} cache.size={4MiB}.page_size={256KiB}
        cpustat.interval=10' >cache.icf
    trace -f cache.icf -- python3 ../src/both_ways.py ./\<img*
    bbctl trace export run.trace -o run.json
    same "$(jq '[.traceEvents[] | select(.name == "read" and (.args.file | test("img")))] | length' run.json)" 978
    same "$(bbctl trace export run.trace | grep -c ';=' || true)" 0
    bbctl trace report run.trace -o cache.html
    bbctl trace report ranks.trace -o ranks.html
}

with_buffer() {
    export BB_FUSE_MOUNT=/bb
    local script='dd if=/dev/zero of=/bb/f bs=4k count=300 status=none; cd /bb; seq 1000 >g; sort g >/dev/null; sleep 2'
    local filter='[.files[] | select(.path | startswith("/bb/")) | .operations | .write.bytes, .read.bytes] | sort | tojson'
    echo 'FILES.include={/bb/**} LAYERS.use={trc,cache,psx}' >cache.icf
    for launch in "trace --probe burstbay -- bbctl run --" "bbctl run -- bbctl trace -c $HOME/run.trace --" \
        "trace -f cache.icf -- bbctl run --"; do
        $launch sh -c "$script"
        same "$(query "$filter" run.trace)" '[null,3893,3893,1228800]'
        bbctl cat /g | cmp - <(seq 1000)
        [[ $launch != *probe* ]] ||
            same "$(query '.probes[] | select(.probe == "burstbay" and .name == "devices written") | .maximum > 0' run.trace)" true
    done
    same "$(query '.operations.cache_store.calls < 10' run.trace)" true
    # While the cache stores its pages, the client's own thread calls munge for new connections.
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    trace -f cache.icf -- bbctl run -- sh -c 'for n in $(seq 20); do
        timeout -s KILL 60 dd if=/dev/zero of=/bb/f bs=4k count=600 status=none || exit; done'
    # Without `bbctl run`, the layers leave the buffer's paths to the kernel.
    fails 1 'No such file' trace -f cache.icf -- cat /bb/g
}
