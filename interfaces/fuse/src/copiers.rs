//! Finds the files that a caller's command copies onto themselves. See [`bb_hosted::self_copy`].
//!
//! Most callers are ruled out by their name.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bb_hosted::ffi_boundary::Errno;
use bb_hosted::job_mount::view::View as JobView;
use bb_hosted::paths::has_prefix;
use bb_hosted::preloading;
use bb_hosted::self_copy::{SelfCopies, View, is_copier};
use bb_runtime::mount_table::{self, BUFFER_TYPE};

use crate::caller::{Caller, status_field};
use crate::helpers::Helpers;

/// A local `rsync` is a chain of three processes.
const RSYNC_PROCESSES: usize = 3;

/// Examines the commands of a mount's callers.
#[derive(Default)]
pub struct Copiers {
    /// They also examine a caller's open files, which may be on a file system that hangs.
    pub helpers: Helpers,
}

/// The mount whose caller is examined.
pub struct OwnMount {
    pub device: String,
    /// This host's path of the backing file system.
    pub backing: Option<String>,
}

impl Copiers {
    /// The self-copies of a caller, if it has any.
    pub async fn of(
        &self,
        caller: &Caller,
        mount: impl FnOnce() -> OwnMount,
    ) -> Option<Arc<SelfCopies>> {
        let pid = caller.pid;
        let name = caller.name;
        if !is_copier(name.as_bytes()) {
            return None;
        }
        let program = caller.thread.program().ok()?;
        if program.self_copies.get().is_none() {
            let mount = mount();
            let examined = self.helpers.run(move || examine(pid, name.as_bytes(), &mount));
            let copies = Box::pin(examined).await.unwrap_or_default();
            program.self_copies.get_or_init(|| Arc::new(copies));
        }
        program.self_copies.get().filter(|copies| !copies.is_empty()).cloned()
    }
}

fn runs_copier(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| is_copier(name.trim_ascii_end()))
}

fn examine(pid: u32, name: &[u8], mount: &OwnMount) -> io::Result<SelfCopies> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline"))?;
    let words = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
    let words: Vec<&[u8]> = words.skip(1).collect();
    let views = views_of(pid, mount)?;
    if name == b"rsync" {
        let start = RsyncStart::of(pid);
        return Ok(SelfCopies::of(name, &words, &views, |word| start.as_ref()?.absolute(word)));
    }
    let directory = working_directory(pid)?.into_os_string().into_vec();
    let job = JobView::from_variables(|name| variable(pid, name).map(OsString::from_vec));
    let absolute = |word: &[u8]| match job.as_ref().filter(|_| has_prefix(word)) {
        // A call on the mount could wait for the very request that is being checked.
        Some(job) => Some(job.translate(word, |_| Err(Errno(libc::ENOENT))).ok()?.into_bytes()),
        None => Some([&directory[..], b"/", word].concat()),
    };
    Ok(SelfCopies::of(name, &words, &views, absolute))
}

fn working_directory(pid: u32) -> io::Result<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/cwd"))
}

/// The places at which a caller sees this cluster's files. It may have its own mount namespace.
fn views_of(pid: u32, own: &OwnMount) -> io::Result<Vec<View>> {
    let mut table = mount_table::parse(&std::fs::read(format!("/proc/{pid}/mountinfo"))?);
    table.retain(|mount| mount.kind == BUFFER_TYPE);
    let source =
        table.iter().find(|mount| mount.device == own.device).map(|own| own.source.clone());
    table.retain(|mount| Some(&mount.source) == source.as_ref());
    let library = library_root(pid, &source.unwrap_or_default());
    let mut views = Vec::from_iter(library.map(View::of_library));
    // With one path, a mount hides the backing file system, so the mounts come first.
    views.extend(table.iter().map(|mount| View::of_mount(mount, &table)));
    views.extend(own.backing.clone().map(String::into_bytes).map(View::of_backing));
    Ok(views)
}

fn variable(pid: u32, name: &str) -> Option<Vec<u8>> {
    let environ = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let value =
        |entry: &[u8]| Some(entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?.to_vec());
    environ.split(|byte| *byte == 0).find_map(value).filter(|value| !value.is_empty())
}

/// The path at which a caller's preload library shows the cluster that has this server.
fn library_root(pid: u32, server: &str) -> Option<Vec<u8>> {
    let preloaded = variable(pid, "LD_PRELOAD")?;
    let has_server =
        |list: Vec<u8>| list.split(|byte| *byte == b',').any(|one| one == server.as_bytes());
    let is_same_cluster = preloading::entries(&preloaded).any(preloading::is_library)
        && variable(pid, "BB_INSTANCE").is_none()
        && variable(pid, "BB_SERVERS").is_none_or(has_server);
    variable(pid, "BB_FUSE_MOUNT").filter(|_| is_same_cluster)
}

/// The evidence for the directory in which `rsync` was started. Its processes have since moved to
/// the source and to the destination.
struct RsyncStart {
    /// The variable `PWD`. A parent other than a shell may have left an outdated value.
    claimed: PathBuf,
    directories: Vec<PathBuf>,
}

impl RsyncStart {
    fn of(pid: u32) -> Option<Self> {
        let claimed = std::ffi::OsString::from_vec(variable(pid, "PWD")?).into();
        let parent = |pid: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            status_field(&status, "PPid")?.parse().ok().filter(|parent| runs_copier(*parent))
        };
        let processes = std::iter::successors(Some(pid), parent).take(RSYNC_PROCESSES);
        let directories = processes.filter_map(|pid| working_directory(pid).ok()).collect();
        Some(Self { claimed, directories })
    }

    /// Completes an operand, provided that one of the processes is there, in its parent or at the start.
    fn absolute(&self, word: &[u8]) -> Option<Vec<u8>> {
        let mut path = self.claimed.clone();
        for component in Path::new(std::ffi::OsStr::from_bytes(word)).components() {
            match component {
                std::path::Component::ParentDir => drop(path.pop()),
                component => path.push(component),
            }
        }
        let is_visited = |place: &Path| self.directories.iter().any(|directory| directory == place);
        let is_confirmed = is_visited(&self.claimed) || path.ancestors().take(2).any(is_visited);
        is_confirmed.then(|| path.into_os_string().into_vec())
    }
}
