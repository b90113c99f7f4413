# shellcheck shell=bash
# The effects of hints on what is kept.

temporary() {
    local place
    echo data >file
    for place in "$BFS" "$HOME"; do
        mkdir -p "$place/work"
        echo old | tee "$place"/{work/old,work/changed,work/edited,moved} >/dev/null
    done
    sleep 1.1
    export SLURM_JOB_ID=1
    for place in bb: "$HOME"; do bbctl dataset hint "$place/work" --lifespan temporary; done
    sleep 1.1
    for place in "$BFS" "$HOME"; do
        mkdir -p "$place/work/new/deep"
        echo new | tee -a "$place"/work/{changed,created,new/deep/file} >/dev/null
        sed -i s/old/new/ "$place/work/edited"
        chmod 555 "$place/work/new/deep"
        mv "$place/moved" "$place/work/new"
    done
    transfer --lifespan temporary ./file bb:/staged
    transfer --lifespan temporary --shared ./file bb:/shared
    fails 1 'older than the job' transfer --lifespan temporary ./file bb:/work/old
    fails 1 'whole directory' transfer --lifespan temporary ./file bb:/
    mkdir tree
    fails 1 'name a new one' transfer --lifespan temporary ./tree bb:/work
    # Nearer hints, other jobs and stage-outs keep their files in a temporary directory.
    bbctl dataset hint bb:/scratch --lifespan temporary
    bbctl dataset hint bb:/scratch/shared --shared
    for name in shared saved plain; do transfer ./file "bb:/scratch/$name"; done
    transfer --lifespan persistent ./file bb:/scratch/persistent
    transfer --job 9 ./file bb:/scratch/foreign
    transfer bb:/scratch/saved bfs:/scratch/saved
    bbctl dataset list | grep 'bb:/staged .*--lifespan temporary'
    # The output of a failed stage-out stays.
    bbctl dataset hint ./unsaved --lifespan temporary
    echo result >unsaved
    fails 1 'Permission denied' transfer ./unsaved /etc/burstbay-test
    bbctl dataset release
    for place in "$BFS" "$HOME"; do
        same "$(cd "$place/work" && find . | sort | xargs)" ". ./changed ./edited ./new ./new/moved ./old"
    done
    [[ ! -e $BFS/staged && -e $BFS/shared && -e unsaved ]]
    same "$(bbctl ls /scratch | xargs)" "foreign persistent saved shared"
    transfer --min-age 1h ./unsaved ./copy
    bbctl dataset release
    transfer ./unsaved ./copy
    bbctl dataset release
    [[ ! -e unsaved && -e copy ]]
    same "$(bbctl dataset list)" ""
}

state_of() { in_buffer "$1" '"\(.dirty) \(.clean + .deletable) \(.pinned)"'; }

residency_hints() {
    export SLURM_JOB_ID=2
    random 1000000 data
    for name in read write read-modify-write later; do cp data "$BFS/$name"; done
    for name in read write read-modify-write; do transfer --access "$name" "bfs:/$name" "bb:/$name"; done
    same "$(state_of /read), $(state_of /write), $(state_of /read-modify-write)" \
        "0 1000000 true, 0 0 false, 0 1000000 false"
    bbctl dataset hint bb:/later --access read
    same "$(state_of /later)" "0 0 true"

    transfer --lifespan persistent ./data bb:/persistent
    transfer --usage inout ./data bb:/inout
    bbctl cp data bb:/output
    transfer --usage output bb:/output ./saved
    same "$(state_of /persistent), $(state_of /inout), $(state_of /output)" \
        "0 1000000 false, 0 1000000 false, 0 0 false"
    bbctl dataset hint bb:/result --usage output
    bbctl cp data bb:/result
    bbctl dataset release
    same "$(state_of /read), $(state_of /later), $(state_of /result)" "0 1000000 false, 0 0 false, 0 0 false"
    for name in persistent inout output result; do cmp data "$BFS/$name"; done
}
