//! Prints the results of `./x scale`.

use std::collections::BTreeMap;

use bb_proto::Kind;

use super::tap::{Origin, RequestClass, Tally};
use super::{CounterSnapshot, GROUP_BYTES, PhaseCounts, RECORD_BYTES, ScaleSpec};

const MIB: f64 = (1 << 20) as f64;
/// Background requests, which do not depend on the workload.
const BACKGROUND: [Kind; 6] =
    [Kind::Raft, Kind::Lease, Kind::Heartbeat, Kind::GetMap, Kind::SessionRenew, Kind::NodeStatus];

/// Prints the report.
pub fn print(spec: &ScaleSpec, counted: &PhaseCounts) {
    println!(
        "{} ranks, {} servers, {}+{}, {} partitions, regions of {} MiB; {:.0} MiB of records of {} \
         bytes, {} small files",
        spec.ranks,
        spec.servers,
        spec.data,
        spec.parity,
        spec.partitions,
        (1_u64 << spec.region_log2) >> 20,
        spec.shared_bytes() as f64 / MIB,
        RECORD_BYTES,
        spec.ranks * spec.files_each,
    );
    print_write(spec, counted);
    print_read(spec, counted);
    if spec.files_each > 0 {
        print_small(spec, counted);
    }
    print_idle(spec, counted);
}

fn per(count: u64, number: u64) -> f64 {
    count as f64 / number.max(1) as f64
}

/// The maximum and mean request count over the entries, and the number of entries.
fn load<K>(tallies: &BTreeMap<K, Tally>) -> (u64, f64, u64) {
    let most = tallies.values().map(|tally| tally.requests).max().unwrap_or(0);
    let sum = tallies.values().map(|tally| tally.requests).sum();
    let number = tallies.len() as u64;
    (most, per(sum, number), number)
}

fn is_background(kind: Kind) -> bool {
    BACKGROUND.contains(&kind)
}

fn print_kinds(gauge: &CounterSnapshot, number: u64, of: &str) {
    let over_net = |class: &RequestClass| (class.from != Origin::Itself).then_some(class.kind);
    let kinds = gauge.traffic.by(over_net);
    let list: Vec<String> = kinds
        .iter()
        .filter(|(kind, _)| !is_background(**kind))
        .map(|(kind, tally)| {
            let (requests, bytes) = (per(tally.requests, number), per(tally.bytes, number));
            format!("{kind:?} {requests:.2} ({bytes:.0} bytes)")
        })
        .collect();
    println!("  requests over the network per {of}: {}", list.join(", "));
    for (kind, why, count) in gauge.traffic.rejections() {
        println!("  {count} of {kind:?} were rejected and retried: {why}");
    }
}

fn print_log(gauge: &CounterSnapshot, number: u64, of: &str) {
    println!(
        "  commit logs of all servers per {of}: {:.2} records, {:.0} bytes of records, {:.2} writes, \
         {:.0} bytes written",
        per(gauge.log_records, number),
        per(gauge.log_record_bytes, number),
        per(gauge.log_writes, number),
        per(gauge.log_write_bytes, number),
    );
}

fn print_load(gauge: &CounterSnapshot, kind: Kind, partitions: u32) {
    let by_partition = gauge.traffic.by(|class| (class.kind == kind).then_some(class.target));
    let by_server = gauge.traffic.by(|class| (class.kind == kind).then_some(class.server));
    let (most, mean, used) = load(&by_partition);
    let (server_most, server_mean, _) = load(&by_server);
    println!(
        "  {kind:?} by partition: max {most}, mean {mean:.1} over the {used} of {partitions} in \
         use; by server: max {server_most}, mean {server_mean:.1}"
    );
}

fn print_mutations(gauge: &CounterSnapshot, number: u64, of: &str) {
    let sum: u64 = gauge.mutations.values().sum();
    let mut counts: Vec<u64> = gauge.mutations.values().copied().collect();
    counts.sort_unstable();
    let (most, next) = (counts.pop().unwrap_or(0), counts.pop().unwrap_or(0));
    println!(
        "  replicated mutations per {of}: {:.2}; busiest partition: {most} of {sum}; next: {next}",
        per(sum, number),
    );
}

fn print_write(spec: &ScaleSpec, counted: &PhaseCounts) {
    let (write, groups) = (&counted.write, &counted.groups);
    let number = groups.spread.len() as u64;
    let (partitions, partitions_most) = groups.participants();
    let (leaders, leaders_most) = groups.primaries();
    println!("shared write: {number} parity groups");
    println!(
        "  a group's {:.1} fragments are in {partitions:.2} partitions (max {partitions_most}) \
         with primaries on {leaders:.2} servers (max {leaders_most}); {:.2} expected",
        per(groups.fragments, number),
        spec.expected_participants(),
    );
    println!("  the file spans {} regions in {} partitions", groups.regions, groups.partitions);
    print_kinds(write, number, "group");
    print_mutations(write, number, "group");
    print_log(write, number, "group");
    let is_commit = |class: &RequestClass| matches!(class.kind, Kind::Commit | Kind::CommitBatch);
    let by_server = write.traffic.by(|class| is_commit(class).then_some(class.server));
    let (most, mean, _) = load(&by_server);
    println!(
        "  commit requests per group: {:.2}; by server: max {most}, mean {mean:.1}",
        per(write.traffic.sum(is_commit).requests, number),
    );
    let copies = u64::from(spec.parity) + 1;
    println!(
        "  accounted metadata memory: {:.1} bytes per fragment and replica, groups \
         and stubs included",
        per(write.metadata_bytes, write.fragments * copies),
    );
}

fn print_read(spec: &ScaleSpec, counted: &PhaseCounts) {
    let groups = spec.shared_bytes() / GROUP_BYTES;
    println!("shared read: each rank reads its neighbour's records");
    print_kinds(&counted.read, groups, "2 MiB");
    print_load(&counted.read, Kind::Lookup, spec.partitions);
    let lookups =
        counted.read.traffic.by(|class| (class.kind == Kind::Lookup).then_some(class.target));
    let most = lookups.values().map(|tally| tally.bytes).max().unwrap_or(0);
    println!("  bytes of lookups at the busiest partition: {most}");
}

fn print_small(spec: &ScaleSpec, counted: &PhaseCounts) {
    let files = spec.ranks * spec.files_each;
    println!("small files in one directory: {files}");
    print_kinds(&counted.small, files, "file");
    print_mutations(&counted.small, files, "file");
    print_log(&counted.small, files, "file");
    println!(
        "  accounted metadata memory: {:.0} bytes per file and replica, its \
         contents included",
        per(counted.small.metadata_bytes, files * (u64::from(spec.parity) + 1)),
    );
    print_load(&counted.small, Kind::Namespace, spec.partitions);
    print_load(&counted.small, Kind::Commit, spec.partitions);
    println!("the same files read by neighbours");
    print_kinds(&counted.small_read, files, "file");
}

fn print_idle(spec: &ScaleSpec, counted: &PhaseCounts) {
    let seconds = counted.idle.nanos / 1_000_000_000;
    let each = seconds * spec.servers as u64;
    println!("idle for {seconds} s with {} sessions open; per server and second", spec.ranks);
    let kinds = counted.idle.traffic.by(|class| {
        (class.from != Origin::Itself).then_some((class.kind, class.from == Origin::Client))
    });
    for ((kind, from_clients), tally) in kinds {
        println!(
            "  {kind:?} from {}: {:.3} requests, {:.0} bytes",
            if from_clients { "clients" } else { "servers" },
            per(tally.requests, each),
            per(tally.bytes, each),
        );
    }
    println!("  log writes: {:.3}", per(counted.idle.log_writes, each));
}

impl ScaleSpec {
    /// The expected number of partitions that hold fragments of a full group. The group spans
    /// `ranks` times its own size, starts anywhere in a region, and has a limited number of
    /// fragments.
    pub fn expected_participants(&self) -> f64 {
        if self.strict_records_each.is_some() {
            return 1.0;
        }
        let reach = (self.ranks * GROUP_BYTES) as f64;
        let records = GROUP_BYTES as f64 / RECORD_BYTES as f64;
        let regions = 1.0 + reach / (1_u64 << self.region_log2) as f64;
        let different = regions.min(records.ceil() + 1.0);
        // Two regions may be in one partition.
        let partitions = f64::from(self.partitions);
        partitions * (1.0 - (1.0 - 1.0 / partitions).powf(different))
    }
}
