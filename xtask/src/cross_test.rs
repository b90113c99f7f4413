//! `./x cross-test`: runs an AArch64 client under qemu-user against this machine's servers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Auth, ClusterSpec, LocalCluster, ServerSpec, tie_to_parent};

use crate::Outcome;
use crate::architecture::Architecture;
use crate::cargo::{cargo, command, output, root, run as start, target_directory};
use crate::install::{self, Binaries, Build, PRELOAD_LIBRARY, Parts};
use crate::portable::Toolkit;
use crate::vm::at;

const CLIENT: Architecture = Architecture::Aarch64;
/// The page size and QEMU's other options for each round. ISA-L uses NEON in the first, and SVE in the
/// second.
const MACHINES: [(&str, &str); 2] =
    [("65536", FOR_LARGE_PAGES), ("4096", "-cpu max,sve128=on,pauth=off")];
/// QEMU 7.2 treats the end of a library's last large page as unmapped. That breaks SVE loads, the libm
/// of glibc 2.28, and thread-local buffers unless they are too large for the loader's last page.
const FOR_LARGE_PAGES: &str = "-cpu neoverse-n1 -L /usr/aarch64-linux-gnu \
                               -E GLIBC_TUNABLES=glibc.rtld.optional_static_tls=65536";
/// The test programs of the C API whose only argument is a directory.
const API_PROGRAMS: [&str; 4] = ["functions", "drivers", "aio", "samples"];

/// Arguments of `./x cross-test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Use this existing build for x86-64, such as target/debug
    #[arg(long, value_name = "DIRECTORY")]
    programs: Option<PathBuf>,
    /// Use the aarch64 client in this prefix, such as `usr` of the unpacked client and dev packages
    #[arg(long, value_name = "PREFIX")]
    client: Option<PathBuf>,
}

/// Builds both sides, and runs a round for each emulated machine.
pub fn run(arguments: &Arguments) -> Outcome {
    if !CLIENT.is_foreign() {
        return Err("this test needs an x86-64 host for the servers".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        return Err("the servers need root".to_owned());
    }
    let target = target_directory()?;
    let native = match &arguments.programs {
        Some(directory) => directory.canonicalize().map_err(at(directory))?,
        None => {
            let packages = ["--package=bb-server", "--package=bb-cli", "--package=bb-preload"];
            start(cargo().args(["build", "--locked"]).args(packages))?;
            target.join("debug")
        }
    };
    for path in ["bbd", "bbadm", "bbctl", PRELOAD_LIBRARY].map(|name| native.join(name)) {
        if Architecture::of(&path)?.is_foreign() {
            return Err(format!("{} is not for x86-64", path.display()));
        }
    }
    let toolkit = Toolkit::for_architecture(CLIENT)?;
    let scratch = tempfile::TempDir::with_prefix_in("cross-", &target).map_err(at(&target))?;
    let prefix = scratch.path().join("prefix");
    if let Some(client) = &arguments.client {
        let client = client.canonicalize().map_err(at(client))?;
        if Binaries::installed(Parts::Client, &client).architecture()? != CLIENT {
            return Err(format!("the client in {} is not for aarch64", client.display()));
        }
        output(command("cp").arg("-a").arg(client).arg(&prefix))?;
    } else {
        install::install(&prefix, Parts::Client, Build::Unoptimised, &toolkit)?;
    }
    for name in API_PROGRAMS.into_iter().chain(["open_flags"]) {
        compile(&toolkit, &prefix, "client-lib/c-api/tests", name, "-lim_client")?;
    }
    compile(&toolkit, &prefix, "interfaces/preload/library/tests", "calls", "-lrt")?;
    for (page_bytes, machine) in MACHINES {
        println!("\n== pages of {page_bytes} bytes");
        let directory = tempfile::tempdir_in(scratch.path()).map_err(at(scratch.path()))?;
        let servers = vec![ServerSpec::on_files(64 << 20, 1, 256 << 20); 4];
        let mut spec = ClusterSpec::new(&native, directory.path(), servers);
        spec.partitions = Some(8);
        // The host has no libmunge for the other architecture.
        spec.auth = Auth::Key;
        let mut cluster = LocalCluster::create(spec)?;
        cluster.bootstrap()?;
        cluster.wait_until_balanced(120)?;
        let mut round = Round { cluster, prefix: &prefix, native: &native, page_bytes, machine };
        round.use_libraries()?;
        round.exchange_data(directory.path())?;
        round.cluster.check_logs()?;
    }
    println!("\nall rounds passed");
    Ok(())
}

fn compile(toolkit: &Toolkit, prefix: &Path, folder: &str, name: &str, library: &str) -> Outcome {
    let mut cc = toolkit.compiler();
    cc.args(["-std=gnu11", "-D_GNU_SOURCE"]).arg(root().join(format!("{folder}/{name}.c")));
    cc.arg("-I").arg(prefix.join("include")).arg("-L").arg(prefix.join("lib"));
    output(cc.args(["-pthread", library, "-o"]).arg(prefix.join("bin").join(name))).map(drop)
}

struct Round<'a> {
    cluster: LocalCluster,
    prefix: &'a Path,
    native: &'a Path,
    page_bytes: &'a str,
    machine: &'a str,
}

impl Round<'_> {
    fn run(&self, command: &mut Command, arguments: &[&str]) -> Outcome {
        command.args(arguments).env("BB_SERVERS", self.cluster.addresses().join(","));
        command.env("IM_CLIENT_BFS_PATH", self.cluster.bfs()).env("BB_FUSE_MOUNT", "/not-mounted");
        output(tie_to_parent(command.env("IM_CLIENT_COMMAND_TIMEOUT", "120"))).map(drop)
    }

    fn emulated(&self, options: &[&str], program: &str, arguments: &[&str]) -> Outcome {
        println!("running {program}");
        let mut qemu = CLIENT.emulator()?;
        // A program starts the host's shell. Each loader skips the other's libraries.
        let libraries = format!("{}/lib:{}", self.prefix.display(), self.native.display());
        qemu.env("LD_LIBRARY_PATH", libraries).args(["-p", self.page_bytes]);
        qemu.args(self.machine.split(' '));
        self.run(qemu.args(options).arg(self.prefix.join("bin").join(program)), arguments)
    }

    fn use_libraries(&self) -> Outcome {
        let directory = |name: &str| {
            let path = self.cluster.bfs().join(name);
            fs::create_dir(&path).map_err(at(&path)).map(|()| path.display().to_string())
        };
        let backing = directory("open_flags")?;
        self.emulated(
            &[],
            "open_flags",
            &[&format!("ime://{backing}"), &backing, self.page_bytes],
        )?;
        for name in API_PROGRAMS {
            self.emulated(&[], name, &[&format!("ime://{}", directory(name)?)])?;
        }
        let preload = format!("LD_PRELOAD={PRELOAD_LIBRARY}");
        self.emulated(&["-E", &preload], "calls", &["/not-mounted/calls", "unmounted"])
    }

    /// Each architecture decodes the parity of the other, and verifies its checksums.
    fn exchange_data(&mut self, directory: &Path) -> Outcome {
        let [original, by_arm, by_x86] =
            ["original", "by-arm", "by-x86"].map(|name| directory.join(name).display().to_string());
        let mut data = vec![0; (16 << 20) + 4_321];
        fastrand::Rng::with_seed(1).fill(&mut data);
        fs::write(&original, &data).map_err(at(directory))?;
        let bbctl = self.native.join("bbctl").display().to_string();
        self.emulated(&[], "bbadm", &["cluster", "status"])?;
        self.emulated(&[], "bbctl", &["cp", &original, "bb:/arm"])?;
        self.run(&mut command(&bbctl), &["cp", &original, "bb:/x86"])?;
        println!("killing a server");
        self.cluster.servers[2].kill()?;
        self.emulated(&[], "bbctl", &["cp", "bb:/x86", &by_arm])?;
        self.run(&mut command(&bbctl), &["cp", "bb:/arm", &by_x86])?;
        self.emulated(&[], "bbctl", &["sync", "/arm"])?;
        for path in [PathBuf::from(by_arm), PathBuf::from(by_x86), self.cluster.bfs().join("arm")] {
            if fs::read(&path).map_err(at(&path))? != data {
                return Err(format!("{} differs from the file that was written", path.display()));
            }
        }
        Ok(())
    }
}
