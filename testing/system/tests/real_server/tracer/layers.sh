# shellcheck shell=bash
# The layers cache and proxy.

# run_fsx ICF FILE CONFIGURATION
run_fsx() { trace -f "$1" -- ../bin/fsx -N "${OPERATIONS:-2000}" -S 7 -P . -f "$3" "$2"; }

# A mapping, sendfile or copy_file_range would end the caching of the file.
plain_fsx() { sed -E 's/^(map.*|invalidate|sendfile|copy_file_range) = .*/\1 = 0/' ../src/fsx.toml >plain.toml; }

cache() {
    plain_fsx
    for direct in false true; do
        echo "FILES.include={*.dat} LAYERS.use={trc,cache,paio,psx}
            cache.size={256KiB}.page_size={16KiB}.direct={$direct} paio.threads={3}" >cache.icf
        run_fsx cache.icf "$direct.dat" plain.toml
        same "$(of_file "$direct.dat" '[.cache_load, .cache_prefetch, .cache_store] | all(.calls > 100)')" true
    done
    run_fsx cache.icf mapped.dat ../src/fsx.toml

    echo 'FILES.include={./**} LAYERS.use={trc,cache,paio,psx} cache.page_size={64KiB}' >cache.icf
    seq 200000 >in
    trace -f cache.icf -- dd if=in of=out bs=100 status=none
    cmp in out
    same "$(of_file out '.cache_store.calls < 40') $(of_file in '.cache_load.calls + .cache_prefetch.calls')" "true 20"
    trace -f cache.icf -- python3 ../src/coherent.py
    # Programs that set times, rename, map, lock and start others.
    trace -f cache.icf -- sh -ec 'mkdir a; cp -p in out a; tar cf a.tar a; mkdir b; tar xf a.tar -C b
        echo "int main(void) { return 0; }" >b/m.c; cc -o b/m b/m.c; b/m
        sqlite3 b/db "create table t(a); insert into t values (1), (2)"; sqlite3 b/db "select sum(a) from t" >b/sum'
    cmp in b/a/out
    same "$(stat -c %Y b/a/in) $(cat b/sum)" "$(stat -c %Y in) 3"
    endings_of cache.icf . .

    # A write that fails later fails the close, or else the exit status.
    (ulimit -f 2000 && trap '' XFSZ && fails 1 'too large' trace -f cache.icf -- dd if=/dev/zero of=big bs=1k count=2001)
    local start="import os; fd = os.open('big', os.O_WRONLY); os.write(fd, b'x'); os.pwrite(fd, b'x', 1 << 30)"
    for ending in pass 'os.dup2(0, fd)' 'os.closerange(3, 99)' 'os.execv("/bin/true", ["true"])'; do
        (ulimit -f 2000 && fails 74 'cannot write back' trace -f cache.icf -- python3 -c "$start; $ending")
    done
    (ulimit -f 2000 && fails 1 'too large' trace -f cache.icf -- python3 -c "${start/os.write/print}")
}

has_contents() { [[ $(cat "$1" 2>/dev/null) == "$2" ]]; }

# endings_of ICF DIRECTORY REAL_DIRECTORY
endings_of() {
    local ending start="import os, signal, time; fd = os.open('$2/end', os.O_WRONLY | os.O_CREAT | os.O_TRUNC)"
    for ending in 'os.fsync(fd); os.kill(os.getpid(), 9)' 'os.close(fd); os.kill(os.getpid(), 9)' 'os._exit(0)' \
        'os.kill(os.getpid(), signal.SIGTERM)' 'os.abort()' 'os.execv("/bin/true", ["true"])'; do
        trace -f "$1" -- python3 -c "$start; os.write(fd, b'first'); os.pwrite(fd, r'$ending'.encode(), 0); $ending" || true
        same "$(cat "$3/end")" "$ending"
    done
    cc -pthread -o threads ../src/threads.c
    timeout -s KILL 60 bbctl trace -q -f "$1" -c run.trace -- ./threads "$2/end"
    same "$(cat "$3/end")" last
    bbctl trace -f "$1" -c run.trace -- python3 -c "$start; os.write(fd, b'id'); os.write(fd, b'le'); time.sleep(600)" &
    await has_contents "$3/end" idle
    kill $!
    wait $! || true
}

# A proxy listens on its host's network, so the test has one of its own.
proxy() {
    # shellcheck disable=SC2016 # the new shell expands it
    OPERATIONS=${OPERATIONS:-2000} unshare -cn --keep-caps bash -c \
        'for file in ../src/*.sh; do source $file; done; proxy_in_namespace'
}

proxy_in_namespace() {
    /sbin/ip -batch - <<END
link set lo up
link add near type veth peer name far
address add 10.74.0.1/24 dev near
link set near up
link set far up
END
    simulate_hosts
    plain_fsx
    local first=nodes/n1/a second=nodes/n2/b
    mkdir $first $second local/b
    cat >proxy.icf <<END
FILES.include={./local/a/**} LAYERS.use={trc,proxy,psx}
proxy.host={n1}.memory={320MiB}
FILES.include={./local/b/*.dat} LAYERS.use={trc,cache,paio,proxy,psx}
proxy.host={n2}.interface={near}.memory={320MiB}
cache.size={1MiB}.page_size={64KiB}
END
    seq 100000 >$first/in
    # Two clients start and share the proxies, and one process uses both.
    bbctl trace -f proxy.icf -c other.trace -- dd if=local/a/in of=local/a/twin status=none &
    trace -f proxy.icf -- sh -ec 'dd if=local/a/in of=local/b/out.dat status=none; echo here >local/b/note
        cd local/a; mkdir sub; echo new >sub/f; mv sub/f sub/g; ls sub >../../listed'
    wait $!
    cmp $first/in $first/twin
    cmp $first/in $second/out.dat
    same "$(cat listed $first/sub/g local/b/note; ls local/b $second)" $'g\nnew\nhere\nlocal/b:\nnote\n\n'"$second:"$'\nout.dat'
    same "$(ipsctl --json | jq -r '[.proxies[] | .host, .state] | join(" ")')" "n1 running n2 running"

    # The working directory follows a rename.
    same "$(trace -f proxy.icf -- sh -ec 'cd local/a/sub; mv ../sub ../moved; mkdir ../sub
        cat g ../moved/g; env pwd -P')" $'new\nnew\n'"$PWD/local/a/moved"

    # A link leads to the proxy, although this host has the directory too.
    ln -s local/b link
    trace -f proxy.icf -- sh -c 'echo linked >link/by-link.dat'
    same "$(cat $second/by-link.dat)" linked
    echo 'FILES.include={./local/a/sub/} LAYERS.use={proxy} proxy.host={n1}' >nested.icf
    fails 125 overlaps trace -f nested.icf -- true

    # A direct change is seen at the next open, and a removed file can be closed.
    echo changed >$first/twin
    same "$(trace -f proxy.icf -- cat local/a/twin)" changed
    trace -f proxy.icf -- python3 -c "import os; f = open('local/a/gone', 'w'); os.remove(f.name); f.write('x'); f.close()"
    endings_of proxy.icf local/a $first
    OPERATIONS=$((OPERATIONS / 4)) run_fsx proxy.icf local/a/fsx plain.toml
    OPERATIONS=$((OPERATIONS / 4)) run_fsx proxy.icf local/b/fsx.dat plain.toml
    same "$(trace -f proxy.icf -- cat local/b/fsx.dat | cksum)" "$(cksum <$second/fsx.dat)"

    fails 1 'no proxy has' ipsctl stop other
    ipsctl stop n1
    ipsctl stop --all
    same "$(ipsctl; find nodes -name .burstbay)" "no proxy is running"
    sed -i 's/{n1}/{n9}/' proxy.icf
    fails 125 'no route to n9' trace -f proxy.icf -- true
}
