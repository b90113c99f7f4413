//! Builds `bbd` against the SPDK that is installed on this machine.

use std::path::{Path, PathBuf};

use crate::cargo::{command, output, run as start, target_directory};
use crate::pgo::Pgo;

/// Builds the server, and returns its path. The device benchmark is beside it. Both link this
/// machine's libraries, as SPDK does.
pub fn build_server() -> Result<PathBuf, String> {
    if output(command("pkg-config").args(["--exists", "spdk_nvme"])).is_err() {
        return Err(
            "--spdk needs an installed SPDK, but pkg-config cannot find spdk_nvme; add the \
                    directory of spdk_nvme.pc to PKG_CONFIG_PATH (see docs/admin/packages.md)"
                .to_owned(),
        );
    }
    let mut cargo = Pgo::find()?.cargo();
    cargo.args(["build", "--locked", "--release", "--package=bb-server", "--bin=bbd"]);
    cargo.args(["--package=bb-bench", "--bin=device"]);
    start(cargo.arg("--features=bb-server/spdk,bb-bench/spdk"))?;
    Ok(target_directory()?.join("release/bbd"))
}

/// True if the program contains SPDK. Its messages name its functions, so this survives `strip`.
pub fn is_in(program: &Path) -> bool {
    let mut grep = command("grep");
    output(grep.env("LC_ALL", "C").args(["-qF", "nvme_ctrlr_process_init"]).arg(program)).is_ok()
}

/// SPDK does not start without OpenSSL's configuration file, which Debian ships apart from the
/// library.
pub fn debian_dependency(program: &Path) -> Option<String> {
    is_in(program).then(|| "openssl".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_with_spdk_depends_on_openssl() {
        let program = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(debian_dependency(program.path()), None);
        std::fs::write(&program, b"\0nvme_ctrlr_process_init\0").unwrap();
        assert_eq!(debian_dependency(program.path()).as_deref(), Some("openssl"));
    }
}
