# shellcheck shell=bash
# Data operations.

operations() {
    make_tree tree
    transfer --in-situ 'gzip -1' --suffix .gz ./tree bb:/packed
    bbctl cat /packed/large.gz | gunzip | cmp - tree/large
    transfer --in-transit gunzip --strip-suffix .gz bb:/packed ./unpacked
    same "$(describe unpacked)" "$(describe tree)"

    # Paths in the buffer need no mount.
    transfer ./tree bb:/tree
    transfer --in-situ 'cp {input} {output}' --in-transit sha256sum bb:/tree/large ./sum
    same "$(cat sum)" "$(sha256sum <tree/large)"
    transfer --in-situ 'tar -C {dataset} -cf - .' --in-transit gzip bb:/tree/a bfs:/a.tgz
    transfer --in-transit "sh -c 'mkdir \"\$1\" && tar -xf \"\$0\" -C \"\$1\"' {dataset} {output}" bfs:/a.tgz ./a
    diff -r a tree/a
    transfer --in-transit 'stat -c %s {input}' ./tree/large@range=5+7 ./size
    same "$(cat size)" 7

    # In place, and a second time.
    for _ in 1 2; do transfer --in-situ gzip --suffix .gz bb:/tree/a/b bb:/tree/a/b; done
    same "$(bbctl ls /tree/a/b | xargs)" "file file.gz"

    local id
    id=$(bbctl transfer --hold ./tree/none ./owner)
    # shellcheck disable=SC2016 # no shell must expand it
    bbctl ops link "$id" --in-transit 'sh -c '\''id -u; echo "$0"'\'' $HOME;*'
    bbctl ops release "$id"
    bbctl ops wait "$id"
    same "$(cat owner)" $'4242\n$HOME;*'
    fails 1 '' bbctl ops link "$id" --in-situ cat
}

is_gone() { ! grep -qs '^State:.[^Z]' "/proc/$(cat "$1")/status"; }

failing_operations() {
    echo old >target
    fails 1 'out of luck' transfer --in-situ "sh -c 'cat; echo out of luck >&2; exit 3'" bb:/tree/large ./target
    fails 1 SIGKILL transfer --in-situ "sh -c 'head -c 9; kill -9 \$\$'" --in-transit cat bb:/tree/large ./target
    fails 1 'has not created' transfer --in-situ 'true {input} {output}' bb:/tree/large ./target
    fails 1 $'without progress:\n  stuck' transfer --operation-timeout 2s \
        --in-situ "sh -c 'echo stuck >&2; sleep 600 & echo \$! >hung; wait'" bb:/tree/large ./target
    await is_gone hung
    echo first >changing
    fails 1 'has changed' transfer --in-situ "sh -c 'cat; echo more >>changing'" ./changing ./target
    fails 0 'has not read all' transfer --in-situ 'head -c 3' bb:/tree/large ./head

    local id
    id=$(bbctl transfer --in-situ "sh -c 'echo \$\$ >cancelled; exec sleep 600'" bb:/tree/large ./target)
    await test -s cancelled
    bbctl ops cancel "$id"
    await is_gone cancelled
    same "$(cat target)" old
    bbctl cat /tree/large | cmp - tree/large
    has_no_temporary
}
