# shellcheck shell=bash
# Mistakes with two paths. B is the backing file system, and M is the mount point of the buffer.
# shellcheck disable=SC2016 # inner shells expand their own variables

# Runs a case in a default directory and in a write-back tree, on the mount and under the preload
# library. The case gets the directory's two paths, `b` and `m`, and runs its tools with `tool`.
each_way() {
    local kind access
    for kind in default write-back; do
        for access in mount preload; do
            echo "$1: $kind, $access"
            alice in_directory "$1" $kind $access
        done
    done
}

in_directory() {
    name=$1-$2-$3 access=$3
    b=$B/$name m=$M/$name
    mkdir "$m"
    [[ $2 == default ]] || bbctl tree write-back "bb:/$name"
    [[ $access == mount ]] || m=$SITE/unmounted/$name
    "$1"
}

tool() {
    if [[ $access == mount ]]; then "$@"; else bbctl run --preload --mount-point "$SITE/unmounted" -- "$@"; fi
}

# Leaves `f` with 4 bytes on the backing file system, and with more in the buffer.
write_unsynced() {
    echo old >"$M/$name/f"
    bbctl sync -r "bb:/$name"
    bbctl pin "bb:/$name/f"
    echo unsynced >>"$M/$name/f"
}

is_intact() { same "$(xargs <"$M/$name/f")" 'old unsynced'; }

refused() {
    if tool "$@"; then echo "not refused: $*" >&2 && return 1; fi
    is_intact
}

refused_copies() {
    write_unsynced
    refused rsync -a "$b/" "$m/"
    refused rsync -a --inplace "$b/f" "$m"
    refused rsync -aR "$B/./$name/f" "${m%/*}"
    refused mv "$b/f" "$m/f"
    refused cp -b "$b/f" "$m/f"
    refused install "$b/f" "$m"
    refused cp -f "$b/f" "$m/f"
    refused cp --remove-destination "$b/f" "$m/f"
    refused python3 -c 'import shutil, sys; shutil.copy(*sys.argv[1:])' "$b/f" "$m/f"
    refused python3 -c 'import shutil, sys; shutil.move(*sys.argv[1:])' "$b/f" "$m/f"
    (cd "$b" && refused rsync -a ./ "$m/" && refused mv f "$m")

    if [[ $access == preload ]]; then
        refused mv "$M/$name/f" "$m/f"
        refused cp "$m/f" "$M/$name/f"
    fi
    bbctl sync "bb:/$name/f"
    refused rsync -a --remove-source-files "$b/" "$m/"

    # The same tools work between different files.
    tool rsync -a "$b" "$m/"
    tool rsync -a "$b/f" "$m/copy"
    tool mv "$m/copy" "$m/moved"
    tool install "$b/f" "$m/moved"
    tool cp --remove-destination "$m/f" "$m/moved"
    cmp "$M/$name/f" "$M/$name/moved"
}

# listed PATH FIELD
listed() {
    bbctl data list --json | jq -r --arg path "$1" "(.files + .retained)[] | select(.path == \$path).$2"
}
is_listed_as() { [[ $(listed "$1" cause) == "$2" ]]; }

# recovers PATH CAUSE CONTENTS
recovers() {
    local id
    await is_listed_as "$1" "$2"
    id=$(listed "$1" id)
    bbctl data recover --fill-from "$M" recovered "$id"
    same "$(xargs <"recovered$1")" "$3"
}

tar_pipe() {
    write_unsynced
    tar -C "$b" -c f | tool tar -C "$m" -x
    same "$(<"$M/$name/f")" old
    recovers "/$name/f" replaced 'old unsynced'
    bbctl sync -r "bb:/$name"
    bbctl data discard --yes "$(listed "/$name/f" id)"
    is_listed_as "/$name/f" ''
}

direct_mistakes() {
    local file
    mkdir "$M/direct"
    for file in deleted emptied copied moved stranded unreadable; do echo $file >"$M/direct/$file"; done
    bbctl sync bb:/direct/{deleted,emptied,copied}
    chmod 200 "$M/direct/unreadable"
    rm "$B"/direct/{deleted,stranded,unreadable}
    : >"$B/direct/emptied"
    same "$(<"$M/direct/emptied")" ''
    # The copy succeeds only if the mount has read the file before its backing file is emptied.
    if python3 -c 'import shutil, sys; shutil.copy(*sys.argv[1:])' {"$M","$B"}/direct/copied; then
        same "$(<"$M/direct/copied")" copied
    else
        recovers /direct/copied emptied copied
    fi

    python3 -c 'import shutil, sys; shutil.move(*sys.argv[1:])' {"$M","$B"}/direct/moved
    recovers /direct/moved deleted moved
    recovers /direct/deleted deleted deleted
    recovers /direct/emptied emptied emptied
    recovers /direct/stranded stranded stranded
    fails 1 'bbctl data list' bbctl sync -r bb:/direct
    fails 1 'did not permit you to read' bbctl data recover recovered "$(listed /direct/unreadable id)"
}

other_users() {
    local id
    id=$(listed /direct/stranded id)
    same "$(bob bbctl data list --json | jq '.files + .retained | length')" 0
    bob fails 1 'you own no file' bbctl data recover recovered "$id"
    bob fails 1 'you own no file' bbctl data discard --yes "$id"
    recovers /direct/unreadable stranded unreadable
}

archived_tree() {
    mkdir "$M/tree"
    bbctl tree write-back bb:/tree
    for round in 1 2; do
        echo $round >"$M/tree/$round"
        bbctl sync -r bb:/tree
        tar -C "$B" -cf tree.tar tree
    done
    same "$(tar -tf tree.tar | sort | xargs)" 'tree/ tree/1 tree/2'
}

concurrent_removal() {
    local round task tasks
    for round in {1..5}; do
        mkdir -p "$M/$name/$round"/{actor/hf,critic}
        touch "$M/$name/$round"/{actor,actor/hf,critic}/{1..4}
        tasks=()
        for task in 1 2 3 4; do
            tool rm -rf "$m/$round" &
            tasks+=($!)
        done
        for task in "${tasks[@]}"; do wait "$task"; done
        test ! -e "$M/$name/$round"
    done
}

# This host's mount of the backing file system hangs while a file in a write-back tree is overwritten.
hung_backing_mount() {
    mkdir -p host site/bfs "$M" "$B/tree"
    bindfs -f -o entry_timeout=0,attr_timeout=0 site host &
    local bindfs=$! number
    await mountpoint -q host
    IM_CLIENT_BFS_PATH=$SITE/host/bfs bbfs -o log_file="$SITE/mount.log" "$M"
    bbctl tree write-back bb:/tree
    for number in {1..8}; do echo data | tee "$M/$number" >"$M/tree/$number"; done
    kill -STOP $bindfs
    local writers=()
    for number in {1..8}; do
        echo new >"$M/tree/$number" &
        writers+=($!)
    done
    for _ in {1..50}; do same "$(timeout -k 1 30 cat "$M"/? | uniq)" data; done
    kill -CONT $bindfs
    wait "${writers[@]}"
}
