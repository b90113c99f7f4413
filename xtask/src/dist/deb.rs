//! Builds a .deb with dpkg-deb.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::contents::{self, CLIENT, Entry, Package};
use super::{MAINTAINER, VERSION, unpackaged};
use crate::cargo::{command, output, root};
use crate::install::write;
use crate::portable;

/// The client loads these libraries at run time if its configuration needs them. Only a user other
/// than root needs fuse3 to mount.
const RECOMMENDED: &str = "munge, libmunge2, fuse3, libibverbs1, librdmacm1, ibverbs-providers";

/// Builds the package in the empty directory `work`, and returns its path.
pub fn pack(package: &Package, release: u32, work: &Path) -> Result<PathBuf, String> {
    let (tree, version) = (work.join("tree"), format!("{VERSION}-{release}"));
    let entries = entries(package, &version, work)?;
    contents::write_tree(&entries, &tree, 0o644)?;
    let architecture = package.architecture.debian();
    let control = control(package, &version, architecture, &tree)?;
    let is_file = |entry: &Entry| !matches!(entry, Entry::Link(_) | Entry::Directory);
    let files = entries.iter().filter(|(_, entry)| is_file(entry)).map(|(path, _)| path);
    let sums = output(command("md5sum").current_dir(&tree).args(files))?;
    let kept = entries.iter().filter(|(path, entry)| contents::is_configuration(path, entry));
    let conffiles = kept.map(|(path, _)| format!("/{path}\n")).collect();
    let mut metadata = vec![("control", control), ("md5sums", sums), ("conffiles", conffiles)];
    if package.name == CLIENT {
        let line = |library| format!("{library} 1 {CLIENT} (>= {VERSION})\n");
        metadata.push((
            "shlibs",
            ["libbb_admire", "libbb_client", "libimss_shared"].map(line).concat(),
        ));
        metadata.push(("triggers", "activate-noawait ldconfig\n".to_owned()));
    }
    let metadata = metadata.into_iter().filter(|(_, text)| !text.is_empty());
    let metadata = metadata.map(|(name, text)| (name.to_owned(), Entry::Data(text.into_bytes())));
    let debian = tree.join("DEBIAN");
    contents::write_tree(&metadata.collect(), &debian, 0o644)?;
    if let Some([remove, reload]) = package.scripts()? {
        for (name, script) in [("prerm", &remove), ("postinst", &reload), ("postrm", &reload)] {
            write(&debian.join(name), script.as_bytes(), 0o755)?;
        }
    }
    let file = work.join(format!("{}_{version}_{architecture}.deb", package.name));
    let mut dpkg = command("dpkg-deb");
    output(dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]).arg(&tree).arg(&file))?;
    Ok(file)
}

/// The package's files at Debian's paths, and those that Debian's policy requires.
fn entries(
    package: &Package,
    version: &str,
    work: &Path,
) -> Result<BTreeMap<String, Entry>, String> {
    let moved = |path: &str| path.replace("zsh/site-functions/", "zsh/vendor-completions/");
    let mut entries: BTreeMap<_, _> =
        package.entries.iter().map(|(path, entry)| (moved(path), entry.clone())).collect();
    let (name, changelog) = (package.name, work.join("changelog"));
    let date = output(command("date").args(["--utc", "--rfc-email"]))?;
    let text = format!(
        "burstbay ({version}) unstable; urgency=medium\n\n  * Package Burstbay {VERSION}.\n\n \
         -- {MAINTAINER}  {date}"
    );
    write(&changelog, text.as_bytes(), 0o644)?;
    let documents = format!("usr/share/doc/{name}");
    entries.insert(format!("{documents}/changelog.Debian.gz"), contents::compressed(&changelog)?);
    entries
        .insert(format!("{documents}/copyright"), contents::source("packaging/debian/copyright")?);
    let overrides = root().join(format!("packaging/debian/{name}.lintian-overrides"));
    if overrides.exists() {
        entries.insert(format!("usr/share/lintian/overrides/{name}"), contents::source(overrides)?);
    }
    Ok(entries)
}

fn control(
    package: &Package,
    version: &str,
    architecture: &str,
    tree: &Path,
) -> Result<String, String> {
    let Package { name, summary, description, .. } = package;
    let mut depends = Vec::from_iter(libraries(package, &tree.with_file_name("shlibs"))?);
    depends.extend(package.binaries().find_map(|binary| super::spdk::debian_dependency(binary)));
    let mut recommends = String::new();
    if *name == CLIENT {
        recommends = format!("Recommends: {RECOMMENDED}\n");
    } else {
        depends.push(format!("{CLIENT} (= {version})"));
    }
    let conflicts = package.conflict().map(|it| format!("Conflicts: {it}\n")).unwrap_or_default();
    let usage = output(command("du").args(["--summarize", "--apparent-size", "-k"]).arg(tree))?;
    let kib = usage.split_whitespace().next().unwrap_or_default();
    let section = if name.ends_with("-dev") { "libdevel" } else { "admin" };
    let (depends, description) = (depends.join(", "), description.replace('\n', "\n "));
    Ok(format!(
        "Package: {name}\nSource: burstbay\nVersion: {version}\nArchitecture: {architecture}\n\
         Maintainer: {MAINTAINER}\nInstalled-Size: {kib}\nDepends: {depends}\n{recommends}\
         {conflicts}Section: {section}\nPriority: optional\nDescription: {summary}\n {description}\n"
    ))
}

/// The packages of the shared libraries that the binaries link, if there are binaries.
fn libraries(package: &Package, work: &Path) -> Result<Option<String>, String> {
    if package.binaries().all(|binary| portable::verify(binary).is_ok()) {
        let (major, minor) = portable::GLIBC;
        return Ok(package.binaries().next().map(|_| format!("libc6 (>= {major}.{minor})")));
    }
    // dpkg-shlibdeps runs only in a source package.
    write(&work.join("debian/control"), b"Source: burstbay\n", 0o644)?;
    let mut shlibdeps = command("dpkg-shlibdeps");
    for directory in unpackaged::libraries(package)?.iter().filter_map(|path| path.parent()) {
        shlibdeps.arg("--ignore-missing-info").arg(format!("-l{}", directory.display()));
    }
    let found = output(shlibdeps.current_dir(work).arg("-O").args(package.binaries()))?;
    Ok(found.trim().strip_prefix("shlibs:Depends=").map(str::to_owned))
}
