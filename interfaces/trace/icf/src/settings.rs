//! The meaning of an icf file.

use crate::wildcard::Pattern;

/// The settings of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Icf {
    /// The parts of the name of each process's trace.
    pub output_name: Vec<NamePart>,
    /// 0 records sums per process, 1 per file, and 2 each call.
    pub detail: u32,
    /// Nothing is traced until `MPI_Initialized` returns true.
    pub waits_for_mpi: bool,
    /// The first section that selects a program applies to it.
    pub sections: Vec<Section>,
    /// The probes that are on.
    pub probes: Vec<ProbeSettings>,
    /// The cache that all cached files of a process share.
    pub cache: CacheSettings,
}

/// A part of `ilz.name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamePart {
    /// A quoted text.
    Text(String),
    /// The program's file name.
    Program,
    /// The process id.
    Pid,
    /// The host's name.
    Host,
    /// The MPI rank.
    Rank,
}

/// Paths to include and to exclude.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Without patterns, all paths are included.
    pub include: Vec<Pattern>,
    /// These win over `include`.
    pub exclude: Vec<Pattern>,
}

impl Selection {
    /// Whether a thing with these paths is selected.
    pub fn contains(&self, paths: &[&[u8]]) -> bool {
        let any = |patterns: &[Pattern]| {
            patterns.iter().any(|pattern| paths.iter().any(|path| pattern.matches(path)))
        };
        (self.include.is_empty() || any(&self.include)) && !any(&self.exclude)
    }
}

/// Some programs, and the rules for their files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section {
    /// The programs.
    pub programs: Selection,
    /// The first rule that selects a file applies to it.
    pub rules: Vec<Rule>,
}

impl Section {
    /// The rule for an absolute path.
    pub fn rule(&self, path: &[u8]) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.files.contains(&[path]))
    }
}

/// Some files and their layers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The files.
    pub files: Selection,
    /// The layer `trc`.
    pub is_traced: bool,
    /// The layer `cache`.
    pub is_cached: bool,
    /// The layer `proxy`.
    pub proxy: Option<Proxy>,
}

/// A directory whose I/O another host does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxy {
    /// The host, as ssh names it.
    pub host: String,
    /// An absolute path on that host, without a final slash.
    pub directory: String,
    /// All the memory of its server.
    pub memory_bytes: Option<u64>,
    /// The network interface of its server.
    pub interface: Option<String>,
}

impl Proxy {
    /// The start of the name of each instance that is a proxy.
    pub const PREFIX: &str = "ips-";

    /// The name of its instance, which is the same for all clients and all releases.
    pub fn instance(&self) -> String {
        // FNV-1a.
        let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let host = self.host.replace(':', "_");
        format!("{}{host}-{:08x}", Self::PREFIX, self.directory.bytes().fold(0x811c_9dc5, step))
    }
}

/// The settings of the layers `cache` and `paio`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheSettings {
    /// The most memory for pages, per process.
    pub bytes: u64,
    /// A multiple of 4 KiB.
    pub page_bytes: u64,
    /// Pages are read and written with `O_DIRECT`.
    pub is_direct: bool,
    /// The pages to load ahead of a sequential reader.
    pub prefetch_pages: u32,
    /// The threads that prefetch and write back.
    pub threads: u32,
}

/// A source of figures about a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Block devices.
    Disks,
    /// Network interfaces.
    Network,
    /// Memory and the kernel's page cache.
    Memory,
    /// Processors.
    Cpu,
    /// Lustre's clients of object storage targets.
    Osc,
    /// The cluster's counters.
    Burstbay,
}

impl Probe {
    /// Each probe and its directive.
    pub const ALL: [(Self, &str); 6] = [
        (Self::Disks, "diskstats"),
        (Self::Network, "netstats"),
        (Self::Memory, "meminfo"),
        (Self::Cpu, "cpustat"),
        (Self::Osc, "osc"),
        (Self::Burstbay, "burstbay"),
    ];

    /// Its directive.
    pub const fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// A probe that is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeSettings {
    /// The probe.
    pub probe: Probe,
    /// The time between samples.
    pub interval_ms: u64,
    /// The devices to sample.
    pub devices: Selection,
}

impl Icf {
    /// The section for a program with these paths.
    pub fn section(&self, paths: &[&[u8]]) -> Option<&Section> {
        self.sections.iter().find(|section| section.programs.contains(paths))
    }

    /// The rules of all sections.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.sections.iter().flat_map(|section| &section.rules)
    }

    pub(crate) fn patterns_mut(&mut self) -> impl Iterator<Item = &mut Pattern> {
        let selections = self.sections.iter_mut().flat_map(|Section { programs, rules }| {
            rules.iter_mut().map(|rule| &mut rule.files).chain([programs])
        });
        selections.flat_map(|selection| selection.include.iter_mut().chain(&mut selection.exclude))
    }
}
