//! The packages: their relations, and the files of each.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{notices, reported_version, spdk};
use crate::architecture::Architecture;
use crate::cargo::{command, output, root};
use crate::install::{self, Binaries, Symbols};
use crate::vm::at;
use crate::{Outcome, bb_conf, scord};

/// The package on which all others depend.
pub const CLIENT: &str = "burstbay-client";
/// The package of `bbd`.
pub const SERVER: &str = "burstbay-server";
const DEVELOPMENT: &str = "burstbay-dev";
const IME: &str = "burstbay-ime-compat";
const SLURM: &str = "burstbay-slurm";
const SCORD: &str = "burstbay-scord-dev";

/// The directory of the licences and the manual.
pub const DOCUMENTS: &str = "usr/share/doc/burstbay";
const EXAMPLES: &str = "usr/share/burstbay/examples";
const IME_PREFIX: &str = "opt/ddn/ime";

/// A file of a package.
#[derive(Clone)]
pub enum Entry {
    /// A file that is not executable.
    Data(Vec<u8>),
    /// An executable script.
    Script(Vec<u8>),
    /// A stripped program at this path.
    Program(PathBuf),
    /// A stripped shared library at this path.
    Library(PathBuf),
    /// A symbolic link with this text.
    Link(String),
    /// A directory that may be empty.
    Directory,
}

/// A package in either format.
pub struct Package {
    /// Its name as a .deb.
    pub name: &'static str,
    /// The architecture of all packages of its set.
    pub architecture: Architecture,
    /// One line.
    pub summary: &'static str,
    /// Lines of at most 79 characters.
    pub description: String,
    /// The systemd unit that stops when the package is removed.
    unit: Option<&'static str>,
    /// The files, by their path without the leading slash.
    pub entries: BTreeMap<String, Entry>,
}

impl Package {
    /// The script that runs before a removal, and the one that runs after any change.
    pub fn scripts(&self) -> Result<Option<[String; 2]>, String> {
        let Some(unit) = self.unit else { return Ok(None) };
        let script = |name: &str| {
            let path = root().join("packaging/scripts").join(name);
            fs::read_to_string(&path).map_err(at(&path))
        };
        Ok(Some([script("remove.sh")?.replace("@UNIT@", unit), script("reload.sh")?]))
    }

    /// Another project's package that has files of the same names.
    pub fn conflict(&self) -> Option<&'static str> {
        (self.name == SCORD).then_some("scord")
    }

    /// The programs and libraries.
    pub fn binaries(&self) -> impl Iterator<Item = &PathBuf> {
        self.entries.values().filter_map(|entry| match entry {
            Entry::Program(path) | Entry::Library(path) => Some(path),
            _ => None,
        })
    }
}

/// True for a file that an upgrade keeps if the administrator has changed it.
pub fn is_configuration(path: &str, entry: &Entry) -> bool {
    path.starts_with("etc/") && matches!(entry, Entry::Data(_))
}

/// Creates the entries below `tree`. Their modes do not depend on the umask.
pub fn write_tree(entries: &BTreeMap<String, Entry>, tree: &Path, library_mode: u32) -> Outcome {
    for (name, entry) in entries {
        let path = tree.join(name);
        match entry {
            Entry::Data(bytes) => install::write(&path, bytes, 0o644),
            Entry::Script(bytes) => install::write(&path, bytes, 0o755),
            Entry::Program(from) => install::copy(from, &path, 0o755),
            Entry::Library(from) => install::copy(from, &path, library_mode),
            Entry::Link(target) => install::link(target, &path),
            Entry::Directory => fs::create_dir_all(&path).map_err(at(&path)),
        }?;
        let directories = path.ancestors().skip(usize::from(!matches!(entry, Entry::Directory)));
        for directory in directories.take_while(|directory| directory.starts_with(tree)) {
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755))
                .map_err(at(directory))?;
        }
    }
    Ok(())
}

/// The contents of a file of the repository, or of any file with an absolute path.
pub fn source(path: impl AsRef<Path>) -> Result<Entry, String> {
    let path = root().join(path);
    fs::read(&path).map(Entry::Data).map_err(at(&path))
}

/// Compresses a file, without recording its name or time.
pub fn compressed(path: &Path) -> Result<Entry, String> {
    output(command("gzip").arg("-9n").arg(path))?;
    source(path.with_added_extension("gz"))
}

/// Installs below `scratch`, and divides the files among the packages.
pub fn collect(
    binaries: &Binaries,
    licences: &[(&str, PathBuf)],
    scratch: &Path,
) -> Result<Vec<Package>, String> {
    let (prefix, architecture) = (scratch.join("usr"), binaries.architecture()?);
    install::lay_out(Path::new("/usr"), &prefix, binaries, licences, Symbols::Strip)?;
    let mut files = added_files(architecture)?;
    let server = binaries.programs.iter().find(|program| program.ends_with("bbd"));
    let has_spdk = server.is_some_and(|program| spdk::is_in(program));
    if has_spdk {
        files.push((SERVER, format!("{DOCUMENTS}/NOTICE-spdk"), source("packaging/NOTICE-spdk")?));
    }
    for name in files_below(&prefix)? {
        let (owner, path) = (owner(&name), prefix.join(&name));
        let entries = installed_entries(&name, &path)?;
        files.extend(entries.into_iter().map(|(name, entry)| (owner, name, entry)));
    }
    files.extend(ime_prefix(&files));
    let version = reported_version(binaries.programs.first().ok_or("there are no programs")?)?;
    let package = |name, unit, summary, description| {
        let description = format!("{description}\nThis is Burstbay {version}.");
        let own = files.iter().filter(|(owner, ..)| *owner == name);
        let entries = own.map(|(_, path, entry)| (path.clone(), entry.clone())).collect();
        Package { name, architecture, summary, description, unit, entries }
    };
    let mut packages = vec![
        package(
            CLIENT,
            Some("bbfs@.service"),
            "NVMe burst buffer: libraries, mount and tools",
            "Burstbay is a shared write-back tier between compute nodes and a parallel\n\
             file system. This package has the client and preload libraries, the FUSE\n\
             mount bbfs, and the tools bbctl and bbadm.",
        ),
        package(
            SERVER,
            Some("bbd.service"),
            if has_spdk {
                "NVMe burst buffer: server with SPDK"
            } else {
                "NVMe burst buffer: server"
            },
            "The Burstbay server, bbd, stores erasure-coded data on a node's devices and\n\
             syncs it to the backing file system. This package also has alert rules for\n\
             Prometheus and a dashboard for Grafana.",
        ),
        package(
            DEVELOPMENT,
            None,
            "NVMe burst buffer: development files",
            "This package has the headers of Burstbay's C API, and the files for\n\
             pkg-config and CMake.",
        ),
        package(
            IME,
            None,
            "NVMe burst buffer: commands and paths of IME",
            "This package lets programs and job scripts that were written for DDN's IME\n\
             use Burstbay. It has the ime-* commands, /opt/ddn/ime and /etc/ddn/ime.",
        ),
        package(
            SLURM,
            Some("burstbay-slurm-licence.timer"),
            "NVMe burst buffer: integration with Slurm",
            "This package lets Slurm stage the files of jobs in and out of Burstbay. It has\n\
             burst_buffer.lua, a prolog and an epilog, and a timer that withdraws a Slurm\n\
             licence while the buffer is down. It activates none of them.",
        ),
        package(
            SCORD,
            None,
            "NVMe burst buffer: development files for ADMIRE's interface",
            "This package lets programs that were written for scord, the I/O scheduler of\n\
             the ADMIRE project, be built for Burstbay. It has headers, and the linker's\n\
             names libscord.so and libscord-user.so.",
        ),
    ];
    packages.retain(|package| package.name != SERVER || server.is_some());
    Ok(packages)
}

/// A package, a path in it, and the file.
type Owned = (&'static str, String, Entry);

/// The package of a file that `./x install` creates.
fn owner(name: &str) -> &'static str {
    let file = name.rsplit('/').next().unwrap_or(name).trim_start_matches('_');
    let for_builds = ["include/", "lib/cmake/", "lib/pkgconfig/", "share/man/man3/"];
    let for_linkers = ["libbb_client.so", install::HERCULES_LINK, install::HERCULES_ARCHIVE];
    if scord::is_for_builds(name) {
        SCORD
    } else if for_linkers.contains(&file) || for_builds.iter().any(|start| name.starts_with(start))
    {
        DEVELOPMENT
    } else if name.starts_with(install::SLURM) {
        SLURM
    } else if file.starts_with("ime-") && !name.starts_with("share/man/man7/") {
        IME
    } else if file.split('.').next() == Some("bbd") || name == install::DEVICE_BENCHMARK {
        SERVER
    } else {
        CLIENT
    }
}

/// The packaged form of the installed file `name`, which is at `path`.
fn installed_entries(name: &str, path: &Path) -> Result<Vec<(String, Entry)>, String> {
    let packaged = format!("usr/{name}");
    if let Ok(target) = fs::read_link(path) {
        return Ok(vec![(packaged, Entry::Link(target.to_string_lossy().into_owned()))]);
    }
    let is_executable = fs::metadata(path).map_err(at(path))?.permissions().mode() & 0o100 != 0;
    Ok(match name.rsplit_once('/').unwrap_or_default() {
        _ if name.ends_with(".sh") && is_executable => {
            vec![(packaged, Entry::Script(fs::read(path).map_err(at(path))?))]
        }
        ("bin" | "lib/burstbay", _) => vec![(packaged, Entry::Program(path.to_owned()))],
        // Only libraries with a soname belong in /usr/lib, where `bbctl` looks for these.
        ("lib", file @ (install::PRELOAD_LIBRARY | install::TRANSLATOR | install::TRACER)) => vec![
            (format!("usr/lib/burstbay/{file}"), Entry::Library(path.to_owned())),
            (packaged, Entry::Link(format!("burstbay/{file}"))),
        ],
        ("lib", install::HERCULES_ARCHIVE) => vec![(packaged, source(path)?)],
        ("lib", _) if scord::is_for_builds(name) => vec![(packaged, source(path)?)],
        ("lib", _) => vec![(packaged, Entry::Library(path.to_owned()))],
        // RHEL's pkg-config does not search /usr/lib.
        ("lib/pkgconfig", file) => vec![(format!("usr/share/pkgconfig/{file}"), source(path)?)],
        _ if name.starts_with("share/man/") => vec![(packaged + ".gz", compressed(path)?)],
        _ => vec![(packaged, source(path)?)],
    })
}

/// The files that only the packages have.
fn added_files(architecture: Architecture) -> Result<Vec<Owned>, String> {
    let text = |text: String| Entry::Data(text.into_bytes());
    let mut files = vec![
        (CLIENT, "etc/security/limits.d/burstbay.conf".into(), source("packaging/memlock.conf")?),
        (CLIENT, "etc/burstbay/bbfs".into(), Entry::Directory),
        (CLIENT, format!("{EXAMPLES}/client.conf"), text(bb_conf::client_sample()?)),
        (
            CLIENT,
            format!("{DOCUMENTS}/LICENSE-rust-crates"),
            text(notices::of_linked_crates(architecture)?),
        ),
        (SERVER, format!("{EXAMPLES}/server.conf"), text(bb_conf::server_sample()?)),
        (SERVER, "var/lib/burstbay".into(), Entry::Directory),
        (IME, "etc/ddn/ime".into(), Entry::Directory),
    ];
    let (units, monitoring) = ("usr/lib/systemd/system", "usr/share/burstbay/monitoring");
    for (owner, directory, path) in [
        (CLIENT, units, "packaging/systemd/bbfs@.service"),
        (CLIENT, DOCUMENTS, "LICENSE-APACHE"),
        (CLIENT, DOCUMENTS, "LICENSE-MIT"),
        (CLIENT, DOCUMENTS, "README.md"),
        (SERVER, units, "packaging/systemd/bbd.service"),
        (SERVER, monitoring, "ansible/roles/monitoring/files/burstbay-alerts.yml"),
        (SERVER, monitoring, "ansible/roles/monitoring/files/burstbay-dashboard.json"),
        (IME, EXAMPLES, "packaging/examples/ime.conf"),
        (IME, EXAMPLES, "packaging/examples/ime-fuse.conf"),
        (SLURM, units, "packaging/systemd/burstbay-slurm-licence.service"),
        (SLURM, units, "packaging/systemd/burstbay-slurm-licence.timer"),
        (
            SLURM,
            "usr/lib/systemd/system/slurmctld.service.d",
            "packaging/systemd/burstbay-hooks.conf",
        ),
    ] {
        let file = path.rsplit('/').next().unwrap_or(path);
        files.push((owner, format!("{directory}/{file}"), source(path)?));
    }
    for name in files_below(&root().join("docs"))? {
        files.push((CLIENT, format!("{DOCUMENTS}/docs/{name}"), source(format!("docs/{name}"))?));
    }
    Ok(files)
}

/// IME's prefix. It has its own headers, so that it needs only the client package.
fn ime_prefix(files: &[Owned]) -> Vec<Owned> {
    let mirror = |(owner, path, entry): &Owned| {
        let name = path.strip_prefix("usr/")?;
        let entry = match name.rsplit_once('/')? {
            ("include", file) if !install::HERCULES_HEADERS.contains(&file) => entry.clone(),
            ("bin" | "sbin", _) if *owner == IME => Entry::Link(format!("/{path}")),
            ("lib", "libim_client.so") => Entry::Link(format!("/{path}")),
            _ => return None,
        };
        Some((IME, format!("{IME_PREFIX}/{name}"), entry))
    };
    // Open MPI and ADIOS2 also look in lib64.
    let lib64 = (IME, format!("{IME_PREFIX}/lib64"), Entry::Link("lib".to_owned()));
    files.iter().filter_map(mirror).chain([lib64]).collect()
}

/// The relative paths of the files and links below `directory`.
fn files_below(directory: &Path) -> Result<Vec<String>, String> {
    let mut find = command("find");
    let listed = output(find.arg(directory).args(["!", "-type", "d", "-printf", r"%P\0"]))?;
    Ok(listed.split_terminator('\0').map(str::to_owned).collect())
}
