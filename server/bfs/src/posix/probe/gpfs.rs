//! Asks GPFS whether a stat shows the mtime of another node's write. No call on one node reveals it.

use std::path::Path;
use std::process::Command;

use crate::posix::mount::Mount;

const MMLSFS: &str = "/usr/lpp/mmfs/bin/mmlsfs";

/// Returns `None` for a GPFS whose setting is unknown.
pub(super) fn has_exact_mtimes(mount: &Mount) -> Option<bool> {
    ask(Path::new(MMLSFS), mount)
}

fn ask(mmlsfs: &Path, mount: &Mount) -> Option<bool> {
    // The mount options override the file system's setting.
    if mount.kind != "gpfs" || mount.has("mtime") {
        return Some(true);
    }
    if mount.has("nomtime") {
        return Some(false);
    }
    let output = Command::new(mmlsfs).args([&mount.source, "-E"]).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).to_lowercase();
    match text.split_whitespace().skip_while(|word| *word != "-e").nth(1)? {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_mtimes_come_from_the_mount_options_or_from_mmlsfs() {
        // The shell stands in for mmlsfs, and runs the "device" as its script.
        let script = tempfile::NamedTempFile::new().unwrap();
        let answer = |kind: &str, options: &str, value: &str| {
            let text = format!("echo flag value description; echo \" $1  {value}  Exact mtime\"");
            std::fs::write(&script, text).unwrap();
            let table = format!("7 1 0:4 / /g rw - {kind} {} {options}\n", script.path().display());
            ask(Path::new("/bin/sh"), &Mount::parse(0, 7, &table))
        };
        assert_eq!(answer("gpfs", "rw", "Yes"), Some(true));
        assert_eq!(answer("gpfs", "rw", "no"), Some(false));
        assert_eq!(answer("gpfs", "rw", ""), None);
        assert_eq!(answer("gpfs", "rw,mtime", "no"), Some(true));
        assert_eq!(answer("gpfs", "rw,nomtime", "yes"), Some(false));
        assert_eq!(answer("ext4", "rw", "no"), Some(true));
    }
}
