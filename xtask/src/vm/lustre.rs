//! An installation of Lustre and ZFS that was built elsewhere.

use std::path::{Path, PathBuf};

use super::at;
use super::tools::release;

/// The programs that show whether both are complete.
const PROGRAMS: [&str; 5] = ["zpool", "mkfs.lustre", "mount.lustre", "lctl", "lfs"];

/// A directory whose files the guest adds to its own root.
#[derive(Clone)]
pub struct Lustre {
    pub directory: PathBuf,
    /// The Debian package of the kernel for which its modules were built.
    pub kernel_package: String,
}

impl Lustre {
    /// Checks the directory, and finds its kernel.
    pub fn find(directory: &Path) -> Result<Self, String> {
        let directory = directory.canonicalize().map_err(at(directory))?;
        for program in PROGRAMS {
            let has = |folder: &&str| directory.join(folder).join(program).exists();
            if !["sbin", "usr/sbin", "usr/bin"].iter().any(has) {
                return Err(format!(
                    "{} has no {program} in sbin, usr/sbin or usr/bin; see docs/internals/guest.md",
                    directory.display()
                ));
            }
        }
        let kernel_package = format!("linux-image-{}", release(&directory)?);
        Ok(Self { directory, kernel_package })
    }
}
