//! A system under test: Burstbay, or a baseline that it is compared with.

use std::path::Path;

use super::cluster::{Cluster, Geometry};
use super::existing::Existing;
use super::gluster::Gluster;
use super::load::Loader;
use super::peers::Peer;
use super::systems::{DIRECT_MOUNT, JOB, MOUNT, PLAIN_MOUNT, PRELOAD, SLOW_SYSTEMS};
use super::workloads::{Benchmark, Scope};

/// The type of a system.
pub enum Kind {
    /// A directory on the disk, accessed through the page cache.
    Plain,
    /// Preallocated files with O_DIRECT and fdatasync, which show the device's limit.
    Direct,
    /// Burstbay.
    Burstbay(Box<Cluster>),
    /// A Burstbay cluster that the benchmark has not started.
    Existing(#[expect(dead_code, reason = "removes its directory on drop")] Existing),
    /// GlusterFS.
    Gluster(Box<Gluster>),
    /// CephFS or MooseFS.
    Peer(Box<Peer>),
}

/// A running system.
pub struct System {
    /// The name used in options and reports.
    pub name: String,
    /// The path prefix that the load generator uses.
    pub path: String,
    /// The system's type and processes.
    pub kind: Kind,
    /// Its own load generator, if it needs another client library or the preload library.
    pub loader: Option<Loader>,
}

impl System {
    /// Returns whether the benchmark applies to this system.
    pub fn supports(&self, benchmark: &Benchmark) -> bool {
        match benchmark.scope {
            _ if self.name == DIRECT_MOUNT => {
                ["seq-write", "seq-read", "shared-write", "shared-read"].contains(&benchmark.name)
            }
            Scope::All => true,
            Scope::Files => !matches!(self.kind, Kind::Direct),
            Scope::Mounts => {
                !matches!(self.kind, Kind::Direct) && !self.uses_c_api() && self.name != PRELOAD
            }
            Scope::Burstbay => self.uses_c_api(),
            Scope::Reference => false,
            Scope::Slow => SLOW_SYSTEMS.contains(&self.name.as_str()),
            Scope::Parity => self.uses_c_api() && self.geometry().is_some_and(|of| of.parity > 0),
        }
    }

    /// Returns whether this is Burstbay through the mount or the preload library.
    pub fn is_burstbay_by_posix(&self) -> bool {
        [MOUNT, PLAIN_MOUNT, DIRECT_MOUNT, PRELOAD, JOB].contains(&self.name.as_str())
    }

    /// Returns whether the load generator calls the C API instead of POSIX functions.
    pub fn uses_c_api(&self) -> bool {
        matches!(self.kind, Kind::Burstbay(_) | Kind::Existing(_)) && !self.is_burstbay_by_posix()
    }

    /// Returns the geometry of a Burstbay system.
    pub fn geometry(&self) -> Option<Geometry> {
        match &self.kind {
            Kind::Burstbay(cluster) => Some(cluster.shape.geometry),
            _ => None,
        }
    }

    /// Returns the client library's configuration file.
    pub fn configuration(&self) -> Option<&Path> {
        match &self.kind {
            Kind::Burstbay(cluster) => Some(&cluster.configuration),
            _ => None,
        }
    }

    /// Returns the system's processes, excluding the load generator.
    pub fn pids(&self) -> Vec<(String, u32)> {
        match &self.kind {
            Kind::Plain | Kind::Direct | Kind::Existing(_) => Vec::new(),
            Kind::Burstbay(cluster) => cluster.pids(),
            Kind::Gluster(gluster) => gluster.pids(),
            Kind::Peer(peer) => peer.pids(),
        }
    }
}
