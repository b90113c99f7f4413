#!/bin/sh
# Adds the programs below the directory $1 to the guest's root, and loads its modules.
set -eu

for folder in sbin usr/sbin usr/bin usr/lib; do
    [ ! -d "$1/$folder" ] || cp --recursive --symbolic-link --force "$1/$folder/." "/$folder/"
done

# The guest's own directory of modules is read-only.
modules=/run/guest/lustre/lib/modules/$(uname -r)
mkdir -p "$modules"
find "$1/lib/modules/" -name '*.ko*' -exec ln -s -t "$modules" {} +
touch "$modules/modules.order" "$modules/modules.builtin" "$modules/modules.builtin.modinfo"
depmod -b /run/guest/lustre
for needed in $(modinfo -F depends "$modules"/*.ko* | tr , '\n' | sort -u); do
    grep -q "^$needed.ko" "$modules/modules.dep" || modprobe "$needed"
done
modprobe -d /run/guest/lustre zfs zfs_arc_max=$((256 << 20))
modprobe -d /run/guest/lustre lnet 'networks=tcp(ib0)'
modprobe -d /run/guest/lustre -a ksocklnd lustre osd_zfs mgc mgs mdt mdd lod osp ofd
