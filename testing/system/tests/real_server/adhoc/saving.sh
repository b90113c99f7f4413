# shellcheck shell=bash
# An instance discards nothing unasked.
# shellcheck disable=SC2016 # programs are quoted, and expand their variables later

small=(--memory 320MiB)
choices='add --backing DIRECTORY to save the instance'\''s files there, or --scratch'

existing_mount_point() {
    mkdir results
    echo 41 >results/input
    bbctl adhoc run "${small[@]}" --mount-point results -- sh -ec 'expr "$(cat results/input)" + 1 >results/answer'
    same "$(<results/answer) $(find results -mindepth 1 | wc -l)" '42 2'
    fails 125 "$choices" bbctl adhoc run --mount-point absent -- touch ran
    fails 125 "$choices" bbctl adhoc run -- touch ran
    fails 1 "$choices" bbctl adhoc start
    bbctl adhoc run "${small[@]}" --scratch --mount-point results -- sh -ec '
        echo 0 | dd of=results/answer conv=fsync status=none
        bbctl sync bb:/answer 2>said || echo $? >status'
    same "$(<results/answer) $(<status)" '42 1'
    grep -q -e --scratch said
    [[ ! -e ran ]]
    await nothing_is_left
}

unusable_mount_points() {
    mkdir -p results mnt
    mkdir -m 555 protected
    touch file
    fails 2 'cannot be used with' bbctl adhoc start --scratch --backing results
    fails 1 'file is not a directory' bbctl adhoc start --mount-point file
    fails 1 'file is not a directory' bbctl adhoc start --scratch --mount-point file
    fails 1 "Permission denied; $choices" bbctl adhoc start --mount-point protected
    bbctl adhoc start "${small[@]}" --mount-point results
    same "$(status .backing)" "$(realpath results)"
    fails 1 'already buffered by the instance' bbctl adhoc start --name second --mount-point results
    bbctl adhoc run --name default -- mkdir results/inner
    BB_INSTANCE=default bbfs mnt
    fails 1 "mount of another buffer; $choices" bbctl adhoc start --name second --mount-point mnt
    fails 1 'mount of another buffer' bbctl adhoc start --name second --mount-point mnt/inner
    fusermount3 -u mnt
    bbctl adhoc stop
    await nothing_is_left
}

# The host 127.0.0.2 has another directory at the path of the mount point.
mount_point_on_a_local_disk() {
    mkdir mock disk other-disk
    echo kept >disk/file
    printf '%s\n' '#!/bin/bash' '[[ ${*: -2:1} == localhost ]] && exec sh -c "${*: -1}"' \
        'exec unshare -cum --keep-caps sh -ec "mount --bind ~/other-disk ~/disk; ${*: -1}"' >mock/ssh
    chmod +x mock/ssh
    local hosts
    for hosts in localhost,127.0.0.2 127.0.0.2; do
        PATH=$PWD/mock:$PATH fails 125 'on 127.0.0.2: this host does not share the backing directory' \
            bbctl adhoc run "${small[@]}" --launcher ssh --hosts $hosts --mount-point disk -- touch ran
        await nothing_is_left
        same "$(find disk other-disk -mindepth 1) $(<disk/file)" 'disk/file kept'
    done
    [[ ! -e ran ]]
}

refused_syncs() {
    local cause='started with --scratch'
    mkdir -p mnt
    bbctl adhoc start "${small[@]}" --scratch
    export BB_INSTANCE=default
    bbfs mnt
    mkdir mnt/{d,empty}
    echo data | tee mnt/d/{f,g} | dd of=mnt/d/h conv=fsync status=none
    fails 1 "$cause" bbctl sync bb:/d/f
    fails 1 "$cause" bbctl sync --no-wait bb:/d/f
    fails 1 "$cause" bbctl sync -r bb:/empty
    same "$(bbctl sync -r bb:/ 2>&1 | grep -c "$cause")" 1
    fails 1 "$cause" bbadm cluster flush
    ln -s "$(command -v bbctl)" ime-sync
    ln -s "$(command -v bbctl)" ime-ctl
    fails 1 "$cause" ./ime-sync ime://d/f
    fails 1 "$cause" ./ime-ctl -r -b mnt/d/f
    python3 -c '
import ctypes, errno
library = ctypes.CDLL("../lib/libbb_client.so.1", use_errno=True)
library.bb_error_text.restype = ctypes.c_char_p
library.ime_native_init()
fd = library.ime_native_open(b"ime://d/f", 2, 0)
assert library.ime_native_bfs_sync(fd, True) == -1 and ctypes.get_errno() == errno.EOPNOTSUPP
assert b"--scratch" in library.bb_error_text()
assert library.ime_native_fsync(fd) == 0 and library.ime_native_close(fd) == 0'
    same "$(cat mnt/d/* | xargs)" 'data data data'
    fusermount3 -u mnt
    bbctl adhoc stop
}

# Even one byte is saved, long before `sync-age`.
closed_files() {
    make_data
    mkdir saved
    bbctl adhoc start --directory disk --capacity 2GiB --backing saved
    export BB_INSTANCE=default
    printf 1 | bbctl cp - bb:/byte
    await test -s saved/byte
    bbctl cp data bb:/data
    await cmp -s data saved/data
    bbctl adhoc stop
}
