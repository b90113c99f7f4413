//! Writes a collector's chunks to the run's destination, or to a file per process.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use bb_icf::{Icf, NamePart, Run};
use serde::{Deserialize, Serialize};

use crate::clock::{SECOND_NS, now_ns, offset_ns};
use crate::format::{Chunk, Process, encode};
use crate::sink::{Address, Sink};
use crate::{Result, shown};

const NOTES_MAX: usize = 100;
const SAMPLES_MAX: usize = 10_000;

/// What a collector has done so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The events in the trace.
    pub events: u64,
    /// The events that are not.
    pub dropped: u64,
    /// The traced processes.
    pub processes: u64,
    /// The processes that have outlived the launcher's program.
    pub running: usize,
    /// The first of the files that were written without `-c`, and their number.
    pub files: (String, usize),
    /// Reasons why the trace is incomplete.
    pub notes: Vec<String>,
    /// The first failure to write.
    pub error: Option<String>,
}

/// The name of this host.
pub fn host_name() -> Vec<u8> {
    let name = std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim_ascii_end().to_vec()
}

pub struct Output<'a> {
    run: &'a Run,
    name: &'a [NamePart],
    /// The fields that all chunks have.
    common: Chunk,
    /// With `-c`.
    sink: Option<Result<Sink>>,
    /// Without it: the files so far, and the one that also gets the samples and notes.
    files: BTreeSet<PathBuf>,
    first: Option<PathBuf>,
    /// The samples and notes that are not written yet.
    pub of_host: Chunk,
    flushed_ns: u64,
    pub outcome: Outcome,
}

impl<'a> Output<'a> {
    pub fn new(run: &'a Run, icf: &'a Icf) -> Self {
        let common = Chunk {
            run: run.id.clone(),
            host: host_name(),
            clock_offset_ns: offset_ns(),
            ..Chunk::default()
        };
        let address = (!run.output.is_empty()).then(|| Address::parse(&run.output, &run.directory));
        let sink = address.map(|address| Sink::open(&address, run));
        let (files, first, of_host, outcome) = Default::default();
        let mut output = Self {
            run,
            name: &icf.output_name,
            common,
            sink,
            files,
            first,
            of_host,
            flushed_ns: now_ns(),
            outcome,
        };
        if output.sink.is_some() {
            // This marks the file as that of the run.
            output.write(Chunk { is_first: true, ..Chunk::default() }, 0);
        } else if let Err(error) = rustix::fs::access(
            output.path(None).parent().unwrap_or(&run.directory),
            rustix::fs::Access::WRITE_OK,
        ) {
            output.outcome.error = Some(crate::cannot("create", &output.path(None))(error.into()));
        }
        output
    }

    fn path(&self, process: Option<&Process>) -> PathBuf {
        let part = |part: &NamePart| match (part, process) {
            (NamePart::Text(text), _) => text.clone().into_bytes(),
            (NamePart::Host, _) => self.common.host.clone(),
            (NamePart::Program, None) => b"iot".to_vec(),
            (NamePart::Program, Some(process)) => {
                process.program.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec()
            }
            (NamePart::Pid, _) => {
                process.map_or(std::process::id(), |process| process.pid).to_string().into_bytes()
            }
            (NamePart::Rank, _) => process
                .and_then(|process| process.rank)
                .map_or("none".into(), |rank| rank.to_string())
                .into_bytes(),
        };
        let mut name: Vec<u8> = self.name.iter().flat_map(part).collect();
        if !name.ends_with(b".trace") {
            name.extend(b".trace");
        }
        self.run.directory.join(OsString::from_vec(name))
    }

    fn write_own_file(&mut self, process: Option<&Process>, member: &[u8]) -> Result<()> {
        let path =
            self.first.clone().filter(|_| process.is_none()).unwrap_or_else(|| self.path(process));
        let run = (!self.files.contains(&path)).then_some(&*self.run.id);
        let mut sink = Sink::file(&path, run)?;
        let first = self.first.get_or_insert_with(|| path.clone());
        let first = shown(first.strip_prefix(&self.run.directory).unwrap_or(first));
        self.files.insert(path);
        self.outcome.files = (first, self.files.len());
        sink.write(member)
    }

    /// Writes a chunk with so many events. Returns false if they are lost.
    pub fn write(&mut self, chunk: Chunk, events: u64) -> bool {
        let Chunk { run, host, clock_offset_ns, .. } = self.common.clone();
        let chunk = Chunk { run, host, clock_offset_ns, end_ns: now_ns(), ..chunk };
        let member = encode(&chunk);
        let result = match &mut self.sink {
            Some(sink) => {
                sink.as_mut().map_err(|why| why.clone()).and_then(|sink| sink.write(&member))
            }
            None => self.write_own_file(chunk.process.as_ref(), &member),
        };
        let outcome = &mut self.outcome;
        *(if result.is_ok() { &mut outcome.events } else { &mut outcome.dropped }) += events;
        result.map_err(|why| _ = outcome.error.get_or_insert(why)).is_ok()
    }

    /// Records a reason why the trace is incomplete, once.
    pub fn note(&mut self, text: String) {
        let is_last = self.outcome.notes.len() == NOTES_MAX;
        let text = if is_last { "further warnings are left out".to_owned() } else { text };
        if self.outcome.notes.len() <= NOTES_MAX && !self.outcome.notes.contains(&text) {
            self.outcome.notes.push(text.clone());
            self.of_host.notes.push(text);
        }
    }

    /// Like [`Self::note`], for calls that the trace lacks.
    pub fn note_missing_calls(&mut self, text: String) {
        self.of_host.lacks_calls |= !self.outcome.notes.contains(&text);
        self.note(text);
    }

    /// Writes the last chunk.
    pub fn end(&mut self) {
        self.flush(true);
        if self.sink.is_some() {
            self.write(Chunk { has_ended: true, ..Chunk::default() }, 0);
        }
    }

    /// Writes the samples and notes if they are due. Without `-c`, they wait for a process's file.
    pub fn flush(&mut self, is_forced: bool) {
        let has_file = self.sink.is_some() || self.first.is_some();
        let is_due = is_forced
            || self.of_host.samples.len() >= SAMPLES_MAX
            || has_file && now_ns() - self.flushed_ns >= SECOND_NS;
        while is_due && self.of_host != Chunk::default() {
            let rest = self.of_host.samples.split_off(self.of_host.samples.len().min(SAMPLES_MAX));
            let chunk =
                std::mem::replace(&mut self.of_host, Chunk { samples: rest, ..Chunk::default() });
            self.write(chunk, 0);
            self.flushed_ns = now_ns();
        }
    }
}
