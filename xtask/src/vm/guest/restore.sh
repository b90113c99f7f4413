#!/run/guest/bin/busybox sh
# shellcheck shell=dash
# Returns the devices to their state at boot. Fails if only a reboot can do that.
set -eu

for rail in 0 1; do
    ip link set "ib$rail" up
    ip address show "ib$rail" | grep -q "inet 10.7$((rail + 1)).0.1/"
    [ -e "/sys/class/infiniband/rxe$rail" ]
    # Soft-RoCE's management queue pair fails for good when it sends on a link that is down.
    if rdma resource show qp link "rxe$rail/1" | grep -q 'GSI state ERR'; then
        rdma link delete "rxe$rail"
        rdma link add "rxe$rail" type rxe netdev "ib$rail"
    fi
done

IFS=,
for address in $BB_GUEST_NVME; do
    device=/sys/bus/pci/devices/$address
    [ ! -e "/sys/bus/pci/drivers/nvme/$address" ] || continue
    [ ! -e "$device/driver" ] || echo "$address" >"$device/driver/unbind"
    echo >"$device/driver_override"
    echo "$address" >/sys/bus/pci/drivers/nvme/bind
done
read -r namespaces </run/guest/share/namespaces
tries=200
until set -- /dev/nvme*n* && [ $# = "$namespaces" ]; do
    [ $((tries -= 1)) -gt 0 ]
    sleep 0.05
done
for disk in "$@" "$BB_GUEST_DISK"; do blkdiscard "$disk"; done

echo 0 >/proc/sys/vm/nr_hugepages
rm -rf /dev/hugepages/*
