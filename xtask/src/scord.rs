//! Installs the library of ADMIRE, and the files with which programs written for scord are built.
//!
//! The library has a name of its own. Only the files for builds have scord's names.

use std::fs;
use std::path::Path;

use crate::Outcome;
use crate::cargo::root;
use crate::install::{copy, fill};

/// The library's soname.
pub const LIBRARY: &str = "libbb_admire.so.1";
const LINKER_SCRIPTS: [&str; 2] = ["lib/libscord.so", "lib/libscord-user.so"];
const HEADERS: [&str; 4] = ["extensions.h", "scord-user.h", "scord.h", "types.h"];
const PKG_CONFIG: &str = "lib/pkgconfig/scord.pc";

/// True for a path below the prefix that only builds need.
pub fn is_for_builds(name: &str) -> bool {
    name.starts_with("include/scord/") || LINKER_SCRIPTS.contains(&name) || name == PKG_CONFIG
}

/// True if scord itself is installed in `prefix`.
fn has_scord(prefix: &Path) -> bool {
    let types = fs::read_to_string(prefix.join("include/scord/types.h"));
    let is_binary =
        |name: &&str| fs::read(prefix.join(name)).is_ok_and(|it| it.starts_with(b"\x7fELF"));
    types.is_ok_and(|text| !text.contains("SCORD_BURSTBAY")) || LINKER_SCRIPTS.iter().any(is_binary)
}

/// Copies the files into `prefix`, for use at `final_prefix`. It replaces no file of scord.
pub fn lay_out(final_prefix: &Path, prefix: &Path, library: &Path) -> Outcome {
    copy(library, &prefix.join("lib").join(LIBRARY), 0o755)?;
    if has_scord(prefix) {
        let prefix = prefix.display();
        eprintln!("warning: {prefix} has scord, so -lscord and its headers stay as they are");
        return Ok(());
    }
    let source = root().join("client-lib/admire");
    for name in HEADERS.map(|name| format!("include/scord/{name}")) {
        copy(&source.join(&name), &prefix.join(&name), 0o644)?;
    }
    for name in LINKER_SCRIPTS {
        copy(&source.join("install/libscord.ld"), &prefix.join(name), 0o644)?;
    }
    fill(&source.join("install/scord.pc.in"), &prefix.join(PKG_CONFIG), final_prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installation_replaces_its_own_files_but_not_those_of_scord() {
        let directory = tempfile::tempdir().unwrap();
        let (prefix, library) = (directory.path(), root().join("LICENSE-MIT"));
        let [header, script] =
            ["include/scord/scord.h", "lib/libscord.so"].map(|it| prefix.join(it));
        lay_out(prefix, prefix, &library).unwrap();
        fs::write(&header, "old").unwrap();
        lay_out(prefix, prefix, &library).unwrap();
        assert_ne!(fs::read(&header).unwrap(), b"old");
        fs::write(&script, b"\x7fELF").unwrap();
        lay_out(prefix, prefix, &library).unwrap();
        assert_eq!(fs::read(&script).unwrap(), b"\x7fELF");
    }
}
