# shellcheck shell=bash
# What the cases share, here and in `./x adhoc-test`. They run in the user's home directory.

set -Eeuo pipefail
trap 'echo "${BASH_SOURCE[0]:-}:$LINENO: $BASH_COMMAND" >&2' ERR
trap 'jobs -p | xargs -r kill 2>/dev/null || true' EXIT

# Repeats a command until it succeeds.
await() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < deadline)) || { echo "timed out: $*" >&2 && return 1; }
        sleep 0.2
    done
}

same() { [[ $1 == "$2" ]] || { echo "found '$1', expected '$2'" >&2 && return 1; }; }

# fails STATUS TEXT COMMAND...
fails() {
    local status=0 said
    said=$("${@:3}" 2>&1) || status=$?
    [[ $status == "$1" && $said == *"$2"* ]] || { echo "${*:3}: $status: $said" >&2 && return 1; }
}

# status FILTER [NAME]
status() { { bbctl adhoc status --json "${@:2}" || (($? == 3)); } | jq -r "$1"; }
has_state() { [[ $(status .state "${@:2}") == "$1" ]]; }
names() { bbctl adhoc list --json | jq -r '.instances[].name'; }

# The command line of each agent and server has the path of its instance.
has_no_process() { ! grep -qs "$HOME/[.]local/state" /proc/[0-9]*/cmdline; }
nothing_is_left() { [[ -z $(names) ]] && has_no_process; }

clean_up() {
    fusermount3 -quz mnt || true
    names | xargs -rn 1 bbctl adhoc stop --force --timeout 5
}

# Writes and verifies files in /bb of the instance $1, until `finish_load`.
start_load() {
    rm -f stop rounds
    repeat_fio "$1" &
    load=$!
    await test -s rounds
}

fio_on() {
    bbctl adhoc run --name "$1" --mount-point /bb -- fio --directory=/bb --rw=randwrite --bs=48k \
        --size=6m --numjobs=2 --verify=crc32c --verify_fatal=1 --verify_state_save=0 \
        --end_fsync=1 --output=fio.log "${@:2}"
}

repeat_fio() {
    fio_on "$1" --name=kept
    until [[ -e stop ]]; do
        fio_on "$1" --name=changed --randrepeat=0
        echo >>rounds
        sleep 1
    done
    fio_on "$1" --name=kept --verify_only
}

finish_load() {
    touch stop
    wait "$load"
}
