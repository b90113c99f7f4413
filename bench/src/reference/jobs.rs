//! The reference client for small operations. Like bench/c/load it has one thread per job. The jobs
//! share one connection to each server.

use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::thread::Thread;

use super::Fallible;
use super::client::{Completed, monotonic, run};
use super::frames::{CREATE, Incoming, WRITE, put};
use super::wire::tune;

/// Parameters of one client process.
#[derive(Clone, Debug)]
pub struct JobsTask {
    /// Server addresses. Writes go to them round-robin. All creates go to the server that the rank
    /// selects.
    pub servers: Vec<String>,
    /// This client's number.
    pub rank: u64,
    /// Number of jobs. Each has its own thread.
    pub depth: u64,
    /// Bytes per write.
    pub len: usize,
    /// Number of operations: per job, or in total if files are created.
    pub ops: u64,
    /// No operation starts after this time.
    pub seconds: f64,
    /// If set, each write first creates a file in this directory.
    pub names: Option<PathBuf>,
}

struct Job {
    thread: OnceLock<Thread>,
    waits: AtomicBool,
}

struct Connection {
    stream: TcpStream,
    incoming: Mutex<Incoming>,
    out: Mutex<SendQueue>,
    jobs: Vec<Job>,
}

#[derive(Default)]
struct SendQueue {
    frames: Vec<u8>,
    spare: Vec<u8>,
    sending: bool,
}

impl Connection {
    fn new(server: &str, jobs: u64) -> Fallible<Self> {
        let stream = TcpStream::connect(server)?;
        tune(&stream)?;
        let new = |_| Job { thread: OnceLock::new(), waits: AtomicBool::new(false) };
        Ok(Self {
            incoming: Mutex::new(Incoming::new(stream.try_clone()?)),
            stream,
            out: Mutex::default(),
            jobs: (0..jobs).map(new).collect(),
        })
    }

    /// Sends a request and waits for its reply.
    fn call(&self, job: usize, kind: u8, payload: &[u8]) -> Fallible<()> {
        self.jobs[job].waits.store(true, Ordering::Release);
        self.send(job, kind, payload)?;
        while self.jobs[job].waits.load(Ordering::Acquire) {
            // One thread receives on behalf of all waiters.
            match self.incoming.try_lock() {
                Ok(mut incoming) => self.receive_replies(job, &mut incoming)?,
                Err(_) => {
                    std::thread::park();
                    continue;
                }
            }
            // Hand the receiver role to another waiter.
            let waits = |other: &&Job| other.waits.load(Ordering::Acquire);
            if let Some(next) = self.jobs.iter().find(waits).and_then(|job| job.thread.get()) {
                next.unpark();
            }
        }
        Ok(())
    }

    fn send(&self, job: usize, kind: u8, payload: &[u8]) -> Fallible<()> {
        let lock = || self.out.lock().map_err(|_| "a job panicked");
        let mut out = lock()?;
        put(&mut out.frames, kind, u32::try_from(job)?, payload)?;
        if out.sending {
            return Ok(());
        }
        out.sending = true;
        // Yield, so that jobs that were woken together send in one message. Without this, 64 jobs
        // use 1.5 times the CPU time.
        drop(out);
        std::thread::yield_now();
        out = lock()?;
        while !out.frames.is_empty() {
            let spare = std::mem::take(&mut out.spare);
            let mut frames = std::mem::replace(&mut out.frames, spare);
            drop(out);
            (&self.stream).write_all(&frames)?;
            frames.clear();
            out = lock()?;
            out.spare = frames;
        }
        out.sending = false;
        Ok(())
    }

    /// Receives replies until this job's has arrived.
    fn receive_replies(&self, job: usize, incoming: &mut Incoming) -> Fallible<()> {
        while self.jobs[job].waits.load(Ordering::Acquire) {
            if !incoming.receive()? {
                return Err("the server closed the connection".into());
            }
            while let Some((head, _)) = incoming.next()? {
                let at = head.number as usize;
                self.jobs[at].waits.store(false, Ordering::Release);
                if at != job
                    && let Some(thread) = self.jobs[at].thread.get()
                {
                    thread.unpark();
                }
            }
        }
        Ok(())
    }
}

/// Runs a client for small operations, with the protocol of bench/c/load on standard input and
/// output.
///
/// # Errors
/// Fails on a network error.
pub fn jobs(task: &JobsTask) -> Fallible<()> {
    let connections = task.servers.iter().map(|server| Connection::new(server, task.depth));
    let connections = connections.collect::<Fallible<Vec<_>>>()?;
    run(|| {
        let (start, next) = (monotonic()?, AtomicU64::new(0));
        std::thread::scope(|scope| {
            let (connections, next) = (&connections[..], &next);
            let begin = |job| scope.spawn(move || work(task, connections, job, next, start));
            let threads: Vec<_> = (0..connections[0].jobs.len()).map(begin).collect();
            let mut done = Completed::default();
            for thread in threads {
                let one = thread.join().map_err(|_| "a job panicked")??;
                done.bytes += one.bytes;
                done.ops += one.ops;
                done.latencies_ns.extend(one.latencies_ns);
            }
            Ok(done)
        })
    })
}

fn work(
    task: &JobsTask,
    connections: &[Connection],
    job: usize,
    next: &AtomicU64,
    start: f64,
) -> Result<Completed, String> {
    let failed = |error: Box<dyn std::error::Error>| error.to_string();
    for connection in connections {
        let _ = connection.jobs[job].thread.set(std::thread::current());
    }
    let server_index = |number: u64| {
        usize::try_from(number).map(|at| at % connections.len()).map_err(|error| error.to_string())
    };
    let own = server_index(task.rank)?;
    let mut data = vec![7; task.len];
    let mut done = Completed::default();
    loop {
        let began = monotonic().map_err(failed)?;
        if done.ops > 0 && began - start > task.seconds {
            break;
        }
        let number =
            if task.names.is_some() { next.fetch_add(1, Ordering::Relaxed) } else { done.ops };
        if number >= task.ops {
            break;
        }
        data[..8].copy_from_slice(&number.to_le_bytes());
        let server = server_index(number)?;
        if let Some(names) = &task.names {
            let path = format!("{}/small.{}.{number}", names.display(), task.rank);
            let mut payload = vec![u8::try_from(server).map_err(|error| error.to_string())?];
            payload.extend_from_slice(path.as_bytes());
            connections[own].call(job, CREATE, &payload).map_err(failed)?;
        }
        connections[server].call(job, WRITE, &data).map_err(failed)?;
        done.latencies_ns.push((monotonic().map_err(failed)? - began) * 1e9);
        done.ops += 1;
        done.bytes += task.len as u64;
    }
    Ok(done)
}
