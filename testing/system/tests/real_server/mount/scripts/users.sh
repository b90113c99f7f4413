# shellcheck shell=bash
# The users and the mounts of a test. B is the backing file system, and M is the buffer's mount point.
# shellcheck disable=SC2016 # inner shells expand their own variables

# as_user UID COMMAND...: the command may be one of these functions.
as_user() {
    local home=$SITE/home/$1
    install -d -o "$1" "$home"
    HOME=$home setpriv --reuid "$1" --regid "$1" --groups "${GROUP:-5000}" \
        bash -c 'for file in "$SITE"/src/*.sh; do source "$file"; done; cd; "$@"' - "${@:2}"
}
alice() { as_user 4242 "$@"; }
bob() { as_user 4243 "$@"; }

mount_buffer() {
    mkdir "$M"
    bbfs -o log_file="$SITE/mount.log" "$M"
}

# Gives /dev/fuse this mode, in the test's mount namespace.
set_fuse_mode() {
    if [[ ! -e $SITE/fuse ]]; then
        mknod "$SITE/fuse" c 10 229
        mount --bind "$SITE/fuse" /dev/fuse
    fi
    chmod "$1" /dev/fuse
}

has_no_mount_process() { ! grep -qs '^[0-9]* (bbfs) [^Z]' /proc/[0-9]*/stat; }
