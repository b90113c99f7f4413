# shellcheck shell=bash
# The libraries and programs of Hercules, on one host.

hercules_calls() {
    echo localhost >hosts
    mpicc.mpich -Wall -Wextra -Werror -I ../src -o calls ../src/calls.c -L ../lib -limss_shared
    same "$(LD_LIBRARY_PATH=$PWD/../lib mpirun.mpich -n 3 ./calls hosts)" '3 ranks'
    await nothing_is_left
    c++ -Wall -Werror -I ../src -o single ../src/single.cpp -L ../lib -limss_static -lisal
    ./single hosts
    await nothing_is_left
}

with_library() {
    LD_PRELOAD=$HOME/../lib/libimss_posix.so IMSS_MOUNT_POINT=/imss IMSS_HOSTFILE=hosts \
        IMSS_META_HOSTFILE=hosts IMSS_META_PORT=5569 IMSS_SRV_PORT=5555 IMSS_BLKSIZE=512 "$@"
}

hercules_preload() {
    echo localhost >hosts
    make_data
    IMSS_DEPLOYMENT=1 IMSS_N_SERVERS=2 IMSS_STORAGE_SIZE=1 with_library sh -ec '
        cp data /imss; cd /; cmp ~/data /imss/data; bbctl adhoc status --json >~/status'
    jq -e '.attached and (.servers | length == 2 and all(.capacity_bytes >= 5e8))' status
    await nothing_is_left
    mount.imss -h hosts -a hosts -m 5569 -B 1 -l /imss
    with_library cp data /imss
    with_library cmp data /imss/data
    printf 'MOUNT_POINT = /configured\nMETADATA_HOSTFILE = hosts\n' >hercules.conf
    LD_PRELOAD=$HOME/../lib/libimss_posix.so cmp data /configured/data
    rm hercules.conf
    umount.imss /imss
    await nothing_is_left
}

hercules_server() {
    imss-server metadata 5569 0 &
    imss-server imss:// 5555 1 localhost 5569 1 hosts 1 >said &
    await test -s said
    IMSS_DEPLOYMENT=2 with_library sh -ec 'cp data /imss; cmp data /imss/data'
    jobs -p | xargs kill
    wait
    await nothing_is_left
}

hercules_mount() {
    mkdir mnt
    imssfs -p 5555 -m 5569 -M ./metadata -h ./hosts -b 1000000000 -r imss:// -a ./hosts \
        -S 1000000000 -d 0 -B 1048576 -l mnt
    cp data mnt
    with_library cmp data /imss/data
    fusermount3 -u mnt
    await nothing_is_left
}
