//! Runs the site's fence command as a child process.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_membership::{FenceCommand, FenceFuture};
use bb_runtime::{Rt, ThreadPool};
use rustix::fs::{MemfdFlags, memfd_create};

use super::restart::close_descriptors_on_exec;
use crate::config::FenceConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The end of a failed command's output is logged.
const OUTPUT_BYTES_MAX: usize = 1024;
/// The whole environment. The server's own would let the command speak for it to systemd.
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Why the configured program cannot run, if that is evident.
pub(super) fn problem(config: &FenceConfig) -> Option<String> {
    let program = config.command.first()?;
    let why = match std::fs::metadata(program) {
        Ok(found) if found.is_file() && found.permissions().mode() & 0o111 != 0 => return None,
        Ok(_) => "it is not an executable file".to_owned(),
        Err(error) => error.to_string(),
    };
    Some(format!("the fence command {program} cannot run: {why}"))
}

pub(super) fn fence_command(rt: &Rt, config: &FenceConfig) -> FenceCommand {
    problem(config).inspect(|text| tracing::warn!("{text}"));
    let (delay, timeout) = (config.delay, config.timeout);
    let (rt, config, pool) = (rt.clone(), config.clone(), ThreadPool::new("fence", 8, 0));
    let start = move |node: &NodeEntry| -> FenceFuture {
        let words = config.command_for(node.id, &node.address);
        let (rt, pool) = (rt.clone(), pool.clone());
        Box::pin(async move { run(&rt, &pool, words?).await })
    };
    FenceCommand { delay, timeout, start: Box::new(start) }
}

async fn run(rt: &Rt, pool: &ThreadPool, words: Vec<String>) -> Result<(), String> {
    let reaper = pool.clone();
    let spawned = pool.run(move || Child::spawn(words, reaper)).await;
    let spawned = spawned.unwrap_or_else(|error| Err(io::Error::other(error)));
    let mut child = spawned.map_err(|error| format!("cannot start it: {error}"))?;
    loop {
        match child.try_wait().map_err(|error| format!("cannot wait for it: {error}"))? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                // Every user can read the events, so the output goes only to the log.
                tracing::warn!(output = child.last_output(), "output of the fence command");
                return Err(status.to_string());
            }
            None => rt.sleep(POLL_INTERVAL).await,
        }
    }
}

/// A running command. Dropping it kills its process group, so that no power-off comes late.
struct Child {
    pid: libc::pid_t,
    is_reaped: bool,
    output: File,
    reaper: ThreadPool,
}

impl Child {
    /// `std::process::Command` can unblock the server's signals only after a fork, which would copy
    /// the page tables of all its metadata.
    fn spawn(words: Vec<String>, reaper: ThreadPool) -> io::Result<Self> {
        let words: Vec<CString> = words.into_iter().map(CString::new).collect::<Result<_, _>>()?;
        let path = [CString::new(PATH)?];
        let pointers = |all: &[CString]| -> Vec<*mut libc::c_char> {
            all.iter().map(|one| one.as_ptr().cast_mut()).chain([std::ptr::null_mut()]).collect()
        };
        let (arguments, environment) = (pointers(&words), pointers(&path));
        let input = File::open("/dev/null")?;
        let output = File::from(memfd_create("fence", MemfdFlags::CLOEXEC)?);
        let flags = libc::POSIX_SPAWN_SETPGROUP
            | libc::POSIX_SPAWN_SETSIGMASK
            | libc::POSIX_SPAWN_SETSIGDEF;
        let (flags, mut pid) = (libc::c_short::try_from(flags).expect("small"), 0);
        close_descriptors_on_exec();
        // SAFETY: each structure is initialised before its use and destroyed after it. Both lists
        // end with a null pointer, and their strings outlive the call.
        let errno = unsafe {
            let mut attributes: libc::posix_spawnattr_t = std::mem::zeroed();
            let mut actions: libc::posix_spawn_file_actions_t = std::mem::zeroed();
            let mut signals: libc::sigset_t = std::mem::zeroed();
            libc::posix_spawnattr_init(&raw mut attributes);
            libc::posix_spawnattr_setflags(&raw mut attributes, flags);
            libc::sigemptyset(&raw mut signals);
            libc::posix_spawnattr_setsigmask(&raw mut attributes, &raw const signals);
            libc::sigaddset(&raw mut signals, libc::SIGPIPE);
            libc::posix_spawnattr_setsigdefault(&raw mut attributes, &raw const signals);
            libc::posix_spawn_file_actions_init(&raw mut actions);
            for (file, target) in [(&input, 0), (&output, 1), (&output, 2)] {
                libc::posix_spawn_file_actions_adddup2(&raw mut actions, file.as_raw_fd(), target);
            }
            let errno = libc::posix_spawn(
                &raw mut pid,
                arguments[0],
                &raw const actions,
                &raw const attributes,
                arguments.as_ptr(),
                environment.as_ptr(),
            );
            libc::posix_spawn_file_actions_destroy(&raw mut actions);
            libc::posix_spawnattr_destroy(&raw mut attributes);
            errno
        };
        match errno {
            0 => Ok(Self { pid, is_reaped: false, output, reaper }),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = wait(self.pid, libc::WNOHANG);
        self.is_reaped = !matches!(status, Ok(None));
        status
    }

    fn last_output(&self) -> String {
        let mut bytes = [0; OUTPUT_BYTES_MAX];
        let end = self.output.metadata().map_or(0, |found| found.len());
        let len = self.output.read_at(&mut bytes, end.saturating_sub(OUTPUT_BYTES_MAX as u64));
        String::from_utf8_lossy(&bytes[..len.unwrap_or(0)]).trim().to_owned()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if !self.is_reaped {
            let pid = self.pid;
            // SAFETY: the child is not reaped, so its number still names its own process group.
            unsafe { libc::kill(-pid, libc::SIGKILL) };
            drop(self.reaper.run(move || wait(pid, 0)));
        }
    }
}

fn wait(pid: libc::pid_t, options: i32) -> io::Result<Option<ExitStatus>> {
    let mut status = 0;
    // SAFETY: the call writes only `status`.
    match unsafe { libc::waitpid(pid, &raw mut status, options) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        _ => Ok(Some(ExitStatus::from_raw(status))),
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::uring::{UringOptions, executor};
    use futures_util::future::select;

    use super::*;

    #[test]
    fn fence_command_reports_failures_and_dies_with_its_children() {
        let (executor, _uring) = executor(&UringOptions::for_reactor()).unwrap();
        let (rt, pool) = (executor.rt(), ThreadPool::new("fence", 8, 0));
        let _blocked = crate::daemon::signals::Signals::block(false).unwrap();
        let start = |words: &[&str]| run(&rt, &pool, words.iter().map(|&w| w.to_owned()).collect());
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let path = file.path().to_str().unwrap();
        executor.block_on(async {
            assert_eq!(start(&["/bin/grep", "^SigBlk:.0*$", "/proc/self/status"]).await, Ok(()));
            assert_eq!(start(&["/bin/false"]).await.unwrap_err(), "exit status: 1");
            assert!(start(&[path]).await.unwrap_err().contains("Permission denied"));
            let hung = start(&["/bin/sh", "-c", "sleep 1000 & echo $! >$0; wait", path]);
            let started = async {
                while read(path).is_empty() {
                    rt.sleep(POLL_INTERVAL).await;
                }
            };
            drop(select(Box::pin(hung), Box::pin(started)).await);
            while !read(&format!("/proc/{}/cmdline", read(path).trim())).is_empty() {
                rt.sleep(POLL_INTERVAL).await;
            }
        });
    }
}
