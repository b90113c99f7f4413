use std::path::Path;

use bb_spool::{Event, Operation};

use super::findings::findings;
use super::*;
use crate::format::{CallsWriter, Chunk, Process};

/// Makes every report and export of a trace. Returns the bytes that were skipped.
pub fn render_all(path: &Path) -> crate::Result<u64> {
    let source = Source { paths: &[path.into()], filter: Filter::default(), progress: &|_| () };
    let (summary, out) = (source.summarize()?, &mut std::io::sink());
    text(&summary, true, out).and(json(&summary, out)).expect("writes");
    html(&source, &summary)?;
    for table in [Table::Calls, Table::Files, Table::Processes, Table::Probes, Table::Extents] {
        let _ = csv(&source, &summary, table, out);
    }
    let mut exported = Vec::new();
    if chrome(&source, &summary, &mut exported).is_ok() {
        serde_json::from_slice::<serde::de::IgnoredAny>(&exported).expect("JSON");
    }
    Ok(summary.skipped_bytes)
}

fn call(operation: Operation, offset: u64, bytes: u64) -> Event {
    Event { operation, offset, bytes, requested: bytes, duration_ns: 1_000_000, ..Event::default() }
}

/// The findings for ranks that each make these calls on a file of their own, within 100 s.
fn kinds<I: Iterator<Item = Event>>(ranks: u32, calls: impl Fn(u32) -> I) -> Vec<&'static str> {
    let mut summary = Summary::default();
    for rank in 0..ranks {
        let mut writer = CallsWriter::default();
        calls(rank).for_each(|event| writer.push(&event));
        let process = Some(Process { pid: rank, rank: Some(rank), ..Process::default() });
        let (names, calls) = (vec![format!("/data/{rank}").into_bytes()], Some(writer.finish()));
        summary.add(
            &Chunk { process, names, calls, end_ns: 100_000_000_000, ..Chunk::default() },
            &Filter::default(),
        );
    }
    findings(&summary).iter().map(|finding| finding.kind).collect()
}

#[test]
fn each_pattern_has_its_finding_and_a_tidy_program_has_none() {
    use Operation::{Read, Stat, Sync, Write};
    let one = |make: fn(u64) -> Event| kinds(1, |_| (0..200).map(make))[1..].to_vec();
    assert_eq!(one(|at| call(Write, at << 20, 1 << 20)), [""; 0]);
    assert_eq!(one(|at| call(Write, at * 100, 100)), ["small_writes"]);
    assert_eq!(one(|at| call(Write, at * 400, 100)), ["small_strided_writes"]);
    assert_eq!(one(|at| call(Read, at * at * 400, 100)), ["small_random_reads"]);
    assert_eq!(one(|at| call(Read, (at % 10) << 20, 1 << 20)), ["repeated_reads"]);
    assert_eq!(one(|_| call(Sync, 0, 0)), ["frequent_syncs"]);
    assert_eq!(one(|_| Event { errno: 2, ..call(Stat, 0, 0) }), ["missing_names"]);
    assert_eq!(one(|_| Event { errno: 28, ..call(Write, 0, 0) }), ["failed_calls"]);
}

#[test]
fn files_that_are_only_read_are_a_data_set_if_that_is_repeated_or_slow() {
    let has_set = |epochs: u64, duration_ns, last| {
        let read =
            move |at: u64| Event { duration_ns, ..call(Operation::Read, (at % 8) << 20, 1 << 20) };
        kinds(4, |_| (0..8 * epochs).map(read).chain([call(last, 0, 1)])).contains(&"data_set")
    };
    assert!(has_set(3, MS, Operation::Read) && has_set(1, 1_000 * MS, Operation::Read));
    assert!(!has_set(1, MS, Operation::Read) && !has_set(3, MS, Operation::Write));
}

#[test]
fn verdict_adds_up_processes_that_follow_each_other_but_not_parallel_ones() {
    let verdict = |lifetime_ms: u64, step_ms: u64| {
        let mut summary = Summary::default();
        for pid in 1..=20 {
            let (mut writer, start_ns) =
                (CallsWriter::default(), u64::from(pid) * step_ms * 1_000_000 + 1);
            writer.push(&Event { start_ns, ..call(Operation::Write, 0, 1 << 20) });
            let (process, names) =
                (Some(Process { pid, start_ns, ..Process::default() }), vec![b"/f".to_vec()]);
            let end_ns = start_ns + lifetime_ms * 1_000_000;
            summary.add(
                &Chunk { process, names, calls: Some(writer.finish()), end_ns, ..Chunk::default() },
                &Filter::default(),
            );
        }
        findings(&summary)[0].kind
    };
    assert_eq!(
        [verdict(2, 2), verdict(2, 40), verdict(40, 0)],
        ["write_bound", "little_io", "little_io"]
    );
}

#[test]
fn verdict_and_straggler_follow_the_time_in_calls() {
    let writes = |count| (0..count).map(|at| call(Operation::Write, at << 20, 1 << 20));
    assert_eq!(kinds(4, |_| writes(200)), ["little_io"]);
    assert_eq!(
        kinds(4, |rank| writes(if rank == 2 { 20_000 } else { 200 })),
        ["write_bound", "straggler"]
    );
}

const MS: u64 = 1_000_000;

/// The verdict's share in percent, for a run of 20 s. In each second, each of 16 workers makes the
/// call that `call_ms` places within that second.
fn share(are_threads: bool, call_ms: fn(u64) -> std::ops::Range<u64>) -> u64 {
    let mut summary = Summary::default();
    let workers: Vec<u32> = (0..16).collect();
    for second in 0..20 {
        for threads in workers.chunks(if are_threads { 16 } else { 1 }) {
            let mut writer = CallsWriter::default();
            for &thread in threads {
                let times = call_ms(thread.into());
                let start_ns = (second * 1_000 + times.start) * MS;
                let duration_ns = (times.end - times.start) * MS;
                writer.push(&Event {
                    thread,
                    start_ns,
                    duration_ns,
                    ..call(Operation::Write, 0, 1)
                });
            }
            let chunk = Chunk {
                process: Some(Process { pid: threads[0], ..Process::default() }),
                names: vec![b"/f".to_vec()],
                calls: Some(writer.finish()),
                end_ns: (second + 1) * 1_000 * MS,
                ..Chunk::default()
            };
            summary.add(&chunk, &Filter::default());
        }
    }
    findings(&summary)[0].ns.div_ceil(200 * MS)
}

#[test]
fn verdict_has_the_known_share_of_threads_and_processes() {
    for are_threads in [false, true] {
        let together = share(are_threads, |_| 950..1_000);
        assert!((5..=6).contains(&together), "{together}");
        let staggered = share(are_threads, |worker| worker * 40..worker * 40 + 50);
        assert!((5..=8).contains(&staggered), "{staggered}");
        let beside_idle = share(are_threads, |worker| if worker == 0 { 200..1_000 } else { 0..0 });
        assert_eq!(beside_idle, 80);
    }
    let in_turns = share(true, |worker| worker * 60..worker * 60 + 50);
    assert_eq!(in_turns, 80);
}

#[test]
fn threads_write_in_order_to_their_own_parts_or_to_a_shared_end() {
    let offsets: [fn(u64) -> u64; 2] = [|at| ((at % 3).pow(2) << 30) + at / 3 * 100, |at| at * 100];
    for offset in offsets {
        let write =
            |at: u32| Event { thread: at % 3, ..call(Operation::Write, offset(at.into()), 100) };
        assert_eq!(kinds(1, |_| (0..200).map(write))[1..], ["small_writes"]);
    }
}
