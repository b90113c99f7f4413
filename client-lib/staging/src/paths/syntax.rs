//! Translates a path argument into the paths in the buffer that it can mean. It reads local
//! symbolic links, but sends no request to the cluster.
//!
//! | argument | reading |
//! |---|---|
//! | `bb:/a` | `/a` |
//! | `ime://a`, `ime:a`, `ime:///BFS/a`, `ime:/BFS/a` | `/a`, as in the C library |
//! | `a`, `bb:a` | relative to the working directory; the result must be under a mount point |
//! | `/BFS/a`, `/MOUNT/a` | the path as written, with `/a` as the alternative |
//!
//! In IME's commands, a path without a prefix has only its reading under a mount point.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bb_hosted::paths::links::{self, Part, Walked, absolute, split};
use bb_hosted::paths::{MountPoints, strip_ime_prefix};

use super::mounts::{BufferMount, Mounts};
use super::wildcard;
use crate::error::Error;
use crate::store::location::{display_local, means_directory};
use crate::text;

/// A path in the buffer, which may contain patterns.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The components below the root.
    pub parts: Vec<Part>,
    /// The paths that a ".." cancelled. The reading is only right if they are directories, and not
    /// symbolic links.
    pub cancelled: Vec<Vec<u8>>,
}

/// The readings of one argument.
#[derive(Debug)]
pub struct Readings {
    /// The preferred reading.
    pub first: Reading,
    /// For an absolute path without a prefix, its reading as a local path under a mount point.
    pub alternative: Option<Alternative>,
}

/// The second reading of an argument.
#[derive(Debug)]
pub struct Alternative {
    /// The part under the mount point.
    pub reading: Reading,
    /// The start of the argument that leads to the mount point. The two readings compete only if
    /// the buffer contains this path too.
    pub entrance: Vec<u8>,
    /// The kind of that mount point.
    pub side: Side,
}

/// A kind of mount point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// That of the backing file system.
    Backing,
    /// One of the buffer.
    Buffer,
    /// One of another cluster, whose paths would name the wrong files.
    Foreign,
}

/// A mount point.
struct Root {
    point: Vec<Part>,
    /// The path in the buffer that appears there.
    shows: Vec<Part>,
    side: Side,
    unconfirmed: Option<BufferMount>,
}

impl Reading {
    /// The path, with any patterns taken literally.
    pub fn path(&self) -> Vec<u8> {
        absolute(&self.parts)
    }
}

fn split_local(path: &Path) -> Vec<Part> {
    split(path.as_os_str().as_bytes(), false)
}

fn below<'a>(parts: &'a [Part], root: &[Part]) -> Option<&'a [Part]> {
    let (start, rest) = parts.split_at_checked(root.len())?;
    start.iter().zip(root).all(|(a, b)| a.name == b.name).then_some(rest)
}

/// Whether the user typed a wildcard in this component.
pub fn is_pattern(part: &Part) -> bool {
    part.typed && wildcard::is_pattern(&part.name)
}

fn invalid(text: &[u8], errno: i32, why: impl Into<String>) -> Error {
    let error = Error::new(errno, why);
    error.context(format_args!("invalid path '{}'", text::path(text))).at(text)
}

fn refuse_foreign(text: &[u8], entered: Option<Alternative>) -> Result<Option<Alternative>, Error> {
    if entered.as_ref().is_some_and(|found| found.side == Side::Foreign) {
        let why = "it is under a mount of another cluster; check BB_INSTANCE and the servers";
        return Err(invalid(text, libc::EXDEV, why));
    }
    Ok(entered)
}

/// Parses an absolute path in the buffer. Returns `None` if `text` has another form.
pub fn exact(text: &[u8]) -> Option<Result<Reading, Error>> {
    let path = text.strip_prefix(b"bb:").unwrap_or(text);
    if path.is_empty() {
        // An unset shell variable must not name the working directory.
        return Some(Err(invalid(text, libc::ENOENT, "the path is empty")));
    }
    let parts = split(path, true);
    path.starts_with(b"/").then(|| {
        if parts.iter().any(|part| part.name == b"..") {
            let why = "paths in the buffer cannot contain '..'; give the full path instead";
            return Err(invalid(text, libc::EINVAL, why));
        }
        Ok(Reading { parts, cancelled: Vec::new() })
    })
}

/// The local facts on which the meaning of an argument depends.
pub struct Syntax {
    mounts: Mounts,
    /// The mount points without symbolic links, longest first because one may contain the other.
    roots: Vec<Root>,
    working_directory: Option<PathBuf>,
}

impl Syntax {
    /// `working_directory` must not contain symbolic links, as is the case for getcwd(3).
    pub fn new(mounts: Mounts, working_directory: Option<PathBuf>) -> Self {
        let mut syntax = Self { mounts, roots: Vec::new(), working_directory };
        let Mounts { bfs, fuse, table, others, .. } = &syntax.mounts;
        let live = |mount: &BufferMount, unconfirmed| Root {
            point: split_local(&mount.path),
            shows: split_local(&mount.root),
            side: Side::Buffer,
            unconfirmed,
        };
        let configured = |point: &Option<PathBuf>, side| {
            let point = syntax.walk(split_local(point.as_deref()?), true)?.at;
            Some(Root { point, shows: Vec::new(), side, unconfirmed: None })
        };
        let mut roots: Vec<Root> = table.iter().map(|mount| live(mount, None)).collect();
        roots.extend(configured(fuse, Side::Buffer));
        roots.extend(configured(bfs, Side::Backing));
        roots.extend(others.iter().map(|mount| live(mount, Some(mount.clone()))));
        roots.sort_by_key(|root| std::cmp::Reverse(root.point.len()));
        syntax.roots = roots;
        syntax
    }

    /// Parses an argument. Unless `follow` is set or the argument ends with a slash, a local
    /// symbolic link in its last component is not followed into the buffer.
    pub fn parse(&self, text: &[u8], follow: bool) -> Result<Readings, Error> {
        let only = |first| Readings { first, alternative: None };
        let follow = follow || means_directory(text);
        if let Some(rest) = strip_ime_prefix(text) {
            return self.ime(text, rest).map(only);
        }
        let Some(first) = exact(text) else { return self.relative(text, follow).map(only) };
        if text.starts_with(b"bb:") || text.is_empty() {
            return first.map(only);
        }
        let entered = refuse_foreign(text, self.local(text, follow))?;
        if self.mounts.has_posix_paths {
            return entered.map(|found| only(found.reading)).ok_or_else(|| self.outside(text));
        }
        match (first, entered) {
            (Ok(first), alternative) => {
                let alternative = alternative.filter(|other| other.reading.path() != first.path());
                Ok(Readings { first, alternative })
            }
            (Err(_), Some(alternative)) => Ok(only(alternative.reading)),
            (Err(error), None) => Err(error),
        }
    }

    fn ime(&self, text: &[u8], rest: &[u8]) -> Result<Reading, Error> {
        let plain = |point: &Option<PathBuf>| {
            let path = point.as_deref().map(|path| absolute(&split_local(path)));
            text::json_path(&path.unwrap_or_default())
        };
        let points = MountPoints::new(&plain(&self.mounts.bfs), &plain(&self.mounts.fuse));
        let path = points.prefixed(rest).map_err(|why| invalid(text, why.errno, why.reason))?;
        let mut reading = Reading { parts: split(&path, true), cancelled: Vec::new() };
        let mut start = 0;
        for name in rest.split(|byte| *byte == b'/') {
            if name == b".."
                && let Ok(cancelled) = points.prefixed(&rest[..start])
            {
                reading.cancelled.push(absolute(&split(&cancelled, true)));
            }
            start += name.len() + 1;
        }
        Ok(reading)
    }

    fn relative(&self, text: &[u8], follow: bool) -> Result<Reading, Error> {
        let entered = self.local(text.strip_prefix(b"bb:").unwrap_or(text), follow);
        refuse_foreign(text, entered)?.map(|found| found.reading).ok_or_else(|| self.outside(text))
    }

    /// The error for a local path that does not end under a mount point.
    fn outside(&self, text: &[u8]) -> Error {
        let bound = self.mounts.table.iter().filter(|mount| !mount.is_whole());
        let points = self.mounts.bfs.iter().chain(&self.mounts.fuse);
        let points = points.chain(bound.map(|mount| &mount.path)).map(|at| display_local(at));
        let points = points.collect::<Vec<_>>().join(" or ");
        let why = match (self.mounts.has_posix_paths, points.is_empty()) {
            (true, true) => "no mount point is known; start it with ime://".to_owned(),
            (true, false) => format!("it is not under {points}, and does not start with ime://"),
            (false, true) => "paths in the buffer are absolute; start it with / or bb:/".to_owned(),
            (false, false) => format!(
                "paths in the buffer are absolute, unless they lead to a file under {points}; \
                 start it with / or bb:/"
            ),
        };
        invalid(text, libc::EINVAL, why)
    }

    /// Reads `parts` as a local path. Returns `None` if it does not end under a mount point.
    fn enter(&self, parts: Vec<Part>, follow: bool) -> Option<Alternative> {
        if self.roots.is_empty() {
            return None;
        }
        let Walked { at, cancelled, entrance } = self.walk(parts, follow)?;
        let root = self.root_of(&at)?;
        let cancelled =
            cancelled.iter().filter_map(|path| Some(absolute(&self.inside(path)?))).collect();
        let side = match &root.unconfirmed {
            Some(mount) if !mount.is_whole() || !self.mounts.confirm(mount) => Side::Foreign,
            _ => root.side,
        };
        Some(Alternative {
            reading: Reading { parts: self.inside(&at)?, cancelled },
            entrance: absolute(&entrance),
            side,
        })
    }

    /// Reads an absolute or relative path only as a local one.
    pub fn local(&self, path: &[u8], follow: bool) -> Option<Alternative> {
        let start = if path.starts_with(b"/") {
            Vec::new()
        } else {
            split_local(self.working_directory.as_deref()?)
        };
        self.enter([start, split(path, true)].concat(), follow)
    }

    fn root_of(&self, parts: &[Part]) -> Option<&Root> {
        self.roots.iter().find(|root| below(parts, &root.point).is_some())
    }

    fn inside(&self, parts: &[Part]) -> Option<Vec<Part>> {
        let root = self.root_of(parts)?;
        Some([&root.shows, &parts[root.point.len()..]].concat())
    }

    fn walk(&self, parts: Vec<Part>, follow: bool) -> Option<Walked> {
        links::walk(parts, follow, |at| self.inside(at).is_some()).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn syntax(bfs: Option<&str>, working_directory: &str) -> Syntax {
        let (bfs, fuse) = (bfs.map(PathBuf::from), Some("/imefusemnt".into()));
        let mounts = Mounts { bfs, fuse, ..Mounts::default() };
        Syntax::new(mounts, Some(working_directory.into()))
    }

    /// The readings, separated by spaces, or the errno.
    fn read(syntax: &Syntax, text: &str, follow: bool) -> Result<String, i32> {
        let readings = syntax.parse(text.as_bytes(), follow).map_err(|e| e.errno().unwrap())?;
        let all = [Some(readings.first), readings.alternative.map(|other| other.reading)];
        let paths: Vec<_> = all.iter().flatten().map(|one| text::path(&one.path())).collect();
        Ok(paths.join(" "))
    }

    #[test]
    fn every_spelling_has_its_readings() {
        let syntax = syntax(Some("/fsmnt/bfs/"), "/fsmnt/bfs/job");
        for (text, expected) in [
            ("bb://a/./b/", Ok("/a/b")),
            ("bb:/fsmnt/bfs/a", Ok("/fsmnt/bfs/a")),
            ("/", Ok("/")),
            ("/a/../b", Err(libc::EINVAL)),
            ("", Err(libc::ENOENT)),
            ("bb:", Err(libc::ENOENT)),
            ("ime:///fsmnt/bfs/dir/f", Ok("/dir/f")),
            ("ime:/fsmnt/bfs/dir/f", Ok("/dir/f")),
            ("ime://dir/f", Ok("/dir/f")),
            ("IME:dir/f", Ok("/dir/f")),
            ("ime:", Ok("/")),
            ("ime:////fsmnt//bfs/./a/../b/", Ok("/b")),
            ("ime:///fsmnt/bfsx", Err(libc::ENOENT)),
            ("ime:///imefusemnt/x", Err(libc::EINVAL)),
            ("/fsmnt/bfs/a", Ok("/fsmnt/bfs/a /a")),
            ("/fsmnt/bfs/a/../b", Ok("/b")),
            ("/imefusemnt", Ok("/imefusemnt /")),
            ("/imefusemntx/a", Ok("/imefusemntx/a")),
            ("a", Ok("/job/a")),
            ("bb:.", Ok("/job")),
            ("../a", Ok("/a")),
            ("../../a", Err(libc::EINVAL)),
        ] {
            assert_eq!(read(&syntax, text, true), expected.map(str::to_owned), "{text}");
        }
    }

    #[test]
    fn ime_prefix_accepts_any_path_without_a_backing_mount_point() {
        let syntax = syntax(None, "/");
        assert_eq!(read(&syntax, "ime:///a/b", true), Ok("/a/b".to_owned()));
        assert_eq!(read(&syntax, "ime:///imefusemnt/b", true), Ok("/b".to_owned()));
    }

    #[test]
    fn local_links_lead_to_the_mount_point() {
        let scratch = tempfile::tempdir().expect("a directory");
        let top = scratch.path().canonicalize().expect("exists");
        for (target, name) in [("real", "bfs"), ("bfs/job", "near"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, top.join(name)).expect("a link");
        }
        let top = top.to_str().expect("UTF-8");
        let syntax = syntax(Some(&format!("{top}/bfs")), top);
        for (text, follow, expected) in [
            ("real/a", false, Ok("/a")),
            ("near/a", false, Ok("/job/a")),
            ("near", true, Ok("/job")),
            ("near/", false, Ok("/job")),
            ("near", false, Err(libc::EINVAL)),
            ("loop/a", true, Err(libc::EINVAL)),
            ("absent/../real/a", true, Err(libc::EINVAL)),
        ] {
            assert_eq!(read(&syntax, text, follow), expected.map(str::to_owned), "{text}");
        }
    }

    bb_fuzz::parser!(fuzz_paths, ["bb://a/./b/", "ime:///fsmnt/bfs/d/[a-c]*"], |bytes: bytes| {
        // Other forms are looked up on this host.
        (bytes.starts_with(b"bb:") || bytes.starts_with(b"ime:"))
            && syntax(Some("/fsmnt/bfs"), "/fsmnt/bfs/job").parse(bytes, false).is_ok()
    });
}
