# shellcheck shell=bash
# What the cases share, besides ../adhoc/common.sh. They run in the user's home directory, and $BFS is
# the backing file system.

transfer() { bbctl transfer --wait "$@" >/dev/null; }

# field HANDLE FILTER
field() { bbctl ops show --json "$1" | jq -r ".transfer | $2"; }
has() { [[ $(field "$1" "$2") == true ]]; }

# in_buffer PATH FILTER
in_buffer() { bbctl frag-stat --json "$1" | jq -rs ".[0] | $2"; }

# has_read_bfs BYTES: the first server has read exactly so much from the backing file system.
# The refresh of the access time reads one more byte.
has_read_bfs() {
    curl -s --noproxy '*' -H "$AUTHORIZATION" "http://$METRICS/metrics" |
        awk -v bytes="$1" '/^burstbay_bfs_read_bytes_total/ { read = $NF }
            END { exit !(read == bytes || read == bytes + 1) }'
}

# The processes of this test's movers.
movers() {
    local process
    for process in /proc/[0-9]*; do
        if [[ $(readlink "$process/exe") == "${HOME%/*}/bin/bbctl" ]] && grep -qsaw mover "$process/cmdline"; then
            echo "${process#/proc/}"
        fi
    done
}
has_no_mover() { [[ -z $(movers) ]]; }

has_no_temporary() { same "$(find "$HOME" "$BFS" -name '.bbtransfer-*' 2>/dev/null)" ""; }

random() { head -c "$1" /dev/urandom >"$2"; }

make_tree() {
    mkdir -p "$1"/{a/b,empty,locked}
    random 20000000 "$1/large"
    echo odd >"$1/a/"$'-x $(id) *\n\xc3\xa4'
    echo deep >"$1/a/b/file"
    : >"$1/none"
    echo kept >"$1/locked/file"
    ln "$1/a/b/file" "$1/second-name"
    ln -s a/b/file "$1/link"
    ln -s /absent "$1/dangling"
    truncate -s 30M "$1/sparse"
    echo middle | dd of="$1/sparse" bs=1M seek=9 conv=notrunc status=none
    chmod 750 "$1/a"
    chmod 400 "$1/a/b/file"
    chmod 555 "$1/locked"
    find "$1" -exec touch -h -d '2020-02-02 02:02:02.123456789' {} +
}

# describe DIRECTORY [FORMAT]
describe() (
    cd "$1" || exit
    find . -type f -exec sha256sum {} + | sort
    find . -printf "%p %y ${2:-%m %T@ %l}\n" | sort
    find . -type f -links +1 | sort
)

define_tiers() {
    mkdir -p .config/burstbay local
    cat >.config/burstbay/tiers.toml <<END
[tmp]
directory = "$HOME/local"

[archive]
bucket = "${BUCKET:-none}"
prefix = "site/%u"
END
}

# An ssh to hosts that are namespaces of this machine. Each has its own tier tmp, in nodes/HOST.
simulate_hosts() {
    define_tiers
    mkdir -p bin nodes/n{1,2,3}
    cat >bin/ssh <<'END'
#!/bin/bash
host=${*: -2:1}
[[ -d $HOME/nodes/$host ]] || { echo "no route to $host" >&2 && exit 255; }
exec env -u BB_SERVERS unshare -cum --keep-caps bash -ec \
    "hostname $host; mount --bind ~/nodes/$host ~/local; ${*: -1}"
END
    chmod +x bin/ssh
}
