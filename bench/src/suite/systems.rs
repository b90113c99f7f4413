//! Sizes the selected systems to the free disk space, and starts them.

use std::path::Path;

use bb_testkit::ServerSpec;

use super::cluster::{Cluster, Dimensions, Geometry, NO_SLOWDOWN, Slowdown, Surroundings};
use super::existing::Existing;
use super::gluster::{Gluster, Missing};
use super::load::Loader;
use super::options::Options;
use super::peers::{self, CEPH, MOOSE};
use super::system::{Kind, System};
use super::workdir::{Workdir, free_bytes};

/// The Burstbay systems: name, number of servers, geometry.
const CLUSTERS: [(&str, u64, Geometry); 5] = [
    ("burstbay-1+0", 1, Geometry { data: 1, parity: 0 }),
    ("burstbay-2+1", 4, Geometry { data: 2, parity: 1 }),
    ("burstbay-4+2", 6, Geometry { data: 4, parity: 2 }),
    (PLAIN, 4, Geometry { data: 2, parity: 1 }),
    (OTHER, 4, Geometry { data: 2, parity: 1 }),
];
/// Another build of Burstbay; see `--against`.
pub const OTHER: &str = "other-2+1";
/// The client library's file name in the build directory.
pub const LIBRARY: &str = "libbb_capi.so";
/// The preload library's file name.
pub const PRELOAD_LIBRARY: &str = "libbb_preload.so";
/// A cluster like `burstbay-2+1`, through `bbfs`.
pub const MOUNT: &str = "mount-2+1";
/// Like [`MOUNT`], with large files read without the page cache. It runs only the large transfers.
pub const DIRECT_MOUNT: &str = "mount-direct";
/// Like `burstbay-2+1`, without encryption.
pub const PLAIN: &str = "burstbay-plain";
/// Like [`MOUNT`], without encryption.
pub const PLAIN_MOUNT: &str = "mount-plain";
/// A cluster like `burstbay-2+1`, through the preload library.
pub const PRELOAD: &str = "preload-2+1";
/// A cluster like `burstbay-2+1`, through the mount that `bbctl run` makes for each benchmark.
pub const JOB: &str = "job-2+1";
/// The reference data path.
pub const REFERENCE: &str = "floor-2+1";
/// The disk itself, with O_DIRECT.
pub const DIRECT: &str = "direct";
/// The disk's own file system.
pub const EXT4: &str = "ext4";
/// GlusterFS.
pub const GLUSTER: &str = "gluster-2+1";

/// Four servers, one of which has data devices that are ten times slower.
pub const SLOW: &str = "slow-2+1";
/// Like [`SLOW`], with that server's log slowed too.
pub const SLOW_LOG: &str = "slow-log-2+1";
/// Three normal servers: the baseline for the slow-server systems.
pub const THREE: &str = "three-2+1";
/// The systems that are measured after all others have stopped.
pub const SLOW_SYSTEMS: [&str; 3] = [THREE, SLOW, SLOW_LOG];
/// The slowdown factor.
const SLOWDOWN: u64 = 10;

/// Space needed besides large transfers: random writes, small files, and minimum cluster sizes.
const EXTRA_BYTES: u64 = 128 << 20;

/// The result of starting the systems.
pub struct Systems {
    /// The running systems.
    pub all: Vec<System>,
    /// The names of unavailable systems, with the reasons.
    pub missing: Vec<(String, String)>,
}

impl Systems {
    fn add_missing(&mut self, name: &str, why: String) {
        super::output::progress(&format!("bench: {name}: {why}"));
        self.missing.push((name.to_owned(), why));
    }
}

fn shape(options: &Options, servers: u64, geometry: Geometry, size: u64) -> Dimensions {
    let (user_bytes, log_bytes) = (size + EXTRA_BYTES, options.log_bytes());
    Dimensions { servers, geometry, user_bytes, log_bytes, slower: NO_SLOWDOWN }
}

/// Returns the dimensions of a cluster for the mount or the preload library.
pub fn posix_shape(options: &Options, size: u64) -> Dimensions {
    // Four servers take seconds to balance their partitions, and a smoke run times nothing.
    let (servers, data, parity) = if options.smoke { (1, 1, 0) } else { (4, 2, 1) };
    shape(options, servers, Geometry { data, parity }, size)
}

fn slow_shape(options: &Options, name: &str, size: u64) -> Dimensions {
    let geometry = Geometry { data: 2, parity: 1 };
    let servers = if name == THREE { 3 } else { 4 };
    let slower = match name {
        THREE => NO_SLOWDOWN,
        SLOW => Slowdown { devices: SLOWDOWN, log: 1 },
        _ => Slowdown { devices: SLOWDOWN, log: SLOWDOWN },
    };
    Dimensions { slower, ..shape(options, servers, geometry, size) }
}

/// Returns the disk space that a run needs for large transfers of `size` bytes.
fn disk_bytes(options: &Options, size: u64) -> u64 {
    let mut sum = EXTRA_BYTES;
    for (name, servers, geometry) in CLUSTERS {
        if options.wants(name) {
            sum += shape(options, servers, geometry, size).disk_bytes();
        }
    }
    for name in [MOUNT, PLAIN_MOUNT, DIRECT_MOUNT, PRELOAD, JOB] {
        sum += u64::from(options.wants(name)) * posix_shape(options, size).disk_bytes();
    }
    for (name, halves) in
        [(DIRECT, 2), (EXT4, 2), (REFERENCE, 3), (GLUSTER, 3), (MOOSE, 8), (CEPH, 12)]
    {
        sum += u64::from(options.wants(name)) * (halves * size / 2 + EXTRA_BYTES);
    }
    // The slow-server systems start after the other clusters are removed.
    let slow = SLOW_SYSTEMS.iter().filter(|name| options.wants(name));
    sum.max(slow.map(|name| slow_shape(options, name, size).disk_bytes()).sum())
}

/// Returns the size of a large transfer. The preferred size is halved until the run leaves the
/// reserve free.
///
/// # Errors
/// Fails if less than 8 MiB would fit.
pub fn size(options: &Options, directory: &Path) -> Result<u64, String> {
    let free = free_bytes(directory)?.saturating_sub(options.reserve << 30);
    let mut size = options.size_wanted();
    while disk_bytes(options, size) > free {
        size = size / 2 - (size / 2) % (1 << 20);
        if size < 8 << 20 {
            return Err(format!(
                "not enough disk space: {} MiB free after a reserve of {} GiB; use --reserve, \
                 --systems or --directory",
                free >> 20,
                options.reserve
            ));
        }
    }
    Ok(size)
}

/// Starts the selected systems.
///
/// # Errors
/// Fails if a Burstbay cluster does not start.
pub fn start(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    size: u64,
) -> Result<Systems, String> {
    let mut systems = Systems { all: Vec::new(), missing: Vec::new() };
    if let Some(directory) = &options.cluster {
        systems.all.push(Existing::system(programs, directory)?);
    }
    for (name, kind) in [(DIRECT, Kind::Direct), (EXT4, Kind::Plain)] {
        if options.wants(name) {
            let path = workdir.folder(name)?.display().to_string();
            systems.all.push(System { name: name.to_owned(), path, kind, loader: None });
        }
    }
    for (name, servers, geometry) in CLUSTERS {
        if options.wants(name) {
            let shape = shape(options, servers, geometry, size);
            let other = options.against.as_deref().filter(|_| name == OTHER);
            let mut system = start_cluster(workdir, other.unwrap_or(programs), name, shape)?;
            if let Some(other) = other {
                let folder = workdir.folder("client-other")?;
                system.loader = Some(Loader::compile(&folder, &other.join(LIBRARY))?);
            }
            systems.all.push(system);
        }
    }
    if options.wants(GLUSTER) {
        match Gluster::start(workdir) {
            Ok(gluster) => {
                let path = gluster.mount.display().to_string();
                let kind = Kind::Gluster(Box::new(gluster));
                systems.all.push(System { name: GLUSTER.to_owned(), path, kind, loader: None });
            }
            Err(missing) => {
                let why = match missing {
                    Missing::NotInstalled => "not installed".to_owned(),
                    Missing::Failed(why) => why,
                };
                systems.add_missing(GLUSTER, why);
            }
        }
    }
    Ok(systems)
}

/// Starts the selected systems among `names`, which are peers. This moves the whole run into private
/// namespaces, so it precedes the start of all others.
pub fn start_peers(options: &Options, workdir: &Workdir, names: &[&str]) -> Systems {
    let mut systems = Systems { all: Vec::new(), missing: Vec::new() };
    let entered = std::cell::LazyCell::new(super::namespace::enter);
    for name in names.iter().copied().filter(|name| options.wants(name)) {
        match entered.clone().and_then(|()| peers::start(options, workdir, name)) {
            Ok(peer) => {
                let (path, kind) = (peer.work().display().to_string(), Kind::Peer(Box::new(peer)));
                systems.all.push(System { name: name.to_owned(), path, kind, loader: None });
            }
            Err(why) => systems.add_missing(name, why),
        }
    }
    systems
}

/// Starts the systems that reach Burstbay through POSIX calls. Each has a cluster of its own, so
/// that its files do not use the space of another.
pub struct Posix<'a> {
    /// Command-line options.
    pub options: &'a Options,
    /// The directory of the run.
    pub workdir: &'a Workdir,
    /// The directory of `bbd`, `bbadm` and `bbfs`.
    pub programs: &'a Path,
    /// The size of a large transfer in bytes.
    pub size: u64,
}

impl Posix<'_> {
    /// Adds the selected mounts. They are missing if this machine cannot mount.
    ///
    /// # Errors
    /// Fails if the cluster does not start.
    pub fn add_mount(&self, systems: &mut Systems) -> Result<(), String> {
        for name in [MOUNT, PLAIN_MOUNT, DIRECT_MOUNT] {
            let arguments: &[&str] =
                if name == DIRECT_MOUNT { &["-o", "direct_read_mib=1"] } else { &[] };
            if self.options.wants(name) {
                let mut cluster = self.cluster(name)?;
                match cluster.mount_with(arguments) {
                    Ok(()) => systems.all.push(Self::system(name, cluster, None)),
                    Err(why) => systems.add_missing(name, why),
                }
            }
        }
        Ok(())
    }

    /// Adds [`PRELOAD`] if it is selected. It is missing unless its library is beside `c_library`.
    ///
    /// # Errors
    /// Fails if the cluster does not start.
    pub fn add_preload(
        &self,
        systems: &mut Systems,
        loader: &Loader,
        c_library: &Path,
    ) -> Result<(), String> {
        let library = c_library.with_file_name(PRELOAD_LIBRARY);
        match library.canonicalize() {
            _ if !self.options.wants(PRELOAD) => {}
            Ok(library) => {
                // Nothing is mounted, so a call that the library does not intercept fails.
                let cluster = self.cluster(PRELOAD)?;
                let loader = loader.preloading(library, cluster.mount_point());
                systems.all.push(Self::system(PRELOAD, cluster, Some(loader)));
            }
            Err(error) => systems.add_missing(PRELOAD, format!("{}: {error}", library.display())),
        }
        Ok(())
    }

    /// Adds [`JOB`] if it is selected.
    ///
    /// # Errors
    /// Fails if the cluster does not start.
    pub fn add_job(&self, systems: &mut Systems, loader: &Loader) -> Result<(), String> {
        if self.options.wants(JOB) {
            let cluster = self.cluster(JOB)?;
            let loader = loader.in_job(&self.programs.join("bbctl"), cluster.mount_point());
            systems.all.push(Self::system(JOB, cluster, Some(loader)));
        }
        Ok(())
    }

    fn cluster(&self, name: &str) -> Result<Cluster, String> {
        start_servers(self.workdir, self.programs, name, posix_shape(self.options, self.size))
    }

    fn system(name: &str, cluster: Cluster, loader: Option<Loader>) -> System {
        let path = cluster.mount_point().join("work").display().to_string();
        System { name: name.to_owned(), path, kind: Kind::Burstbay(Box::new(cluster)), loader }
    }
}

fn start_servers(
    workdir: &Workdir,
    programs: &Path,
    name: &str,
    shape: Dimensions,
) -> Result<Cluster, String> {
    let servers = shape.servers;
    super::output::progress(&format!("bench: {name}: formatting and starting {servers} servers"));
    let by_default = |server| ServerSpec { buffer_bytes: None, ..server };
    let around = Surroundings { is_plain: [PLAIN, PLAIN_MOUNT].contains(&name), bfs: None };
    Cluster::start_at(around, &by_default, workdir, programs, name, shape)
        .map_err(|error| format!("{name}: {error}"))
}

fn start_cluster(
    workdir: &Workdir,
    programs: &Path,
    name: &str,
    shape: Dimensions,
) -> Result<System, String> {
    let cluster = start_servers(workdir, programs, name, shape)?;
    let path = cluster.work.clone();
    let kind = Kind::Burstbay(Box::new(cluster));
    Ok(System { name: name.to_owned(), path, kind, loader: None })
}

/// Starts the selected systems among [`SLOW_SYSTEMS`].
///
/// # Errors
/// Fails if a cluster does not start.
pub fn start_slow(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    size: u64,
) -> Result<Systems, String> {
    let wanted = SLOW_SYSTEMS.into_iter().filter(|name| options.wants(name));
    let start = |name| start_cluster(workdir, programs, name, slow_shape(options, name, size));
    Ok(Systems { all: wanted.map(start).collect::<Result<_, _>>()?, missing: Vec::new() })
}
