//! The variables that tell the processes of a job where its mount is, and the translation of `ime:`
//! paths to that mount.

use std::ffi::{CStr, CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::job;
use super::message::digest;
use crate::ffi_boundary::{Errno, Result};
use crate::learned_mount;
use crate::paths::{self, MountPoints};

/// Has the [`stamp`] of the job's mount.
pub const STAMP: &str = "BB_JOB_STAMP";
/// The value of [`STAMP`] for a `bbctl run` that is about to enter the mount.
pub const ENTERING: &str = "entering";
/// Has the mount point.
pub const POINT: &str = "BB_JOB_POINT";
/// Has the path of the backing file system. A path from the cluster starts with [`LEARNED`].
const BACKING: &str = "BB_JOB_BACKING";
const LEARNED: char = '?';

/// Identifies the file system on `point`, this host and the scheduler's job. A launcher copies the
/// variables to its tasks, and the stamp tells whether those still see the same mount. This sends no
/// request to the mount.
pub fn stamp(point: &Path) -> Option<String> {
    let status = statx(CWD, point, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    let host = rustix::system::uname();
    Some(digest((host.nodename(), status.stx_dev_major, status.stx_dev_minor, job::of_scheduler())))
}

/// The places at which a job finds its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The absolute mount point.
    pub point: PathBuf,
    /// This host's path of the backing file system, or empty if it is unknown.
    pub backing: String,
    /// False if the cluster has reported that path. See [`learned_mount`].
    pub is_backing_configured: bool,
}

impl View {
    /// Reads the variables of a process.
    pub fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Option<Self> {
        let point = variable(POINT)?.into();
        let backing = variable(BACKING)?.into_string().ok()?;
        Some(Self {
            point,
            is_backing_configured: !backing.starts_with(LEARNED),
            backing: backing.trim_start_matches(LEARNED).to_owned(),
        })
    }

    /// The view that this process has inherited, if it still sees that mount.
    pub fn current() -> Option<Self> {
        let view = Self::from_variables(|name| std::env::var_os(name))?;
        (std::env::var(STAMP).ok()? == stamp(&view.point)?).then_some(view)
    }

    /// The variables for a process that sees the mount.
    pub fn variables(&self) -> [(&'static str, OsString); 3] {
        let mut backing = self.backing.clone();
        if !self.is_backing_configured {
            backing.insert(0, LEARNED);
        }
        let stamp = stamp(&self.point).unwrap_or_default();
        [(STAMP, stamp.into()), (POINT, self.point.clone().into()), (BACKING, backing.into())]
    }

    /// Returns the path on the mount for a `path` with the prefix. `mode_of` examines a path on the
    /// mount, and is called only for an ambiguous path.
    ///
    /// # Errors
    /// As [`MountPoints::resolve`], and the errors of `mode_of`.
    pub fn translate(
        &self,
        path: &[u8],
        mode_of: impl FnOnce(&Path) -> Result<u32>,
    ) -> Result<CString> {
        let (start, rest) = split_at_dots(path);
        let inside = match self.resolve(&c_string(start)?, mode_of)? {
            // The kernel resolves "..", because the name before it may be a symbolic link.
            inside if !leaves_root(&[&inside, rest].concat()) => [&inside, rest].concat(),
            _ => self.resolve(&c_string(path)?, |_| Err(Errno(libc::ENOENT)))?,
        };
        c_string(&self.on_mount(&inside))
    }

    fn on_mount(&self, inside: &[u8]) -> Vec<u8> {
        [self.point.as_os_str().as_bytes(), inside].concat()
    }

    fn resolve(&self, path: &CStr, mode_of: impl FnOnce(&Path) -> Result<u32>) -> Result<Vec<u8>> {
        let point = self.point.to_string_lossy();
        let configured = if self.is_backing_configured { &self.backing[..] } else { "" };
        let mounts = MountPoints::new(configured, &point);
        let mode_in_buffer =
            |inside: &[u8]| mode_of(Path::new(OsStr::from_bytes(&self.on_mount(inside))));
        let mounts = learned_mount::mounts_with(&mounts, path, &self.backing, mode_in_buffer)?;
        mounts.resolve(path)?.ok_or(Errno(libc::ENOENT))
    }
}

fn c_string(bytes: &[u8]) -> Result<CString> {
    CString::new(bytes).map_err(|_| Errno(libc::EINVAL))
}

/// Splits a path before its first "..", or before a final ".", which needs a directory.
fn split_at_dots(path: &[u8]) -> (&[u8], &[u8]) {
    let final_dot = || path.ends_with(b"/.").then(|| path.len() - 1);
    path.split_at(paths::parents::next_dots(path, 0).or_else(final_dot).unwrap_or(path.len()))
}

/// True if a ".." of `path` would lead above its start, and thus out of the mount.
fn leaves_root(path: &[u8]) -> bool {
    let step = |depth: usize, name: &[u8]| match name {
        b"" | b"." => Some(depth),
        b".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    path.split(|byte| *byte == b'/').try_fold(0, step).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(is_backing_configured: bool) -> View {
        View { point: "/bb".into(), backing: "/scratch".to_owned(), is_backing_configured }
    }

    /// The buffer has the directory `existing`.
    fn translated(view: &View, path: &str, existing: &str) -> Result<String> {
        let mode_of = |path: &Path| match path == Path::new(existing) {
            true => Ok(libc::S_IFDIR),
            false => Err(Errno(libc::ENOENT)),
        };
        Ok(view.translate(path.as_bytes(), mode_of)?.into_string().unwrap())
    }

    #[test]
    fn prefixed_paths_lead_to_the_mount_and_never_out_of_it() {
        for (path, expected) in [
            ("ime://run/out", Ok("/bb/run/out")),
            ("IME:run/", Ok("/bb/run/")),
            ("ime:", Ok("/bb/")),
            ("ime:///scratch/run/out", Ok("/bb/run/out")),
            ("ime://link/../out", Ok("/bb/link/../out")),
            ("ime://run/.", Ok("/bb/run/.")),
            ("ime://run/../../out", Ok("/bb/out")),
            ("ime://../out", Ok("/bb/out")),
            ("ime:///scratch/../scratch/out", Ok("/bb/out")),
            ("ime:///scratch/../etc/passwd", Err(Errno(libc::ENOENT))),
            ("ime:///etc/passwd", Err(Errno(libc::ENOENT))),
        ] {
            assert_eq!(translated(&view(true), path, ""), expected.map(str::to_owned), "{path}");
        }
    }

    #[test]
    fn existing_directory_wins_over_a_learned_backing_path() {
        for (path, existing, expected) in [
            ("ime:///scratch/out", "", "/bb/out"),
            ("ime:///scratch/out", "/bb/scratch", "/bb/scratch/out"),
            ("ime:///run/out", "", "/bb/run/out"),
            ("ime:///bb/out", "", "/bb/out"),
        ] {
            assert_eq!(translated(&view(false), path, existing).as_deref(), Ok(expected), "{path}");
        }
    }

    #[test]
    fn view_survives_its_variables() {
        for view in [view(true), view(false)] {
            let variables = view.variables();
            let variable = |name: &str| Some(variables.iter().find(|set| set.0 == name)?.1.clone());
            assert_eq!(View::from_variables(variable), Some(view));
        }
    }
}
