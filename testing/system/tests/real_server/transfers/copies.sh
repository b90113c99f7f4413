# shellcheck shell=bash
# What a transfer writes, in which tiers and on which hosts.

trees() {
    define_tiers
    make_tree tree
    bbctl adhoc start --scratch --memory 512MiB
    local from=./tree to
    for to in bb:/one bb:/two adhoc:/new/three 'gekkofs: /four' bfs:/five tmp:/six ./seven \
        lustre:/eight hercules:/nine ./ten; do
        transfer "$from" "$to"
        # The next transfer reads this new file twice, which loads it into the cache.
        [[ $to != bfs:/five ]] || same "$(in_buffer /five/large '.clean + .dirty')" 0
        from=$to
    done
    for to in "$BFS/five" local/six ten; do
        same "$(describe "$to")" "$(describe tree)"
        (($(stat -c %b "$to/sparse") < 8192))
    done
    bbctl tiers | grep -E "^tmp +directory +$HOME/local"

    # A second run merges, replaces files in read-only directories, and keeps the root's mode.
    echo other >ten/other
    chmod 2770 ten
    echo newer >tree/locked/file
    transfer ./tree ./ten
    same "$(cat ten/other ten/locked/file; stat -c %a ten ten/locked)" $'other\nnewer\n2770\n555'
    echo newest >tree/locked/file
    same "$(bbctl transfer --json --wait --update ./tree ./ten | jq '.transfer | .files_done - .files_skipped')" 3
    echo young >tree/young
    transfer --min-age 1h ./tree ./old
    [[ -e old/large && ! -e old/young ]]
    has_no_temporary
}

attributes_of() (cd "$1" && getfattr -d -m '^(user|system)' . sub sub/file)

extended_attributes() {
    mkdir -p marked/sub
    echo data >marked/sub/file
    setfattr -n user.origin -v 0x00ff marked/sub marked/sub/file
    setfacl -m u:4300:rx,d:g:4301:rx marked/sub
    setfacl -m u::r,u:4300:rw marked/sub/file
    transfer ./marked bb:/marked
    transfer bb:/marked ./marked-back
    same "$(attributes_of marked-back)" "$(attributes_of marked)"
}

# Stores into a dirty mapping change no time, and a writer can set the mtime back.
changing_source() {
    mkdir changing
    python3 - <<'END'
import mmap, os, subprocess, time
size = 16 << 20
fd = os.open("mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, size)
mapping = mmap.mmap(fd, size)
mapping[:] = b"A" * size
job = subprocess.Popen("bbctl transfer --wait --bandwidth 8MiB ./mapped ./changing/".split())
while not os.listdir("changing") and job.poll() is None:
    time.sleep(0.02)
mapping[:] = b"B" * size
assert job.wait() == 0
assert open("changing/mapped", "rb").read().count(b"A") in (0, size)
END
    for text in short 'much longer'; do
        echo "$text" >fixed
        touch -d 2020-02-02 fixed
        transfer --update --in-transit cat ./fixed ./changing/
        cmp fixed changing/fixed
    done
}

removed_source() {
    local id
    mkdir -p shrinking/sub
    random 20000000 shrinking/sub/large
    id=$(bbctl transfer --bandwidth 1MB ./shrinking ./shrunk)
    await compgen -G 'shrunk/sub/.bbtransfer-*'
    movers | xargs kill -KILL
    rm -r shrinking/sub
    bbctl ops wait "$id"
    has_no_temporary
}

in_place() {
    random 3000000 data
    bbctl cp data bb:/data
    local inode
    inode=$(stat -c %i "$BFS/data")
    transfer bb:/data bfs:/data
    cmp data "$BFS/data"
    same "$(in_buffer /data '"\(.dirty) \(.clean + .deletable)"')" "0 3000000"
    bbctl purge /data
    transfer bfs:/data@range=0+1MiB bb:/data
    same "$(in_buffer /data '.clean + .deletable')" 1048576
    transfer bfs:/data bb:/data
    same "$(in_buffer /data '.clean + .deletable') $(stat -c %i "$BFS/data")" "3000000 $inode"
    # The backing file system is read through the buffer.
    echo unsynced | bbctl cp - bb:/data
    transfer bfs:/data ./read
    same "$(cat read)" unsynced
}

ranges() {
    printf 0123456789 >digits
    transfer './digits@ranges=7+3, 0+2' bb:/digits
    transfer bb:/digits@range=1+3 ./part
    same "$(cat part)" 890
    fails 1 'exceeds its 5 bytes' transfer bb:/digits@range=1+5 ./part
    fails 1 'Is a directory' transfer ./tree@range=0+1 ./part
    same "$(cat part)" 890
}

single_files() {
    mkdir into
    fails 2 'unlike cp' transfer ./digits ./part ./into/
    fails 1 'two pairs' transfer --pairs ./digits ./first ./part ./first
    transfer --broadcast ./digits ./into ./made/ bb:/made/name
    same "$(cat into/digits made/digits; bbctl cat /made/name)" 012345678901234567890123456789
    transfer --pairs ./digits ./first bb:/digits ./second
    same "$(cat first second)" 012345678978901
}

# A file that cannot be written fails alone, and nothing outside the target changes.
obstacles() {
    mkdir -p source/{dir,linked} target outside
    echo new | tee source/{good,unreadable,linked/file,dir/file,fifo} >/dev/null
    ln -s "$HOME/target/precious" source/precious
    mkfifo source/special target/fifo
    chmod 0 source/unreadable
    echo old | tee target/{unreadable,precious,dir} >/dev/null
    ln -s ../outside target/linked
    fails 1 'Permission denied' transfer ./source ./target
    same "$(cat target/{good,unreadable,precious,dir}; ls outside)" $'new\nold\nold\nold'
    [[ -p target/fifo && ! -e target/special ]]
    fails 1 'Permission denied' transfer ./digits /etc/burstbay-test
    ln -s source/dir alias
    fails 1 'it is the target' transfer ./source ./alias/copy
    has_no_temporary
}

mistakes() {
    mkdir special
    mkfifo special/pipe
    fails 0 "skipped the special file 'special/pipe'" bbctl cp -r special bb:/special
    fails 2 @slice bbctl transfer 'dataclay:a.Block/b@slice([:2])' bb:/a
    fails 2 'needs a target' bbctl transfer bb:/a
    fails 2 'no shell' bbctl transfer --in-situ 'gzip > a' bb:/a bb:/b
    fails 2 'no-break space' bbctl transfer --in-situ $'gzip\xc2\xa0-c' bb:/a bb:/b
    fails 1 "no tier 'lusre'" bbctl transfer lusre:/a bb:/a
    fails 1 'No such file' bbctl transfer bb:/absent ./a
    fails 1 'inside the source' bbctl transfer bb:/one bfs:/one/a/copy
    fails 1 'source itself' bbctl transfer ./digits ./digits
    fails 1 'source itself' transfer ./digits .
    fails 1 "'..'" bbctl transfer ./digits tmp:/../a
    fails 1 'at most one' bbctl transfer ./digits 'n[1-2][bb]:/a'
    fails 1 'cannot run' bbctl transfer --in-situ absent ./digits bb:/a
}

broadcast() {
    simulate_hosts
    make_tree tree
    # The program counts the reads of the source.
    transfer --broadcast --in-situ "sh -c 'echo >>$HOME/reads; cat'" ./tree/large 'n[1-3][tmp]:/in/' ./here/ bb:/in/
    same "$(wc -l <reads)" 1
    for copy in nodes/n{1,2,3}/in here; do cmp tree/large "$copy/large"; done

    cp -a tree "$BFS/tree"
    random 20000000 "$BFS/once"
    transfer bfs:/once 'n[1-3][tmp]:/once'
    await has_read_bfs 20000000
    transfer bfs:/tree 'n[1-3][tmp]:/tree'
    for host in n1 n2 n3; do same "$(describe "nodes/$host/tree")" "$(describe tree)"; done
    same "$(in_buffer /tree/large '.clean + .deletable')" 20000000
    has_no_temporary
}

between_hosts() {
    for host in n1 n2 n3; do
        mkdir "nodes/$host/out"
        echo "$host" >"nodes/$host/out/rank"
    done
    transfer 'n[1-3][tmp]:/out' bfs:/gathered
    transfer 'n[1-2][tmp]:/out' ./gathered
    same "$(cat "$BFS"/gathered/n{1,2,3}/rank gathered/n{1,2}/rank | xargs)" "n1 n2 n3 n1 n2"
    transfer --in-situ "sh -c 'cat; hostname'" --in-transit "sh -c 'cat; hostname'" \
        'n[1-2][tmp]:/out/rank' 'n[2-3][tmp]:/next/'
    same "$(cat nodes/n{2,3}/next/rank | xargs)" "n1 n1 n2 n2 n2 n3"
    fails 1 'n2: cannot stat' transfer 'n2[tmp]:/absent' 'n1[tmp]:/a'
    fails 1 'must form pairs' bbctl transfer 'n[1-2][tmp]:/out' 'n[1-3][tmp]:/a'
    has_no_temporary
}

missing_mover() {
    local id
    id=$(bbctl transfer 'n4[tmp]:/a' bb:/from-n4 2>said)
    grep 'no route to n4' said
    bbctl ops | grep "$id.*no mover on n4"
    mkdir nodes/n4
    echo late >nodes/n4/a
    bbctl ops wait "$id"
    same "$(bbctl cat /from-n4)" late
    await has_no_mover
}

# The peak memory of a new mover that copies this many files, in KiB.
peak_for() {
    mkdir "many-$1"
    seq -f "many-$1/%.0f" "$1" | xargs touch
    bbctl mover --stay >/dev/null &
    transfer --launcher none "./many-$1" "./copy-$1"
    awk '$1 == "VmHWM:" { print $2 }' "/proc/$!/status"
    kill $!
    wait
}

many_files() { (($(peak_for 60000) < $(peak_for 6000) * 3 / 2)); }

# A pin keeps the file unsynced.
backing_inside_the_source() {
    mkdir -p project/results
    echo plain >project/plain
    bbctl adhoc start --memory 320MiB --backing project/results
    BB_INSTANCE=default bbctl cp - bb:/answer </dev/null
    BB_INSTANCE=default bbctl pin bb:/answer
    echo 42 | BB_INSTANCE=default bbctl cp - bb:/answer
    fails 1 "results': it is the backing directory" transfer ./project ./copy
    same "$(find copy -type f)" copy/plain
    fails 1 'it is the backing directory' transfer --in-situ 'tar -C {dataset} -cf - .' ./project ./project.tar
    transfer ./project/results ./named
    same "$(cat named/answer)" 42
    [[ ! -s project/results/answer && ! -e project.tar ]]
    bbctl adhoc stop
}
