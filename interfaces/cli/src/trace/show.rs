//! The commands that read traces, and `llfie`.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bb_client::config::instance;
use bb_icf::{Pattern, Selection};
use bb_instances::directory;
use bb_instances::process::Caught;
use bb_staging::error::{cannot, invalid};
use bb_staging::events::{Meter, Total};
use bb_staging::text::shown;
use bb_trace_tools::format::{Reader, encode};
use bb_trace_tools::listen::Listener;
use bb_trace_tools::report as render;
use bb_trace_tools::report::{Filter, Source, Summary, Table};
use bb_trace_tools::sink::Sink;
use serde_json::json;

use super::Result;
use super::arguments::{Export, Extents, Format, Input, Listen, Report, TableName};
use crate::progress::ProgressMeter;
use crate::report;

/// Reads the sums of the input, and calls `then`, which reads it so many more times.
fn with_input<T>(
    input: &Input,
    passes: u64,
    then: impl FnOnce(&Source<'_>, &Summary) -> Result<T>,
) -> Result<T> {
    let base = std::env::current_dir().unwrap_or_default();
    let patterns = input.file.iter().map(|it| Pattern::new(it, base.as_os_str().as_bytes()));
    let include = patterns.collect::<std::result::Result<_, _>>().map_err(invalid)?;
    let times =
        (input.from.or(input.to)).map(|_| input.from.unwrap_or(0)..input.to.unwrap_or(u64::MAX));
    if times.as_ref().is_some_and(std::ops::Range::is_empty) {
        return Err(invalid("--from must be before --to"));
    }
    let bytes: u64 = input.traces.iter().flat_map(|it| it.metadata()).map(|it| it.len()).sum();
    let meter = ProgressMeter::new("reading");
    meter.start(Total::Bytes(bytes * (1 + passes + u64::from(times.is_some()))));
    let filter = Filter { window: None, files: Selection { include, exclude: Vec::new() } };
    let mut source =
        Source { paths: &input.traces, filter, progress: &|bytes| meter.advance(bytes) };
    let result =
        times.map_or(Ok(()), |it| source.select_times(it)).and_then(|()| source.summarize());
    if passes == 0 {
        meter.finish();
    }
    let result = result.map_err(Into::into).and_then(|summary| then(&source, &summary));
    meter.finish();
    result
}

/// A mistyped `-o` must not destroy a trace.
fn check_output(path: &Path) -> Result<()> {
    let is_trace = |file| Reader::new(file).is_trace().unwrap_or(false);
    if path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
        && File::open(path).is_ok_and(is_trace)
    {
        return Err(invalid(format!(
            "{} is a trace; choose another name for the output",
            shown(path)
        )));
    }
    Ok(())
}

/// A reader that closes the pipe has seen enough.
fn to_stdout(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    match write(&mut out).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}

fn print(summary: &Summary, is_json: bool, has_all_rows: bool) -> Result<()> {
    to_stdout(|out| {
        if is_json { render::json(summary, out) } else { render::text(summary, has_all_rows, out) }
    })
}

pub fn report(what: &Report, is_json: bool) -> Result<()> {
    let Some(path) = &what.output else {
        return with_input(&what.input, 0, |_, summary| print(summary, is_json, what.all));
    };
    check_output(path)?;
    if path.extension().is_some_and(|it| ["json", "csv", "txt"].iter().any(|other| it == *other)) {
        return Err(invalid(
            "-o writes HTML; redirect the text or --json, or use `bbctl trace export`",
        ));
    }
    with_input(&what.input, 1, |source, summary| {
        std::fs::write(path, render::html(source, summary)?).map_err(cannot("write", path))?;
        if is_json {
            return print(summary, true, true);
        }
        summary.warnings().iter().for_each(report::warning);
        Ok(())
    })
}

pub fn export(what: &Export, is_json: bool) -> Result<()> {
    let names_json =
        what.output.as_ref().is_some_and(|it| it.extension().is_some_and(|it| it == "json"));
    let format = what.format.unwrap_or(if names_json { Format::Chrome } else { Format::Csv });
    let table = match what.table {
        Some(_) if format == Format::Chrome => return Err(invalid("--table applies only to CSV")),
        None | Some(TableName::Calls) => Table::Calls,
        Some(TableName::Files) => Table::Files,
        Some(TableName::Processes) => Table::Processes,
        Some(TableName::Probes) => Table::Probes,
        Some(TableName::Extents) => Table::Extents,
    };
    what.output.as_deref().map_or(Ok(()), check_output)?;
    // SAFETY: the call takes no pointers. A closed pipe then ends the export as it ends cat(1).
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    report::reserve_stdout();
    with_input(&what.input, 1, |source, summary| {
        if table == Table::Calls {
            summary.require_calls()?;
        }
        let mut out: BufWriter<Box<dyn Write>> = BufWriter::new(match &what.output {
            Some(path) => Box::new(File::create(path).map_err(cannot("write", path))?),
            None => Box::new(io::stdout().lock()),
        });
        match format {
            Format::Csv => render::csv(source, summary, table, &mut out)?,
            Format::Chrome => render::chrome(source, summary, &mut out)?,
        }
        summary.warnings().iter().for_each(report::warning);
        out.flush()?;
        if let Some(path) = what.output.as_ref().filter(|_| is_json) {
            writeln!(io::stdout(), "{}", json!({ "output": path.to_string_lossy() }))?;
        }
        Ok(())
    })
}

/// Creates a trace file, or empties an old one.
fn create(path: &Path) -> Result<Sink> {
    let id = format!("{:x}", u64::from_le_bytes(directory::random()?));
    Ok(Sink::file(path, Some(&id))?)
}

pub fn listen(what: &Listen, is_json: bool) -> Result<()> {
    let (stop, listener) = (
        Caught::watch(&[libc::SIGINT, libc::SIGTERM, libc::SIGHUP])?,
        Listener::bind(&what.address, instance::home()?.as_ref())?,
    );
    let sink = what.collect.as_deref().map(create).transpose()?;
    let say = |object: serde_json::Value, text: String| {
        let _ = writeln!(io::stdout(), "{}", if is_json { object.to_string() } else { text });
    };
    say(json!({ "listening": listener.address }), format!("listening on {}", listener.address));
    let show = |status: &_| say(json!({ "status": status }), format!("{status}"));
    print(&listener.run(sink, what.once, || stop.take(), show)?, is_json, false)
}

pub fn extents(what: &Extents, is_json: bool) -> Result<()> {
    let (mut sink, mut summary, mut result) = (None, Summary::default(), Ok(()));
    for file in &what.files {
        let read = bb_trace_tools::extents::read(file, |chunk| {
            let Some(path) = &what.collect else {
                summary.add(&chunk, &Filter::default());
                return Ok(());
            };
            let open = sink.take().map_or_else(|| create(path).map_err(|it| it.to_string()), Ok)?;
            sink.insert(open).write(&encode(&chunk))
        });
        if let Err(why) = read {
            std::mem::replace(&mut result, Err(why.into())).unwrap_or_else(report::error);
        }
    }
    if let Some(path) = what.collect.as_ref().filter(|_| is_json && result.is_ok()) {
        return Ok(writeln!(io::stdout(), "{}", json!({ "output": path.to_string_lossy() }))?);
    }
    if summary.has_extents() { print(&summary, is_json, true).and(result) } else { result }
}
