//! The descriptors that a job inherits on the backing file system, once its mount covers that.
//!
//! A descriptor that only this command has moves to the buffer. One that the caller has too, such as
//! the log of a batch script, cannot: the caller's later writes would go to the same offsets of the
//! backing file. That file is synced instead, so that the descriptor shows its current data.

use std::fs::{self, File, Metadata};
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_hosted::job_mount::view::View;
use bb_proto::meta::Residency;
use bb_proto::mount_control::{Command, Start};
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::fs::{Mode, OFlags, SeekFrom, fcntl_getfl, seek};
use rustix::io::Errno;

use crate::error::CommandError;
use crate::ime::ctl::ioctl;

/// A file or directory that this process has inherited.
struct Descriptor {
    fd: RawFd,
    path: PathBuf,
    metadata: Metadata,
    flags: OFlags,
    offset: u64,
}

/// The inherited descriptors, before the process enters a mount.
pub struct Inherited {
    descriptors: Vec<Descriptor>,
    /// The paths that the caller has open, or `None` if they are hidden.
    of_caller: Option<Vec<PathBuf>>,
}

fn borrowed(fd: RawFd) -> BorrowedFd<'static> {
    // SAFETY: the process has one thread, and closes no inherited descriptor.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

fn open_paths(process: &str) -> Option<Vec<(RawFd, PathBuf)>> {
    let entries = fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten();
    let describe = |entry: fs::DirEntry| {
        Some((entry.file_name().to_str()?.parse().ok()?, entry.path().read_link().ok()?))
    };
    // A process of another user namespace lists its descriptors, but does not show them.
    Some(entries.filter_map(describe).collect()).filter(|all: &Vec<_>| !all.is_empty())
}

/// `bbctl adhoc run` only waits for the job, but it writes to its standard error.
fn paths_of_caller() -> Option<Vec<PathBuf>> {
    let mut parent = std::os::unix::process::parent_id().to_string();
    let mut paths = Vec::new();
    if fs::read_link(format!("/proc/{parent}/exe")).ok() == std::env::current_exe().ok() {
        paths.extend(fs::read_link(format!("/proc/{parent}/fd/2")));
        parent = Stat::from_file(format!("/proc/{parent}/stat")).ok()?.ppid.to_string();
    }
    paths.extend(open_paths(&parent)?.into_iter().map(|(_, path)| path));
    Some(paths)
}

impl Descriptor {
    fn new(fd: RawFd, path: PathBuf) -> Option<Self> {
        let metadata = fs::metadata(format!("/proc/self/fd/{fd}")).ok()?;
        let is_named = (metadata.is_file() || metadata.is_dir()) && metadata.nlink() > 0;
        let flags = fcntl_getfl(borrowed(fd)).ok().filter(|_| is_named)?;
        let offset = seek(borrowed(fd), SeekFrom::Current(0)).unwrap_or(0);
        Some(Self { fd, path, metadata, flags, offset })
    }

    /// As after `>log 2>&1`. Both must keep sharing their offset.
    fn is_copy_of(&self, other: &Self) -> bool {
        self.path == other.path && self.flags == other.flags && self.offset == other.offset
    }

    /// Opens the same name on the mount.
    fn reopen(&self) -> Result<File, CommandError> {
        // The shell's `>` has emptied only the backing file.
        let overwrites = self.flags & (OFlags::ACCMODE | OFlags::APPEND) == OFlags::WRONLY;
        let is_emptied = overwrites && self.metadata.len() == 0;
        let mut flags = self.flags | OFlags::CLOEXEC;
        flags.set(OFlags::TRUNC, is_emptied);
        let open = || rustix::fs::open(&self.path, flags, Mode::empty());
        let mut opened = open();
        // That is a conflict, if an earlier run's output is unsynced.
        if is_emptied && opened.as_ref().is_err_and(|errno| *errno == Errno::IO) {
            self.start(Residency::PurgeDirty)?;
            opened = open();
        }
        let file = opened.map_err(std::io::Error::from)?;
        if self.metadata.is_file() && self.offset > 0 {
            seek(&file, SeekFrom::Start(self.offset)).map_err(std::io::Error::from)?;
        }
        Ok(file.into())
    }

    fn start(&self, residency: Residency) -> Result<(), CommandError> {
        let start = Start { residency: residency.into(), keep: false, wait: true };
        ioctl::send(self.path.as_os_str().as_bytes(), Command::Start(start)).map(drop)
    }

    fn sync(&self) -> Result<(), CommandError> {
        self.start(Residency::Sync)?;
        if fs::metadata(format!("/proc/self/fd/{}", self.fd))?.nlink() == 0 {
            return Err(CommandError::new(
                libc::ESTALE,
                "the buffer has a newer file of that name",
            ));
        }
        Ok(())
    }
}

impl Inherited {
    pub fn list() -> Self {
        let own = open_paths("self").unwrap_or_default();
        let descriptors = own.into_iter().filter_map(|(fd, path)| Descriptor::new(fd, path));
        Self { descriptors: descriptors.collect(), of_caller: paths_of_caller() }
    }

    fn is_shared(&self, descriptor: &Descriptor) -> bool {
        self.of_caller.as_ref().is_none_or(|paths| paths.contains(&descriptor.path))
    }

    /// The shell opens `>/bb/out` before the mount exists, and so creates a local file that it hides.
    fn check_none_is_beneath(&self, point: &Path, view: &View) -> Result<(), CommandError> {
        let is_hidden = |open: &&Descriptor| {
            open.path.starts_with(point)
                && open.flags & OFlags::ACCMODE != OFlags::RDONLY
                && !self.is_shared(open)
                && is_covered(open, view)
        };
        let Some(hidden) = self.descriptors.iter().find(is_hidden) else { return Ok(()) };
        let why = format!(
            "descriptor {} writes to the local file '{}', which the job's mount hides; remove that \
             file, and redirect inside the job instead",
            hidden.fd,
            hidden.path.display()
        );
        Err(CommandError::new(libc::EXDEV, why))
    }

    /// Makes each descriptor agree with its name in the job. Fails if one would show other data.
    pub fn follow(&self, view: &View) -> Result<(), CommandError> {
        let backing = Path::new(&view.backing).canonicalize().ok();
        let point = view.point.canonicalize().unwrap_or_else(|_| view.point.clone());
        let is_one_path = backing.as_ref() == Some(&point);
        if !is_one_path {
            self.check_none_is_beneath(&point, view)?;
        }
        let Some(backing) = backing else { return Ok(()) };
        let candidates = self.descriptors.iter().filter(|open| open.path.starts_with(&backing));
        let mut moved: Vec<(&Descriptor, File)> = Vec::new();
        for descriptor in candidates.filter(|open| is_covered(open, view)) {
            let refused = |error: CommandError| {
                error.context(format_args!(
                    "descriptor {} bypasses the buffer for '{}'; redirect inside the job instead",
                    descriptor.fd,
                    descriptor.path.display()
                ))
            };
            // With a mount point of its own, the caller goes on to use the backing path directly.
            if descriptor.metadata.is_file() && (self.is_shared(descriptor) || !is_one_path) {
                descriptor.sync().map_err(refused)?;
                continue;
            }
            let copy = moved.iter().find(|(earlier, _)| descriptor.is_copy_of(earlier));
            let file = match copy {
                Some((_, file)) => file.try_clone()?,
                None => descriptor.reopen().map_err(refused)?,
            };
            // SAFETY: both descriptors are open, and no `OwnedFd` owns an inherited one.
            if unsafe { libc::dup2(std::os::fd::AsRawFd::as_raw_fd(&file), descriptor.fd) } < 0 {
                return Err(refused(std::io::Error::last_os_error().into()));
            }
            moved.push((descriptor, file));
        }
        Ok(())
    }
}

/// True if the descriptor's name now leads to the mount, and the descriptor does not.
fn is_covered(descriptor: &Descriptor, view: &View) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let mount = device(&view.point);
    let named = descriptor.path.ancestors().find_map(device);
    named == mount && mount != Some(descriptor.metadata.dev())
}
