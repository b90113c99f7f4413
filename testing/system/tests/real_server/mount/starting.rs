//! The ways to start and stop a mount.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use super::one_server;
use crate::support::mount::{bbfs, can_mount, output_of, public_directory};

/// Runs in mount and pid namespaces of its own, so that nothing outlives a failure.
const SCRIPT: &str = r#"
    fails() { local status=$1 text=$2; shift 2; local got=0; "$@" 2>error || got=$?
              if [ $got != "$status" ] || ! grep -qe "$text" error; then echo "$*: $got"; cat error; exit 1; fi; }
    daemon() { getfattr --only-values -n burstbay.statistics "$1" | jq .pid; }
    gone() { timeout 60 tail -s 0.05 --pid "$1" -f /dev/null; }
    mkdir m 'ime mount' inside
    fails 2 'unknown mount option' bbfs -o nonsense m
    fails 2 'needs a value' bbfs -o consistency m
    fails 2 '--pgeom' ime-fuse --pgeom=many m
    fails 1 'No such file' bbfs missing
    fails 1 'no mount point' bbfs
    fails 1 'cannot connect to 127.0.0.1:1' bbfs --server 127.0.0.1:1 -o init_timeout=1 m

    # The command returns once the mount works, and SIGTERM unmounts it. An open file still works.
    BB_SERVERS=$SERVER bbfs m
    echo one >m/file; fails 1 'already in a Burstbay mount' bbfs --server "$SERVER" m
    pid=$(daemon m); exec 3>>m/file; kill "$pid"; timeout 60 sh -c 'while mountpoint -q m; do sleep 0.05; done'
    echo more >&3; exec 3>&-; gone "$pid"

    # mount(8) finds the helper in /sbin.
    mkdir sbin; ln -s "$PWD/bin/mount.bbfs" sbin; mount --bind sbin /sbin
    echo "$SERVER $PWD/m bbfs ro,_netdev,nofail,x-systemd.automount,clients=1 0 0" >fstab
    mount -T fstab "$PWD/m"; test "$(xargs <m/file)" = 'one more'; fails 1 'Read-only' touch m/other
    test "$(findmnt -no FSTYPE m)" = fuse.bbfs
    mount -T fstab -o remount,rw "$PWD/m"; touch m/other
    pid=$(daemon m); umount m; gone "$pid"
    fails 32 'No such file' mount.bbfs "$SERVER" missing

    printf 'client { servers: %s; }\n' "$SERVER" >ime.conf
    printf 'MNTDIR="%s/ime mount"\nOPTIONS="--pgeom=3+1 -o allow_other"\n' "$PWD" >ime-fuse.conf
    IM_CLIENT_CFG_FILE=$PWD/ime.conf ime-fuse --network_stack=OFI --network_device=lo-tcp --pgeom=1+1
    # A container gets the mount through a bind mount, and has its own pids and users.
    unshare -mpf --mount-proc sh -ec 'mount --bind "ime mount" inside; echo two >inside/passed; flock inside/passed true'
    setpriv --reuid 4242 --regid 4242 --clear-groups unshare -Urpf sh -ec 'echo three >"ime mount/rootless"'
    test "$(stat -c %u 'ime mount/rootless')" = 4242
    head -c 4194304 /dev/urandom >'ime mount/mirrored'
    # The mount also runs inside a container, in which root may be an ordinary user.
    mknod -m 600 fuse c 10 229; mount --bind fuse /dev/fuse
    setpriv --reuid 4242 --regid 4242 --clear-groups bbfs --server "$SERVER" inside 2>refusal || true
    grep -q 'mode 0666' refusal
    chmod 666 fuse; mkdir -m 777 'ime mount/home'; chown 4242:4242 'ime mount/home'
    setpriv --reuid 4242 --regid 4242 --clear-groups unshare -Urmpf --mount-proc \
        sh -ec 'bbfs --server "$SERVER" inside; cat inside/passed >inside/home/copy; test "$(stat -c %u inside/home/copy)" = 0; umount inside'
    test "$(stat -c %u 'ime mount/home/copy') $(cat 'ime mount/home/copy')" = '4242 two'
    pid=$(daemon 'ime mount'); umount 'ime mount'; gone "$pid"
"#;

#[test]
fn real_mount_starts_from_fstab_as_ime_fuse_and_in_containers() {
    if !can_mount() {
        return;
    }
    let (cluster, directory) = (one_server(), public_directory());
    let programs = directory.path().join("bin");
    fs::create_dir(&programs).expect("a directory");
    // Another user may be unable to reach the target directory.
    fs::copy(bbfs(), programs.join("bbfs")).expect("a copy");
    for name in ["ime-fuse", "mount.bbfs"] {
        symlink("bbfs", programs.join(name)).expect("a link");
    }
    let path = format!("{}:/usr/bin:/bin", programs.display());
    let mut command = Command::new("unshare");
    command.args([
        "-mpf",
        "--mount-proc",
        "--kill-child",
        "bash",
        "-euo",
        "pipefail",
        "-c",
        SCRIPT,
    ]);
    command.env("PATH", path).env("SERVER", cluster.address()).env("LC_ALL", "C");
    output_of(command.env("HOME", "/").current_dir(directory.path()));
    // With 1+1, the 4 MiB take 8 MiB. With the 3+1 of ime-fuse.conf they would take less than 6.
    let status = cluster.status();
    let devices = status["nodes"][0]["devices"].as_array().expect("devices");
    let used: u64 =
        devices.iter().map(|device| device["used_bytes"].as_u64().expect("bytes")).sum();
    assert!(used >= 8 << 20, "{used}");
}
