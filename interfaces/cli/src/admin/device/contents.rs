//! Identifies what a namespace contains. blkid(8) recognizes the foreign formats.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::host::system_program;
use crate::output::local_error;

/// The same range that `bbd format` requires to be zero.
const HEAD_BYTES: u64 = 1 << 20;
/// The first bytes of Burstbay's superblocks (docs/internals/format-blockstore.md,
/// docs/internals/format-commitlog.md).
const MAGICS: [(&[u8], &str); 2] = [(b"BBDATA\r\n", "data device"), (b"BBLOGSB\0", "commit log")];

/// What a namespace contains.
#[derive(Debug, PartialEq, Eq)]
pub enum Contents {
    Blank,
    /// A Burstbay format, by name.
    Burstbay(&'static str),
    /// A file system, partition table or volume, described with its article.
    Foreign(String),
    /// Data without a known signature.
    Unrecognized,
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("no data"),
            Self::Burstbay(kind) => write!(f, "a Burstbay {kind}"),
            Self::Foreign(description) => f.write_str(description),
            Self::Unrecognized => f.write_str("unrecognized data"),
        }
    }
}

/// Reads the device at `path`. The error says why it could not be checked.
pub fn probe(path: &Path) -> Result<Contents, String> {
    let mut head = Vec::new();
    File::open(path)
        .and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head))
        .map_err(|error| local_error(&error))?;
    // Foreign signatures come first: fdisk and mdadm leave the first bytes of a device intact.
    if let Some(description) = foreign_signature(path)? {
        return Ok(Contents::Foreign(description));
    }
    Ok(match MAGICS.iter().find(|(magic, _)| head.starts_with(magic)) {
        Some((_, kind)) => Contents::Burstbay(kind),
        None if head.iter().all(|byte| *byte == 0) => Contents::Blank,
        None => Contents::Unrecognized,
    })
}

fn foreign_signature(path: &Path) -> Result<Option<String>, String> {
    let output = system_program("blkid", |blkid| blkid.args(["-p", "-o", "export"]).arg(path))?;
    match output.status.code() {
        Some(0) => {}
        Some(2) => return Ok(None),
        Some(8) => return Ok(Some("several conflicting signatures".to_owned())),
        _ => return Err(format!("blkid: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key| text.lines().find_map(|line| line.strip_prefix(key));
    let (name, kind) = match (value("TYPE="), value("PTTYPE=")) {
        (Some(name), _) if value("USAGE=") == Some("filesystem") => (name, "file system"),
        (Some(name), _) => (name, "signature"),
        (None, Some(name)) => (name, "partition table"),
        (None, None) => return Ok(None),
    };
    let vowel_sound =
        name.starts_with(['a', 'e', 'i', 'o', 'x', 'f', 'n']) || name.starts_with("LVM");
    Ok(Some(format!("{} {name} {kind}", if vowel_sound { "an" } else { "a" })))
}
