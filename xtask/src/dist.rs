//! `./x dist`: builds the .deb and .rpm packages. packaging/README.md describes their sources.

mod contents;
mod deb;
mod notices;
mod rpm;

use std::fs;
use std::path::{Path, PathBuf};

use crate::Outcome;
use crate::cargo::{command, output, target_directory};
use crate::install::{self, Binaries, Build, Parts};
use crate::portable::{self, Toolkit};
use crate::vm::at;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const MAINTAINER: &str = "The Burstbay authors <burstbay@example.org>";

/// Arguments of `./x dist`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The packages' release number. Raise it to upgrade packages of the same version
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    release: u32,
    /// Package the binaries that `./x install` has put into this prefix, instead of building them
    #[arg(long, value_name = "PREFIX")]
    from: Option<PathBuf>,
    /// The directory for the packages [default: target/dist]
    #[arg(long, value_name = "DIRECTORY")]
    output: Option<PathBuf>,
}

/// Builds the packages, and checks them with lintian.
pub fn run(arguments: &Arguments) -> Outcome {
    let absolute = |path: &PathBuf| std::path::absolute(path).map_err(at(path));
    let directory = match &arguments.output {
        Some(directory) => absolute(directory)?,
        None => target_directory()?.join("dist"),
    };
    fs::create_dir_all(&directory).map_err(at(&directory))?;
    let (binaries, licences) = match &arguments.from {
        Some(prefix) => installed(&absolute(prefix)?)?,
        None => release_build()?,
    };
    let files = build(&binaries, &licences, arguments.release, &directory)?;
    lint(&files)?;
    files.iter().for_each(|file| println!("{}", file.display()));
    Ok(())
}

/// The name and the licence file of each C library that the binaries contain.
type Licences = Vec<(&'static str, PathBuf)>;

/// Builds the portable release binaries.
pub fn release_build() -> Result<(Binaries, Licences), String> {
    let toolkit = Toolkit::get()?;
    let binaries = install::build(Parts::All, Build::Release, Some(&toolkit))?;
    Ok((binaries, toolkit.licences))
}

fn installed(prefix: &Path) -> Result<(Binaries, Licences), String> {
    let binaries = Binaries::installed(prefix);
    let licences = portable::LICENSED.map(|name| (name, prefix.join(install::licence_path(name))));
    // Only portable binaries contain the C libraries.
    let has_libraries = binaries.all().any(|binary| portable::verify(binary).is_ok());
    let licences: Licences = licences.into_iter().filter(|_| has_libraries).collect();
    let texts = licences.iter().map(|(_, path)| path);
    if let Some(path) = binaries.all().chain(texts).find(|path| !path.is_file()) {
        let path = path.display();
        return Err(format!("{path} is missing; --from needs a complete prefix of ./x install"));
    }
    for program in &binaries.programs {
        let found = output(command(&program.to_string_lossy()).arg("--version"))?;
        if found.split_whitespace().nth(1) != Some(VERSION) {
            let (path, found) = (program.display(), found.trim());
            return Err(format!("{path} is {found}, but this source tree has version {VERSION}"));
        }
    }
    Ok((binaries, licences))
}

/// Writes all packages into `directory`, and returns their paths.
pub fn build(
    binaries: &Binaries,
    licences: &[(&str, PathBuf)],
    release: u32,
    directory: &Path,
) -> Result<Vec<PathBuf>, String> {
    // rpmbuild cannot work in a path with spaces or macros, which the repository's may have.
    let scratch = tempfile::TempDir::with_prefix("burstbay-dist-");
    let scratch = scratch.map_err(|error| format!("cannot create a directory: {error}"))?;
    println!("collecting the files");
    let packages = contents::collect(binaries, licences, scratch.path())?;
    let mut files = Vec::new();
    for package in &packages {
        println!("packing {}", package.name);
        for pack in [deb::pack, rpm::pack] {
            let work = tempfile::tempdir_in(scratch.path()).map_err(at(scratch.path()))?;
            let packed = pack(package, release, work.path())?;
            let file = directory.join(packed.file_name().unwrap_or_default());
            install::copy(&packed, &file, 0o644)?;
            files.push(file);
        }
    }
    Ok(files)
}

/// Fails if lintian finds an error in one of the .deb files.
pub fn lint(files: &[PathBuf]) -> Outcome {
    let debs = files.iter().filter(|file| file.extension().is_some_and(|kind| kind == "deb"));
    let mut lintian = command("lintian");
    lintian.args(["--no-cfg", "--allow-root", "--fail-on=error", "--display-level=>=error"]);
    crate::cargo::run(lintian.args(debs))
}
