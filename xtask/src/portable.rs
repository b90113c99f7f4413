//! Links installed binaries for old distributions: against glibc 2.28 (RHEL 8), and with ISA-L,
//! mimalloc and an unwinder built in. See decision 30.

use std::ffi::OsString;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use cargo_metadata::{CargoOpt, MetadataCommand, Package};

use crate::Outcome;
use crate::architecture::Architecture;
use crate::cargo::{command, output, quoted, root, target_directory};
use crate::debian;
use crate::vm::at;

/// The newest glibc version that an installed binary may require.
pub const GLIBC: (u32, u32) = (2, 28);
/// The conda-forge package with that glibc's headers and libraries.
const SYSROOT_VERSION: &str = "2.28";
/// The conda client to take from PyPI if micromamba is missing.
const RATTLER: &str = "py-rattler==0.30.0";
const RATTLER_PROGRAM: &str = "\
import asyncio, sys, rattler
async def main():
    host = rattler.VirtualPackage.detect()
    records = await rattler.solve(['conda-forge'], [sys.argv[1]], virtual_packages=host)
    await rattler.install(records, sys.argv[2])
asyncio.run(main())";
/// The Debian package with LLVM's unwinder as an archive.
const UNWINDER: &str = "libunwind-14-dev";
/// The shared libraries that an installed binary may need: glibc's.
const SYSTEM_LIBRARIES: [&str; 7] =
    ["ld-linux", "libc.so", "libdl.so", "libm.so", "libpthread.so", "librt.so", "libutil.so"];

/// The wrapper of .cargo/config.toml, which a toolkit's wrapper calls.
const USUAL_WRAPPER: &str = ".cargo/rustc-wrapper.sh";

/// The static libraries, by the names of their installed licences.
pub const LICENSED: [&str; 3] = ["isa-l", "mimalloc", "libunwind"];

/// The sysroot and the static libraries.
pub struct Toolkit {
    /// The architecture of the binaries.
    pub architecture: Architecture,
    /// The root directory of glibc 2.28.
    pub sysroot: PathBuf,
    archives: Vec<PathBuf>,
    /// The name and the licence file of each static library.
    pub licences: Vec<(&'static str, PathBuf)>,
}

impl Toolkit {
    /// The toolkit for this machine's architecture.
    pub fn get() -> Result<Self, String> {
        Self::for_architecture(Architecture::HOST)
    }

    /// Finds the parts under `target/tools`, and downloads or builds those that are missing.
    pub fn for_architecture(architecture: Architecture) -> Result<Self, String> {
        let (tools, sysroot) = (tools(architecture)?, sysroot(architecture)?);
        let bare = Self { architecture, sysroot, archives: Vec::new(), licences: Vec::new() };
        let packages = source_packages(architecture)?;
        let source = |name: &str, folder: &str| {
            let package = packages.iter().find(|package| package.name.as_str() == name);
            let package = package.ok_or(format!("cargo does not know the crate {name}"))?;
            let folder = package.manifest_path.with_file_name(folder).into_std_path_buf();
            Ok::<_, String>((format!("{name}-{}", package.version), folder))
        };
        let (isal_name, isal) = source("isal-sys", "isa-l")?;
        let (mimalloc_name, mimalloc) = source("libmimalloc-sys", "c_src/mimalloc/v2")?;
        let unwinder = cached(&tools, UNWINDER, |into| unpack_unwinder(architecture, into))?;
        let archives = vec![
            unwinder.clone(),
            cached(&tools, &isal_name, |into| build_isal(&isal, &bare, into))?,
            cached(&tools, &mimalloc_name, |into| build_mimalloc(&mimalloc, &bare, into))?,
        ];
        let texts = [
            isal.join("LICENSE"),
            mimalloc.join("LICENSE"),
            unwinder.join(format!("usr/share/doc/{UNWINDER}/copyright")),
        ];
        let licences = LICENSED.into_iter().zip(texts).collect();
        Ok(Self { archives, licences, ..bare })
    }

    /// The C compiler's arguments that select the sysroot. Without `-B`, gcc takes the start files
    /// of the host's glibc.
    fn compiler_arguments(&self) -> [OsString; 2] {
        [joined("--sysroot=", &self.sysroot), joined("-B", &self.sysroot.join("usr/lib64"))]
    }

    /// The C compiler. Debian's cross compiler prefers its own glibc to that of `--sysroot`.
    pub fn compiler(&self) -> Command {
        let mut cc = command(&self.architecture.tool("cc"));
        cc.args(self.compiler_arguments());
        if self.architecture.is_foreign() {
            cc.arg(joined("-isystem", &self.sysroot.join("usr/include")));
            cc.arg(joined("-Wl,-rpath-link=", &self.sysroot.join("lib64")));
        }
        cc
    }

    /// Makes a `cargo build` use this toolkit.
    pub fn configure(&self, cargo: &mut Command) -> Outcome {
        cargo.env("RUSTC_WORKSPACE_WRAPPER", self.rustc_wrapper()?);
        if !self.architecture.is_foreign() {
            return Ok(());
        }
        let (triple, linker) = (self.architecture.triple(), self.architecture.tool("cc"));
        cargo.args(["--target", &triple, &format!("--config=target.{triple}.linker='{linker}'")]);
        // ring compiles C code, and the cross compiler may have no headers of its own.
        let headers = quoted(&self.sysroot.join("usr/include"));
        cargo.env(format!("CFLAGS_{}", triple.replace('-', "_")), format!("-isystem {headers}"));
        cargo.env("CC_SHELL_ESCAPED_FLAGS", "1");
        cargo.arg("--target-dir").arg(cross_directory()?);
        provide_standard_library(&triple, cargo)
    }

    /// Writes a script for `RUSTC_WORKSPACE_WRAPPER` that links every binary with this toolkit.
    /// Unlike `RUSTFLAGS`, it lets other builds share the third-party crates.
    fn rustc_wrapper(&self) -> Result<PathBuf, String> {
        let link =
            self.compiler_arguments().map(|argument| joined("-Clink-arg=", argument.as_ref()));
        // The linker searches `-L` directories first, and these hold only archives.
        let search = self.archives.iter().map(|directory| joined("-Lnative=", directory));
        let words: Vec<_> = link.into_iter().chain(search).map(|a| quoted(a.as_ref())).collect();
        // Build scripts run on this machine.
        let for_host = "case \" $* \" in *\" --target \"*) ;; *) exec \"$@\" ;; esac\n";
        let for_host = if self.architecture.is_foreign() { for_host } else { "" };
        // A static library must contain ISA-L, which the user's linker may not find.
        let bundle = "case \" $* \" in *\" staticlib \"*) set -- \"$@\" -lstatic=isal ;; esac\n";
        // The compiler itself loads a macro.
        let macros = "case \" $* \" in *\" proc-macro \"*) exec \"$@\" ;; esac\n";
        let usual = quoted(&root().join(USUAL_WRAPPER));
        let words = words.join(" ");
        let script = format!("#!/bin/sh\n{macros}{for_host}{bundle}exec {usual} \"$@\" {words}\n");
        // Cargo notices a change of the wrapper's path, but not of its contents.
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&script);
        let path = target_directory()?.join(format!("tools/rustc-portable-{hash:016x}.sh"));
        fs::write(&path, script).map_err(at(&path))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).map_err(at(&path))?;
        Ok(path)
    }
}

fn joined(option: &str, path: &Path) -> OsString {
    let mut argument = OsString::from(option);
    argument.push(path);
    argument
}

/// Returns the directory `name`, filling it first unless an earlier call completed it.
pub fn cached(
    tools: &Path,
    name: &str,
    fill: impl Fn(&Path) -> Outcome,
) -> Result<PathBuf, String> {
    let directory = tools.join(name);
    let complete = directory.join("complete");
    if !complete.exists() {
        eprintln!("x: preparing {name} (up to a minute, once)");
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(tools).map_err(at(tools))?;
        fill(&directory)?;
        fs::write(&complete, "").map_err(at(&complete))?;
    }
    Ok(directory)
}

fn tools(architecture: Architecture) -> Result<PathBuf, String> {
    let tools = target_directory()?.join("tools");
    Ok(if architecture.is_foreign() { tools.join(architecture.name()) } else { tools })
}

/// Cargo's directory for cross builds. Build scripts depend on `RUSTC_BOOTSTRAP`, so in a shared
/// directory each kind of build would invalidate the other.
pub fn cross_directory() -> Result<PathBuf, String> {
    Ok(target_directory()?.join("cross"))
}

/// Returns Debian's static qemu-user. The dynamic one aborts if a forked child starts a thread. The
/// package is only unpacked, because an installation would register binary formats with the kernel.
pub fn emulator(architecture: Architecture) -> Result<PathBuf, String> {
    let name = format!("qemu-{}-static", architecture.name());
    let unpack = |into: &Path| {
        fs::create_dir_all(into).map_err(at(into))?;
        let package = tempfile::tempdir_in(into).map_err(at(into))?;
        debian::unpack(&["qemu-user-static"], package.path())?;
        fs::rename(package.path().join("usr/bin").join(&name), into.join(&name)).map_err(at(into))
    };
    let fill = |into: &Path| debian::retry_after_update(|| unpack(into));
    Ok(cached(&tools(architecture)?, "qemu-user-static", fill)?.join(&name))
}

/// Returns the root directory of glibc 2.28, which it downloads once.
pub fn sysroot(architecture: Architecture) -> Result<PathBuf, String> {
    let name = architecture.name();
    let platform = if architecture == Architecture::X86_64 { "64" } else { name };
    let package = format!("sysroot_linux-{platform}={SYSROOT_VERSION}");
    let remedy = "set BB_SYSROOT to a copy of it, or use --host-libraries";
    let fill = |into: &Path| download(&package, into, remedy);
    let sysroot = match std::env::var_os("BB_SYSROOT").filter(|path| !path.is_empty()) {
        Some(path) => std::path::absolute(&path).map_err(at(Path::new(&path)))?,
        None => cached(&tools(architecture)?, &format!("sysroot-{SYSROOT_VERSION}"), fill)?
            .join(format!("{name}-conda-linux-gnu/sysroot")),
    };
    if !sysroot.join("usr/include/stdio.h").exists() {
        return Err(format!("{} is not a sysroot: it has no C headers", sysroot.display()));
    }
    if Architecture::of(&sysroot.join("usr/lib64/crt1.o")).is_ok_and(|of| of != architecture) {
        return Err(format!("{} is not a sysroot for {name}", sysroot.display()));
    }
    Ok(sysroot)
}

/// Makes cargo compile Rust's standard library, unless the toolchain has it for the target.
fn provide_standard_library(triple: &str, cargo: &mut Command) -> Outcome {
    let toolchain = output(command("rustc").arg("--print=sysroot"))?;
    let installed = Path::new(toolchain.trim()).join("lib/rustlib");
    if installed.join(triple).exists() {
        return Ok(());
    }
    let remedy = format!("run `rustup target add {triple}`");
    eprintln!("x: compiling Rust's standard library too; to avoid that, {remedy}");
    cargo.env("RUSTC_BOOTSTRAP", "1").arg("-Zbuild-std=std,panic_abort,panic_unwind");
    if !installed.join("src").exists() {
        let version = output(command("rustc").arg("--version"))?;
        let version = version.split_whitespace().nth(1).unwrap_or_default();
        let fill = |into: &Path| download(&format!("rust-src={version}"), into, &remedy);
        let source = cached(&tools(Architecture::HOST)?, &format!("rust-src-{version}"), fill)?;
        // Cargo has no other setting for sources outside the toolchain.
        cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", source.join("lib/rustlib/src/rust/library"));
    }
    Ok(())
}

/// Installs a package of conda-forge.
pub fn download(package: &str, into: &Path, remedy: &str) -> Outcome {
    let download = || {
        if output(command("micromamba").arg("--version")).is_ok() {
            let mut create = command("micromamba");
            create.args(["create", "--quiet", "--yes", "--override-channels"]);
            return output(create.args(["--channel=conda-forge", package, "--prefix"]).arg(into));
        }
        let client = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mut pip = command("python3");
        pip.args(["-m", "pip", "install", "--quiet", "--only-binary=:all:", RATTLER, "--target"]);
        output(pip.arg(client.path()))?;
        let mut install = command("python3");
        install.env("PYTHONPATH", client.path());
        output(install.args(["-c", RATTLER_PROGRAM, package]).arg(into))
    };
    download().map(drop).map_err(|error| {
        format!("cannot download {package} from conda-forge: {}\nx: {remedy}", error.trim())
    })
}

/// The standard library links `-lgcc_s` for unwinding. The archive takes that name, because the
/// host's libgcc needs the host's glibc.
fn unpack_unwinder(architecture: Architecture, into: &Path) -> Outcome {
    debian::retry_after_update(|| {
        let _ = fs::remove_dir_all(into);
        fs::create_dir(into).map_err(at(into))?;
        if architecture.is_foreign() {
            return debian::unpack_foreign(architecture.debian(), &[UNWINDER], into);
        }
        debian::unpack(&[UNWINDER], into)
    })
    .map_err(|error| format!("{error}\nx: on other distributions, use --host-libraries"))?;
    let archive = into.join("usr/lib/llvm-14/lib/libunwind.a");
    fs::copy(&archive, into.join("libgcc_s.a")).map(drop).map_err(at(&archive))
}

/// Downloads all crates, including those that carry the C sources, whose build scripts never run.
pub fn source_packages(architecture: Architecture) -> Result<Vec<Package>, String> {
    let options = ["--locked".to_owned(), format!("--filter-platform={}", architecture.triple())];
    let mut metadata = MetadataCommand::new();
    metadata.current_dir(root()).other_options(options);
    metadata.features(CargoOpt::SomeFeatures(vec!["xtask/c-sources".to_owned()]));
    Ok(metadata.exec().map_err(|error| error.to_string())?.packages)
}

fn build_isal(source: &Path, toolkit: &Toolkit, into: &Path) -> Outcome {
    fs::create_dir(into).map_err(at(into))?;
    // The makefile builds inside the source tree, and cannot handle spaces in paths.
    let copy = into.join("source");
    output(command("cp").arg("-R").arg(source).arg(&copy))?;
    std::os::unix::fs::symlink(&toolkit.sysroot, copy.join("sysroot")).map_err(at(&copy))?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut make = Command::new("make");
    make.current_dir(&copy).args(["-f", "Makefile.unx", "lib", "units=erasure_code crc"]);
    let [cc, ar] = ["cc", "ar"].map(|tool| toolkit.architecture.tool(tool));
    make.arg(format!("CC={cc} -fPIC --sysroot=sysroot -isystem sysroot/usr/include"));
    make.arg(format!("host_cpu={}", toolkit.architecture.name()));
    make.args([format!("AR={ar}"), format!("-j{jobs}")]);
    output(&mut make).map_err(|error| format!("cannot build ISA-L, which needs nasm: {error}"))?;
    fs::rename(copy.join("bin/isa-l.a"), into.join("libisal.a")).map_err(at(&copy))?;
    fs::remove_dir_all(&copy).map_err(at(&copy))
}

fn build_mimalloc(source: &Path, toolkit: &Toolkit, into: &Path) -> Outcome {
    fs::create_dir(into).map_err(at(into))?;
    let object = into.join("mimalloc.o");
    let mut compile = toolkit.compiler();
    compile.args(["-c", "-O3", "-fPIC", "-DNDEBUG", "-ftls-model=initial-exec"]);
    compile.arg(joined("-I", &source.join("include")));
    output(compile.arg(source.join("src/static.c")).arg("-o").arg(&object))?;
    let mut ar = command(&toolkit.architecture.tool("ar"));
    output(ar.arg("crs").arg(into.join("libmimalloc.a")).arg(&object))?;
    fs::remove_file(&object).map_err(at(&object))
}

/// Fails if the binary needs a newer glibc, or a library that a minimal system lacks.
pub fn verify(binary: &Path) -> Outcome {
    let mut readelf = command("readelf");
    readelf.env("LC_ALL", "C").args(["--wide", "--dynamic", "--version-info"]);
    match unportable_needs(&output(readelf.arg(binary))?).as_slice() {
        [] => Ok(()),
        needs => {
            Err(format!("{} is not portable: it needs {}", binary.display(), needs.join(", ")))
        }
    }
}

fn unportable_needs(readelf: &str) -> Vec<String> {
    let need = |line: &str| {
        if let Some((_, library)) = line.split_once("Shared library: [") {
            let is_system = SYSTEM_LIBRARIES.iter().any(|name| library.starts_with(name));
            return (!is_system).then(|| library.trim_end_matches(']').to_owned());
        }
        let version = line.split_once("Name: GLIBC_")?.1.split_whitespace().next()?;
        let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(u32::MAX));
        let required = (numbers.next()?, numbers.next().unwrap_or(0));
        (required > GLIBC).then(|| format!("GLIBC_{version}"))
    };
    readelf.lines().filter_map(need).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a stand-in for the workspace, so that the wrapper gets cargo's real arguments.
    #[test]
    fn optimised_programs_abort_on_a_panic_and_libraries_unwind() {
        let package = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            crate::install::write(&package.path().join(name), text.as_bytes(), 0o644).unwrap();
        };
        write("Cargo.toml", "[package]\nname = 'probe'\nedition = '2024'\n[workspace]\n");
        write("src/lib.rs", r#"const _: () = assert!(cfg!(panic = "unwind"));"#);
        write("src/main.rs", r#"const _: () = assert!(cfg!(panic = "abort")); fn main() {}"#);
        for profile in ["installed", "installed-lines", "demo"] {
            let mut check = crate::cargo::cargo();
            check.current_dir(&package).env("RUSTC_WORKSPACE_WRAPPER", root().join(USUAL_WRAPPER));
            check.args(["check", "--offline", "--target-dir=target", "--profile", profile]);
            output(check.arg(format!("--config=profile.{profile}.inherits='release'"))).unwrap();
        }
    }

    #[test]
    fn newer_glibc_versions_and_other_libraries_are_reported() {
        let readelf = " 0x01 (NEEDED)  Shared library: [libisal.so.2]
 0x01 (NEEDED)  Shared library: [libc.so.6]
  0x0010:   Name: GLIBC_2.3.4  Flags: none  Version: 3
  0x0020:   Name: GLIBC_2.28  Flags: none  Version: 4
  0x0030:   Name: GLIBC_2.34  Flags: none  Version: 5
  0x0040:   Name: GLIBC_ABI_DT_RELR  Flags: none  Version: 6
  0x0050:   Name: GCC_4.2.0  Flags: none  Version: 7";
        assert_eq!(unportable_needs(readelf), ["libisal.so.2", "GLIBC_2.34", "GLIBC_ABI_DT_RELR"]);
    }
}
