//! Decides whether a path belongs to the kernel or to the installed file system.
//!
//! Most paths are decided by their text, without a system call. Symbolic links are resolved here
//! only if the path has "..", or after a failure that a link across the boundary would explain.
//!
//! A relative path that starts inside is anchored at its directory, which may be renamed at any time.

use std::ffi::CString;
use std::sync::atomic::{AtomicU8, Ordering};

use libc::c_int;

use crate::boundary::{Errno, Result, Status, Text, errno, fail, finish, inside, is_inside};
use crate::file_system::{Anchor, FileSystem, Target};
use crate::signals::rescue::unless_dying;
use crate::working_directory::{self, Directory};
use crate::{process, sys, table};

const LINKS_MAX: u32 = 40;
/// The search for a parent starts again if a rename overtakes it.
const PARENT_ATTEMPTS: u32 = 32;
const PATH_BYTES_MAX: usize = 4_095;

/// A path argument, with the directory that it is relative to.
#[derive(Clone, Copy)]
pub struct Named<'a> {
    pub directory: c_int,
    pub path: Text<'a>,
    /// `AT_SYMLINK_NOFOLLOW` and `AT_EMPTY_PATH`.
    flags: c_int,
    is_careful: bool,
}

impl<'a> Named<'a> {
    pub const fn new(directory: c_int, path: Text<'a>, flags: c_int) -> Self {
        Self { directory, path, flags, is_careful: false }
    }

    /// A name that the call creates, removes or renames.
    pub const fn entry(directory: c_int, path: Text<'a>) -> Self {
        Self::new(directory, path, libc::AT_SYMLINK_NOFOLLOW).careful(true)
    }

    /// Marks a call that would succeed wrongly if a link led it to the unmounted mount point.
    pub const fn careful(self, is_careful: bool) -> Self {
        Self { is_careful, ..self }
    }
}

enum Location {
    /// The kernel's, as the program named it.
    Kernel,
    /// The kernel's, under this path. The original passes through the file system or a stand-in.
    Moved(CString),
    /// A missing ancestor of the root. The path leads to its stand-in, which the descriptor keeps.
    StandIn {
        path: CString,
        _open: sys::Fd,
    },
    Inside(Target),
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

/// The last component of `path`, which may be "." or "..".
pub fn last_component(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).unwrap_or_default()
}

/// The part of a normalized absolute path below the root. It is empty or starts with "/".
pub fn below_root(path: &[u8]) -> Option<&[u8]> {
    process::file_system().ok()?.claim(path)
}

/// What the kernel has at the root. It is examined once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Root {
    Missing = 1,
    Unmounted,
    Mounted,
}

fn root() -> Root {
    static KNOWN: AtomicU8 = AtomicU8::new(0);
    let known = KNOWN.load(Ordering::Relaxed);
    let all = [Root::Missing, Root::Unmounted, Root::Mounted];
    all.into_iter().find(|root| *root as u8 == known).unwrap_or_else(|| {
        let path = sys::c_string(process::absolute(b""));
        let root = match path.and_then(|path| sys::stat_at(libc::AT_FDCWD, &path, 0)) {
            Ok(_) if process::is_mounted() => Root::Mounted,
            Ok(_) => Root::Unmounted,
            Err(_) => Root::Missing,
        };
        KNOWN.store(root as u8, Ordering::Relaxed);
        root
    })
}

/// The descriptor that a path such as /dev/stdout or /proc/self/fd/3 names.
pub fn named_descriptor(path: &[u8]) -> Option<c_int> {
    let streams: [&[u8]; 3] = [b"/dev/stdin", b"/dev/stdout", b"/dev/stderr"];
    let standard = streams.iter().position(|stream| *stream == path);
    standard.map(sys::int).or_else(|| {
        let directories: [&[u8]; 3] = [b"/dev/fd/", b"/proc/self/fd/", b"/proc/thread-self/fd/"];
        let number = directories.iter().find_map(|directory| path.strip_prefix(*directory));
        let number = number.or_else(|| below_own_pid(path))?;
        str::from_utf8(number).ok()?.parse().ok()
    })
}

/// The rest of a path that starts with /proc/PID/fd/, if PID is this process.
fn below_own_pid(path: &[u8]) -> Option<&[u8]> {
    let (pid, rest) = str::from_utf8(path.strip_prefix(b"/proc/")?).ok()?.split_once("/fd/")?;
    (pid.parse() == Ok(std::process::id())).then_some(rest.as_bytes())
}

/// Splits a path such as /proc/self/fd/3/name, which programs use for calls that lack an `at` form.
fn through_descriptor(path: &[u8]) -> Option<(c_int, &[u8])> {
    if !(path.starts_with(b"/dev/") || path.starts_with(b"/proc/")) {
        return None;
    }
    let ends = (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
    let mut found =
        ends.take(4).filter_map(|end| Some((named_descriptor(&path[..end])?, &path[end..])));
    found.next().filter(|(fd, _)| table::has_entry(*fd))
}

/// False if only a symbolic link could lead the path into the file system. This does not allocate.
fn may_be_inside(file_system: &dyn FileSystem, named: Named<'_>) -> bool {
    let Ok(path) = named.path.bytes() else { return false };
    let starts_inside = match named.directory {
        _ if path.starts_with(b"/") => through_descriptor(path).is_some(),
        libc::AT_FDCWD => working_directory::is_inside(),
        directory => table::has_entry(directory),
    };
    starts_inside || file_system.is_alias(path) || file_system.may_be_entered_by(path)
}

/// True if `path` is an ancestor of the root that the kernel does not have.
fn is_missing_ancestor(file_system: &dyn FileSystem, path: &[u8]) -> bool {
    let stat = || sys::stat_at(libc::AT_FDCWD, &sys::c_string(path)?, 0).map(drop);
    !path.is_empty() && file_system.leads_to_root(path) && stat() == Err(Errno(libc::ENOENT))
}

/// Where a relative path starts. `None` if the kernel has to report the error.
fn start_of(directory: c_int) -> Result<Option<Directory>> {
    if let Some(description) = table::verified(directory) {
        let Some(placeholder) = description.placeholder() else { return Ok(None) };
        if !description.is_directory() {
            return Err(Errno(libc::ENOTDIR));
        }
        let token = Some(placeholder.token().to_vec());
        return Ok(Some(Directory { path: description.path().to_vec(), token }));
    }
    let start = match directory {
        libc::AT_FDCWD => {
            working_directory::get()?.or_else(|| sys::getcwd().ok().map(Directory::at))
        }
        _ => Directory::behind(directory)?,
    };
    Ok(start.filter(|start| start.path.starts_with(b"/")))
}

/// With `is_thorough`, this resolves all symbolic links.
fn locate(file_system: &dyn FileSystem, named: Named<'_>, is_thorough: bool) -> Result<Location> {
    let Ok(text) = named.path.get() else { return Ok(Location::Kernel) };
    let (mut directory, mut path) = (named.directory, text.to_bytes());
    if path.len() > PATH_BYTES_MAX {
        return Err(Errno(libc::ENAMETOOLONG));
    }
    let needs_directory = path.ends_with(b"/") || matches!(last_component(path), b"." | b"..");
    let follows_link = named.flags & libc::AT_SYMLINK_NOFOLLOW == 0;
    let mut may_be_empty = named.flags & libc::AT_EMPTY_PATH != 0;
    if let Some((fd, rest)) =
        through_descriptor(path).filter(|(_, rest)| follows_link || !rest.is_empty())
    {
        let name_start = rest.iter().position(|byte| *byte != b'/').unwrap_or(rest.len());
        (directory, path, may_be_empty) = (fd, &rest[name_start..], true);
    }
    if path.is_empty() && !(may_be_empty && directory == libc::AT_FDCWD) {
        let itself =
            table::verified(directory).filter(|_| may_be_empty).and_then(|open| open.target().ok());
        return Ok(itself.map_or(Location::Kernel, Location::Inside));
    }
    let expanded;
    let start = if file_system.is_alias(path) {
        expanded = file_system.expand_alias(text)?;
        path = &expanded;
        Directory::at(file_system.root().to_vec())
    } else if path.starts_with(b"/") {
        Directory::at(Vec::new())
    } else {
        let Some(start) = start_of(directory)? else { return Ok(Location::Kernel) };
        start
    };
    let follow = follows_link || needs_directory;
    let mut walk = Walk::new(file_system, is_thorough);
    match start.token {
        Some(token) => {
            walk.start_at(start.path.clone(), token);
            walk.run(path, follow)?;
        }
        None => walk.run(&[&start.path, &b"/"[..], path].concat(), follow)?,
    }
    let slash: &[u8] = if needs_directory { b"/" } else { b"" };
    let Some(rest) = file_system.claim(&walk.at) else {
        if is_missing_ancestor(file_system, &walk.at) {
            let open = Directory::at(walk.at).stand_in()?;
            let path = sys::c_string([sys::proc_path(open.0).as_bytes(), b"/"].concat())?;
            return Ok(Location::StandIn { path, _open: open });
        }
        if !walk.was_inside && !is_missing_ancestor(file_system, &start.path) {
            return Ok(Location::Kernel);
        }
        let slash = if walk.at.is_empty() { b"/" } else { slash };
        return sys::c_string([&walk.at, slash].concat()).map(Location::Moved);
    };
    let path = if rest.is_empty() { b"/".to_vec() } else { [rest, slash].concat() };
    Ok(Location::Inside(Target { path, follow, anchor: walk.anchor }))
}

/// Resolves a path one component at a time, on both sides of the boundary.
struct Walk<'a> {
    file_system: &'a dyn FileSystem,
    /// Without this, links are resolved only before a "..".
    is_thorough: bool,
    /// The normalized path so far. It is empty for "/".
    at: Vec<u8>,
    /// The same position, if the path has started at a directory inside and has not left. `at` is then
    /// only its last known path.
    anchor: Option<Anchor>,
    was_inside: bool,
}

/// Removes the last component of a path.
fn pop(path: &mut Vec<u8>) {
    path.truncate(path.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
}

/// The token of the directory at `target`.
pub fn token_of(file_system: &dyn FileSystem, target: &Target) -> Result<Vec<u8>> {
    Ok(file_system.open(target, libc::O_PATH | libc::O_DIRECTORY, 0)?.token)
}

impl<'a> Walk<'a> {
    const fn new(file_system: &'a dyn FileSystem, is_thorough: bool) -> Self {
        Self { file_system, is_thorough, at: Vec::new(), anchor: None, was_inside: false }
    }

    fn start_at(&mut self, path: Vec<u8>, token: Vec<u8>) {
        self.at = path;
        self.anchor = Some(Anchor { token, rest: Vec::new() });
        self.was_inside = true;
    }

    fn push(&mut self, name: &[u8]) {
        self.at.push(b'/');
        self.at.extend_from_slice(name);
        if let Some(Anchor { rest, .. }) = &mut self.anchor {
            rest.extend((!rest.is_empty()).then_some(b'/'));
            rest.extend_from_slice(name);
        }
    }

    /// Moves to the directory that contains the current position.
    fn ascend(&mut self) -> Result<()> {
        match self.anchor.take() {
            Some(Anchor { token, rest }) if rest.is_empty() => return self.leave_anchor(&token),
            Some(Anchor { token, mut rest }) => {
                pop(&mut rest);
                self.anchor = Some(Anchor { token, rest });
            }
            None => {}
        }
        pop(&mut self.at);
        Ok(())
    }

    /// Moves from the directory `token` to its present parent.
    fn leave_anchor(&mut self, token: &[u8]) -> Result<()> {
        let system = self.file_system;
        for _ in 0..PARENT_ATTEMPTS {
            let mut parent = self.at.clone();
            pop(&mut parent);
            let (Some(path), Some(_)) = (system.claim(&self.at), system.claim(&parent)) else {
                self.at = parent;
                return Ok(());
            };
            let child = Target::of_open(path, token);
            if let Some(token) = self.verified_parent(&child) {
                self.start_at(parent, token?);
                return Ok(());
            }
            self.at = process::absolute(&system.current_path(&child)?);
        }
        Err(Errno(libc::ESTALE))
    }

    /// The token of the parent that the path of `child` names. `None` if that does not contain `child`.
    fn verified_parent(&self, child: &Target) -> Option<Result<Vec<u8>>> {
        let system = self.file_system;
        let name = last_component(&child.path);
        let path = child.path[..child.path.len() - name.len()].to_vec();
        let found =
            token_of(system, &Target { path, follow: true, anchor: None }).and_then(|token| {
                let anchor = Some(Anchor { token: token.clone(), rest: name.to_vec() });
                let entry = Target { path: child.path.clone(), follow: false, anchor };
                Ok((system.identify(&entry)? == system.identify(child)?).then_some(token))
            });
        match found {
            Err(Errno(libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EXDEV)) => None,
            found => found.transpose(),
        }
    }

    fn run(&mut self, path: &[u8], follow: bool) -> Result<()> {
        let mut ahead: Vec<Vec<u8>> = components(path).rev().map(<[u8]>::to_vec).collect();
        let mut links = 0;
        while let Some(name) = ahead.pop() {
            if name == b".." {
                self.ascend()?;
                continue;
            }
            self.push(&name);
            self.was_inside |= self.file_system.claim(&self.at).is_some();
            let is_last = ahead.is_empty();
            let matters = self.is_thorough || ahead.iter().any(|name| name == b"..");
            if !matters || is_last && !follow {
                continue;
            }
            let text = match self.link_text(is_last) {
                Ok(None) => continue,
                Ok(Some(text)) => text,
                Err(Errno(libc::ENOENT)) if is_last => return Ok(()),
                Err(error) if self.was_inside => return Err(error),
                // The kernel reports the error.
                Err(_) => return Ok(()),
            };
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno(libc::ELOOP));
            }
            if text.starts_with(b"/") {
                (self.at, self.anchor) = (Vec::new(), None);
            } else {
                self.ascend()?;
            }
            ahead.extend(components(&text).rev().map(<[u8]>::to_vec));
        }
        Ok(())
    }

    /// The text of the link at the current position, if there is one.
    fn link_text(&self, is_last: bool) -> Result<Option<Vec<u8>>> {
        // The root and its ancestors count as directories, even if they do not exist.
        if self.file_system.leads_to_root(&self.at) {
            return Ok(None);
        }
        let Some(rest) = self.file_system.claim(&self.at) else {
            return match sys::readlink(&sys::c_string(self.at.clone())?) {
                Err(Errno(libc::EINVAL)) => Ok(None),
                text => text.map(Some),
            };
        };
        let target = Target { path: rest.to_vec(), follow: false, anchor: self.anchor.clone() };
        match self.file_system.stat(&target)?.st_mode & libc::S_IFMT {
            libc::S_IFLNK => self.file_system.readlink(&target).map(Some),
            kind if kind == libc::S_IFDIR || is_last => Ok(None),
            _ => Err(Errno(libc::ENOTDIR)),
        }
    }
}

/// The absolute path of an existing `target`, without symbolic links. It fails with `EXDEV` if a
/// link leads out of the file system.
pub fn canonical(file_system: &dyn FileSystem, target: &Target) -> Result<Vec<u8>> {
    let mut walk = Walk::new(file_system, true);
    walk.run(&process::absolute(&file_system.current_path(target)?), true)?;
    file_system.claim(&walk.at).ok_or(Errno(libc::EXDEV))?;
    Ok(walk.at)
}

/// Runs `ours` if all paths are inside the file system, and `next` if none is. Otherwise the call
/// fails with `EXDEV`.
pub fn on_paths<T: Status, const N: usize>(
    names: [Named<'_>; N],
    next: impl Fn([Named<'_>; N]) -> T,
    ours: impl Fn(&dyn FileSystem, [&Target; N]) -> Result<T>,
) -> T {
    process::settled(|| route(names, next, ours))
}

fn route<T: Status, const N: usize>(
    names: [Named<'_>; N],
    next: impl Fn([Named<'_>; N]) -> T,
    ours: impl Fn(&dyn FileSystem, [&Target; N]) -> Result<T>,
) -> T {
    let Some(file_system) = process::file_system().ok().filter(|_| !is_inside()) else {
        return next(names);
    };
    let is_root = |wanted| inside(|| Ok(root())) == Ok(wanted);
    let mut is_thorough = names.iter().any(|named| named.is_careful) && is_root(Root::Unmounted);
    // Whether `next` has already failed with `ENOENT`.
    let mut has_failed = false;
    if names.iter().any(|named| may_be_inside(file_system, *named)) {
        is_thorough = false;
    } else if !is_thorough {
        let status = next(names);
        if status != T::FAILED || errno() != libc::ENOENT || is_root(Root::Mounted) {
            return status;
        }
        (is_thorough, has_failed) = (true, true);
    }
    loop {
        let attempt = inside(|| {
            let found = names.iter().map(|named| locate(file_system, *named, is_thorough));
            let found = found.collect::<Result<Vec<_>>>()?;
            let targets = found.iter().filter_map(|location| match location {
                Location::Inside(target) => Some(target),
                _ => None,
            });
            match <[&Target; N]>::try_from(targets.collect::<Vec<_>>()) {
                Ok(targets) => unless_dying(|| ours(file_system, targets)).map(Ok),
                Err(targets) if targets.is_empty() => Ok(Err(found)),
                Err(_) => Err(Errno(libc::EXDEV)),
            }
        });
        match attempt {
            Ok(Ok(value)) => return value,
            Err(Errno(libc::EXDEV)) if !is_thorough => {}
            Err(error) => return finish(Err(error)),
            Ok(Err(_)) if !is_thorough && file_system.hides_files() => {}
            Ok(Err(found))
                if has_failed && found.iter().all(|at| matches!(at, Location::Kernel)) =>
            {
                return fail(libc::ENOENT);
            }
            Ok(Err(found)) => {
                let status = next(std::array::from_fn(|index| match &found[index] {
                    Location::Moved(path) | Location::StandIn { path, .. } => {
                        Named::new(libc::AT_FDCWD, path.as_c_str().into(), 0)
                    }
                    _ => names[index],
                }));
                if is_thorough || status != T::FAILED || errno() != libc::ENOENT {
                    return status;
                }
            }
        }
        is_thorough = true;
    }
}

/// [`on_paths`] for one path. `next` gets a directory and a path.
pub fn on_path<T: Status>(
    named: Named<'_>,
    next: impl Fn(c_int, Text<'_>) -> T,
    ours: impl Fn(&dyn FileSystem, &Target) -> Result<T>,
) -> T {
    on_paths(
        [named],
        |[named]| next(named.directory, named.path),
        |system, [target]| ours(system, target),
    )
}
