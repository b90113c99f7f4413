//! Tells whether a program will load the preload library.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// The library's file name.
pub const LIBRARY: &str = "libbb_preload.so";
/// Its other name, under which it takes its settings from the variables of Hercules.
pub const HERCULES_LIBRARY: &str = "libimss_posix.so";

/// The file name of the path translator, which a job on a mount has instead.
pub const TRANSLATOR: &str = "libbb_paths.so";
/// The file name of the tracer.
pub const TRACER: &str = "libbb_trace.so";
/// While this variable equals `LD_PRELOAD`, the library serves only the layers of `bbctl trace`, and leaves the
/// buffer's paths to the mount.
pub const LAYERS_ONLY: &str = "BB_TRACE_LAYERS_ONLY";

/// The paths in a value of `LD_PRELOAD`.
pub fn entries(list: &[u8]) -> impl Iterator<Item = &OsStr> {
    list.split(|byte| b" :".contains(byte)).filter(|path| !path.is_empty()).map(OsStr::from_bytes)
}

/// True if `path` names a copy of the library.
pub fn is_library(path: &OsStr) -> bool {
    [LIBRARY, HERCULES_LIBRARY].iter().any(|name| Path::new(path).ends_with(name))
}

/// True if `path` names a copy of the path translator.
pub fn is_translator(path: &OsStr) -> bool {
    Path::new(path).ends_with(TRANSLATOR)
}

/// Why a program ignores `LD_PRELOAD`, as the predicate of a sentence.
pub fn obstacle(path: &Path) -> Option<&'static str> {
    let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let (uid, gid) = crate::syscalls::file_ids();
    let changes_user = metadata.mode() & libc::S_ISUID != 0 && metadata.uid() != uid;
    let changes_group = metadata.mode() & libc::S_ISGID != 0 && metadata.gid() != gid;
    if changes_user || changes_group {
        return Some("is setuid or setgid");
    }
    File::open(path).and_then(|file| is_static(&file)).ok()?.then_some("is statically linked")
}

/// True for a 64-bit little-endian ELF file that names no dynamic loader.
fn is_static(file: &File) -> io::Result<bool> {
    fn field<const N: usize>(file: &File, offset: u64) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes)
    }
    if field(file, 0)? != *b"\x7fELF\x02\x01" {
        return Ok(false);
    }
    // `e_phoff`, `e_phentsize` and `e_phnum`.
    let table = u64::from_le_bytes(field(file, 32)?);
    let (entry_bytes, entries) =
        (u16::from_le_bytes(field(file, 54)?), u16::from_le_bytes(field(file, 56)?));
    for index in 0..u64::from(entries) {
        let entry = table.saturating_add(index * u64::from(entry_bytes));
        if u32::from_le_bytes(field(file, entry)?) == libc::PT_INTERP {
            return Ok(false);
        }
    }
    Ok(true)
}
