//! Installs into a temporary prefix, and uses the result under the loader of glibc 2.28.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{Auth, ClusterSpec, LocalCluster, Mount, ServerSpec, tie_to_parent};

use crate::Outcome;
use crate::cargo::{command, output, root, target_directory};
use crate::install::{self, Build, Parts};
use crate::man::OTHER_NAMES;
use crate::portable::Toolkit;
use crate::vm::at;

/// Installs an unoptimised client, and uses it with the servers of the debug build. These link the
/// distribution's ISA-L, so the two versions must agree.
pub fn client() -> Outcome {
    check(Parts::Client, Build::Unoptimised)
}

/// Installs the build of `./x install`, servers included.
pub fn release() -> Outcome {
    check(Parts::All, Build::Install)?;
    check_fast_cipher(&target_directory()?.join(Build::Install.directory()).join("bbd"))
}

/// A build setting can remove AWS-LC's AVX-512 code, which doubles the cost of encryption.
fn check_fast_cipher(server: &Path) -> Outcome {
    let symbols = output(command("nm").arg(server))?;
    if cfg!(target_arch = "x86_64") && !symbols.contains("aes_gcm_encrypt_avx512") {
        return Err(format!("{} lacks the cipher's AVX-512 code", server.display()));
    }
    Ok(())
}

struct Installation {
    prefix: PathBuf,
    toolkit: Toolkit,
}

impl Installation {
    /// The arguments that start a program with glibc 2.28 and without the host's libraries.
    fn loader(&self) -> Vec<String> {
        let (sysroot, prefix) = (self.toolkit.sysroot.display(), self.prefix.display());
        let path = format!("{sysroot}/lib64:{prefix}/lib");
        let loader = format!("{sysroot}/lib64/ld-2.28.so");
        vec![loader, "--inhibit-cache".to_owned(), "--library-path".to_owned(), path]
    }

    fn command(&self, program: &str, cluster: &LocalCluster) -> Command {
        let loader = self.loader();
        let mut command = command(&loader[0]);
        command.args(&loader[1..]).arg(self.prefix.join("bin").join(program));
        command.env("BB_SERVERS", cluster.addresses().join(","));
        command.env("IM_CLIENT_BFS_PATH", cluster.bfs()).env("IM_CLIENT_COMMAND_TIMEOUT", "60");
        command
    }

    /// Fails unless these files exist below `share`.
    fn require_documents(&self, documents: impl IntoIterator<Item: AsRef<Path>>) -> Outcome {
        documents.into_iter().try_for_each(|document| {
            let path = self.prefix.join("share").join(document);
            fs::metadata(&path).map(drop).map_err(at(&path))
        })
    }

    /// Compiles a test program of the C API as a user of glibc 2.28 would.
    fn compile(&self, program: &str) -> Outcome {
        let source = root().join("client-lib/c-api/tests").join(program).with_extension("c");
        let mut cc = self.toolkit.compiler();
        cc.args(["-std=gnu11", "-D_GNU_SOURCE"]).arg(source);
        cc.arg("-I").arg(self.prefix.join("include")).arg("-L").arg(self.prefix.join("lib"));
        cc.arg("-o").arg(self.prefix.join("bin").join(program));
        output(cc.args(["-pthread", "-lim_client"])).map(drop)
    }
}

fn check(parts: Parts, build: Build) -> Outcome {
    let target = target_directory()?;
    let directory = tempfile::TempDir::with_prefix_in("installation-", &target);
    let directory = directory.map_err(at(&target))?;
    let prefix = directory.path().join("prefix");
    let installation = Installation { prefix: prefix.clone(), toolkit: Toolkit::get()? };
    install::install(&prefix, parts, build, &installation.toolkit)?;
    let mut server = ServerSpec::on_files(64 << 20, 1, 256 << 20);
    if parts == Parts::All {
        server.wrapper = installation.loader();
    } else {
        let bbd = target.join("debug/bbd");
        fs::copy(&bbd, prefix.join("bin/bbd")).map_err(at(&bbd))?;
    }
    let mut spec = ClusterSpec::new(&prefix.join("bin"), directory.path(), vec![server; 3]);
    spec.partitions = Some(8);
    // The host's libmunge needs the host's glibc.
    spec.auth = Auth::Key;
    let mut cluster = LocalCluster::create(spec)?;
    cluster.bootstrap()?;
    cluster.wait_until_balanced(120)?;
    check_other_names(&installation, &cluster, parts)?;
    use_cluster(&installation, &mut cluster, directory.path())?;
    use_static_library(&installation, directory.path())?;
    use_admire(&installation, &cluster)?;
    cluster.check_logs()
}

/// Copies a file with a program of ADMIRE. The library must find `bbctl` without `PATH`.
fn use_admire(installed: &Installation, cluster: &LocalCluster) -> Outcome {
    let (prefix, mut cc) = (&installed.prefix, installed.toolkit.compiler());
    cc.arg(root().join("client-lib/admire/tests/user.c")).arg("-o").arg(prefix.join("bin/user"));
    cc.arg("-I").arg(prefix.join("include")).arg("-L").arg(prefix.join("lib"));
    output(cc.arg("-lscord-user"))?;
    let (mut user, copy) = (installed.command("user", cluster), prefix.join("copy"));
    output(user.env("HOME", prefix).env("PATH", "").arg("bb:/written").arg(&copy))?;
    fs::metadata(&copy).map(drop).map_err(at(&copy))
}

/// Links a program of Hercules as the manual describes, which starts an instance.
fn use_static_library(installed: &Installation, scratch: &Path) -> Outcome {
    let (prefix, program, hosts) =
        (&installed.prefix, scratch.join("single"), scratch.join("hosts"));
    let mut compiler = command("c++");
    compiler.arg(root().join("client-lib/hercules/tests/single.cpp")).arg("-o").arg(&program);
    compiler.arg("-I").arg(prefix.join("include")).arg("-L").arg(prefix.join("lib"));
    output(compiler.args(["-limss_static", "-pthread", "-ldl", "-lm"]))?;
    fs::write(&hosts, "localhost\n").map_err(at(&hosts))?;
    let mut run = Command::new(program);
    run.env("PATH", prefix.join("bin")).env("BB_INSTANCE_HOME", scratch.join("instances"));
    output(run.arg(hosts)).map(drop)
}

/// Checks that each command of IME and Hercules is installed with its documents, and runs under its name.
fn check_other_names(installed: &Installation, cluster: &LocalCluster, parts: Parts) -> Outcome {
    let mut documents = vec!["man/man7/ime-environment-variables.7".to_owned()];
    for (name, program, section) in OTHER_NAMES {
        if *program == "bbd" && parts != Parts::All {
            continue;
        }
        let version = output(installed.command(name, cluster).arg("--version"))?;
        if !version.starts_with(&format!("{name} ")) {
            return Err(format!("{name} reports its version as {version}"));
        }
        documents.extend([
            format!("man/man{section}/{name}.{section}"),
            format!("bash-completion/completions/{name}"),
            format!("zsh/site-functions/_{name}"),
            format!("fish/vendor_completions.d/{name}.fish"),
        ]);
    }
    installed.require_documents(documents)
}

fn use_cluster(installed: &Installation, cluster: &mut LocalCluster, scratch: &Path) -> Outcome {
    output(installed.command("bbadm", cluster).args(["cluster", "status"]))?;
    installed.compile("write")?;
    let directory = format!("ime://{}", cluster.bfs().display());
    output(installed.command("write", cluster).args([&directory, "2"]))?;
    let (original, copy) = (scratch.join("original"), scratch.join("copy"));
    let mut data = vec![0; 8 << 20];
    fastrand::Rng::with_seed(1).fill(&mut data);
    fs::write(&original, &data).map_err(at(&original))?;
    output(installed.command("bbctl", cluster).arg("cp").arg(&original).arg("bb:/data"))?;
    // The client decodes the missing blocks for the copy, and a server does for the sync.
    cluster.servers[2].kill()?;
    output(installed.command("bbctl", cluster).args(["cp", "bb:/data"]).arg(&copy))?;
    output(installed.command("bbctl", cluster).args(["sync", "/data", "/written"]))?;
    for path in [copy, cluster.bfs().join("data")] {
        if fs::read(&path).map_err(at(&path))? != data {
            return Err(format!("{} differs from the file that was written", path.display()));
        }
    }
    use_preload(installed, cluster, &data)?;
    use_mount(installed, cluster, scratch, &data)?;
    let written = cluster.bfs().join("written");
    match fs::metadata(&written).map_err(at(&written))?.len() {
        0x20_0000 => Ok(()),
        bytes => Err(format!("the C program wrote 2 MiB, but its file has {bytes} bytes")),
    }
}

/// Runs the preload library's test program under glibc 2.28, and one of the host's programs through
/// `bbctl run`.
fn use_preload(installed: &Installation, cluster: &LocalCluster, data: &[u8]) -> Outcome {
    let (mut cc, program) = (installed.toolkit.compiler(), installed.prefix.join("bin/calls"));
    cc.args(["-std=gnu11", "-D_GNU_SOURCE", "-o"]);
    cc.arg(program).arg(root().join("interfaces/preload/library/tests/calls.c"));
    output(cc.args(["-pthread", "-lrt"]))?;
    let mut calls = installed.command("calls", cluster);
    calls.env("LD_PRELOAD", installed.prefix.join("lib/libbb_preload.so"));
    output(calls.env("BB_FUSE_MOUNT", "/not-mounted").args(["/not-mounted/calls", "unmounted"]))?;
    let mut run = Command::new(installed.prefix.join("bin/bbctl"));
    run.args(["run", "--server", &cluster.addresses().join(",")]);
    let counted = output(run.args(["sh", "-c", "cat ime://data | wc -c"]))?;
    if counted.trim() != data.len().to_string() {
        return Err(format!("`bbctl run` read {counted} bytes instead of {}", data.len()));
    }
    Ok(())
}

/// Checks the names and documents of `bbfs`, and reads `/data` and writes and syncs a file
/// through a mount.
fn use_mount(
    installed: &Installation,
    cluster: &LocalCluster,
    scratch: &Path,
    data: &[u8],
) -> Outcome {
    installed.require_documents([
        "man/man8/bbfs.8",
        "man/man8/ime-fuse.8",
        "man/man8/mount.bbfs.8",
        "bash-completion/completions/bbfs",
        "zsh/site-functions/_ime-fuse",
    ])?;
    // Only the helper's command line has a source before the mount point. With -f it does not mount.
    output(installed.command("../sbin/mount.bbfs", cluster).arg("none").arg(scratch).arg("-f"))?;
    let can_mount = rustix::process::geteuid().is_root() && Path::new("/dev/fuse").exists();
    if !can_mount && std::env::var("CI").is_ok_and(|ci| !matches!(&*ci, "" | "0" | "false")) {
        return Err("CI must mount the installed bbfs, which needs root and /dev/fuse".to_owned());
    } else if !can_mount {
        println!("not run: a mount needs root and /dev/fuse");
        return Ok(());
    }
    let mut bbfs = installed.command("ime-fuse", cluster);
    let mount = Mount::start_with(tie_to_parent(&mut bbfs), cluster, &scratch.join("mount"))?;
    let (original, copy) = (mount.path().join("data"), mount.path().join("mounted"));
    fs::copy(&original, &copy).map_err(at(&copy))?;
    if fs::read(&copy).map_err(at(&copy))? != data {
        return Err("a copy within the mount differs from the file that was written".to_owned());
    }
    output(installed.command("ime-ctl", cluster).args(["--sync", "--block"]).arg(&copy))?;
    let state = output(installed.command("ime-frag-stat", cluster).arg("ime://mounted"))?;
    if !state.contains(&format!("  Dirty: 0\n  Clean: {}\n", data.len())) {
        return Err(format!("ime-ctl did not sync the copy:\n{state}"));
    }
    mount.unmount()
}
