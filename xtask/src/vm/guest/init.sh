#!/bin/busybox sh
# shellcheck shell=dash
# Process 1 of the guest: mounts the host's files, sets up devices, runs one command, powers off.
# Any failure here ends process 1, which makes the kernel panic and QEMU exit.
set -eu

busybox=/bin/busybox
share=/run/guest/share

# Stage 1 runs in the initramfs.
# shellcheck disable=SC2120 # the settings set the parameters
mount_root() {
    $busybox mkdir -p /proc /sys /dev /host /upper /view /new
    $busybox mount -t proc proc /proc
    mount -t sysfs sysfs /sys
    mount -t devtmpfs devtmpfs /dev
    for module in /modules/*; do
        # Some modules are alternatives for processor features that the guest lacks.
        insmod "$module" || true
    done
    options=trans=virtio,version=9p2000.L,msize=512000
    mount -t 9p -o "$options,ro,cache=loose" host /host
    mount -t tmpfs tmpfs /upper
    mkdir /upper/files /upper/work
    mount -t overlay -o lowerdir=/host,upperdir=/upper/files,workdir=/upper/work overlay /new
    mount --bind /new /view
    for directory in proc sys dev; do mount --bind "/$directory" "/new/$directory"; done
    mkdir -p /new/dev/shm /new/dev/pts /new/dev/hugepages /new/lib/modules
    for directory in tmp run dev/shm; do mount -t tmpfs tmpfs "/new/$directory"; done
    mount -t devpts devpts /new/dev/pts
    mount -t hugetlbfs hugetlbfs /new/dev/hugepages
    ln -s /proc/self/fd /dev/fd
    ln -s fd/0 /dev/stdin
    ln -s fd/1 /dev/stdout
    ln -s fd/2 /dev/stderr

    # The settings define modules, and the positional parameters: directories that must stay
    # visible even if the mounts above cover them.
    # shellcheck source=/dev/null
    . /settings
    mount --bind "/host${modules:?}" /new/lib/modules
    for directory in "$@"; do
        [ -d "/view$directory" ] || continue
        mkdir -p "/new$directory"
        mount --bind "/view$directory" "/new$directory"
    done
    mkdir -p "/new$share"
    mount -t 9p -o "$options" share "/new$share"
    mkdir /new/run/guest/bin
    cp /bin/busybox /bin/qmp /bin/restore /new/run/guest/bin
    cp /init /new/run/guest
    exec switch_root /new /run/guest/bin/busybox sh /run/guest/init run
}

add_rail() {
    # BusyBox's shell prefers its own ip, which cannot create dummy interfaces.
    /bin/ip -batch - <<END
link add ib$1 mtu 9000 type dummy
address add $2/24 dev ib$1
link set ib$1 up
END
    rdma link add "rxe$1" type rxe netdev "ib$1"
}

# Stage 2 runs on the host's files.
run_command() {
    export PATH=/usr/sbin:/usr/bin:/sbin:/bin
    hostname guest
    ip link set lo up
    add_rail 0 10.71.0.1
    add_rail 1 10.72.0.1
    for port in /sys/class/virtio-ports/*; do
        read -r name <"$port/name"
        ln -s "/dev/${port##*/}" "/run/guest/$name"
    done
    # The nvme driver finds namespaces in the background.
    read -r namespaces <$share/namespaces
    until [ "$(find /dev -maxdepth 1 -name 'nvme*n*' | wc -l)" -ge "$namespaces" ]; do
        sleep 0.05
    done
    # QEMU 7.2 can run stale code while another processor patches it, which the kernel does
    # hundreds of times as it boots. So the second processor starts only now.
    echo 1 >/sys/devices/system/cpu/cpu1/online
    # shellcheck disable=SC3045 # BusyBox has both options
    { ulimit -l unlimited && ulimit -n 65536; }

    # A port can be opened only once, so programs get a pipe, which /dev/stdout can reopen.
    mkfifo /run/guest/pipe
    cat /run/guest/pipe >/run/guest/output &
    copier=$!
    : >$share/booted
    status=0
    /bin/sh $share/command </dev/null >/run/guest/pipe 2>&1 || status=$?

    # The pipe closes when the command's background processes are gone too.
    killall5 -9 -o "$copier" || true
    (sleep 5 && kill "$copier") &
    wait "$copier" || true
    echo "$status" >$share/status
    poweroff -f -n
}

if [ "${1:-}" = run ]; then run_command; else mount_root; fi
