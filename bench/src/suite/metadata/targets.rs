//! Selects and starts the systems of `--metadata` and `--calls`.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use bb_testkit::{Mount, ServerSpec};

use super::site::{self, BELOW_WORK};
use crate::suite::cluster::{Cluster, Surroundings};
use crate::suite::goals::OURS;
use crate::suite::many_files::counter;
use crate::suite::options::Options;
use crate::suite::peers::{self, CEPH, MOOSE, Peer};
use crate::suite::systems::{MOUNT, posix_shape};
use crate::suite::workdir::{Workdir, free_bytes};
use crate::suite::{clock, output};

/// The cluster of `mount-2+1`, mounted with `entry_timeout=1`.
pub const TIMEOUT: &str = "timeout-2+1";

/// A cluster like `mount-2+1`, whose working directory is a cached tree.
pub const CACHED: &str = "cached-2+1";

/// The same, with a write-back tree.
pub const WRITE_BACK: &str = "write-back-2+1";

/// A new primary counts every file as open for 60 s, so it caches none and hides removed ones.
/// Partitions also keep moving for some seconds after the start.
const GRACE_SECONDS: u64 = 70;

/// A running system.
pub struct Target {
    /// The name used in options and reports.
    pub name: &'static str,
    /// The working directory, on a mount. All systems have it at the same depth.
    pub directory: PathBuf,
    servers: Servers,
}

enum Servers {
    Burstbay { mount: RefCell<Option<Mount>>, cluster: Rc<Cluster> },
    Peer(RefCell<Peer>),
}

fn mount_for(name: &str, cluster: &Cluster) -> Result<Mount, String> {
    cluster.further_mount(name, if name == TIMEOUT { &["-o", "entry_timeout=1"] } else { &[] })
}

impl Target {
    /// Replaces the mount by a new one, so that the client's and the kernel's caches are empty.
    pub fn remount(&self) -> Result<(), String> {
        match &self.servers {
            Servers::Peer(peer) => peer.borrow_mut().remount(),
            Servers::Burstbay { mount, cluster } => {
                mount.take().map(Mount::unmount).transpose()?;
                mount.replace(Some(mount_for(self.name, cluster)?));
                Ok(())
            }
        }
    }

    /// Returns the cluster, if the load generator uses the C API.
    pub fn c_api(&self) -> Option<&Cluster> {
        match &self.servers {
            Servers::Burstbay { cluster, .. } if self.name == OURS => Some(cluster),
            _ => None,
        }
    }

    /// Makes the buffer hold a copy of files that are on the backing file system. `below` is a
    /// directory in the working directory.
    pub fn prestage_again(&self, below: &str) -> Result<(), String> {
        let Servers::Burstbay { cluster, .. } = &self.servers else { return Ok(()) };
        let path = format!("/work/{BELOW_WORK}/{below}");
        for command in ["sync", "purge", "prestage"] {
            cluster.bbctl(&[command, "-r", &path])?;
        }
        Ok(())
    }

    /// The namespace requests of a Burstbay mount so far.
    pub fn requests(&self) -> Option<u64> {
        let Servers::Burstbay { mount, .. } = &self.servers else { return None };
        counter(mount.borrow().as_ref()?, "namespace_requests").ok()
    }

    /// States what survives a power cut after a close without fsync.
    pub fn durability(&self) -> &'static str {
        match self.name {
            CEPH => "nothing: the client buffers data, and the MDS replies before it journals",
            MOOSE => "no metadata: the master neither flushes nor replicates its log",
            _ => "the name, size and data, also if a server is lost",
        }
    }
}

/// Returns those of `known` that `--systems` selects.
pub fn selected(options: &Options, known: &[&'static str]) -> Result<Vec<&'static str>, String> {
    if let Some(name) = options.systems.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("unknown system {name}; choose among {}", known.join(", ")));
    }
    Ok(known.iter().copied().filter(|name| options.wants(name)).collect())
}

/// Starts the systems `names`, with the peers last. `missing` receives each peer that does not start,
/// and the reason.
pub fn start(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    names: &[&'static str],
    missing: &mut Vec<(&'static str, String)>,
) -> Result<Vec<Target>, String> {
    let mut started_peers = Vec::new();
    let mut start_peer = |name| match peers::start(options, workdir, name) {
        Ok(peer) => Ok(Some((name, peer))),
        Err(why) => {
            clock::check()?;
            output::progress(&format!("bench: {name}: {why}"));
            missing.push((name, why));
            Ok::<_, String>(None)
        }
    };
    let mut backing = None;
    if options.on_moosefs {
        let (name, mut peer) = start_peer(MOOSE)?.ok_or("--on-moosefs needs MooseFS")?;
        backing = Some(peer.mount_for_servers()?);
        started_peers.push((name, peer));
    }
    let mut targets = Vec::new();
    // A tree changes how its ancestors are looked up, so it has a cluster of its own.
    for sharing in [&[OURS, MOUNT, TIMEOUT][..], &[CACHED], &[WRITE_BACK]] {
        let sharing: Vec<_> = sharing.iter().copied().filter(|name| names.contains(name)).collect();
        let Some(first) = sharing.first() else { continue };
        let bfs = backing.as_ref().map(|backing| backing.join(first));
        let around = Surroundings { is_plain: false, bfs };
        let cluster =
            Rc::new(start_cluster_at(around, options, workdir, programs, first, (&[], 0))?);
        for name in sharing {
            let mount = mount_for(name, &cluster)?;
            let directory = mount.path().join("work").join(BELOW_WORK);
            let servers = Servers::Burstbay { mount: Some(mount).into(), cluster: cluster.clone() };
            targets.push(Target { name, directory, servers });
        }
    }
    let started = (!targets.is_empty()).then(clock::now);
    for name in [CEPH, MOOSE].into_iter().filter(|name| names.contains(name)) {
        if name != MOOSE || backing.is_none() {
            started_peers.extend(start_peer(name)?);
        }
    }
    for (name, peer) in started_peers {
        let directory = peer.work().join(BELOW_WORK);
        targets.push(Target { name, directory, servers: Servers::Peer(peer.into()) });
    }
    for target in &targets {
        let mut below_work = target.directory.ancestors().take(BELOW_WORK.split('/').count());
        below_work.try_for_each(site::create_directory)?;
    }
    started.map_or(Ok(()), |started| await_grace(options, started))?;
    Ok(targets)
}

/// Waits for the end of the grace period of servers that ran at `started`.
pub fn await_grace(options: &Options, started: Instant) -> Result<(), String> {
    let left = || GRACE_SECONDS.saturating_sub(started.elapsed().as_secs());
    if options.smoke || left() == 0 {
        return Ok(());
    }
    output::progress(&format!("bench: waiting {} s for the end of the grace period", left()));
    clock::wait("the grace period", 2 * GRACE_SECONDS, || Ok(left() == 0))
}

/// Starts and mounts a cluster, whose servers run under the command `wrapper`. A write-back tree
/// in it has room for `names`.
pub fn start_cluster(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    name: &str,
    details: (&[String], u64),
) -> Result<Cluster, String> {
    start_cluster_at(Surroundings::default(), options, workdir, programs, name, details)
}

fn start_cluster_at(
    around: Surroundings,
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    name: &str,
    (wrapper, names): (&[String], u64),
) -> Result<Cluster, String> {
    let mut shape = posix_shape(options, 0);
    // One user's names get a 48th of each log, and a server has half of the names.
    shape.log_bytes = shape.log_bytes.max((names * (9 << 10)).next_multiple_of(256 << 20));
    if free_bytes(&workdir.path)?.saturating_sub(options.reserve << 30) < shape.disk_bytes() {
        return Err(format!(
            "not enough disk space: {name} needs {} MiB beyond a reserve of {} GiB; use --reserve, \
             --systems or --directory",
            shape.disk_bytes() >> 20,
            options.reserve
        ));
    }
    output::progress(&format!("bench: {name}: formatting and starting {} servers", shape.servers));
    let wrap = |server| ServerSpec { run_wrapper: wrapper.to_vec(), ..server };
    let mut cluster = Cluster::start_at(around, &wrap, workdir, programs, name, shape)?;
    if name == CACHED {
        cluster.bbctl(&["tree", "cached", "/work"])?;
    }
    if name.ends_with(WRITE_BACK) {
        cluster.bbctl(&["tree", "write-back", "/work"])?;
    }
    cluster.mount()?;
    Ok(cluster)
}

/// Lets a system finish the work that it deferred, before the next measurement.
pub fn settle(options: &Options) {
    clock::pause(if options.smoke { 0 } else { 1500 });
}
