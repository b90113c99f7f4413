//! Exports a trace for other tools: Chrome's trace format, and CSV.

use std::collections::BTreeSet;
use std::io::{self, Write};

use bb_health::text;
use bb_spool::Operation;
use serde_json::json;

use super::Source;
use super::summary::{Summary, series_key};
use crate::Result;
use crate::format::{Chunk, Totals};

/// The contents of a CSV file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// Each call.
    Calls,
    /// The sums of each kind of call for each file.
    Files,
    /// The same for each process.
    Processes,
    /// Each sample of a probe.
    Probes,
    /// Each extent.
    Extents,
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
fn failed(error: io::Error) -> String {
    format!("cannot write the export: {error}")
}

/// Nanoseconds in a larger unit with so many decimals, without the rounding of a float.
struct Fixed(u64, u32);

impl std::fmt::Display for Fixed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scale = 10_u64.pow(self.1);
        write!(out, "{}.{:02$}", self.0 / scale, self.0 % scale, self.1 as usize)
    }
}

/// A field that a spreadsheet shows as text, also if it splits lines at semicolons. The escapes are
/// those of [`text::path`], which has left no control character.
fn field(shown: &str) -> String {
    let (mut field, mut is_start) = (String::from('"'), true);
    for next in shown.chars() {
        match next {
            '=' | '+' | '-' | '@' if is_start => field += &format!("\\x{:02x}", next as u32),
            '"' => field += "\"\"",
            _ => field.push(next),
        }
        is_start = next == ';' || is_start && matches!(next, ' ' | '"');
    }
    field + "\""
}

fn path_field(bytes: &[u8]) -> String {
    field(&text::path(bytes))
}

fn process_fields(host: &[u8], pid: u32, rank: Option<u32>, program: &[u8]) -> String {
    let rank = rank.map(|rank| rank.to_string()).unwrap_or_default();
    format!("{},{pid},{rank},{}", path_field(host), path_field(program))
}

fn write_sums(out: &mut dyn Write, owner: &str, totals: &Totals) -> io::Result<()> {
    let mut counts = Operation::ALL
        .iter()
        .map(|operation| (operation.name(), totals.of(*operation)))
        .filter(|(_, count)| count.calls > 0);
    counts.try_for_each(|(name, count)| {
        writeln!(
            out,
            "{owner},{name},{},{},{},{}",
            count.calls,
            count.bytes,
            Fixed(count.ns, 9),
            count.failed
        )
    })
}

fn write_rows(
    out: &mut dyn Write,
    table: Table,
    source: &Source<'_>,
    start_ns: u64,
    chunk: &Chunk,
) -> io::Result<()> {
    let since_start = |wall_ns: u64| Fixed(wall_ns.saturating_sub(start_ns), 9);
    let names: Vec<String> = chunk.names.iter().map(|name| path_field(name)).collect();
    match (table, &chunk.process) {
        (Table::Calls, Some(process)) => {
            let owner = process_fields(&chunk.host, process.pid, process.rank, &process.program);
            source.filter.events(chunk).try_for_each(|event| {
                let (start, duration, name) = (
                    since_start(event.start_ns),
                    Fixed(event.duration_ns, 9),
                    event.operation.name(),
                );
                write!(
                    out,
                    "{start},{duration},{owner},{},{name},{},",
                    event.thread, names[event.file as usize]
                )?;
                writeln!(
                    out,
                    "{},{},{},{}",
                    event.offset, event.requested, event.bytes, event.errno
                )
            })
        }
        (Table::Probes, _) => chunk
            .samples
            .iter()
            .filter(|sample| source.filter.has_time(chunk.wall_ns(sample.end_ns)))
            .try_for_each(|sample| {
                let (host, probe, unit, name) = series_key(chunk, sample);
                let [start, end] =
                    [sample.start_ns, sample.end_ns].map(|ns| since_start(chunk.wall_ns(ns)));
                writeln!(
                    out,
                    "{start},{end},{},{}",
                    [host, probe, name, unit].map(|value| field(&value)).join(","),
                    sample.value
                )
            }),
        (Table::Extents, _) if source.filter.names(chunk).first() == Some(&true) => {
            chunk.extents.iter().try_for_each(|extent| {
                writeln!(
                    out,
                    "{},{},{},{},{},{}",
                    names[0],
                    extent.logical,
                    extent.physical,
                    extent.bytes,
                    extent.device,
                    extent.flags
                )
            })
        }
        _ => Ok(()),
    }
}

impl Summary {
    /// Checks that the trace has single calls.
    ///
    /// # Errors
    /// A message with the alternatives.
    pub fn require_calls(&self) -> Result<()> {
        let why =
            "this trace has only sums; export --table files or processes, or trace with detail 2";
        if self.has_only_sums { Err(why.to_owned()) } else { Ok(()) }
    }
}

/// Writes a table as CSV. Times are seconds since the trace's start.
///
/// # Errors
/// A message if a trace cannot be read, lacks the calls, or if `out` fails.
pub fn csv(
    source: &Source<'_>,
    summary: &Summary,
    table: Table,
    out: &mut dyn Write,
) -> Result<()> {
    let heading = match table {
        Table::Calls => {
            summary.require_calls()?;
            "start,duration,host,pid,rank,program,thread,call,file,offset,requested,bytes,errno"
        }
        Table::Files => "file,call,count,bytes,seconds,failed",
        Table::Processes => "host,pid,rank,program,call,count,bytes,seconds,failed",
        Table::Probes => "start,end,host,probe,figure,unit,value",
        Table::Extents => "file,logical,physical,bytes,device,flags",
    };
    writeln!(out, "{heading}").map_err(failed)?;
    match table {
        Table::Files => summary
            .files
            .iter()
            .try_for_each(|file| write_sums(out, &field(&file.shown_name()), &file.totals))
            .map_err(failed),
        Table::Processes => summary
            .processes
            .iter()
            .try_for_each(|process| {
                write_sums(
                    out,
                    &process_fields(&process.host, process.pid, process.rank, &process.program),
                    &process.totals,
                )
            })
            .map_err(failed),
        _ => source
            .read(|chunk| {
                write_rows(out, table, source, summary.span().start, chunk).map_err(failed)
            })
            .map(drop),
    }
}

/// Process ids repeat across hosts and programs, so each process gets its index plus one. The probes
/// belong to process 0.
fn write_events(
    out: &mut dyn Write,
    source: &Source<'_>,
    summary: &Summary,
    named: &mut BTreeSet<usize>,
    chunk: &Chunk,
) -> io::Result<()> {
    let since_start = |wall_ns: u64| Fixed(wall_ns.saturating_sub(summary.span().start), 3);
    for sample in chunk.samples.iter().filter(|sample| {
        sample.value.is_finite() && source.filter.has_time(chunk.wall_ns(sample.end_ns))
    }) {
        let (host, probe, unit, name) = series_key(chunk, sample);
        let name = json!(format!("{host} {probe} {name} ({unit})"));
        // A rate of 0 has no sample.
        let ends = [(sample.start_ns, sample.value), (sample.end_ns.saturating_sub(1), 0.0)];
        for (time_ns, value) in ends.into_iter().take(if unit == "B" { 1 } else { 2 }) {
            let time = since_start(chunk.wall_ns(time_ns));
            write!(
                out,
                ",\n{{\"ph\":\"C\",\"pid\":0,\"name\":{name},\"ts\":{time},\"args\":{{\"value\":{value}}}}}"
            )?;
        }
    }
    let (Some(process), Some(index)) = (&chunk.process, summary.process_index(chunk)) else {
        return Ok(());
    };
    let pid = index + 1;
    if named.insert(pid) {
        let rank = process.rank.map(|rank| format!("rank {rank}: ")).unwrap_or_default();
        let name = format!(
            "{rank}{} on {}, pid {}",
            text::path(&process.program),
            text::path(&chunk.host),
            process.pid
        );
        write!(
            out,
            ",\n{}",
            json!({ "ph": "M", "pid": pid, "name": "process_name", "args": { "name": name } })
        )?;
    }
    let names: Vec<String> =
        chunk.names.iter().map(|name| json!(text::path(name)).to_string()).collect();
    source.filter.events(chunk).try_for_each(|event| {
        let (name, start, duration) = (event.operation.name(), since_start(event.start_ns), Fixed(event.duration_ns, 3));
        write!(out, ",\n{{\"ph\":\"X\",\"cat\":\"io\",\"name\":\"{name}\",\"pid\":{pid},\"tid\":{},\"ts\":{start},\"dur\":{duration},", event.thread)?;
        write!(out, "\"args\":{{\"file\":{},\"offset\":{},\"bytes\":{},\"errno\":{}}}}}", names[event.file as usize], event.offset, event.bytes, event.errno)
    })
}

/// Writes the calls and the probes in Chrome's trace format, which Perfetto reads.
///
/// # Errors
/// As for [`csv`].
pub fn chrome(source: &Source<'_>, summary: &Summary, out: &mut dyn Write) -> Result<()> {
    summary.require_calls()?;
    let first =
        json!({ "ph": "M", "pid": 0, "name": "process_name", "args": { "name": "probes" } });
    write!(out, "{{\"displayTimeUnit\":\"ms\",\"traceEvents\":[\n{first}").map_err(failed)?;
    let mut named = BTreeSet::new();
    source.read(|chunk| write_events(out, source, summary, &mut named, chunk).map_err(failed))?;
    writeln!(out, "\n]}}").map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_of_a_spreadsheet_begins_with_a_formula() {
        assert_eq!(path_field(b"=1+2"), r#""\x3d1+2""#);
        assert_eq!(path_field(b"/a-b,\"c\"; @d\n"), r#""/a-b,""c""; \x40d\n""#);
    }
}
