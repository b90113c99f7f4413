//! The benchmarks: their workloads, process counts and prerequisites.

/// Record size of the shared file, as in IOR-hard.
pub const RECORD: u64 = 47_008;
/// Size of a small file, as in mdtest-hard.
pub const SMALL: u64 = 3_901;
const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;
/// The client's read cache size. This is both its minimum and its default.
pub const READ_CACHE_BYTES: u64 = 32 * MIB;
/// Limit of random writes per rank. Each page is written once.
const RANDOM_WRITES: u64 = 4096;
/// Limit of small files per rank.
const SMALL_FILES: u64 = 2000;

/// The number of client processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ranks {
    /// One.
    One,
    /// As many as `--clients`.
    All,
    /// Twice `--clients`.
    Double,
}

/// The unit of a benchmark's rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Bytes per second.
    Bytes,
    /// Operations per second.
    Operations,
}

/// The systems that a benchmark applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Every system.
    All,
    /// Systems that create their own files. This excludes `direct`, whose files are preallocated.
    Files,
    /// Mounted file systems with a page cache.
    Mounts,
    /// Burstbay.
    Burstbay,
    /// Burstbay with parity.
    Parity,
    /// The slow-server systems.
    Slow,
    /// Only the reference data path.
    Reference,
}

/// The definition of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark {
    /// The name used in `--only` and in reports.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// Phase of bench/c/load.
    pub phase: &'static str,
    /// The benchmark that creates this one's files.
    pub needs: Option<&'static str>,
    /// Bytes per call.
    pub len: u64,
    /// Operation limit per rank, for benchmarks that count operations.
    pub ops_max: u64,
    /// Number of processes.
    pub ranks: Ranks,
    /// Total queue depth, divided among the processes.
    pub depth: u64,
    /// Each rank reads the data of the rank `shift` positions after it.
    pub shift: u64,
    /// Unit of the rate.
    pub unit: Unit,
    /// The systems that it applies to.
    pub scope: Scope,
    /// Whether (N+K)/N of the bytes must have reached the devices at the end.
    pub durable: bool,
    /// Whether one server is killed for the duration.
    pub degraded: bool,
    /// Whether placement depends only on parity group ids, and ignores server load.
    pub deterministic: bool,
    /// Whether the application's buffer comes from `malloc` and is therefore not page-aligned.
    pub malloc: bool,
}

const BASE: Benchmark = Benchmark {
    name: "",
    about: "",
    phase: "",
    needs: None,
    len: MIB,
    ops_max: u64::MAX,
    ranks: Ranks::All,
    depth: 0,
    shift: 0,
    unit: Unit::Bytes,
    scope: Scope::All,
    durable: false,
    degraded: false,
    deterministic: false,
    malloc: false,
};

/// All benchmarks, in the order of a round.
///
/// A server that takes over partitions treats every file as open for a minute, so files removed in
/// that time keep their space. The benchmark that kills a server therefore comes late, and a round
/// begins with the small ones. It also follows the benchmark that it is compared with, because the
/// disk is slower for a while after writes.
pub const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "small-create-spread",
        about: "the reference, with as many messages as Burstbay",
        phase: "small-create",
        len: SMALL,
        ops_max: SMALL_FILES,
        depth: 16,
        unit: Unit::Operations,
        scope: Scope::Reference,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "small-create",
        about: "create, write 3,901 bytes, close; 16 in flight",
        phase: "small-create",
        len: SMALL,
        ops_max: SMALL_FILES,
        depth: 16,
        unit: Unit::Operations,
        scope: Scope::Files,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "small-stat",
        about: "stat; 16 in flight",
        phase: "small-stat",
        needs: Some("small-create"),
        len: SMALL,
        depth: 16,
        unit: Unit::Operations,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "small-read",
        about: "open, read, close; 16 in flight",
        phase: "small-read",
        needs: Some("small-create"),
        len: SMALL,
        depth: 16,
        unit: Unit::Operations,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "small-unlink",
        about: "unlink; 16 in flight",
        phase: "small-unlink",
        needs: Some("small-create"),
        len: SMALL,
        depth: 16,
        unit: Unit::Operations,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "fsync-1",
        about: "4 KiB write and fsync, one job",
        phase: "fsync",
        len: PAGE,
        ranks: Ranks::One,
        depth: 1,
        unit: Unit::Operations,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "fsync-64",
        about: "4 KiB write and fsync, 64 jobs",
        phase: "fsync",
        len: PAGE,
        depth: 64,
        unit: Unit::Operations,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "shared-write",
        about: "47,008-byte records of one file, interleaved, fsync",
        phase: "shared-write",
        len: RECORD,
        scope: Scope::Files,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "shared-read",
        about: "shared-file records, read by new processes",
        phase: "shared-read",
        needs: Some("shared-write"),
        len: RECORD,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "shared-read-shifted",
        about: "each process reads the next one's records",
        phase: "shared-read",
        needs: Some("shared-write"),
        len: RECORD,
        shift: 1,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "shared-read-double",
        about: "shared-read with twice the processes",
        phase: "shared-read",
        needs: Some("shared-write"),
        len: RECORD,
        ranks: Ranks::Double,
        scope: Scope::Files,
        ..BASE
    },
    Benchmark {
        name: "seq-write",
        about: "1 MiB calls, a file per process, fsync",
        phase: "stream-write",
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "seq-read",
        about: "1 MiB calls, by new processes",
        phase: "stream-read",
        needs: Some("seq-write"),
        shift: 1,
        ..BASE
    },
    Benchmark {
        name: "seq-read-mmap",
        about: "seq-read from a mapping, as a model is loaded",
        phase: "stream-map",
        needs: Some("seq-write"),
        shift: 1,
        scope: Scope::Mounts,
        ..BASE
    },
    Benchmark {
        name: "seq-read-malloc",
        about: "seq-read into an unaligned malloc buffer",
        phase: "stream-read",
        needs: Some("seq-write"),
        shift: 1,
        scope: Scope::Burstbay,
        malloc: true,
        ..BASE
    },
    Benchmark {
        name: "seq-read-double",
        about: "seq-read with twice the processes, half a file each",
        phase: "stream-read",
        needs: Some("seq-write"),
        ranks: Ranks::Double,
        shift: 1,
        scope: Scope::Parity,
        ..BASE
    },
    Benchmark {
        name: "seq-read-degraded",
        about: "seq-read with one server down",
        phase: "stream-read",
        needs: Some("seq-write"),
        shift: 1,
        scope: Scope::Parity,
        degraded: true,
        ..BASE
    },
    Benchmark {
        name: "rand-read-1",
        about: "4 KiB at random, one at a time",
        phase: "random-read",
        needs: Some("seq-write"),
        len: PAGE,
        ranks: Ranks::One,
        depth: 1,
        unit: Unit::Operations,
        ..BASE
    },
    Benchmark {
        name: "rand-read-64",
        about: "4 KiB at random, 64 in flight",
        phase: "random-read",
        needs: Some("seq-write"),
        len: PAGE,
        depth: 64,
        unit: Unit::Operations,
        ..BASE
    },
    Benchmark {
        name: "sync",
        about: "to the backing file system",
        phase: "sync",
        needs: Some("seq-write"),
        scope: Scope::Burstbay,
        ..BASE
    },
    Benchmark {
        name: "read-through",
        about: "1 MiB calls, on data that is only on the backing file system",
        phase: "read-through",
        needs: Some("sync"),
        scope: Scope::Burstbay,
        ..BASE
    },
    Benchmark {
        name: "read-through-small",
        about: "read-through in 16 KiB calls",
        phase: "read-through",
        needs: Some("sync"),
        len: 4 * PAGE,
        scope: Scope::Burstbay,
        ..BASE
    },
    Benchmark {
        name: "prestage",
        about: "from the backing file system",
        phase: "prestage",
        needs: Some("sync"),
        scope: Scope::Burstbay,
        ..BASE
    },
    Benchmark {
        name: "rand-write-1",
        about: "4 KiB at random, one at a time, one fsync",
        phase: "random-write",
        needs: Some("seq-write"),
        len: PAGE,
        ops_max: RANDOM_WRITES,
        ranks: Ranks::One,
        depth: 1,
        unit: Unit::Operations,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "rand-write-64",
        about: "4 KiB at random, 64 in flight, one fsync",
        phase: "random-write",
        needs: Some("seq-write"),
        len: PAGE,
        ops_max: RANDOM_WRITES,
        depth: 64,
        unit: Unit::Operations,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "rand-write-long",
        about: "rand-write-64 over twice the size of the read cache",
        phase: "random-write",
        needs: Some("seq-write"),
        len: PAGE,
        ops_max: 2 * READ_CACHE_BYTES / PAGE,
        depth: 64,
        unit: Unit::Operations,
        scope: Scope::Burstbay,
        durable: true,
        ..BASE
    },
    Benchmark {
        name: "seq-read-scattered",
        about: "1 MiB calls, on files that were overwritten at random",
        phase: "stream-read",
        needs: Some("rand-write-long"),
        shift: 1,
        scope: Scope::Burstbay,
        ..BASE
    },
    Benchmark {
        name: "seq-write-fixed",
        about: "seq-write with deterministic placement",
        phase: "stream-write",
        scope: Scope::Slow,
        durable: true,
        deterministic: true,
        ..BASE
    },
];

/// Finds a benchmark by name.
pub fn find(name: &str) -> Option<&'static Benchmark> {
    BENCHMARKS.iter().find(|benchmark| benchmark.name == name)
}

/// Returns the selected benchmarks and their prerequisites, in the order of a round.
///
/// # Errors
/// Fails on an unknown name.
pub fn chosen(only: &[String]) -> Result<Vec<&'static Benchmark>, String> {
    if only.is_empty() {
        return Ok(BENCHMARKS.iter().collect());
    }
    let mut names: Vec<&str> = only.iter().map(String::as_str).collect();
    let mut at = 0;
    while at < names.len() {
        let name = names[at];
        if names[..at].contains(&name) {
            at += 1;
            continue;
        }
        let benchmark = find(name).ok_or_else(|| {
            let all: Vec<&str> = BENCHMARKS.iter().map(|benchmark| benchmark.name).collect();
            format!("unknown benchmark '{name}'; choose from {}", all.join(", "))
        })?;
        names.extend(benchmark.needs);
        // The next round creates the same files, so this one must remove them.
        names.extend((benchmark.name == "small-create").then_some("small-unlink"));
        at += 1;
    }
    Ok(BENCHMARKS.iter().filter(|benchmark| names.contains(&benchmark.name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_includes_prerequisites_in_order() {
        let names: Vec<&str> = chosen(&["prestage".to_owned()])
            .unwrap()
            .iter()
            .map(|benchmark| benchmark.name)
            .collect();
        assert_eq!(names, ["seq-write", "sync", "prestage"]);
        let names: Vec<&str> = chosen(&["small-stat".to_owned()])
            .unwrap()
            .iter()
            .map(|benchmark| benchmark.name)
            .collect();
        assert_eq!(names, ["small-create", "small-stat", "small-unlink"]);
        assert!(chosen(&["nothing".to_owned()]).is_err());
        for (i, benchmark) in BENCHMARKS.iter().enumerate() {
            let before = |name| BENCHMARKS[..i].iter().any(|earlier| earlier.name == name);
            assert!(benchmark.needs.is_none_or(before), "{}", benchmark.name);
            assert!(
                !BENCHMARKS[..i].iter().any(|earlier| earlier.name == benchmark.name),
                "{}",
                benchmark.name
            );
        }
    }
}
