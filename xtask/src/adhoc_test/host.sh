# shellcheck shell=bash
# Prepares a host of `./x adhoc-test`, as root. All hosts share alice's home and munge's key.

apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
    /srv/burstbay/burstbay-*.deb fio jq mpich munge
usermod --home /scratch/alice --shell /bin/bash alice
if [[ ! -e /scratch/alice ]]; then
    install -d -o alice /scratch/alice{,/.ssh}
    alice ssh-keygen -q -t ed25519 -N '' -f /scratch/alice/.ssh/id_ed25519
    alice cp /scratch/alice/.ssh/{id_ed25519.pub,authorized_keys}
    printf 'StrictHostKeyChecking accept-new\nLogLevel error\n' >/scratch/alice/.ssh/config
    cp /etc/munge/munge.key /scratch
fi
cp /scratch/munge.key /etc/munge
systemctl restart munge
# MPICH finds its interfaces in sysfs, and the container's shows another network namespace.
mount -t sysfs -o ro sysfs /mnt
mount --bind /mnt/class /sys/class
mount --bind /mnt/devices /sys/devices
