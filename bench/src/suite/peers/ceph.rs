//! Starts CephFS: three BlueStore OSDs, data in 2+1, two replicas of metadata, and `ceph-fuse`.

use rustix::fs::{XattrFlags, setxattr};

use super::peer::Peer;
use crate::suite::namespace::HOST;

/// One more digit makes this the UUID of the cluster or of an OSD.
const UUID_PREFIX: &str = "6275727a-7462-4179-8000-00000000000";

/// Creates and mounts the file system.
pub fn start(peer: &mut Peer) -> Result<(), String> {
    configure(peer)?;
    peer.run(&format!(
        "monmaptool --create --addv a [v2:{HOST}:3300] --fsid {UUID_PREFIX}f ./monmap"
    ))?;
    peer.run("ceph-mon --mkfs -i a --monmap ./monmap")?;
    peer.start("ceph-mon -f -i a")?;
    for osd in 0..3 {
        peer.mkdir(&format!("osd.{osd}"))?;
        peer.run(&format!("ceph osd new {UUID_PREFIX}{osd}"))?;
        peer.run(&format!("ceph-osd -i {osd} --mkfs --osd-uuid {UUID_PREFIX}{osd}"))?;
        peer.start(&format!("ceph-osd -f -i {osd}"))?;
    }
    for line in [
        "ceph osd erasure-code-profile set p k=2 m=1 plugin=isa crush-failure-domain=osd",
        "ceph osd pool create meta 8",
        "ceph osd pool create root 8",
        "ceph osd pool create data 16 erasure p",
        "ceph osd pool set data allow_ec_overwrites true",
        "ceph fs new f meta root",
        "ceph fs add_data_pool f data",
    ] {
        peer.run(line)?;
    }
    peer.wait("the OSDs", |peer| Ok(peer.run("ceph osd stat")?.contains("3 up")))?;
    peer.mkdir("mds.a")?;
    peer.start("ceph-mds -f -i a")?;
    peer.wait("the MDS", |peer| Ok(peer.run("ceph mds stat")?.contains("up:active")))?;
    peer.mount("ceph-fuse -f")?;
    setxattr(peer.mount_point(), "ceph.dir.layout.pool", b"data", XattrFlags::empty())
        .map_err(|error| format!("cannot select the erasure-coded pool: {error}"))
}

fn configure(peer: &mut Peer) -> Result<(), String> {
    peer.environment = vec![
        ("CEPH_CONF", peer.folder.join("conf")),
        ("PYTHONPATH", peer.packages.join("usr/lib/python3/dist-packages")),
    ];
    let libraries = peer.libraries();
    let (here, libraries) = (peer.folder.display(), libraries.display());
    // The admin sockets are off, because their paths could exceed 108 bytes.
    let text = format!(
        "[global]
fsid = {UUID_PREFIX}f
mon_host = [v2:{HOST}:3300]
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
admin_socket = \"\"
keyring = {here}/keyring
run_dir = {here}
crash_dir = {here}
log_file = {here}/$name.log
mon_cluster_log_file = {here}/cluster.log
mon_data = {here}/$name
osd_data = {here}/$name
mds_data = {here}/$name
plugin_dir = {libraries}/ceph
erasure_code_dir = {libraries}/ceph/erasure-code
osd_class_dir = {libraries}/rados-classes
osd_pool_default_size = 2
osd_crush_chooseleaf_type = 0
osd_memory_target = 1073741824
bluestore_block_size = 6442450944
bluestore_debug_enforce_settings = ssd
mon_data_avail_crit = 1
[osd]
public_addr = {HOST}
cluster_addr = {HOST}
"
    );
    peer.write("conf", &text)
}
