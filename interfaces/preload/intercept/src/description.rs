//! An open file description, as one process sees it: the offset, the flags and the stack of layers.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use libc::c_int;

use crate::boundary::{Errno, Result, unsigned};
use crate::file_system::{FileId, Listing, Target};
use crate::kernel_file::KernelFile;
use crate::layer::{File, Lock, LockKind, LockOwner, Opening};
use crate::mapped_copy;
use crate::placeholder::Placeholder;
use crate::process;
use crate::signals::{self, rescue};
use crate::sys::{self, call};

/// Set once the process has asked for a lock. Until then, a close has none to release.
static MAY_HOLD_LOCKS: AtomicBool = AtomicBool::new(false);

/// Where the offset and the flags are.
enum Backing {
    Placeholder(Arc<Placeholder>),
    /// In the kernel. The mutex makes a transfer and its seeks atomic among this process's threads.
    Kernel {
        flags: c_int,
        offset: Mutex<()>,
        /// Set once the program's calls go to the kernel unchanged.
        is_bypassed: AtomicBool,
    },
}

pub struct Description {
    backing: Backing,
    /// The absolute path at the time of the open.
    path: Vec<u8>,
    /// The listing of a directory. Its streams share it, and with it the meaning of the offset.
    pub listing: OnceLock<Arc<Mutex<Listing>>>,
    /// The top of the stack. `None` for a directory, and with `O_PATH`.
    file: Option<Box<dyn File>>,
    is_inherited: bool,
    /// True once the file system keeps the file open for other processes.
    is_kept: AtomicBool,
    /// The value of [`process::children`] at the time of the open.
    children_before: u32,
    /// The number of descriptors in the table.
    descriptors: AtomicUsize,
    /// The value of the placeholder's `changes` that this process's caches reflect.
    changes_seen: AtomicU64,
    is_dirty: AtomicBool,
}

impl Description {
    fn new(backing: Backing, path: Vec<u8>, bottom: Option<Box<dyn File>>) -> Self {
        let (flags, changes, is_kernel_file) = match &backing {
            Backing::Placeholder(placeholder) => {
                let header = placeholder.header();
                (header.flags.load(Relaxed), header.changes.load(Acquire), false)
            }
            Backing::Kernel { flags, .. } => (*flags, 0, true),
        };
        let opening = Opening { path: &path, flags, is_kernel_file };
        let layers = process::layers().iter().filter(|layer| layer.wants(&opening));
        let file =
            bottom.map(|file| layers.fold(file, |below, layer| layer.attach(&opening, below)));
        Self {
            backing,
            path,
            listing: OnceLock::new(),
            file,
            is_inherited: false,
            is_kept: AtomicBool::new(false),
            children_before: process::children(),
            descriptors: AtomicUsize::new(0),
            changes_seen: AtomicU64::new(changes),
            is_dirty: AtomicBool::new(false),
        }
    }

    /// A file of the file system that this process has opened.
    pub fn opened(placeholder: Arc<Placeholder>, bottom: Option<Box<dyn File>>) -> Self {
        let path = process::absolute(placeholder.path());
        Self::new(Backing::Placeholder(placeholder), path, bottom)
    }

    /// A file of the file system that another process or program has opened.
    pub fn inherited(placeholder: Arc<Placeholder>) -> Self {
        let (kind, flags) = (placeholder.header().kind, placeholder.header().flags.load(Relaxed));
        let has_data = kind == libc::S_IFREG && flags & libc::O_PATH == 0;
        let bottom = process::file_system().ok().filter(|_| has_data);
        let bottom = bottom.map(|system| {
            system.restore(
                placeholder.path(),
                placeholder.header().inode,
                placeholder.token(),
                flags,
            )
        });
        Self { is_inherited: true, ..Self::opened(placeholder, bottom) }
    }

    /// A description for the kernel's descriptor `fd`, if it is a regular file that a layer wants.
    pub fn of_kernel_file(fd: c_int, is_inherited: bool) -> Option<Self> {
        if process::layers().is_empty() || !sys::is_kind(&sys::fstat(fd).ok()?, libc::S_IFREG) {
            return None;
        }
        let flags = sys::fcntl(fd, libc::F_GETFL, 0).ok()?;
        let mut path = sys::readlink(&sys::proc_path(fd)).ok()?;
        path.truncate(path.strip_suffix(b" (deleted)").map_or(path.len(), <[u8]>::len));
        let opening = Opening { path: &path, flags, is_kernel_file: true };
        let is_wanted = process::layers().iter().any(|layer| layer.wants(&opening));
        (is_wanted && flags & libc::O_PATH == 0)
            .then(|| Self::over_kernel(path, flags, is_inherited))
    }

    fn over_kernel(path: Vec<u8>, flags: c_int, is_inherited: bool) -> Self {
        let backing = Backing::Kernel { flags, offset: Mutex::new(()), is_bypassed: false.into() };
        Self { is_inherited, ..Self::new(backing, path, Some(Box::new(KernelFile))) }
    }

    /// Leaves a kernel file to the kernel from now on.
    pub fn bypass(&self, fd: c_int, is_mapped: bool) {
        if let (Backing::Kernel { is_bypassed, .. }, Some(file)) = (&self.backing, &self.file)
            && (is_mapped || !is_bypassed.load(Acquire))
        {
            let _ = file.bypass(fd, is_mapped);
            is_bypassed.store(true, Release);
        }
    }

    /// False if the program's transfers go to the kernel unchanged. Only the kernel can keep them in
    /// order with those of other processes that have this description.
    pub fn uses_stack(&self, fd: c_int) -> bool {
        let Backing::Kernel { flags, is_bypassed, .. } = &self.backing else { return true };
        if flags & (libc::O_APPEND | libc::O_DSYNC) != 0
            || self.is_shared()
            || process::has_unseen_io()
        {
            self.bypass(fd, false);
        }
        !is_bypassed.load(Acquire)
    }

    /// A copy for a forked child. This takes no lock.
    pub fn for_child(&self) -> Self {
        match &self.backing {
            Backing::Placeholder(placeholder) => Self::inherited(placeholder.clone()),
            Backing::Kernel { flags, .. } => Self::over_kernel(self.path.clone(), *flags, true),
        }
    }

    pub fn placeholder(&self) -> Option<&Placeholder> {
        match &self.backing {
            Backing::Placeholder(placeholder) => Some(placeholder),
            Backing::Kernel { .. } => None,
        }
    }

    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// True if another process may have this description too.
    pub fn is_shared(&self) -> bool {
        self.is_inherited || self.children_before != process::children()
    }

    /// Has the file kept open for the other processes and programs that have this description. Of
    /// this process's descriptors, which include `fd`, those in `leaving` are about to go.
    pub fn leave_to_heirs(&self, fd: c_int, leaving: &[c_int]) {
        let is_due = !self.is_inherited
            && !self.is_kept.load(Acquire)
            && self.placeholder().is_some_and(|placeholder| placeholder.is_behind(fd));
        // After a failure, the heirs get an error only if the file is deleted before they use it.
        if let Some(file) = self.file.as_ref().filter(|_| is_due)
            && let Ok(Some(probe)) = Placeholder::withdraw(fd, leaving)
        {
            self.is_kept.store(file.keep_for_heirs(fd, probe).is_ok(), Release);
        }
    }

    pub fn is_directory(&self) -> bool {
        self.placeholder().is_some_and(|placeholder| placeholder.header().kind == libc::S_IFDIR)
    }

    /// The file itself, for the calls on names.
    pub fn target(&self) -> Result<Target> {
        let placeholder = self.placeholder().ok_or(Errno(libc::EBADF))?;
        Ok(Target::of_open(placeholder.path(), placeholder.token()))
    }

    pub fn stat(&self, fd: c_int) -> Result<libc::stat> {
        match &self.file {
            Some(file) => file.stat(fd),
            None => process::file_system()?.stat(&self.target()?),
        }
    }

    /// The flags, as `F_GETFL` returns them.
    pub fn flags(&self, fd: c_int) -> Result<c_int> {
        match &self.backing {
            Backing::Placeholder(placeholder) => Ok(placeholder.header().flags.load(Relaxed)),
            // `F_SETFL` starts the bypass.
            Backing::Kernel { flags, is_bypassed, .. } if !is_bypassed.load(Acquire) => Ok(*flags),
            Backing::Kernel { .. } => sys::fcntl(fd, libc::F_GETFL, 0),
        }
    }

    /// `F_SETFL` on a placeholder.
    pub fn set_flags(&self, new: c_int) {
        const SETTABLE: c_int =
            libc::O_APPEND | libc::O_NONBLOCK | libc::O_DIRECT | libc::O_NOATIME;
        if let Some(placeholder) = self.placeholder() {
            let flags = &placeholder.header().flags;
            flags.store(flags.load(Relaxed) & !SETTABLE | new & SETTABLE, Relaxed);
        }
    }

    /// The top of the stack.
    pub fn file(&self) -> Result<&dyn File> {
        self.file.as_deref().ok_or(Errno(libc::EBADF))
    }

    /// The top of the stack, for a call that must see the writes of other processes through this
    /// description.
    fn current_file(&self, fd: c_int) -> Result<&dyn File> {
        let file = self.file()?;
        if let Some(placeholder) = self.placeholder() {
            let changes = placeholder.header().changes.load(Acquire);
            if changes != self.changes_seen.load(Acquire) {
                file.invalidate(fd)?;
                self.changes_seen.fetch_max(changes, AcqRel);
            }
        }
        Ok(file)
    }

    pub fn readable_file(&self, fd: c_int) -> Result<&dyn File> {
        match self.flags(fd)? & libc::O_ACCMODE {
            libc::O_WRONLY => Err(Errno(libc::EBADF)),
            _ if self.is_directory() => Err(Errno(libc::EISDIR)),
            _ => self.current_file(fd),
        }
    }

    /// Runs a call that changes the contents, and gives it the flags.
    pub fn modify<T>(
        &self,
        fd: c_int,
        call: impl FnOnce(&dyn File, c_int) -> Result<T>,
    ) -> Result<T> {
        let flags = self.flags(fd)?;
        if flags & libc::O_ACCMODE == libc::O_RDONLY {
            return Err(Errno(libc::EBADF));
        }
        signals::arm()?;
        let result = call(self.file()?, flags);
        self.is_dirty.store(true, Release);
        self.count_change();
        rescue::stop_if_dying();
        if process::is_exiting() {
            self.write_back(fd)?;
        }
        result
    }

    fn count_change(&self) {
        if let Some(placeholder) = self.placeholder() {
            // Both counters rise, so they differ only by the changes of other processes.
            self.changes_seen.fetch_add(1, AcqRel);
            placeholder.header().changes.fetch_add(1, AcqRel);
        }
    }

    /// Reads at `offset`, or else at the description's offset, which then advances.
    pub fn read(&self, fd: c_int, buffers: &mut [&mut [u8]], offset: Option<u64>) -> Result<usize> {
        let file = self.readable_file(fd)?;
        match (offset, &self.backing) {
            (Some(offset), _) => file.read_at(fd, buffers, offset),
            (None, Backing::Placeholder(placeholder)) => loop {
                let offset = &placeholder.header().offset;
                let start = offset.load(Acquire);
                let len = file.read_at(fd, buffers, start)?;
                // If another thread or process has consumed these bytes, read the next ones.
                if offset.compare_exchange(start, start + len as u64, AcqRel, Acquire).is_ok() {
                    return Ok(len);
                }
            },
            (None, Backing::Kernel { offset, .. }) => {
                let wanted = buffers.iter().map(|buffer| buffer.len() as u64).sum();
                at_kernel_offset(fd, offset, wanted, |start| {
                    file.read_at(fd, buffers, start).map(|len| (len, start + len as u64))
                })
            }
        }
    }

    /// Writes at `offset`, or else at the description's offset, which then advances. `append` has
    /// the effect of `O_APPEND`.
    pub fn write(
        &self,
        fd: c_int,
        buffers: &[&[u8]],
        offset: Option<u64>,
        append: bool,
    ) -> Result<usize> {
        self.modify(fd, |file, flags| {
            let wanted: u64 = buffers.iter().map(|buffer| buffer.len() as u64).sum();
            let append = wanted > 0 && (append || flags & libc::O_APPEND != 0);
            let write = |start: u64| -> Result<(usize, u64)> {
                let (len, end) = if append {
                    file.append(fd, buffers)?
                } else {
                    file.write_at(fd, buffers, start).map(|len| (len, start + len as u64))?
                };
                if let Some(id) = self.id_for_copies()? {
                    mapped_copy::note_write(id, buffers, end.saturating_sub(len as u64)..end);
                }
                Ok((len, end))
            };
            match (offset, &self.backing) {
                (Some(offset), _) => Ok(write(offset)?.0),
                (None, Backing::Kernel { offset, .. }) => {
                    at_kernel_offset(fd, offset, wanted, write)
                }
                (None, Backing::Placeholder(placeholder)) if append => {
                    let (len, end) = write(0)?;
                    placeholder.header().offset.store(end, Release);
                    Ok(len)
                }
                (None, Backing::Placeholder(placeholder)) => {
                    // Reserve the range first, so that concurrent writers never overlap.
                    let offset = &placeholder.header().offset;
                    let start = offset.fetch_add(wanted, AcqRel);
                    let result = write(start);
                    let end = result.map_or(start, |(_, end)| end);
                    let reserved = start.wrapping_add(wanted);
                    if end != reserved {
                        let _ = offset.compare_exchange(reserved, end, AcqRel, Acquire);
                    }
                    Ok(result?.0)
                }
            }
        })
    }

    /// ftruncate(2).
    pub fn truncate(&self, fd: c_int, size: u64) -> Result<()> {
        if self.flags(fd)? & (libc::O_ACCMODE | libc::O_PATH) == libc::O_RDONLY {
            return Err(Errno(libc::EINVAL));
        }
        self.modify(fd, |file, _| {
            file.truncate(fd, size)?;
            self.truncate_copies(size)
        })
    }

    pub fn id(&self) -> Result<FileId> {
        process::file_system()?.identify(&self.target()?)
    }

    /// The file's id, if the program may have mapped a copy of it.
    fn id_for_copies(&self) -> Result<Option<FileId>> {
        (mapped_copy::any_shared() && self.placeholder().is_some()).then(|| self.id()).transpose()
    }

    pub fn truncate_copies(&self, size: u64) -> Result<()> {
        self.id_for_copies()?.map_or(Ok(()), |id| mapped_copy::note_truncate(id, size))
    }

    /// The offset from which `whence` counts.
    pub fn origin(&self, fd: c_int, whence: c_int) -> Result<i64> {
        let placeholder = self.placeholder().ok_or(Errno(libc::EBADF))?;
        let origin = match whence {
            libc::SEEK_SET => 0,
            libc::SEEK_CUR => placeholder.header().offset.load(Acquire),
            libc::SEEK_END if !self.is_directory() => self.current_file(fd)?.size(fd)?,
            _ => return Err(Errno(libc::EINVAL)),
        };
        i64::try_from(origin).map_err(|_| Errno(libc::EOVERFLOW))
    }

    /// lseek(2) on a placeholder.
    pub fn seek(&self, fd: c_int, distance: i64, whence: c_int) -> Result<i64> {
        let offset = &self.placeholder().ok_or(Errno(libc::EBADF))?.header().offset;
        let from = |origin: i64| unsigned(origin.checked_add(distance).ok_or(Errno(libc::EINVAL))?);
        let new = match whence {
            libc::SEEK_CUR => {
                // Atomic, or asking for the offset could undo another process's write.
                let moved = |old: u64| from(old.cast_signed()).ok();
                let old = offset.try_update(AcqRel, Acquire, moved);
                return Ok(old.map_err(|_| Errno(libc::EINVAL))?.cast_signed() + distance);
            }
            libc::SEEK_DATA | libc::SEEK_HOLE => {
                let start = unsigned(distance).map_err(|_| Errno(libc::ENXIO))?;
                self.current_file(fd)?.find_extent(fd, start, whence == libc::SEEK_HOLE)?
            }
            _ => from(self.origin(fd, whence)?)?,
        };
        offset.store(new, Release);
        Ok(new.cast_signed())
    }

    pub fn sync(&self, fd: c_int) -> Result<()> {
        if self.is_directory() {
            return process::file_system()?.sync_directory(&self.target()?);
        }
        self.file()?.sync(fd).inspect(|()| self.count_change())
    }

    /// Makes this process's writes visible to others.
    pub fn write_back(&self, fd: c_int) -> Result<()> {
        if !self.is_dirty.load(Acquire) {
            return Ok(());
        }
        self.is_dirty.store(false, Release);
        // After a failure the file stays dirty, so that its close reports the error again.
        self.file()?.write_back(fd).inspect_err(|_| self.is_dirty.store(true, Release))?;
        self.count_change();
        Ok(())
    }

    /// The number that identifies this description as the owner of locks.
    pub fn lock_number(&self) -> u64 {
        std::ptr::from_ref(self).addr() as u64
    }

    pub fn set_lock(
        &self,
        fd: c_int,
        owner: LockOwner,
        lock: &Lock,
        patience: Duration,
    ) -> Result<()> {
        // Such a lock has to outlive this process, as in `flock 9` from a shell, but could not.
        if self.is_inherited && owner != LockOwner::Process && lock.kind != LockKind::Unlocked {
            return Err(Errno(libc::ENOLCK));
        }
        signals::arm()?;
        MAY_HOLD_LOCKS.store(true, Relaxed);
        let file = self.file.as_deref().ok_or(Errno(libc::ENOLCK))?;
        if lock.kind == LockKind::Unlocked {
            // The next holder must see the data. An error stays with the file.
            let _ = self.write_back(fd);
        }
        file.set_lock(fd, owner, lock, patience)
    }

    /// Releases the process's locks in the file, and with `is_last` those of this description too.
    pub fn release_locks(&self, fd: c_int, is_last: bool) {
        let may_hold = self.placeholder().is_some() && MAY_HOLD_LOCKS.load(Relaxed);
        let Some(file) = self.file.as_ref().filter(|_| may_hold) else { return };
        let number = self.lock_number();
        let owners = [LockOwner::Process, LockOwner::Description(number), LockOwner::Flock(number)];
        let all = Lock { kind: LockKind::Unlocked, range: 0..u64::MAX, pid: 0 };
        for owner in owners.into_iter().take(if is_last { 3 } else { 1 }) {
            // close(2) has no error for this, and the file system keeps trying.
            let _ = file.set_lock(fd, owner, &all, Duration::ZERO);
        }
    }

    pub fn add_descriptor(&self) {
        self.descriptors.fetch_add(1, AcqRel);
    }

    /// Has the effects of closing one descriptor, and returns the errors of delayed writes.
    pub fn remove_descriptor(&self, fd: c_int) -> Result<()> {
        let is_last = self.descriptors.fetch_sub(1, AcqRel) == 1;
        let Some(file) = &self.file else { return Ok(()) };
        self.release_locks(fd, is_last);
        if !is_last {
            return self.write_back(fd);
        }
        if self.is_shared() {
            self.leave_to_heirs(fd, &[fd]);
        }
        let closed = file.close(fd);
        if self.is_dirty.swap(false, AcqRel) {
            self.count_change();
        }
        closed
    }

    /// Reports a failed write-back that no call can return. Returns true if there was one.
    pub fn report(&self, result: Result<()>) -> bool {
        match (result, process::file_system()) {
            (Ok(()), _) => {}
            (Err(Errno(errno)), Ok(file_system)) => file_system.report_loss(&self.path, errno),
            (Err(Errno(errno)), Err(_)) => {
                let (path, error) =
                    (self.path.escape_ascii(), std::io::Error::from_raw_os_error(errno));
                let text = format!("burstbay: cannot write back '{path}': {error}\n");
                let _ = call!(SYS_write, libc::STDERR_FILENO, text.as_ptr(), text.len());
            }
        }
        result.is_err()
    }
}

/// Runs a transfer of up to `wanted` bytes at the kernel's offset. It returns its length and the new
/// offset. The range is reserved first and all seeks are relative, so that two writers never overlap,
/// even if the descriptor has reached another process unnoticed.
fn at_kernel_offset(
    fd: c_int,
    lock: &Mutex<()>,
    wanted: u64,
    transfer: impl FnOnce(u64) -> Result<(usize, u64)>,
) -> Result<usize> {
    let _locked = lock.lock().unwrap_or_else(PoisonError::into_inner);
    let seek = |distance: u64| call!(SYS_lseek, fd, distance, libc::SEEK_CUR).map(|it| it as u64);
    // A seek beyond the largest file fails.
    let (start, reserved) =
        seek(wanted).map(|end| (end - wanted, end)).or_else(|_| seek(0).map(|it| (it, it)))?;
    let result = transfer(start);
    let end = result.map_or(start, |(_, end)| end);
    if end != reserved {
        seek(end.wrapping_sub(reserved))?;
    }
    Ok(result?.0)
}
