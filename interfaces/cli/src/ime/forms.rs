//! The output that `ime-ctl` and the other commands share. Scripts parse it.

use bb_proto::Fid;
use bb_proto::meta::{ByteCounts, FileState};

use crate::output;

/// Formats a number of bytes, with a unit if it is for a `human`.
pub fn size(bytes: u64, human: bool) -> String {
    if human { output::bytes(bytes) } else { bytes.to_string() }
}

/// The dirty, clean and syncing bytes.
pub fn sizes(bytes: &ByteCounts, human: bool) -> [String; 3] {
    [bytes.dirty, bytes.clean, bytes.pending].map(|count| size(count, human))
}

/// Whether a file has data in the buffer that a purge has not released.
pub const fn is_buffered(bytes: &ByteCounts) -> bool {
    bytes.dirty > 0 || bytes.pending > 0 || bytes.clean > 0
}

/// The six lines of frag-stat.
pub fn frag_stat(path: &[u8], state: &FileState, human: bool) -> String {
    let [dirty, clean, syncing] = sizes(&state.bytes.unwrap_or_default(), human);
    let (path, slices) = (output::path(path), crate::statistics::slices(state).join(" "));
    let slices = if slices.is_empty() { slices } else { format!("  {slices}") };
    format!(
        "   File: `{path}'\n         Number of bytes:\n  Dirty: {dirty}\n  Clean: {clean}\n\
         Syncing: {syncing}\nData on Slices:{slices}"
    )
}

/// A file's id, and its path if the output must tell several files apart.
pub fn fid(fid: Fid, path: Option<&[u8]>) -> String {
    path.map_or_else(|| fid.to_string(), |path| format!("{fid} {}", output::path(path)))
}
