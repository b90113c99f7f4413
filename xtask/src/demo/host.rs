//! The demo's cluster on the host: servers on files, in a directory with enough free space.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bb_testkit::{Auth, ClusterSpec, ServerSpec};

use super::source::Source;
use crate::cargo::root;

const SERVERS: usize = 4;
/// The least size of a server's commit log, for each shard.
const LOG_BYTES: u64 = 256 << 20;
/// Data devices per server.
const DEVICES: usize = 2;

/// Sizes a cluster for `source`, and puts it in the first candidate directory that supports
/// O_DIRECT and has enough free space.
pub fn spec(programs: &Path, source: &Source, shards: u32) -> Result<ClusterSpec, String> {
    let source_bytes = source.bytes;
    // The devices allow for parity, the padding of small files, an offline server and a margin.
    let device_bytes = (source_bytes * 9 / 20).max(256 << 20).next_multiple_of(64 << 20);
    let log_bytes = log_bytes_for(source).max(LOG_BYTES * u64::from(shards));
    let server_bytes = DEVICES as u64 * device_bytes + log_bytes;
    // The backing file system and the copy that is read back each hold the source once.
    let needed = SERVERS as u64 * server_bytes + 2 * source_bytes + (1 << 30);
    let temporary = std::env::var_os("TMPDIR").map(PathBuf::from);
    let parents =
        [Some(root().join("target")), temporary, Some("/var/tmp".into()), Some("/tmp".into())];
    let mut reasons = Vec::new();
    for parent in parents.into_iter().flatten() {
        if let Err(reason) = check_usable(&parent, needed) {
            reasons.push(format!("{}: {reason}", parent.display()));
            continue;
        }
        println!(
            "in {}: {SERVERS} servers, each with {DEVICES} devices of {} MiB and a log of {} MiB{}",
            parent.display(),
            device_bytes >> 20,
            log_bytes >> 20,
            if shards > 1 { format!(", in {shards} shards") } else { String::new() }
        );
        let server = ServerSpec::on_files(log_bytes, DEVICES, device_bytes).with_shards(shards);
        let spec = ClusterSpec::new(programs, &parent, vec![server; SERVERS]);
        // The first steps show that reads come from the buffer, so the backing files must stay empty.
        return Ok(ClusterSpec { automatic: false, auth: Auth::Key, ..spec });
    }
    Err(format!("no usable directory for the demo (set TMPDIR): {}", reasons.join("; ")))
}

/// With two servers down, each of the others holds all metadata, which may take a sixth of its log.
/// An eighth leaves a margin.
fn log_bytes_for(source: &Source) -> u64 {
    let records = source.files * 1500 + source.bytes / 4096;
    (8 * (source.inline_bytes + records)).next_multiple_of(64 << 20)
}

fn check_usable(parent: &Path, needed: u64) -> Result<(), String> {
    let mut options = std::fs::File::options();
    options.write(true).create_new(true).custom_flags(libc::O_DIRECT);
    tempfile::Builder::new()
        .make_in(parent, |path| options.open(path))
        .map_err(|error| format!("cannot create a file with O_DIRECT ({error})"))?;
    let file_system = rustix::fs::statfs(parent).map_err(|error| error.to_string())?;
    // Newer kernels allow O_DIRECT on tmpfs, but the demo is meant to show real storage.
    if file_system.f_type == libc::TMPFS_MAGIC {
        return Err("is in memory (tmpfs)".to_owned());
    }
    let block_bytes = u64::try_from(file_system.f_bsize).unwrap_or(0);
    let free = file_system.f_bavail.saturating_mul(block_bytes);
    if free < needed {
        return Err(format!("{} MiB free, {} MiB needed", free >> 20, needed >> 20));
    }
    Ok(())
}
