//! The traces that a report reads, and the part of them that it shows.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;

use bb_icf::Selection;
use bb_spool::Event;
use rustc_hash::FxHashSet;

use super::Summary;
use crate::format::{Chunk, Reader};
use crate::{Result, cannot, shown};

/// Bounds the memory for finding chunks that occur twice.
const CHUNKS_COMPARED_MAX: usize = 900_000;

/// A part of a trace.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The times of the calls, in nanoseconds since 1970.
    pub window: Option<Range<u64>>,
    /// The files.
    pub files: Selection,
}

impl Filter {
    pub(super) fn is_whole(&self) -> bool {
        self.window.is_none() && self.files == Selection::default()
    }

    pub(super) fn has_time(&self, wall_ns: u64) -> bool {
        self.window.as_ref().is_none_or(|window| window.contains(&wall_ns))
    }

    /// For each name of a chunk, whether it is selected.
    pub(super) fn names(&self, chunk: &Chunk) -> Vec<bool> {
        chunk.names.iter().map(|name| self.files.contains(&[name])).collect()
    }

    /// The selected calls of a chunk, with their times since 1970.
    pub(super) fn events<'a>(&'a self, chunk: &'a Chunk) -> impl Iterator<Item = Event> + 'a {
        let names = self.names(chunk);
        let events = chunk.calls.iter().flat_map(|calls| calls.events(chunk.names.len()));
        let events = events.map(|event| Event { start_ns: chunk.wall_ns(event.start_ns), ..event });
        events.filter(move |event| names[event.file as usize] && self.has_time(event.start_ns))
    }
}

/// Trace files.
pub struct Source<'a> {
    /// Their paths.
    pub paths: &'a [PathBuf],
    /// The part to show.
    pub filter: Filter,
    /// Gets the bytes that were read since its last call.
    pub progress: &'a dyn Fn(u64),
}

impl Source<'_> {
    /// Passes each chunk to `visit`. Returns the bytes that belong to no whole chunk.
    pub(super) fn read(&self, mut visit: impl FnMut(&Chunk) -> Result<()>) -> Result<u64> {
        let (mut skipped, mut seen) = (0, FxHashSet::default());
        for path in self.paths {
            let failed = cannot("read", path);
            if !path.metadata().map_err(&failed)?.is_file() {
                return Err(format!("cannot read '{}': it is not a regular file", shown(path)));
            }
            let (mut reader, mut reported) = (Reader::new(File::open(path).map_err(&failed)?), 0);
            if !reader.is_trace().map_err(&failed)? {
                return Err(format!("'{}' is not a trace", shown(path)));
            }
            while let Some(chunk) = reader.next_chunk().map_err(&failed)? {
                // A list of files may have both a merged trace and its parts.
                let key = (chunk.end_ns, reader.member().last_chunk::<8>().copied());
                if !seen.contains(&key) {
                    seen.extend((seen.len() < CHUNKS_COMPARED_MAX).then_some(key));
                    visit(&chunk)?;
                }
                (self.progress)(reader.bytes - std::mem::replace(&mut reported, reader.bytes));
            }
            skipped += reader.skipped;
        }
        Ok(skipped)
    }

    /// Reads the sums.
    ///
    /// # Errors
    /// A message that names a file that cannot be read.
    pub fn summarize(&self) -> Result<Summary> {
        let mut summary = Summary::default();
        summary.skipped_bytes = self.read(|chunk| {
            let _: () = summary.add(chunk, &self.filter);
            Ok(())
        })?;
        if !self.filter.is_whole() && summary.files.is_empty() && !summary.has_extents() {
            summary
                .note("no call matches --file, --from and --to; --file needs detail 1 or 2".into());
        }
        for path in self
            .paths
            .iter()
            .filter(|path| path.metadata().is_ok_and(|metadata| metadata.len() == 0))
        {
            summary.note(format!("'{}' is empty", shown(path)));
        }
        Ok(summary)
    }

    /// Limits the report to these nanoseconds after the trace's start. This reads the trace once.
    ///
    /// # Errors
    /// As for [`Self::summarize`], or if the trace has no single calls.
    pub fn select_times(&mut self, times: Range<u64>) -> Result<()> {
        let whole = self.summarize()?;
        if whole.has_only_sums {
            return Err("a range of time needs a trace with detail 2".to_owned());
        }
        let start = whole.span().start;
        self.filter.window =
            Some(start.saturating_add(times.start)..start.saturating_add(times.end));
        Ok(())
    }
}
