//! The batch job of the thread that made a request, from its environment in /proc.
//!
//! Reading `/proc/PID/environ` takes locks that the thread may hold while it waits for this very
//! request, as in execve(2) or a page fault. A helper thread therefore reads it, and the request
//! waits only for a limited time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use bb_client::BatchJob;

use crate::mount::{lock, now};

/// How long a thread's job is reused while the thread keeps its name.
const TTL: Duration = Duration::from_secs(1);
/// How long a request waits for an environment.
const READ_TIMEOUT: Duration = Duration::from_millis(250);
/// The most threads in the cache. Each holds a descriptor, and the usual limit is 1,024.
const THREADS_MAX: usize = 384;
/// The most helper threads, including those that are blocked and abandoned.
const READERS_MAX: usize = 320;
/// The kernel limits an environment to 6 MiB.
const ENVIRON_BYTES_MAX: u64 = 6 << 20;

/// The result of a lookup.
pub type Job = Option<Arc<BatchJob>>;
type ThreadName = [u8; 16];

struct Known {
    /// The thread's `comm` file. Reading it takes no lock that a request can hold. The read fails
    /// once the thread has exited, so a reused id is noticed, and an exec changes the name.
    comm: File,
    name: ThreadName,
    expires: Instant,
    job: Job,
}

/// Caches the jobs of threads.
#[derive(Default)]
pub struct Jobs(Mutex<BTreeMap<u32, Arc<Known>>>);

impl Jobs {
    /// The job of a thread that is visible in /proc. This can block, so it runs on a FUSE thread.
    pub fn of(&self, pid: u32) -> Job {
        let known = lock(&self.0).get(&pid).cloned();
        let known = known.filter(|known| name_in(&known.comm) == Some(known.name));
        if let Some(known) = known.as_ref().filter(|known| now() < known.expires) {
            return known.job.clone();
        }
        let comm = File::open(format!("/proc/{pid}/comm")).ok()?;
        let name = name_in(&comm)?;
        let job = read_job(pid).unwrap_or_else(|| known?.job.clone());
        let (mut all, time) = (lock(&self.0), now());
        all.retain(|_, known| time < known.expires);
        if all.len() >= THREADS_MAX {
            all.pop_first();
        }
        all.insert(pid, Arc::new(Known { comm, name, expires: time + TTL, job: job.clone() }));
        job
    }
}

fn name_in(comm: &File) -> Option<ThreadName> {
    let mut name = ThreadName::default();
    comm.read_at(&mut name, 0).ok().map(|_| name)
}

/// A helper thread, which exits after this is dropped.
struct Reader {
    pids: mpsc::Sender<u32>,
    jobs: mpsc::Receiver<Job>,
}

impl Reader {
    fn start() -> Option<Self> {
        static RUNNING: AtomicUsize = AtomicUsize::new(0);
        struct Slot;
        impl Drop for Slot {
            fn drop(&mut self) {
                RUNNING.fetch_sub(1, Ordering::Relaxed);
            }
        }
        let (others, slot) = (RUNNING.fetch_add(1, Ordering::Relaxed), Slot);
        if others >= READERS_MAX {
            return None;
        }
        let ((pids, requests), (replies, jobs)) = (mpsc::channel(), mpsc::channel());
        let serve = move || {
            let _slot = slot;
            let _ = requests.iter().try_for_each(|pid| replies.send(job_in_environ(pid)));
        };
        crate::daemon::spawn("environ", serve).ok().map(|_| Self { pids, jobs })
    }
}

/// Returns `None` if the environment could not be read in time.
fn read_job(pid: u32) -> Option<Job> {
    thread_local!(static READER: RefCell<Option<Reader>> = const { RefCell::new(None) });
    let reader = READER.take().or_else(Reader::start)?;
    reader.pids.send(pid).ok()?;
    let job = reader.jobs.recv_timeout(READ_TIMEOUT).ok()?;
    READER.set(Some(reader));
    Some(job)
}

fn job_in_environ(pid: u32) -> Job {
    let mut environ = Vec::with_capacity(16 << 10);
    let file = File::open(format!("/proc/{pid}/environ")).ok()?;
    file.take(ENVIRON_BYTES_MAX).read_to_end(&mut environ).ok()?;
    BatchJob::from_environ(&environ).map(Arc::new)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn exec_and_exit_end_the_cached_job() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo; read line; SLURM_JOB_ID=2 exec cat"]).env("SLURM_JOB_ID", "1");
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (jobs, pid) = (Jobs::default(), child.id());
        let job = || jobs.of(pid).map(|job| job.id.clone());
        output.read_exact(&mut [0]).unwrap();
        assert_eq!(job().as_deref(), Some("1"));
        input.write_all(b"\n\n").unwrap();
        output.read_exact(&mut [0]).unwrap();
        assert_eq!(job().as_deref(), Some("2"));
        drop(input);
        child.wait().unwrap();
        assert_eq!(job(), None);
    }
}
