//! `./x install --prefix P`: installs into `P/include`, `P/lib` and `P/bin`, where makefiles and
//! scripts written for IME expect the files.

mod binaries;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use crate::Outcome;
use crate::cargo::{command, output, quoted, root};
use crate::pgo::Pgo;
use crate::portable::Toolkit;
use crate::spdk::Spdk;
use crate::{bb_conf, man, scord};
pub use binaries::{Binaries, Build, Parts, build, build_with};

/// Arguments of `./x install`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Installation prefix, for example /usr/local or /opt/ddn/ime
    #[arg(long, value_name = "DIRECTORY")]
    prefix: PathBuf,
    /// Stage the files under this directory instead of /, for packaging
    #[arg(long, value_name = "DIRECTORY")]
    destdir: Option<PathBuf>,
    /// Install only the client libraries, without the programs
    #[arg(long)]
    library_only: bool,
    /// Install only the client libraries, bbctl, bbadm, bbfs and the ime-* commands, without the server
    #[arg(long, conflicts_with = "library_only")]
    client_only: bool,
    /// Install a debug build
    #[arg(long)]
    debug: bool,
    /// Keep symbols and line tables in the installed files, for debuggers and profilers
    #[arg(long)]
    debug_info: bool,
    /// Link this host's glibc, ISA-L and mimalloc. By default the binaries need only glibc 2.28
    #[arg(long)]
    host_libraries: bool,
    /// Build the server with SPDK, from its installation prefix or its source tree. This implies
    /// --host-libraries
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["library_only", "client_only"])]
    spdk: Option<PathBuf>,
}

/// What happens to the symbols and the debug information of installed binaries.
#[derive(Clone, Copy)]
pub enum Symbols {
    /// They stay.
    Keep,
    /// Only the symbols that linking needs stay.
    Strip,
}

/// The library's soname, which linked programs record. The other names are symbolic links to it.
const LIBRARY: &str = "libbb_client.so.1";
const LIBRARY_NAMES: [&str; 2] = ["libbb_client.so", "libim_client.so"];
/// The file name of the preload library.
pub const PRELOAD_LIBRARY: &str = "libbb_preload.so";
/// The file name of the path translator.
pub const TRANSLATOR: &str = "libbb_paths.so";
/// The file name of the tracer.
pub const TRACER: &str = "libbb_trace.so";
/// The device benchmark, below the prefix. It overwrites devices, so it stays out of `PATH`.
pub const DEVICE_BENCHMARK: &str = "lib/burstbay/device-benchmark";
const HEADERS: [&str; 4] = ["ime_native.h", "im_client_native2.h", "bb_ime_types.h", "bb_client.h"];
/// The soname of the library of Hercules, its name for the linker, and its static form.
const HERCULES_LIBRARY: &str = "libimss_shared.so.1";
pub const HERCULES_LINK: &str = "libimss_shared.so";
pub const HERCULES_ARCHIVE: &str = "libimss_static.a";
pub const HERCULES_HEADERS: [&str; 2] = ["imss.h", "hercules.h"];
/// The other names of `bbfs`, and the text of each link. Relative links let the prefix move.
const MOUNT_LINKS: [(&str, &str); 2] = [("bin/ime-fuse", "bbfs"), (MOUNT_HELPER, "../bin/bbfs")];
const MOUNT_HELPER: &str = "sbin/mount.bbfs";
/// The source of IME's scripts.
const WRAPPER: &str = include_str!("../../packaging/ime/wrapper.sh");
/// The directory of the files for Slurm, below the prefix.
pub const SLURM: &str = "share/burstbay/slurm";
const SLURM_SCRIPTS: [&str; 8] = [
    "as-owner.sh",
    "controller.sh",
    "epilog.sh",
    "licence.sh",
    "prolog.sh",
    "task.sh",
    "task-epilog.sh",
    "task-prolog.sh",
];
const SLURM_FILES: [&str; 9] = [
    "burst_buffer.conf",
    "burst_buffer.lua",
    "cli_filter.lua",
    "common.sh",
    "node.sh",
    "one-path.c",
    "slots.sh",
    "spank.c",
    "sudoers",
];
/// The man pages that are not generated, and the section of each.
const MAN_PAGES: [(&str, u8); 2] = [("ime-native-api", 3), ("ime-environment-variables", 7)];

/// Builds and installs.
pub fn run(arguments: &Arguments) -> Outcome {
    if !arguments.prefix.is_absolute() {
        return Err(format!("--prefix {} must be an absolute path", arguments.prefix.display()));
    }
    let prefix = match &arguments.destdir {
        Some(directory) => {
            directory.join(arguments.prefix.strip_prefix("/").unwrap_or(Path::new("")))
        }
        None => arguments.prefix.clone(),
    };
    let parts = match (arguments.library_only, arguments.client_only) {
        (true, _) => Parts::Library,
        (_, true) => Parts::Client,
        _ => Parts::All,
    };
    let spdk = arguments.spdk.as_deref().map(Spdk::find).transpose()?;
    let pgo = if arguments.debug { Pgo::Off } else { Pgo::find()? };
    let settings = if arguments.debug {
        Build::Debug
    } else {
        Build::of_installation(&pgo, arguments.debug_info)
    };
    // An unusable prefix must not cost the user a whole build.
    fs::create_dir_all(&prefix).map_err(failed(&prefix))?;
    let is_portable = !arguments.host_libraries && spdk.is_none();
    let toolkit = is_portable.then(Toolkit::get).transpose()?;
    let binaries = binaries::compile(parts, settings, toolkit.as_ref(), &pgo, spdk.as_ref())?;
    let symbols =
        if arguments.debug || arguments.debug_info { Symbols::Keep } else { Symbols::Strip };
    let licences = toolkit.map(|toolkit| toolkit.licences).unwrap_or_default();
    lay_out(&arguments.prefix, &prefix, &binaries, &licences, symbols)?;
    if spdk.is_some() {
        check_that_it_starts(&prefix.join("bin/bbd"))?;
    }
    println!("installed in {}", prefix.display());
    println!(
        "to compile: cc -I {0}/include -L {0}/lib ... -lim_client",
        arguments.prefix.display()
    );
    if parts != Parts::Library {
        let programs = quoted(&arguments.prefix.join("bin"));
        println!("to run the programs: export PATH={programs}:$PATH");
        explain_mount_helper(&arguments.prefix.join(MOUNT_HELPER));
    }
    Ok(())
}

/// A DPDK without static libraries may be outside the dynamic linker's path.
fn check_that_it_starts(server: &Path) -> Outcome {
    let mut version = command(&server.to_string_lossy());
    output(version.arg("--version").env_remove("LD_LIBRARY_PATH")).map(drop).map_err(|error| {
        format!(
            "{}\nadd that library's directory to /etc/ld.so.conf, and run ldconfig",
            error.trim()
        )
    })
}

/// mount(8) searches only /sbin for helpers, and an installation must stay inside its prefix.
fn explain_mount_helper(helper: &Path) {
    let searched = Path::new("/").join(MOUNT_HELPER);
    let is_found = helper == searched
        || helper == Path::new("/usr").join(MOUNT_HELPER)
        || searched.canonicalize().is_ok_and(|to| helper.canonicalize().is_ok_and(|of| of == to));
    if !is_found {
        let (helper, searched) = (quoted(helper), searched.display());
        println!("to use `mount -t bbfs` and /etc/fstab, run as root: ln -sf {helper} {searched}");
    }
}

/// Builds portable binaries, and installs them in `prefix`.
pub fn install(prefix: &Path, parts: Parts, settings: Build, toolkit: &Toolkit) -> Outcome {
    let binaries = build(parts, settings, Some(toolkit))?;
    lay_out(prefix, prefix, &binaries, &toolkit.licences, Symbols::Strip)
}

/// The path, below the prefix, of the licence of a C library that the binaries contain.
pub fn licence_path(library: &str) -> String {
    format!("share/doc/burstbay/LICENSE-{library}")
}

/// Copies the binaries into `prefix`, with their links, headers, documents and `licences`.
pub fn lay_out(
    final_prefix: &Path,
    prefix: &Path,
    binaries: &Binaries,
    licences: &[(&str, PathBuf)],
    symbols: Symbols,
) -> Outcome {
    let scratch = tempfile::tempdir().map_err(|error| format!("temporary directory: {error}"))?;
    let Binaries {
        library,
        preload,
        translator,
        tracer,
        hercules,
        archive,
        admire,
        programs,
        benchmark,
    } = match symbols {
        Symbols::Keep => binaries,
        Symbols::Strip => &binaries.stripped_into(scratch.path())?,
    };
    for (name, licence) in licences {
        copy(licence, &prefix.join(licence_path(name)), 0o644)?;
    }
    let here = root().join("client-lib/c-api");
    copy(library, &prefix.join("lib").join(LIBRARY), 0o755)?;
    copy(preload, &prefix.join("lib").join(PRELOAD_LIBRARY), 0o755)?;
    copy(translator, &prefix.join("lib").join(TRANSLATOR), 0o755)?;
    copy(tracer, &prefix.join("lib").join(TRACER), 0o755)?;
    if let Some(benchmark) = benchmark {
        copy(benchmark, &prefix.join(DEVICE_BENCHMARK), 0o755)?;
    }
    for name in LIBRARY_NAMES {
        link(LIBRARY, &prefix.join("lib").join(name))?;
    }
    for name in HEADERS {
        copy(&here.join("include").join(name), &prefix.join("include").join(name), 0o644)?;
    }
    lay_out_hercules(prefix, hercules, archive)?;
    scord::lay_out(final_prefix, prefix, admire)?;
    for name in ["burstbay.pc", "im_client.pc"] {
        fill(
            &here.join("install/burstbay.pc.in"),
            &prefix.join("lib/pkgconfig").join(name),
            final_prefix,
        )?;
    }
    let cmake = prefix.join("lib/cmake/Burstbay");
    for name in ["BurstbayConfig.cmake", "BurstbayConfigVersion.cmake"] {
        fill(&here.join("install").join(format!("{name}.in")), &cmake.join(name), final_prefix)?;
    }
    let share = prefix.join("share");
    for (name, section) in MAN_PAGES {
        let installed = share.join(format!("man/man{section}/{name}.{section}"));
        copy(&here.join(format!("install/{name}.{section}")), &installed, 0o644)?;
    }
    write(&share.join("man/man5/bb.conf.5"), bb_conf::man_page()?.as_bytes(), 0o644)?;
    // The originals print the documents, because the temporary directory may not allow programs.
    for (path, to_install) in binaries.programs.iter().zip(programs) {
        let name = path.file_name().unwrap_or_default();
        copy(to_install, &prefix.join("bin").join(name), 0o755)?;
        for (other, _) in man::other_names(path) {
            link(&name.to_string_lossy(), &prefix.join("bin").join(other))?;
            if man::SCRIPTS.contains(&other) {
                write(&prefix.join(format!("bin/{other}.sh")), wrapper(other).as_bytes(), 0o755)?;
            }
        }
        for document in man::documents(path)? {
            write(&share.join(document.installed_as), document.text.as_bytes(), 0o644)?;
        }
    }
    if !programs.is_empty() {
        MOUNT_LINKS.iter().try_for_each(|(name, target)| link(target, &prefix.join(name)))?;
        link("../bin/ime-traffic-monitor.sh", &prefix.join("sbin/ime-traffic-monitor.sh"))?;
        lay_out_slurm(final_prefix, &prefix.join(SLURM))?;
    }
    Ok(())
}

/// The script that runs `command`. It contains that name, so that a renamed copy works too.
fn wrapper(command: &str) -> String {
    WRAPPER.replace(r#"$(basename -- "$script" .sh)"#, command)
}

fn lay_out_hercules(prefix: &Path, library: &Path, archive: &Path) -> Outcome {
    let (lib, headers) = (prefix.join("lib"), root().join("client-lib/hercules/include"));
    copy(library, &lib.join(HERCULES_LIBRARY), 0o755)?;
    copy(archive, &lib.join(HERCULES_ARCHIVE), 0o644)?;
    link(HERCULES_LIBRARY, &lib.join(HERCULES_LINK))?;
    link(PRELOAD_LIBRARY, &lib.join("libimss_posix.so"))?;
    HERCULES_HEADERS
        .iter()
        .try_for_each(|name| copy(&headers.join(name), &prefix.join("include").join(name), 0o644))
}

fn lay_out_slurm(final_prefix: &Path, directory: &Path) -> Outcome {
    let source = root().join("packaging/slurm");
    for name in SLURM_SCRIPTS {
        copy(&source.join(name), &directory.join(name), 0o755)?;
    }
    SLURM_FILES
        .iter()
        .try_for_each(|name| fill(&source.join(name), &directory.join(name), final_prefix))
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

/// Replaces the file by rename, so that running programs keep the version that they loaded.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Outcome {
    let folder = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).map_err(failed(folder))?;
    let new = path.with_extension("new");
    fs::write(&new, bytes).map_err(failed(&new))?;
    fs::set_permissions(&new, fs::Permissions::from_mode(mode)).map_err(failed(&new))?;
    fs::rename(&new, path).map_err(failed(path))
}

/// Copies a file as [`write`] does.
pub fn copy(from: &Path, to: &Path, mode: u32) -> Outcome {
    write(to, &fs::read(from).map_err(failed(from))?, mode)
}

/// Creates or replaces a symbolic link.
pub fn link(target: &str, path: &Path) -> Outcome {
    let folder = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).map_err(failed(folder))?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(failed(path)(error));
        }
        _ => {}
    }
    symlink(target, path).map_err(failed(path))
}

/// Copies a template, with its prefix and version filled in.
pub fn fill(template: &Path, to: &Path, prefix: &Path) -> Outcome {
    let text = fs::read_to_string(template).map_err(failed(template))?;
    let prefix = prefix.display().to_string();
    let filled = text.replace("@PREFIX@", &prefix).replace("@VERSION@", env!("CARGO_PKG_VERSION"));
    write(to, filled.as_bytes(), 0o644)
}
