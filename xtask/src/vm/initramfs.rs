//! The guest's initial file system: BusyBox, kernel modules and the scripts in `guest/`.

use super::at;
use super::tools::Tools;

const DIRECTORY: usize = 0o040_755;
const PROGRAM: usize = 0o100_755;

/// Builds the archive. `settings` is a shell fragment that `init` reads.
pub fn build(tools: &Tools, settings: &str) -> Result<Vec<u8>, String> {
    let mut archive = Vec::new();
    for directory in ["bin", "modules"] {
        append(&mut archive, directory, DIRECTORY, &[]);
    }
    let busybox = tools.busybox();
    append(&mut archive, "bin/busybox", PROGRAM, &std::fs::read(&busybox).map_err(at(&busybox))?);
    append(&mut archive, "init", PROGRAM, include_bytes!("guest/init.sh"));
    append(&mut archive, "bin/qmp", PROGRAM, include_bytes!("guest/qmp.sh"));
    append(&mut archive, "bin/restore", PROGRAM, include_bytes!("guest/restore.sh"));
    append(&mut archive, "settings", PROGRAM, settings.as_bytes());
    for (index, module) in tools.boot_modules()?.iter().enumerate() {
        append(&mut archive, &format!("modules/{index:03}.ko"), PROGRAM, module);
    }
    append(&mut archive, "TRAILER!!!", 0, &[]);
    Ok(archive)
}

/// Appends an entry in cpio's "newc" format.
fn append(archive: &mut Vec<u8>, name: &str, mode: usize, contents: &[u8]) {
    // inode, mode, uid, gid, links, mtime, size, four device numbers, name size, checksum
    let fields = [0, mode, 0, 0, 1, 0, contents.len(), 0, 0, 0, 0, name.len() + 1, 0];
    let header: String = fields.iter().map(|field| format!("{field:08x}")).collect();
    for part in [format!("070701{header}{name}\0").as_bytes(), contents] {
        archive.extend_from_slice(part);
        archive.resize(archive.len().next_multiple_of(4), 0);
    }
}
