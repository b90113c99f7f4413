# shellcheck shell=bash
# The buffer at the path of its backing file system, B. The servers are outside these namespaces.
# shellcheck disable=SC2016 # inner shells expand their own variables

# This directory keeps showing the backing file system itself.
show_backing() {
    mkdir "$SITE/direct"
    mount --bind "$B" "$SITE/direct"
}

is_buffer() { [[ $(findmnt --noheadings --output FSTYPE "$B" | tail -n 1) == fuse.bbfs ]]; }

# Starts the mount as systemd does.
start_service() {
    NOTIFY_SOCKET=$SITE/notify bbfs -f "$B" &
    service=$!
    await is_buffer
}

# Uses the tools, the commands, a transfer and the libraries in the new directory $1.
use_one_path() {
    local run=$B/$1 direct=$SITE/direct/$1
    mkdir "$run"
    echo result >"$run/out"
    rsync -a "$run/" "$run/"
    fails 1 'same file' cp "$run/out" "$run"
    fails 1 'same file' mv "$run/out" "$run"
    same "$(<"$run/out") $(stat -c %s "$direct/out")" 'result 0'

    bbctl sync -r "$run"
    same "$(<"$direct/out")" result
    bbctl purge "$run/out"
    (cd "$run" && bbctl prestage out)
    same "$(bbctl frag-stat --json "$run/out" | jq 'select(.path).clean')" 7
    echo more >>"$run/out"
    bbctl cp "$run/out" "bb:/$1/copy"
    bbctl transfer --wait "$run/out" "$HOME/$1"
    bbctl transfer --wait "$HOME/$1" "bfs:/$1/transferred"
    same "$(cat "$run/copy" "$HOME/$1" "$direct/transferred" | xargs)" 'result more result more result more'

    same "$(bbctl run --preload --mount-point "$B" -- xargs -a "$run/out")" 'result more'
    python3 - "$SITE/lib/libbb_capi.so" "$run/out" <<'PYTHON'
import ctypes, os, sys
library, data = ctypes.CDLL(sys.argv[1]), ctypes.create_string_buffer(99)
library.ime_native_init()
file = library.ime_native_open(b"ime://" + os.fsencode(sys.argv[2]), os.O_RDONLY, 0)
library.ime_native_read(file, data, 99)
assert data.value == b"result\nmore\n", data.value
PYTHON
}

whole_node() {
    show_backing
    start_service
    alice use_one_path node
    fails 1 'the buffer is mounted over it' bbd --config "$CONFIG" check

    # Between two runs, no program finds the unsynced file empty.
    kill -s KILL $service
    wait $service || true
    bbfs --clean-up "$B"
    fails 1 'not connected' cat "$B/node/copy"
    start_service
    same "$(alice xargs -a "$B/node/copy")" 'result more'
    alice use_one_path restarted

    umount "$B"
    wait $service
    test -d "$B/.burstbay"
}

job() {
    cd "$B" || return
    bbctl run --one-path -- bash -c \
        'for file in "$SITE"/src/*.sh; do source "$file"; done; use_one_path "$0"; echo "$(id -u)" >"$0/user"' "$1"
    same "$(bbctl cat "bb:/$1/user") $(stat -c %u:%s "$B/$1/user")" '4242 4242:0'
    # A static program would use the mount as this one does.
    same "$(bbctl run --one-path -- env -u LD_PRELOAD cat "$1/user")" 4242
}

one_job() {
    unset BB_AUTO_MOUNT
    show_backing
    set_fuse_mode 600
    alice fails 125 /dev/fuse bbctl run --one-path -- true
    set_fuse_mode 666
    alice job private-mount
    await has_no_mount_process

    set_fuse_mode 600
    mount_buffer
    alice job host-mount
    alice fails 1 'same file' bbctl run --one-path -- cp {"$M","$B"}/host-mount/user
    test -d "$B/.burstbay"
}
