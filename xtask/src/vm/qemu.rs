//! One boot of the guest: its directory on the host, the QEMU process, and the command's result.

use std::cell::Cell;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use super::lustre::Lustre;
use super::machine::{self, Machine};
use super::tools::Tools;
use super::{at, initramfs};
use crate::cargo::{root, target_directory};
use crate::clock;

/// A boot takes about ten seconds on an idle host.
const BOOT_LIMIT: Duration = Duration::from_secs(240);
const CONSOLE_LINES_SHOWN: usize = 40;
/// Variables that the command inherits, besides `PATH`. A name that ends with `_` is a prefix.
const INHERITED: &[&str] = &["BB_", "IM_", "RUST_", "CI", "HOME", "LD_LIBRARY_PATH"];

/// A guest and its files on the host, which are removed on drop.
pub struct Guest {
    machine: Machine,
    tools: Tools,
    directory: PathBuf,
    /// Host directories that the guest must see even if they are below its own `/tmp` or `/run`.
    exposed: Vec<PathBuf>,
    lustre: Option<PathBuf>,
    emulator_crashed: Cell<bool>,
}

/// QEMU and the thread that copies its output. Dropping it kills QEMU.
struct Qemu(Child, Option<JoinHandle<()>>);

impl Guest {
    /// Downloads what is missing and creates the guest's directory.
    pub fn new(machine: Machine) -> Result<Self, String> {
        Self::with_lustre(machine, None)
    }

    /// Like [`Self::new`]. With `lustre`, the guest has its files and its kernel.
    pub(super) fn with_lustre(machine: Machine, lustre: Option<Lustre>) -> Result<Self, String> {
        let tools = Tools::get(lustre.as_ref().map(|lustre| lustre.kernel_package.as_str()))?;
        let lustre = lustre.map(|lustre| lustre.directory);
        clock::watch_signals();
        let target = target_directory()?;
        let parent = target.join("guests");
        remove_abandoned(&parent);
        let directory = parent.join(std::process::id().to_string());
        let _ = std::fs::remove_dir_all(&directory);
        std::fs::create_dir_all(directory.join("share")).map_err(at(&directory))?;
        Ok(Self {
            machine,
            tools,
            directory,
            exposed: [root(), target].into_iter().chain(lustre.clone()).collect(),
            lustre,
            emulator_crashed: Cell::new(false),
        })
    }

    /// Makes sure that the guest sees these host directories.
    pub fn expose(&mut self, directories: &[PathBuf]) {
        self.exposed.extend_from_slice(directories);
    }

    /// The host's side of the directory that the guest can write.
    pub fn share(&self) -> PathBuf {
        self.directory.join("share")
    }

    /// True if the last run ended with a segmentation fault of QEMU itself. A crash of the guest's
    /// kernel or of a program in the guest does not count.
    pub fn emulator_crashed(&self) -> bool {
        self.emulator_crashed.get()
    }

    /// The emulated machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The image of the virtio disk.
    pub fn disk(&self) -> PathBuf {
        self.directory.join(machine::DISK)
    }

    /// The recorded commands of a namespace, if the machine records them.
    pub fn write_log(&self, bus: usize, nsid: u32) -> PathBuf {
        self.directory.join(machine::write_log(bus, nsid))
    }

    /// Boots, runs a shell command with its output on ours, and returns its exit status.
    /// `limit` counts from the end of the boot.
    pub fn run(&self, command: &str, limit: Duration) -> Result<u8, String> {
        self.write_files(command)?;
        match self.boot_and_wait(limit) {
            Err(_) if !self.share().join("booted").exists() && hit_stale_code(&self.console()) => {
                eprintln!("x: QEMU ran stale kernel code during the boot; booting once more");
                self.boot_and_wait(limit)
            }
            outcome => outcome,
        }
    }

    fn boot_and_wait(&self, limit: Duration) -> Result<u8, String> {
        let mut qemu = self.start()?;
        let started = clock::now();
        let mut booted = None;
        let exit = loop {
            clock::check().map_err(|how| format!("interrupted {how}"))?;
            if let Some(exit) = qemu.0.try_wait().map_err(|error| format!("QEMU: {error}"))? {
                break exit;
            }
            if booted.is_none() && self.share().join("booted").exists() {
                booted = Some(clock::now());
            }
            let (since, limit, what) = match booted {
                Some(since) => (since, limit, "the command in the guest did not finish"),
                None => (started, BOOT_LIMIT, "the guest did not boot"),
            };
            if since.elapsed() > limit {
                return Err(self.with_console(&format!("{what} within {} s", limit.as_secs())));
            }
            clock::pause(50);
        };
        self.emulator_crashed.set(exit.signal() == Some(libc::SIGSEGV));
        let status = std::fs::read_to_string(self.share().join("status")).unwrap_or_default();
        status.trim().parse().map_err(|_| {
            let booted = self.share().join("booted").exists();
            let what = if booted { "stopped before the command finished" } else { "did not boot" };
            self.with_console(&format!("the guest {what} (QEMU {exit})"))
        })
    }

    /// Boots and runs a [`Task`](super::Task) of this program, given by its arguments.
    pub fn run_task(&self, arguments: &[&str], limit: Duration) -> Result<(), String> {
        // A build may have replaced this program's file since it started.
        let copy = self.directory.join("xtask");
        std::fs::copy("/proc/self/exe", &copy).map_err(at(&copy))?;
        let words: Vec<String> = arguments.iter().map(|word| quote(word)).collect();
        match self
            .run(&format!("exec {} in-guest {}", quote_path(&copy), words.join(" ")), limit)?
        {
            0 => Ok(()),
            status => Err(format!("the guest's task failed with status {status}")),
        }
    }

    fn write_files(&self, command: &str) -> Result<(), String> {
        let here = std::env::current_dir().map_err(|error| error.to_string())?;
        let path = std::env::var("PATH").unwrap_or_default();
        let mut script = format!(
            "export PATH={}:/usr/sbin:/sbin:/run/guest/bin BB_GUEST_DISK=/dev/vda\n",
            quote(&path)
        );
        for (name, value) in std::env::vars_os() {
            if let Some(name) = name.to_str().filter(|name| is_inherited(name)) {
                script += &format!("export {name}={}\n", quote(&value.to_string_lossy()));
            }
        }
        script += &format!("export BB_GUEST_NVME={}\n", self.machine.pci_addresses().join(","));
        script += &format!("export BB_GUEST_NFS={}\n", quote_path(self.tools.nfs()));
        if let Some(lustre) = &self.lustre {
            let loader = root().join("xtask/src/vm/guest/load-lustre.sh");
            script += &format!("/bin/sh {} {} || exit\n", quote_path(&loader), quote_path(lustre));
        }
        script += &format!("cd {} && exec /bin/sh -c {}\n", quote_path(&here), quote(command));

        let visible = self.exposed.iter().cloned().chain([here, self.tools.nfs().to_owned()]);
        let covered = |path: &PathBuf| {
            let mounts = ["/tmp", "/run", "/dev/shm"].map(Path::new);
            mounts.iter().any(|mount| path.starts_with(mount) && path != mount)
        };
        let visible: Vec<String> = visible.filter(covered).map(|path| quote_path(&path)).collect();
        let modules = self.tools.modules_directory();
        let modules = quote_path(&modules.canonicalize().map_err(at(&modules))?);
        let settings = format!("modules={modules}\nset -- {}\n", visible.join(" "));
        let namespaces: usize = self.machine.controllers.iter().map(Vec::len).sum();
        for (name, contents) in [
            ("initramfs", initramfs::build(&self.tools, &settings)?),
            ("share/command", script.into_bytes()),
            ("share/namespaces", format!("{namespaces}\n").into_bytes()),
        ] {
            std::fs::write(self.directory.join(name), contents).map_err(at(&self.directory))?;
        }
        Ok(())
    }

    fn start(&self) -> Result<Qemu, String> {
        let mut command = self.tools.qemu();
        command.arg("-kernel").arg(self.tools.kernel_image());
        command.args(self.machine.prepare(&self.directory)?).current_dir(&self.directory);
        // QEMU reopens its standard output, which would truncate ours if that is a file.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
        // SAFETY: prctl is async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        let mut child = command.spawn().map_err(|error| format!("cannot start QEMU: {error}"))?;
        let mut output = child.stdout.take().expect("standard output is piped");
        let copy = move || {
            // If our reader has gone, keep draining so that the guest does not block.
            let _ = std::io::copy(&mut output, &mut std::io::stdout());
            let _ = std::io::copy(&mut output, &mut std::io::sink());
        };
        let copier = std::thread::Builder::new().spawn(copy).map_err(|error| error.to_string())?;
        Ok(Qemu(child, Some(copier)))
    }

    fn console(&self) -> String {
        let console = std::fs::read(self.directory.join("console")).unwrap_or_default();
        String::from_utf8_lossy(&console).into_owned()
    }

    fn with_console(&self, problem: &str) -> String {
        let console = self.console();
        let lines: Vec<&str> = console.lines().collect();
        let end = lines[lines.len().saturating_sub(CONSOLE_LINES_SHOWN)..].join("\n");
        if end.is_empty() {
            return format!("{problem}; the console is empty");
        }
        format!("{problem}; the console ends with:\n{end}")
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        let _ = self.1.take().map(JoinHandle::join);
    }
}

/// True if the kernel crashed on a breakpoint that it had already removed: a race in QEMU's
/// translation cache (see `guest/init.sh`). Starting the second processor can still trigger it.
fn hit_stale_code(console: &str) -> bool {
    console.contains("int3: 0000 [#")
}

/// Removes the directories of runs that were killed before they could clean up.
fn remove_abandoned(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        if !Path::new("/proc").join(entry.file_name()).exists() {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

fn is_inherited(name: &str) -> bool {
    let matches = |&entry: &&str| name == entry || entry.ends_with('_') && name.starts_with(entry);
    INHERITED.iter().any(matches) && name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric())
}

/// Quotes `text` as one word of a shell command.
fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Quotes `path` as one word of a shell command.
fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_passes_through_the_shell_unchanged() {
        let text = "it's \"$HOME\" `id` \\ *\nnext line";
        let mut shell = std::process::Command::new("sh");
        shell.arg("-c").arg(format!("printf %s {}", quote(text)));
        assert_eq!(crate::cargo::output(&mut shell).unwrap(), text);
    }

    #[test]
    fn only_the_emulators_race_earns_a_second_boot() {
        assert!(hit_stale_code("[    2.318686] Oops: int3: 0000 [#1] PREEMPT SMP NOPTI"));
        assert!(!hit_stale_code("[    2.3] Kernel panic - not syncing: Attempted to kill init!"));
    }

    #[test]
    fn only_listed_variables_are_inherited() {
        for name in ["BB_LOG", "IM_CLIENT_NET_IF", "CI"] {
            assert!(is_inherited(name), "{name}");
        }
        for name in ["CI_TOKEN", "TMPDIR", "BB_A;B"] {
            assert!(!is_inherited(name), "{name}");
        }
    }
}
