//! Builds the libraries and programs of an installation.

use std::path::{Path, PathBuf};

use super::{
    DEVICE_BENCHMARK, HERCULES_ARCHIVE, HERCULES_LIBRARY, LIBRARY, PRELOAD_LIBRARY, TRACER,
    TRANSLATOR,
};
use crate::architecture::Architecture;
use crate::cargo::{command, output, run as start, target_directory};
use crate::pgo::Pgo;
use crate::portable::{self, Toolkit};
use crate::scord;
use crate::spdk::Spdk;

/// The programs, and the package of each.
const TOOLS: [(&str, &str); 3] = [("bbctl", "bb-cli"), ("bbadm", "bb-cli"), ("bbfs", "bb-fuse")];
const SERVER: (&str, &str) = ("bbd", "bb-server");
const BENCHMARK: (&str, &str) = ("device", "bb-bench");
/// The crates that [`Build::Unoptimised`] does not optimise.
const LARGE_CRATES: [&str; 9] =
    ["capi", "cli", "client", "cluster", "fuse", "pgio", "proto", "runtime", "transport"];

/// The parts to install.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Parts {
    /// The client libraries.
    Library,
    /// The client libraries, the tools and the mount.
    Client,
    /// The client and the server.
    All,
}

/// The compiler's settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// The profile `installed`.
    Install,
    /// The profile `installed` with line tables.
    InstallWithLines,
    /// The profiles `release` and `library`, with PGO if there is a profile.
    Release,
    /// The profile `dev`.
    Debug,
    /// The profile `dev` without optimisation of the large crates, which compiles fastest.
    Unoptimised,
}

impl Build {
    /// The build of `./x install`. A PGO profile fits only the build that recorded it.
    pub fn of_installation(pgo: &Pgo, has_debug_info: bool) -> Self {
        match pgo {
            Pgo::Off if has_debug_info => Self::InstallWithLines,
            Pgo::Off => Self::Install,
            _ => Self::Release,
        }
    }

    /// Cargo's profile for the programs.
    pub fn profile(self) -> &'static str {
        match self {
            Self::Install => "installed",
            Self::InstallWithLines => "installed-lines",
            Self::Release => "release",
            Self::Debug | Self::Unoptimised => "dev",
        }
    }

    /// Cargo's arguments that select these settings.
    pub fn arguments(self) -> Vec<String> {
        let mut arguments = vec![format!("--profile={}", self.profile())];
        if matches!(self, Self::Install | Self::InstallWithLines) {
            // .cargo/rustc-wrapper.sh then links some outputs without LTO. A user's RUSTFLAGS
            // replace the flag, which only costs time.
            arguments.push("--config=build.rustflags=['-Clinker-plugin-lto=no']".to_owned());
        }
        arguments
    }

    /// The programs' directory, below the target directory.
    pub fn directory(self) -> &'static str {
        match self {
            Self::Debug | Self::Unoptimised => "debug",
            _ => self.profile(),
        }
    }
}

/// The paths of the libraries and programs.
pub struct Binaries {
    pub(super) library: PathBuf,
    pub(super) preload: PathBuf,
    pub(super) translator: PathBuf,
    pub(super) tracer: PathBuf,
    pub(super) hercules: PathBuf,
    /// The static form of `hercules`.
    pub(super) archive: PathBuf,
    pub(super) admire: PathBuf,
    /// The programs.
    pub programs: Vec<PathBuf>,
    /// The device benchmark, which comes with the server.
    pub benchmark: Option<PathBuf>,
}

impl Binaries {
    /// Those of an installation.
    pub fn installed(parts: Parts, prefix: &Path) -> Self {
        let lib = prefix.join("lib");
        let [library, hercules, archive, admire] =
            [LIBRARY, HERCULES_LIBRARY, HERCULES_ARCHIVE, scord::LIBRARY]
                .map(|name| lib.join(name));
        let benchmark = (parts == Parts::All).then(|| prefix.join(DEVICE_BENCHMARK));
        let others = Self::built(parts, &lib, &prefix.join("bin"));
        Self { library, hercules, archive, admire, benchmark, ..others }
    }

    /// Those in cargo's output directories.
    pub fn built(parts: Parts, libraries_in: &Path, programs_in: &Path) -> Self {
        Self {
            library: libraries_in.join("libbb_capi.so"),
            preload: libraries_in.join(PRELOAD_LIBRARY),
            translator: libraries_in.join(TRANSLATOR),
            tracer: libraries_in.join(TRACER),
            hercules: libraries_in.join("libbb_hercules.so"),
            archive: libraries_in.join("libbb_hercules.a"),
            admire: libraries_in.join("libbb_admire.so"),
            programs: programs(parts).map(|(name, _)| programs_in.join(name)).collect(),
            benchmark: (parts == Parts::All).then(|| programs_in.join(BENCHMARK.0)),
        }
    }

    /// Writes copies without symbols and debug information into `directory`.
    pub fn stripped_into(&self, directory: &Path) -> Result<Self, String> {
        let tool = self.architecture()?.tool("strip");
        let stripped = |original: &PathBuf| {
            let copy = directory.join(original.file_name().unwrap_or_default());
            let mut strip = command(&tool);
            // The objects of an archive also contain LLVM's bitcode.
            strip.args(["--strip-unneeded", "-R.comment", "-R.llvmbc", "-R.llvmcmd"]);
            output(strip.arg(original).arg("-o").arg(&copy)).map(|_| copy)
        };
        Ok(Self {
            library: stripped(&self.library)?,
            preload: stripped(&self.preload)?,
            translator: stripped(&self.translator)?,
            tracer: stripped(&self.tracer)?,
            hercules: stripped(&self.hercules)?,
            archive: stripped(&self.archive)?,
            admire: stripped(&self.admire)?,
            programs: self.programs.iter().map(stripped).collect::<Result<_, _>>()?,
            benchmark: self.benchmark.as_ref().map(stripped).transpose()?,
        })
    }

    /// Their architecture. Fails if they have several.
    pub fn architecture(&self) -> Result<Architecture, String> {
        let first = Architecture::of(&self.library)?;
        for binary in self.all() {
            if Architecture::of(binary)? != first {
                let one = self.library.display();
                let other = binary.display();
                return Err(format!("{one} and {other} are for different architectures"));
            }
        }
        Ok(first)
    }

    /// Every shared library and program.
    pub fn all(&self) -> impl Iterator<Item = &PathBuf> {
        self.programs.iter().chain(&self.benchmark).chain([
            &self.library,
            &self.preload,
            &self.translator,
            &self.tracer,
            &self.hercules,
            &self.admire,
        ])
    }
}

fn programs(parts: Parts) -> impl Iterator<Item = (&'static str, &'static str)> {
    let tools = TOOLS.into_iter().filter(move |_| parts != Parts::Library);
    tools.chain((parts == Parts::All).then_some(SERVER))
}

/// Builds the libraries and the programs. The libraries unwind, so that a panic becomes an error
/// return. Optimised programs abort on a panic.
///
/// Each profile takes one cargo command. Packages that are built separately enable different
/// features of their dependencies, and each would compile the whole client again.
pub fn build(parts: Parts, settings: Build, toolkit: Option<&Toolkit>) -> Result<Binaries, String> {
    let is_native = toolkit.is_none_or(|toolkit| !toolkit.architecture.is_foreign());
    let pgo = if settings == Build::Release && is_native { Pgo::find()? } else { Pgo::Off };
    build_with(parts, settings, toolkit, &pgo)
}

/// Like [`build`], with a given use of PGO.
pub fn build_with(
    parts: Parts,
    settings: Build,
    toolkit: Option<&Toolkit>,
    pgo: &Pgo,
) -> Result<Binaries, String> {
    compile(parts, settings, toolkit, pgo, None)
}

/// Like [`build_with`]. With `spdk`, the server and the device benchmark get that provider.
pub(super) fn compile(
    parts: Parts,
    settings: Build,
    toolkit: Option<&Toolkit>,
    pgo: &Pgo,
    spdk: Option<&Spdk>,
) -> Result<Binaries, String> {
    let foreign = toolkit.map(|toolkit| toolkit.architecture).filter(|it| it.is_foreign());
    let target = match (foreign, pgo) {
        (Some(architecture), _) => portable::cross_directory()?.join(architecture.triple()),
        (None, Pgo::Generate(directory)) => directory.clone(),
        (None, _) => target_directory()?,
    };
    let build = |profile: &[String], selection: &[String]| {
        let mut cargo = pgo.cargo();
        cargo.args(["build", "--locked"]).args(profile).args(selection);
        if matches!(settings, Build::Install | Build::InstallWithLines) {
            // The device benchmark uses a few lines of this large library.
            cargo.arg("--config=profile.installed.package.bb-bench.opt-level=0");
        } else if settings == Build::Unoptimised && foreign.is_some() {
            // No other build shares these crates.
            let cheapest = ["opt-level=0", "debug=false", "incremental=false"];
            cargo.args(cheapest.map(|setting| format!("--config=profile.dev.{setting}")));
        } else if settings == Build::Unoptimised {
            cargo.args(
                LARGE_CRATES.map(|c| format!("--config=profile.dev.package.bb-{c}.opt-level=0")),
            );
        }
        spdk.inspect(|spdk| spdk.configure(&mut cargo));
        toolkit.map_or(Ok(()), |toolkit| toolkit.configure(&mut cargo))?;
        start(&mut cargo)
    };
    let packages = ["capi", "preload", "paths", "trace", "hercules", "admire"]
        .map(|it| format!("--package=bb-{it}"));
    let of_libraries = [&["--lib".to_owned()][..], &packages].concat();
    let select =
        |(name, package): (&str, &str)| [format!("--package={package}"), format!("--bin={name}")];
    let benchmark = (parts == Parts::All).then_some(BENCHMARK);
    let mut of_programs: Vec<String> = programs(parts).chain(benchmark).flat_map(select).collect();
    of_programs.extend(spdk.map(|_| "--features=bb-server/spdk,bb-bench/spdk".to_owned()));
    let binaries = if settings == Build::Release {
        build(&["--profile=library".to_owned()], &of_libraries)?;
        if !of_programs.is_empty() {
            build(&settings.arguments(), &of_programs)?;
        }
        Binaries::built(parts, &target.join("library"), &target.join("release"))
    } else {
        build(&settings.arguments(), &[of_libraries, of_programs].concat())?;
        let directory = target.join(settings.directory());
        Binaries::built(parts, &directory, &directory)
    };
    if toolkit.is_some() {
        binaries.all().try_for_each(|binary| portable::verify(binary))?;
    }
    Ok(binaries)
}
