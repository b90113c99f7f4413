//! Findings in plain words, each with its remedy. docs/reference/trace-reports.md lists the
//! thresholds.

use std::collections::BTreeMap;

use bb_health::text::{bytes, counted, path};
use bb_spool::Operation::{self, Read, Write};
use serde::Serialize;

use super::summary::{FileSums, Summary};
use super::text::time;
use crate::format::{Access, Count, Spell};

/// Fewer calls of a kind cost little on any file system.
const MANY: u64 = 100;
const MIB: u64 = 1 << 20;
/// The share of its time in calls from which a program gains from faster storage, in percent.
const BOUND_PERCENT: u64 = 10;
/// A data set has this share of the bytes read from files that the run does not write, in percent.
/// The rest allows for libraries and configuration files.
const DATA_SET_PERCENT: u64 = 80;
/// Less input is usually the program's own software.
const DATA_SET_BYTES_MIN: u64 = 16 * MIB;

#[derive(Debug, Serialize)]
pub struct Finding {
    /// A stable name, for programs.
    pub kind: &'static str,
    pub text: String,
    pub remedy: &'static str,
    /// The file that it concerns most.
    pub file: Option<String>,
    /// The time of the calls that it concerns.
    #[serde(rename = "seconds", serialize_with = "super::rows::as_seconds")]
    pub ns: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pattern {
    Sequential,
    Strided,
    Random,
}

/// The wording of the finding about one kind of small transfer.
struct SmallTransfer {
    operation: Operation,
    pattern: Pattern,
    /// See [`Finding::kind`].
    kind: &'static str,
    /// What the finding's text calls these transfers.
    words: &'static str,
    remedy: &'static str,
}

const SMALL_TRANSFERS: [SmallTransfer; 6] = [
    SmallTransfer {
        operation: Write,
        pattern: Pattern::Strided,
        kind: "small_strided_writes",
        words: "small strided writes",
        remedy: "Collect the records in memory or write them with collective MPI-IO. A burst buffer packs such writes into large blocks without a change to the program.",
    },
    SmallTransfer {
        operation: Write,
        pattern: Pattern::Random,
        kind: "small_random_writes",
        words: "small writes at scattered offsets",
        remedy: "Write in order and in larger pieces, or write to a burst buffer, which packs them into large blocks.",
    },
    SmallTransfer {
        operation: Write,
        pattern: Pattern::Sequential,
        kind: "small_writes",
        words: "small sequential writes",
        remedy: "Write at least 1 MiB at a time, for example with setvbuf. The layer cache does that without a change to the program.",
    },
    SmallTransfer {
        operation: Read,
        pattern: Pattern::Strided,
        kind: "small_strided_reads",
        words: "small strided reads",
        remedy: "Read a large range once and pick the records in memory, or use collective MPI-IO. The layer cache helps if the stride is short.",
    },
    SmallTransfer {
        operation: Read,
        pattern: Pattern::Random,
        kind: "small_random_reads",
        words: "small reads at scattered offsets",
        remedy: "Keep the file in memory with the layer cache if it fits, or keep its directory in a burst buffer with `bbctl keep DIR`.",
    },
    SmallTransfer {
        operation: Read,
        pattern: Pattern::Sequential,
        kind: "small_reads",
        words: "small sequential reads",
        remedy: "Read at least 1 MiB at a time. The layer cache does that, with prefetch, without a change to the program.",
    },
];

fn pattern(access: &Access) -> Pattern {
    match access.calls() / 2 {
        half if access.sequential > half => Pattern::Sequential,
        half if access.strided > half => Pattern::Strided,
        _ => Pattern::Random,
    }
}

fn percent(part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(part) * 100 / u128::from(whole.max(1))).unwrap_or(u64::MAX)
}

/// A finding about the files for which `cost` returns a time. It describes the worst of them.
fn about_files(
    summary: &Summary,
    (kind, remedy): (&'static str, &'static str),
    cost: impl Fn(&FileSums) -> Option<u64>,
    describe: impl Fn(&FileSums) -> String,
) -> Option<Finding> {
    let files = summary.files.iter().filter(|file| file.is_stored() || file.name.is_empty());
    let affected: Vec<_> = files.filter_map(|file| Some((cost(file)?, file))).collect();
    let (_, worst) = affected.iter().max_by_key(|(ns, _)| *ns)?;
    let others = match affected.len() as u64 - 1 {
        0 => String::new(),
        count => format!(" The same holds for {}.", counted(count, "other file")),
    };
    let ns = affected.iter().fold(0, |sum, (ns, _)| ns.saturating_add(sum));
    let file = worst.is_stored().then(|| worst.shown_name());
    Some(Finding { kind, text: format!("{}{others}", describe(worst)), remedy, file, ns })
}

fn subject(file: &FileSums) -> String {
    if file.name.is_empty() { "The traced files".to_owned() } else { file.shown_name() }
}

fn small_transfers(summary: &Summary) -> impl Iterator<Item = Finding> {
    SMALL_TRANSFERS.into_iter().filter_map(|transfer| {
        let SmallTransfer { operation, pattern: wanted, kind, words, remedy } = transfer;
        let small = |file: &FileSums| {
            let access = if operation == Read { &file.totals.reads } else { &file.totals.writes }
                .as_deref()?;
            // A few calls in each of many processes are the start of a program.
            let is_match = access.small() >= MANY.max(u64::from(file.processes) * MANY / 4)
                && access.small() > access.calls() / 2
                && pattern(access) == wanted;
            let usual = access
                .sizes
                .iter()
                .zip(0..)
                .max_by_key(|(calls, _)| **calls)
                .map_or(1, |(_, log2)| 1_u64 << log2);
            let ns =
                if access.small_ns > 0 { access.small_ns } else { file.totals.of(operation).ns };
            is_match.then(|| (access.small(), usual, ns))
        };
        // The cache has removed this cost already.
        let is_cached = |file: &FileSums| file.totals.sum(Operation::is_of_cache).calls > 0;
        let cost = |file: &FileSums| small(file).filter(|_| !is_cached(file)).map(|(_, _, ns)| ns);
        about_files(summary, (kind, remedy), cost, |file| {
            let (small, usual, ns) = small(file).unwrap_or_default();
            let took = time(ns);
            let sizes = format!("{} to {}", bytes(usual), bytes(usual * 2));
            format!("{} got {small} {words}, mostly of {sizes}. They took {took}.", subject(file))
        })
    })
}

/// The length of the range within which a file was read.
fn read_span(file: &FileSums) -> u64 {
    file.totals.reads.as_ref().map_or(0, |reads| reads.end.saturating_sub(reads.start))
}

fn total(files: &[&FileSums], of: impl Fn(&FileSums) -> u64) -> u64 {
    files.iter().map(|file| of(file)).fold(0, u64::saturating_add)
}

fn bytes_read(files: &[&FileSums]) -> u64 {
    total(files, |file| file.totals.of(Read).bytes)
}

/// Keeps the files below the deepest directory that has most of the bytes read. Returns the length
/// of its path, with the final slash.
fn narrow_to_directory(files: &mut Vec<&FileSums>) -> usize {
    let all = bytes_read(files);
    let mut prefix = 0;
    loop {
        let mut children = BTreeMap::<&[u8], Vec<&FileSums>>::new();
        for &file in files.iter() {
            let rest = &file.name[prefix..];
            if let Some(slash) = rest.iter().position(|byte| *byte == b'/') {
                children.entry(&rest[..=slash]).or_default().push(file);
            }
        }
        let has_most = |below: &[&FileSums]| percent(bytes_read(below), all) >= DATA_SET_PERCENT;
        let Some((name, below)) = children.into_iter().find(|(_, below)| has_most(below)) else {
            return prefix;
        };
        prefix += name.len();
        *files = below;
    }
}

/// A directory of files that are only read, and either repeatedly or slowly. A trace does not show
/// whether the buffer has them already.
fn data_set(summary: &Summary) -> Option<Finding> {
    let is_input = |file: &&FileSums| {
        file.is_stored()
            && !file.is_shared_memory()
            && file.totals.of(Read).bytes > 0
            && file.totals.of(Write).calls == 0
    };
    let mut files: Vec<_> = summary.files.iter().filter(is_input).collect();
    let prefix = narrow_to_directory(&mut files);
    let directory = files.first()?.name[..prefix].strip_suffix(b"/")?;
    let read = bytes_read(&files);
    let size = total(&files, read_span).clamp(1, read);
    let ns = total(&files, |file| file.totals.all().ns);
    let is_slow = percent(ns, summary.span().end - summary.span().start) >= BOUND_PERCENT;
    let is_set = !directory.is_empty() && files.len() > 1 && size >= DATA_SET_BYTES_MIN;
    (is_set && (is_slow || read / size >= 2)).then(|| Finding {
        kind: "data_set",
        text: format!(
            "The run read {} from {} files in {}, which it did not write. It used {} of their data, and their calls took {}.",
            bytes(read), files.len(), path(directory), bytes(size), time(ns)
        ),
        remedy: "Run `bbctl keep DIR --for 14d` on that directory. It loads the files into a burst buffer, and holds them there for later epochs and jobs.",
        file: None,
        ns,
    })
}

fn repeated_reads(summary: &Summary) -> Option<Finding> {
    let is_repeated = |file: &FileSums| {
        // Data that was written again is new.
        let read = file.totals.of(Read);
        let span = read_span(file).max(file.totals.of(Write).bytes);
        let is_much = read.bytes.saturating_sub(span) >= MIB
            || read.calls / u64::from(file.processes.max(1)) >= MANY;
        file.is_stored()
            && span > 0
            && read.bytes / span >= 2
            && is_much
            && file.totals.of(Operation::CacheLoad).calls == 0
    };
    let remedy = "Read it once and keep or broadcast the data. Within one process the layer cache does that; \
                  for many, keep its directory in a burst buffer with `bbctl keep DIR`.";
    about_files(
        summary,
        ("repeated_reads", remedy),
        |file| is_repeated(file).then(|| file.totals.of(Read).ns),
        |file| {
            let read = file.totals.of(Read).bytes;
            let span = read_span(file);
            let times = read as f64 / span as f64;
            format!(
                "{} was read {times:.1} times over: {} from a range of {}.",
                subject(file),
                bytes(read),
                bytes(span)
            )
        },
    )
}

fn many_calls(summary: &Summary) -> impl Iterator<Item = Finding> {
    let kinds = [
        (
            Operation::Sync,
            "frequent_syncs",
            "synced",
            "Sync once per checkpoint instead of once per record.",
        ),
        (
            Operation::Open,
            "repeated_opens",
            "opened",
            "Keep the file open. Each open is a request to the metadata server.",
        ),
    ];
    kinds.into_iter().filter_map(|(operation, kind, verb, remedy)| {
        let successes = |file: &FileSums| {
            file.totals.of(operation).calls.saturating_sub(file.totals.of(operation).failed)
        };
        let is_many = |file: &FileSums| {
            file.is_stored() && successes(file) / u64::from(file.processes.max(1)) >= MANY
        };
        about_files(
            summary,
            (kind, remedy),
            |file| is_many(file).then(|| file.totals.of(operation).ns),
            |file| {
                format!(
                    "{} was {verb} {} times, which took {}.",
                    subject(file),
                    successes(file),
                    time(file.totals.of(operation).ns)
                )
            },
        )
    })
}

fn failed_transfers(summary: &Summary) -> Option<Finding> {
    let is_harmless =
        |errno: u32| [libc::EINTR, libc::EAGAIN, libc::EISDIR].contains(&errno.cast_signed());
    let failures = |file: &FileSums| {
        let counts = [Write, Operation::Sync, Operation::Close, Read]
            .map(|operation| (operation, file.totals.of(operation)));
        counts.into_iter().find(|(_, count)| count.errno != 0 && !is_harmless(count.errno))
    };
    let remedy = "Check that the program notices these errors. The file may be incomplete.";
    about_files(
        summary,
        ("failed_calls", remedy),
        |file| failures(file).map(|(_, count)| count.ns),
        |file| {
            let (operation, count) = failures(file).unwrap_or_default();
            let error = std::io::Error::from_raw_os_error(count.errno.cast_signed());
            format!(
                "{} had {}: {error}.",
                subject(file),
                counted(count.failed, &format!("failed {}", operation.name()))
            )
        },
    )
}

fn wasteful_cache(summary: &Summary) -> Option<Finding> {
    let loads = |file: &FileSums| {
        file.totals
            .sum(|operation| matches!(operation, Operation::CacheLoad | Operation::CachePrefetch))
    };
    let is_wasted = |file: &FileSums| {
        loads(file).calls >= MANY && loads(file).bytes / 4 > file.totals.of(Read).bytes
    };
    let remedy = "Lower cache.page_size, or raise cache.size until the file fits.";
    about_files(
        summary,
        ("wasteful_cache", remedy),
        |file| is_wasted(file).then(|| loads(file).ns),
        |file| {
            let (loaded, read) = (bytes(loads(file).bytes), bytes(file.totals.of(Read).bytes));
            format!(
                "{} had {loaded} loaded into the cache, of which the program read {read}.",
                subject(file)
            )
        },
    )
}

fn missing_names(summary: &Summary) -> Option<Finding> {
    let is_lookup =
        |operation| matches!(operation, Operation::Open | Operation::Stat | Operation::Access);
    let (all, mut directories, mut ns) =
        (summary.without_shared_memory(is_lookup), BTreeMap::<&[u8], u64>::new(), 0_u64);
    for (file, count) in summary
        .files
        .iter()
        .filter(|file| !file.is_shared_memory())
        .map(|file| (file, file.totals.sum(is_lookup)))
        .filter(|(_, count)| count.missing > 0)
    {
        let parent = &file.name
            [..file.name.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at.max(1))];
        let sum = directories.entry(parent).or_default();
        *sum = sum.saturating_add(count.missing);
        ns = ns.saturating_add((count.ns / count.calls.max(1)).saturating_mul(count.missing));
    }
    let (directory, count) = directories.into_iter().max_by_key(|(_, missing)| *missing)?;
    let is_missing_there = |file: &&FileSums| {
        file.name.starts_with(directory) && file.totals.sum(is_lookup).missing > 0
    };
    let names = summary.files.iter().filter(is_missing_there).count();
    let place = if directory.is_empty() {
        String::new()
    } else {
        format!(" {count} of them were in {}.", path(directory))
    };
    (all.missing >= MANY && percent(all.missing, all.calls) >= 20).then(|| Finding {
        kind: "missing_names",
        text: format!("{} of {} lookups were for names that do not exist.{place}", all.missing, all.calls),
        remedy: match percent(count, all.missing) > 50 && names < 20 && !directory.is_empty() {
            true => "The program keeps asking for the same names, as when it polls or uses a journal. Ask less often, or batch the transactions.",
            false => "Shorten search paths such as PYTHONPATH and LD_LIBRARY_PATH. In the buffer, `bbctl tree cached` lets clients remember missing names.",
        },
        file: None,
        ns,
    })
}

fn small_files(summary: &Summary) -> Option<Finding> {
    let moved =
        |file: &FileSums| file.totals.sum(|operation| matches!(operation, Read | Write)).bytes;
    let (mut count, mut sum) = (0, Count::default());
    for file in
        summary.files.iter().filter(|file| file.is_stored() && (1..MIB).contains(&moved(file)))
    {
        count += 1;
        sum.merge(&file.totals.all());
    }
    (count >= 10 * MANY).then(|| Finding {
        kind: "small_files",
        text: format!("The run used {count} small files, with {} each on average. Their calls took {}.", bytes(sum.bytes / count), time(sum.ns)),
        remedy: "Pack them into an archive or a container format such as HDF5. If they are only read, `bbctl keep DIR` holds them in a burst buffer, and for their owner also caches the names.",
        file: None,
        ns: sum.ns,
    })
}

fn straggler(summary: &Summary) -> Option<Finding> {
    let mut ranks = BTreeMap::<u32, (Count, &[u8])>::new();
    for process in &summary.processes {
        process.rank.inspect(|rank| {
            ranks
                .entry(*rank)
                .or_insert((Count::default(), &process.host))
                .0
                .merge(&process.totals.all());
        });
    }
    let (rank, (worst, host)) = ranks.iter().max_by_key(|(_, (count, _))| count.ns)?;
    let median = |of: fn(&Count) -> u64| {
        let mut others: Vec<u64> = ranks
            .iter()
            .filter(|(other, _)| *other != rank)
            .map(|(_, (count, _))| of(count))
            .collect();
        others.sort_unstable();
        others.get(others.len() / 2).copied()
    };
    let (ns, moved) = (median(|count| count.ns)?, median(|count| count.bytes)?);
    let has_more_data = worst.bytes / 2 >= moved && worst.bytes - moved >= MIB;
    let is_late = worst.ns / 2 >= ns && (has_more_data || worst.ns - ns >= 100_000_000);
    is_late.then(|| Finding {
        kind: "straggler",
        text: format!(
            "Rank {rank} on {} is a straggler: its calls took {} for {}, and those of a typical rank {} for {}.",
            path(host), time(worst.ns), bytes(worst.bytes), time(ns), bytes(moved)
        ),
        remedy: match has_more_data {
            true => "Spread the data evenly over the ranks, because the others probably wait for this one.",
            false => "It moves no more data than the others. Check its host's probes, its locks and syncs, and the storage targets of its files.",
        },
        file: None,
        ns: worst.ns - ns,
    })
}

/// Whether faster storage would help.
fn verdict(summary: &Summary) -> Option<Finding> {
    let run_ns = summary.span().end - summary.span().start;
    let (rank, waited) = summary.waiting().slowest();
    let who = rank.map_or("The run".to_owned(), |rank| format!("Rank {rank}, the slowest,"));
    let Spell { write_ns: writes, read_ns: reads, other_ns: names, .. } = waited;
    let ns = waited.waited_ns().min(run_ns);
    if super::unseen::warnings(summary).next().is_some() {
        return Some(Finding {
            kind: "incomplete",
            text: "The kernel has counted I/O that the trace lacks, so there is no verdict.".into(),
            remedy: "Compare the run's time with that of a run on a mount of the buffer.",
            file: None,
            ns,
        });
    }
    let maps = summary.totals.of(Operation::Map).calls > 0;
    let (kind, most, remedy) = match percent(ns, run_ns) {
        ..BOUND_PERCENT if summary.lacks_calls || summary.dropped > 0 => (
            "incomplete",
            "",
            "The trace lacks calls, so it cannot tell whether a burst buffer would help.",
        ),
        ..BOUND_PERCENT if maps => (
            "little_io",
            "",
            "A burst buffer would gain little, unless the program's I/O is in its mappings.",
        ),
        ..BOUND_PERCENT => ("little_io", "", "A burst buffer would gain little for this run."),
        _ if writes >= reads.max(names) => (
            "write_bound",
            ", mostly to write",
            "A burst buffer can save up to that time. Compare a run under `bbctl run --one-path`, or under `bbctl adhoc run --mount-point DIR`.",
        ),
        _ if reads >= names => (
            "read_bound",
            ", mostly to read",
            "A burst buffer can save up to that time, if `bbctl keep DIR` loads the input before the job.",
        ),
        _ => (
            "metadata_bound",
            ", mostly for names and attributes",
            "A burst buffer helps with creating, renaming and removing files only in a write-back tree, and with finding and opening them only in a cached tree; see `bbctl tree`.",
        ),
    };
    let share = ns as f64 * 100.0 / run_ns.max(1) as f64;
    let text =
        format!("{who} waited {} of {} for files, or {share:.1} %{most}.", time(ns), time(run_ns));
    (summary.totals.all().calls > 0).then_some(Finding { kind, text, remedy, file: None, ns })
}

/// The calls of one kind in all files, if they take a notable share of the run.
fn costly(summary: &Summary, operation: Operation, least: u64) -> Option<Count> {
    let (count, span) = (summary.totals.of(operation), summary.span());
    (count.calls >= least && percent(count.ns, span.end - span.start) >= BOUND_PERCENT)
        .then_some(count)
}

fn lock_waits(summary: &Summary) -> Option<Finding> {
    costly(summary, Operation::Lock, 1)?;
    let cost = |file: &FileSums| file.totals.of(Operation::Lock).ns;
    let remedy =
        "Give each process its own file or range. Faster storage does not shorten these waits.";
    about_files(
        summary,
        ("lock_waits", remedy),
        |file| Some(cost(file)).filter(|ns| *ns >= 1_000_000),
        |file| {
            format!("{} had locks that processes waited {} for.", subject(file), time(cost(file)))
        },
    )
}

fn scattered_syncs(summary: &Summary) -> Option<Finding> {
    let count = costly(summary, Operation::Sync, MANY)?;
    many_calls(summary).all(|finding| finding.kind != "frequent_syncs").then(|| Finding {
        kind: "frequent_syncs",
        text: format!("{} syncs of many files took {}.", count.calls, time(count.ns)),
        remedy: "Write fewer and larger files, or sync only those that a restart needs.",
        file: None,
        ns: count.ns,
    })
}

/// The verdict, any failures, and then the others by their time.
pub fn findings(summary: &Summary) -> Vec<Finding> {
    let single = [
        repeated_reads,
        data_set,
        straggler,
        missing_names,
        small_files,
        wasteful_cache,
        lock_waits,
        scattered_syncs,
    ];
    let single = single.into_iter().filter_map(|find| find(summary));
    let mut others: Vec<_> =
        small_transfers(summary).chain(many_calls(summary)).chain(single).collect();
    others.sort_by_key(|finding| std::cmp::Reverse(finding.ns));
    verdict(summary).into_iter().chain(failed_transfers(summary)).chain(others).collect()
}
