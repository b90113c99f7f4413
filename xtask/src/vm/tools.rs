//! QEMU, a kernel, BusyBox and the NFS tools, unpacked from Debian packages into a cache directory.
//!
//! They are not installed. A kernel package would change how the host boots, the NFS packages would
//! start services, and QEMU and BusyBox conflict with packages that the user may need.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::at;
use crate::Outcome;
use crate::cargo::output;
use crate::debian::{retry_after_update, unpack, unpack_with_libraries};

/// Debian 12 has this kernel besides 6.1, whose Soft-RoCE driver is three years of fixes older.
const KERNEL_PACKAGE: &str = "linux-image-6.12-amd64";

/// Modules that the initramfs loads, in this order. The guest can `modprobe` all others.
const BOOT_MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_console",
    "virtio_blk",
    "9pnet_virtio",
    "9p",
    "overlay",
    "nvme",
    "dummy",
    // rdma_rxe asks for it by algorithm name, so it is not listed as a dependency.
    "crc32_generic",
    "rdma_rxe",
    "rdma_ucm",
];

/// The unpacked packages.
pub struct Tools {
    qemu: PathBuf,
    kernel: PathBuf,
    nfs: PathBuf,
    /// Kernel release, as `uname -r` prints it.
    release: String,
}

impl Tools {
    /// Finds the packages in the cache, and downloads those that are missing.
    pub fn get(kernel_package: Option<&str>) -> Result<Self, String> {
        if std::env::consts::ARCH != "x86_64" {
            return Err("the guest runs the host's programs and needs an x86-64 host".to_owned());
        }
        let cache = cache_directory()?;
        std::fs::create_dir_all(&cache).map_err(at(&cache))?;
        // Other checkouts share the cache.
        let lock = File::create(cache.join("lock")).map_err(at(&cache))?;
        lock.lock().map_err(at(&cache))?;
        let usual = std::env::var("BB_GUEST_KERNEL").unwrap_or(KERNEL_PACKAGE.to_owned());
        let package = kernel_package.unwrap_or(&usual);
        let qemu = cached(&cache, "qemu", unpack_qemu)?;
        let kernel = cached(&cache, package, |directory| unpack_kernel(package, directory))?;
        let release = release(&kernel)?;
        let nfs = cached(&cache, "nfs", unpack_nfs)?;
        Ok(Self { qemu, kernel, nfs, release })
    }

    /// The root directory of the NFS packages.
    pub fn nfs(&self) -> &Path {
        &self.nfs
    }

    /// QEMU, set up to find its libraries and firmware.
    pub fn qemu(&self) -> Command {
        let libraries = ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"]
            .map(|path| self.qemu.join(path).display().to_string());
        let mut command = Command::new(self.qemu.join("usr/bin/qemu-system-x86_64"));
        command.env("LD_LIBRARY_PATH", libraries.join(":"));
        command.env("QEMU_MODULE_DIR", self.qemu.join("usr/lib/x86_64-linux-gnu/qemu"));
        for firmware in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(self.qemu.join(firmware));
        }
        command
    }

    /// A statically linked BusyBox.
    pub fn busybox(&self) -> PathBuf {
        let merged = self.qemu.join("usr/bin/busybox");
        if merged.exists() { merged } else { self.qemu.join("bin/busybox") }
    }

    /// The kernel image.
    pub fn kernel_image(&self) -> PathBuf {
        self.kernel.join(format!("boot/vmlinuz-{}", self.release))
    }

    /// The directory that becomes the guest's `/lib/modules`.
    pub fn modules_directory(&self) -> PathBuf {
        self.kernel.join("lib/modules")
    }

    /// Contents of the modules that the initramfs loads, dependencies first.
    pub fn boot_modules(&self) -> Result<Vec<Vec<u8>>, String> {
        let mut modprobe = administration_tool("modprobe");
        modprobe.args(["--config=/dev/null", "--show-depends", "--all", "-S", &self.release]);
        let listed = output(modprobe.arg("-d").arg(&self.kernel).args(BOOT_MODULES))?;
        let mut paths: Vec<&str> = Vec::new();
        for path in listed.lines().filter_map(|line| line.trim().strip_prefix("insmod ")) {
            if !paths.contains(&path) {
                paths.push(path);
            }
        }
        // Decompressing on the host is many times faster than in the emulated guest.
        let read = |path: &&str| {
            let mut xz = Command::new("xz");
            let done = xz.args(["--decompress", "--stdout", "--force", path]).output();
            match done.map_err(|error| format!("xz: {error}"))? {
                done if done.status.success() => Ok(done.stdout),
                done => Err(format!("xz: {}", String::from_utf8_lossy(&done.stderr))),
            }
        };
        paths.iter().map(read).collect()
    }
}

fn cache_directory() -> Result<PathBuf, String> {
    let variable = |name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
    let user = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let directory = variable("BB_GUEST_CACHE")
        .or_else(|| Some(user?.join("burstbay/guest")))
        .ok_or("no cache directory for the guest: set HOME or BB_GUEST_CACHE")?;
    std::path::absolute(&directory).map_err(at(&directory))
}

/// Returns the cache entry `name`, filling it first if needed. An entry appears only when complete.
fn cached(cache: &Path, name: &str, fill: impl Fn(&Path) -> Outcome) -> Result<PathBuf, String> {
    let entry = cache.join(name);
    if entry.exists() {
        return Ok(entry);
    }
    eprintln!("x: downloading {name} into {} (once)", cache.display());
    let partial = cache.join("partial");
    let attempt = || {
        let _ = std::fs::remove_dir_all(&partial);
        std::fs::create_dir(&partial).map_err(at(&partial))?;
        fill(&partial)
    };
    retry_after_update(attempt)?;
    std::fs::rename(&partial, &entry).map_err(at(&entry))?;
    Ok(entry)
}

fn unpack_qemu(directory: &Path) -> Outcome {
    let packages = ["qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios"];
    unpack_with_libraries(&packages, directory)?;
    unpack(&["busybox-static"], directory)
}

fn unpack_nfs(directory: &Path) -> Outcome {
    unpack_with_libraries(&["nfs-common", "nfs-kernel-server", "rpcbind"], directory)
}

/// `package` has a kernel, or depends on the package that has it.
fn unpack_kernel(package: &str, directory: &Path) -> Outcome {
    let depends = output(Command::new("apt-cache").args(["depends", package]))?;
    let image = depends
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "))
        .find(|name| name.starts_with("linux-image-"))
        .unwrap_or(package);
    unpack(&[image], directory)?;
    let lib = directory.join("lib");
    if !lib.exists() {
        std::os::unix::fs::symlink("usr/lib", &lib).map_err(at(&lib))?;
    }
    output(administration_tool("depmod").arg("-b").arg(directory).arg(release(directory)?))
        .map(drop)
}

/// The kernel release of the modules below a directory.
pub fn release(kernel: &Path) -> Result<String, String> {
    let modules = kernel.join("lib/modules");
    let first = std::fs::read_dir(&modules).map_err(at(&modules))?.flatten().next();
    let first = first.ok_or_else(|| format!("{} is empty", modules.display()))?;
    Ok(first.file_name().to_string_lossy().into_owned())
}

/// A program from `/sbin`, which is not in an ordinary user's `PATH`.
fn administration_tool(name: &str) -> Command {
    Command::new(Path::new("/sbin").join(name))
}
