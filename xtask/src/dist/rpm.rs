//! Builds an .rpm with rpmbuild, which also finds the libraries that the binaries need.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::contents::{self, CLIENT, DOCUMENTS, Entry, Package};
use super::{MAINTAINER, VERSION, unpackaged};
use crate::cargo::{command, output};
use crate::install::write;

/// The files are final, and the payload must be readable by RHEL 8.
const MACROS: [&str; 4] = [
    "__os_install_post %{nil}",
    "_build_id_links none",
    "_binary_payload w6.gzdio",
    "_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
];
/// RHEL's names for the packages that the .deb recommends.
const RECOMMENDED: &str = "munge, munge-libs, fuse3, libibverbs, librdmacm";

/// Builds the package in the empty directory `work`, and returns its path.
pub fn pack(package: &Package, release: u32, work: &Path) -> Result<PathBuf, String> {
    let (tree, spec) = (work.join("tree"), work.join("package.spec"));
    // rpmbuild reads the soname and the dependencies only of executable files.
    contents::write_tree(&package.entries, &tree, 0o755)?;
    let name = package.name.replace("-dev", "-devel");
    write(&spec, specification(package, &name, release)?.as_bytes(), 0o644)?;
    let architecture = package.architecture.name();
    let mut rpmbuild = command("rpmbuild");
    rpmbuild.args(["-bb", "--quiet", "--target", architecture, "--buildroot"]).arg(&tree);
    rpmbuild.args(MACROS.map(|definition| format!("--define={definition}")));
    let local = unpackaged::libraries(package)?;
    let local: Vec<&str> = local.iter().filter_map(|path| path.file_name()?.to_str()).collect();
    if !local.is_empty() {
        // dnf could never satisfy these.
        rpmbuild.arg(format!("--define=__requires_exclude ^({})", local.join("|")));
    }
    let directories = ["_topdir", "_rpmdir", "_tmppath", "_dbpath"];
    rpmbuild.args(directories.map(|name| format!("--define={name} {}", work.display())));
    output(rpmbuild.arg(&spec))?;
    Ok(work.join(format!("{name}-{VERSION}-{release}.{architecture}.rpm")))
}

fn specification(package: &Package, name: &str, release: u32) -> Result<String, String> {
    let Package { summary, description, .. } = package;
    let is_client = package.name == CLIENT;
    let relations = if is_client {
        format!("Recommends: {RECOMMENDED}")
    } else {
        format!("Requires: {CLIENT} = {VERSION}-{release}")
    };
    let conflicts = package.conflict().map(|it| format!("\nConflicts: {it}")).unwrap_or_default();
    let relations = relations + &conflicts;
    let licence = env!("CARGO_PKG_LICENSE");
    let mut text = format!(
        "Name: {name}\nVersion: {VERSION}\nRelease: {release}\nSummary: {summary}\n\
         License: {licence}\nPackager: {MAINTAINER}\n{relations}\n\n%description\n{description}\n"
    );
    if let Some([remove, reload]) = package.scripts()? {
        let after = reload + if is_client { "/sbin/ldconfig\n" } else { "" };
        text += &format!("\n%preun\n{remove}\n%post\n{after}\n%postun\n{after}");
    }
    text += "\n%files\n%defattr(-,root,root,-)\n";
    text.extend(own_directories(package).iter().map(|path| format!("%dir \"/{path}\"\n")));
    for (path, entry) in &package.entries {
        let attribute = match entry {
            Entry::Directory => continue,
            _ if contents::is_configuration(path, entry) => "%config(noreplace) ",
            _ if path.starts_with(&format!("{DOCUMENTS}/LICENSE")) => "%license ",
            _ => "",
        };
        text += &format!("{attribute}\"/{path}\"\n");
    }
    Ok(text)
}

/// The directories that do not belong to the distribution. rpm removes them only if they are empty.
fn own_directories(package: &Package) -> BTreeSet<&str> {
    let directories = package.entries.iter().flat_map(|(path, entry)| {
        let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
        parents.chain(matches!(entry, Entry::Directory).then_some(path.as_str()))
    });
    let is_own = |part: &str| matches!(part, "burstbay" | "Burstbay" | "ddn" | "scord");
    directories.filter(|path| path.split('/').any(is_own)).collect()
}
