//! posix_spawn(3). The C library's child runs the file actions with raw system calls, so the parent
//! opens the files of the file system for it.

use std::cell::RefCell;
use std::ffi::CString;

use libc::{c_int, c_void, mode_t};

use super::{descriptors, open};
use crate::boundary::{Errno, Result, Text, errno, inside, set_errno};
use crate::file_system::{FileSystem, Target};
use crate::locate::{Named, named_descriptor, on_path};
use crate::{loading, process, sys, table, working_directory};

/// glibc's `posix_spawn_file_actions_t`.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Actions<'a> {
    capacity: c_int,
    len: c_int,
    list: *const Action<'a>,
    unused: [c_int; 16],
}

/// glibc's `struct __spawn_action`. The library has only ever added kinds to it.
#[derive(Clone, Copy)]
#[repr(C)]
struct Action<'a> {
    kind: c_int,
    with: Arguments<'a>,
}

#[derive(Clone, Copy)]
#[repr(C)]
union Arguments<'a> {
    fd: c_int,
    from_to: [c_int; 2],
    open: Open<'a>,
    path: Text<'a>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Open<'a> {
    fd: c_int,
    path: Text<'a>,
    flags: c_int,
    mode: mode_t,
}

const DUP2: c_int = 1;
const OPEN: c_int = 2;
const CHDIR: c_int = 3;
const FCHDIR: c_int = 4;
/// Stands for a descriptor if a path belongs to the kernel.
const NOT_OPENED: c_int = -2;

export! {
    fn posix_spawn(
        pid: *mut c_void, program: Text<'_>, actions: Option<&Actions<'_>>,
        attributes: *const c_void, arguments: *const c_void, environment: *const c_void
    ) -> c_int {
        if !loading::prepare_sought(program, "PATH") {
            return libc::EIO;
        }
        spawn(actions, |actions| {
            next!(posix_spawn(pid, program, actions, attributes, arguments, environment))
        })
    }
    fn posix_spawnp(
        pid: *mut c_void, program: Text<'_>, actions: Option<&Actions<'_>>,
        attributes: *const c_void, arguments: *const c_void, environment: *const c_void
    ) -> c_int {
        if !loading::prepare_sought(program, "PATH") {
            return libc::EIO;
        }
        spawn(actions, |actions| {
            next!(posix_spawnp(pid, program, actions, attributes, arguments, environment))
        })
    }
}

/// # Safety
/// The C library has built `actions`.
unsafe fn spawn(
    actions: Option<&Actions<'_>>,
    start: impl FnOnce(Option<&Actions<'_>>) -> c_int,
) -> c_int {
    let before = errno();
    let start = |actions: Option<&Actions<'_>>| {
        process::prepare_for_child();
        set_errno(before);
        start(actions)
    };
    let Some(actions) = actions.filter(|actions| actions.len > 0 && process::is_usable()) else {
        return start(actions);
    };
    // SAFETY: the list has this length, and each action has the arguments of its kind.
    unsafe {
        let list = std::slice::from_raw_parts(actions.list, actions.len.cast_unsigned() as usize);
        let highest = list.iter().map(|action| match action.kind {
            CHDIR => 0,
            DUP2 => action.with.from_to[0].max(action.with.from_to[1]),
            _ => action.with.fd,
        });
        let mut child = Child {
            directory: libc::AT_FDCWD,
            first_unused: highest.fold(libc::STDERR_FILENO, c_int::max) + 1,
            opened: Vec::new(),
            paths: RefCell::default(),
        };
        match list.iter().map(|action| child.translate(*action)).collect::<Result<Vec<_>>>() {
            Ok(list) => start(Some(&Actions { list: list.as_ptr(), ..*actions })),
            Err(Errno(errno)) => errno,
        }
    }
}

/// The path under which the child finds `target` on the mount. The program has named it `text`.
fn path_on_mount(system: &dyn FileSystem, target: &Target, text: Text<'_>) -> Result<CString> {
    let text = text.bytes()?;
    // The kernel starts at the same directory, but may not know its present parent.
    let descends =
        !text.starts_with(b"/") && text.split(|byte| *byte == b'/').all(|name| name != b"..");
    if target.anchor.is_some() && descends {
        return sys::c_string(text);
    }
    sys::c_string(process::absolute(&system.current_path(target)?))
}

/// The state of the child after some of its actions.
struct Child {
    /// The parent's descriptor of the working directory.
    directory: c_int,
    /// No action refers to this number or a higher one.
    first_unused: c_int,
    /// The descriptors and paths that the new actions refer to.
    opened: Vec<c_int>,
    paths: RefCell<Vec<CString>>,
}

impl Child {
    /// Moves a new descriptor out of the way of the actions.
    fn keep(&mut self, fd: c_int) -> Result<c_int> {
        let checked = |fd| if fd < 0 { Err(Errno(errno())) } else { Ok(fd) };
        let lowest = self.first_unused.cast_unsigned() as usize;
        // SAFETY: the calls take no pointers.
        unsafe {
            let moved = checked(descriptors::fcntl(checked(fd)?, libc::F_DUPFD_CLOEXEC, lowest));
            descriptors::close(fd);
            moved.inspect(|moved| self.opened.push(*moved))
        }
    }

    /// Stores a path for the kernel, and returns [`NOT_OPENED`].
    fn leave_to_kernel(&self, path: CString) -> c_int {
        self.paths.borrow_mut().push(path);
        NOT_OPENED
    }

    /// # Safety
    /// The action has the arguments of its kind. The result must not be used after `self` is gone.
    unsafe fn translate<'a>(&mut self, action: Action<'a>) -> Result<Action<'a>> {
        // SAFETY: the caller's guarantee.
        unsafe {
            match action.kind {
                OPEN => self.open(action.with.open),
                CHDIR => self.enter(Named::new(self.directory, action.with.path, 0)),
                FCHDIR if table::is_placeholder(action.with.fd) => {
                    self.enter(Named::new(action.with.fd, c".".into(), 0))
                }
                FCHDIR => {
                    self.directory = action.with.fd;
                    Ok(action)
                }
                _ => Ok(action),
            }
        }
    }

    /// # Safety
    /// As for [`Self::translate`].
    unsafe fn open<'a>(&mut self, mut open: Open<'a>) -> Result<Action<'a>> {
        // Such a path names a descriptor of the child.
        if named_descriptor(open.path.bytes()?).is_some() {
            return Ok(Action { kind: OPEN, with: Arguments { open } });
        }
        let fd = on_path(
            open::named(self.directory, open.path, open.flags),
            |_, path| self.leave_to_kernel(path.get().unwrap_or_default().into()),
            |system, target| match system.is_mounted() {
                // Any program can use a file on the mount.
                true => Ok(self.leave_to_kernel(path_on_mount(system, target, open.path)?)),
                false => open::open_target(system, target, open.flags | libc::O_CLOEXEC, open.mode),
            },
        );
        if fd != NOT_OPENED {
            return Ok(Action {
                kind: DUP2,
                with: Arguments { from_to: [self.keep(fd)?, open.fd] },
            });
        }
        if let Some(path) = self.paths.borrow().last() {
            // SAFETY: the path lives as long as `self`.
            open.path = unsafe { Text::from_ptr(path.as_ptr()) };
        }
        Ok(Action { kind: OPEN, with: Arguments { open } })
    }

    fn enter<'a>(&mut self, named: Named<'_>) -> Result<Action<'a>> {
        let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;
        self.directory = self.keep(open::open_at(named.directory, named.path, flags, 0))?;
        let for_kernel = |system: &dyn FileSystem, target: &Target| {
            working_directory::open(system, target).map(|(fd, _)| fd.release())
        };
        let fd = match inside(|| Ok(table::verified(self.directory)))? {
            Some(open) => {
                self.keep(inside(|| for_kernel(process::file_system()?, &open.target()?))?)?
            }
            None => self.directory,
        };
        Ok(Action { kind: FCHDIR, with: Arguments { fd } })
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        for fd in &self.opened {
            // SAFETY: the descriptor belongs to this value.
            unsafe { descriptors::close(*fd) };
        }
    }
}
