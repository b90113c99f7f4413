//! Access to sysfs, procfs and /dev. Tests substitute a directory tree and a fake [`Kernel`].

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::output::local_error;

/// The operations that a plain directory tree cannot imitate.
pub trait Kernel {
    /// Whether this process is root.
    fn is_root(&self) -> bool;
    /// Writes an attribute of sysfs or procfs.
    fn write(&self, path: &Path, value: &str) -> io::Result<()>;
    /// Opens a block device or VFIO group exclusively. Fails with `EBUSY` if it is in use.
    fn claim(&self, path: &Path) -> io::Result<File>;
    /// Loads a module. The error is modprobe's message.
    fn load_module(&self, name: &str) -> Result<(), String>;
    /// Gives the kernel time to probe a device.
    fn sleep(&self, duration: Duration);
}

/// The running kernel.
pub struct Linux;

impl Kernel for Linux {
    fn is_root(&self) -> bool {
        rustix::process::geteuid().is_root()
    }

    fn write(&self, path: &Path, value: &str) -> io::Result<()> {
        // The newline makes an empty value a write; sysfs ignores writes of zero bytes.
        OpenOptions::new().write(true).open(path)?.write_all(format!("{value}\n").as_bytes())
    }

    fn claim(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(path)
    }

    fn load_module(&self, name: &str) -> Result<(), String> {
        let output = system_program("modprobe", |command| command.arg(name))?;
        if output.status.success() {
            return Ok(());
        }
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }

    #[expect(clippy::disallowed_methods, reason = "waits for the real kernel")]
    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// Runs a program that may be in an sbin directory, which `PATH` often lacks.
pub fn system_program(
    name: &str,
    arguments: impl FnOnce(&mut Command) -> &mut Command,
) -> Result<Output, String> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin:/sbin");
    arguments(Command::new(name).env("PATH", path))
        .output()
        .map_err(|error| format!("cannot run {name}: {}", local_error(&error)))
}

/// A machine. All paths given to it are absolute paths on that machine.
pub struct Host<'a> {
    root: PathBuf,
    pub kernel: &'a dyn Kernel,
}

impl<'a> Host<'a> {
    pub fn new(root: PathBuf, kernel: &'a dyn Kernel) -> Self {
        Self { root, kernel }
    }

    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// The trimmed contents of a file, if it is readable.
    pub fn read(&self, path: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&fs::read(self.path(path)).ok()?).trim().to_owned())
    }

    pub fn number(&self, path: &str) -> Option<u64> {
        self.read(path)?.parse().ok()
    }

    /// The sorted names in a directory; none if it is missing or unreadable.
    pub fn names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).into_iter().flatten().flatten();
        let mut names: Vec<_> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// The target of a symbolic link.
    pub fn link(&self, path: &str) -> Option<String> {
        fs::read_link(self.path(path)).ok()?.into_os_string().into_string().ok()
    }

    /// The last component of a symbolic link's target.
    pub fn link_name(&self, path: &str) -> Option<String> {
        self.link(path)?.rsplit('/').next().map(str::to_owned)
    }

    pub fn write(&self, path: &str, value: &str) -> Result<(), String> {
        self.kernel
            .write(&self.path(path), value)
            .map_err(|error| format!("cannot write {path}: {}", local_error(&error)))
    }
}
