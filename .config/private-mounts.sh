#!/bin/sh
# Runs a test in its own mount namespace, if the user may create one. Otherwise a namespace that one
# test creates would copy the mounts of the others, and keep their FUSE daemons and loop devices busy.
if [ "$1" != --inside ]; then
    unshare --mount true 2>/dev/null || exec "$@"
    exec unshare --mount -- "$0" --inside "$@"
fi
shift
# Some tests mount as an ordinary user. udev allows that, but a machine without it leaves the device
# to root. Only this namespace gets another node.
if [ "$(stat -c %a /dev/fuse 2>/dev/null)" = 600 ] && directory=$(mktemp -d); then
    mount -t tmpfs -o mode=700 tmpfs "$directory" && {
        mknod -m 666 "$directory/fuse" c 10 229 && mount --bind "$directory/fuse" /dev/fuse
        umount "$directory"
    }
    rmdir "$directory"
fi
exec "$@"
