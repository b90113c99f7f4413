//! Builds the Debian root that all hosts share, and package repositories for it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::remove;
use crate::Outcome;
use crate::cargo::output;
use crate::vm::at;

/// What a host has before the playbooks run.
const INSTALLED: &str = "systemd,systemd-sysv,dbus,python3,openssh-server,iproute2,procps";
/// What the playbooks may install. The hosts have no route to a mirror, so the image contains one.
const AVAILABLE: &str = "munge libmunge2 fuse3 prometheus libisal2 slurmctld slurmd slurm-client sudo \
                         openssl fio jq mpich gcc libc6-dev libslurm-dev";
const MIRROR: &str = "http://deb.debian.org/debian";
const SOURCES: &str =
    "deb [trusted=yes] file:/srv/debian ./\ndeb [trusted=yes] file:/srv/burstbay ./\n";

/// The release that the hosts run.
#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Debian {
    /// Debian 12, with Slurm 22.05
    #[value(name = "12")]
    Bookworm,
    /// Debian 13, with Slurm 24.11
    #[value(name = "13")]
    Trixie,
}

/// Returns the image, which is built once for each choice of packages. Its mirror is replaced
/// separately, which takes only seconds.
pub fn get(directory: &Path, debian: Debian) -> Result<PathBuf, String> {
    let (name, suite, allocator) = match debian {
        Debian::Bookworm => ("image", "bookworm", "libmimalloc2.0"),
        Debian::Trixie => ("image-13", "trixie", "libmimalloc3"),
    };
    let (image, stamp) = (directory.join(name), directory.join(format!("{name}.packages")));
    let available = format!("{AVAILABLE} {allocator}");
    let recipe = format!("{INSTALLED}\n{available}\n");
    let found = fs::read_to_string(&stamp).ok().filter(|_| image.is_dir()).unwrap_or_default();
    if found == recipe {
        return Ok(image);
    }
    remove(&stamp)?;
    if found.lines().next() != Some(INSTALLED) {
        println!("building a Debian {suite} image with debootstrap (about three minutes, once)");
        remove(&image)?;
        // Its mounts disappear with the namespace, also after an interruption.
        let mut debootstrap = Command::new("unshare");
        debootstrap.args(["--mount", "debootstrap", "--variant=minbase", "--include", INSTALLED]);
        output(debootstrap.arg(suite).arg(&image).arg(MIRROR))?;
    }
    add_mirror(&image, suite, &available)?;
    fs::write(&stamp, recipe).map_err(at(&stamp))?;
    Ok(image)
}

fn add_mirror(image: &Path, suite: &str, available: &str) -> Outcome {
    let script = format!(
        "echo deb {MIRROR} {suite} main >/etc/apt/sources.list
         apt-get -q update
         rm -rf /srv/debian
         mkdir -p /srv/debian/partial /srv/burstbay
         apt-get -q -y --download-only --no-install-recommends -o Dir::Cache::Archives=/srv/debian \
             install {available}
         apt-get clean
         rm -r /srv/debian/partial /var/lib/apt/lists/*
         : >/etc/machine-id"
    );
    output(Command::new("chroot").arg(image).args(["sh", "-ec", &script]))?;
    index(&image.join("srv/debian"))?;
    let sources = image.join("etc/apt/sources.list");
    fs::write(&sources, SOURCES).map_err(at(&sources))
}

/// Makes a directory of packages a repository.
pub fn index(directory: &Path) -> Outcome {
    let packages = output(Command::new("dpkg-scanpackages").arg(".").current_dir(directory))?;
    fs::write(directory.join("Packages"), packages).map_err(at(directory))
}
