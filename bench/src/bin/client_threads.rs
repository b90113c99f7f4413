//! Measures concurrent calls from the threads of one process against null servers. The cost is
//! mostly the handoff between threads.
//!
//! Example: `client_threads 16 100000`. Each request makes a round trip through a socket to an echo
//! process, so that replies wake the same threads as real replies do.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, ExitCode, Stdio};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bb_bench::null_server::NullServer;
use bb_client::ClientOptions;
use bb_client::blocking::{Client, File, Platform};
use bb_runtime::sync::Notify;
use bb_runtime::uring::{self, Receive, RingFd, SendBuffer, Uring, UringOptions};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, CallFuture, Caller, Outgoing};
use clap::Parser;
use futures_channel::oneshot;

/// Measure the cost of concurrent calls from the threads of one process
#[derive(Parser)]
struct Arguments {
    /// Largest number of threads
    #[arg(default_value_t = 16)]
    threads: usize,
    /// Total number of calls
    #[arg(default_value_t = 100_000)]
    calls: usize,
    /// Run as the echo process
    #[arg(long, hide = true)]
    echo: bool,
}

/// Size of the placeholder that represents a request on the socket.
const PLACEHOLDER_BYTES: usize = 64;

type Failure = Box<dyn std::error::Error>;

/// Requests that are waiting for their echo, in order.
struct Echoed {
    server: NullServer,
    queued: RefCell<VecDeque<oneshot::Sender<()>>>,
    in_flight: RefCell<VecDeque<oneshot::Sender<()>>>,
    more: Notify,
}

impl Echoed {
    fn start(rt: &Rt, uring: &Uring, socket: OwnedFd) -> Rc<Self> {
        let this = Rc::new(Self {
            server: NullServer::new(),
            queued: RefCell::default(),
            in_flight: RefCell::default(),
            more: Notify::new(),
        });
        let fd = uring.adopt(socket);
        drop(rt.spawn(this.clone().send(uring.clone(), fd.clone())));
        drop(rt.spawn(this.clone().receive(uring.clone(), fd)));
        this
    }

    async fn send(self: Rc<Self>, uring: Uring, fd: RingFd) {
        loop {
            let queued = std::mem::take(&mut *self.queued.borrow_mut());
            if queued.is_empty() {
                self.more.notified().await;
                continue;
            }
            let placeholders = vec![1; queued.len() * PLACEHOLDER_BYTES];
            self.in_flight.borrow_mut().extend(queued);
            if uring.send(&fd, vec![SendBuffer::Bytes(placeholders)]).await.is_err() {
                return;
            }
        }
    }

    async fn receive(self: Rc<Self>, uring: Uring, fd: RingFd) {
        let (mut bytes, mut got) = (vec![0; 4096], 0);
        loop {
            let (count, back) = uring.recv_bytes(&fd, bytes, 0..4096, Receive::WhenReady).await;
            bytes = back;
            got += match count {
                Ok(count) if count > 0 => count,
                _ => return,
            };
            for _ in 0..got / PLACEHOLDER_BYTES {
                if let Some(reply) = self.in_flight.borrow_mut().pop_front() {
                    let _ = reply.send(());
                }
            }
            got %= PLACEHOLDER_BYTES;
        }
    }
}

struct Peer(Rc<Echoed>);

impl Caller for Peer {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        let (echo, echoed) = oneshot::channel();
        self.0.queued.borrow_mut().push_back(echo);
        self.0.more.notify_all();
        let reply = self.0.server.call(to, request);
        Box::pin(async move {
            let _ = echoed.await;
            reply.await
        })
    }
}

/// Runs the echo process.
fn echo() -> Result<(), Failure> {
    let mut input = std::io::stdin().lock();
    let mut output = UnixStream::from(input.as_fd().try_clone_to_owned()?);
    let mut bytes = [0; 4096];
    loop {
        match input.read(&mut bytes)? {
            0 => return Ok(()),
            count => output.write_all(&bytes[..count])?,
        }
    }
}

fn connect() -> Result<(Client, Child), Failure> {
    let (ours, theirs) = UnixStream::pair()?;
    let peer = Command::new(std::env::current_exe()?)
        .arg("--echo")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .spawn()?;
    let (executor, uring) = uring::executor(&UringOptions::for_library())?;
    let echoed = Echoed::start(&executor.rt(), &uring, ours.into());
    let pool = BufPool::new(64 << 20, false)?;
    drop(uring);
    let caller = Rc::new(Peer(echoed));
    // SAFETY: this function keeps no reference to the executor or the caller.
    let platform = unsafe { Platform::own(executor, pool, caller, vec![Address::from("echo")]) };
    Ok((Client::connect_on(platform, ClientOptions::default())?, peer))
}

/// Resource usage of the process so far.
struct Usage {
    cpu: Duration,
    switches: i64,
}

impl Usage {
    fn now() -> Self {
        // SAFETY: all zeros is a valid value, and the call fills it.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
            usage
        };
        let time = |at: libc::timeval| {
            Duration::from_secs(at.tv_sec.unsigned_abs())
                + Duration::from_micros(at.tv_usec.unsigned_abs())
        };
        Self {
            cpu: time(usage.ru_utime) + time(usage.ru_stime),
            switches: usage.ru_nvcsw + usage.ru_nivcsw,
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    clippy::cast_precision_loss,
    reason = "a benchmark measures real time"
)]
fn measure(
    what: &str,
    threads: usize,
    calls: usize,
    files: &[File],
    call: impl Fn(&File, usize) + Sync,
) {
    let (before, begin) = (Usage::now(), std::time::Instant::now());
    std::thread::scope(|scope| {
        for file in files.iter().take(threads) {
            let call = &call;
            scope.spawn(move || (0..calls / threads).for_each(|number| call(file, number)));
        }
    });
    let (after, seconds) = (Usage::now(), begin.elapsed().as_secs_f64());
    let each = calls as f64;
    println!(
        "{what:24} {threads:3} threads: {:8.2} us each, {:7.2} us of CPU, {:6.3} context switches",
        seconds * 1e6 / each,
        (after.cpu - before.cpu).as_secs_f64() * 1e6 / each,
        (after.switches - before.switches) as f64 / each,
    );
}

fn run() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    if arguments.echo {
        return echo();
    }
    let Arguments { threads, calls, .. } = arguments;
    let (client, mut peer) = connect()?;
    let open = |n| client.open(format!("/f{n}").as_bytes(), libc::O_RDWR | libc::O_CREAT, 0o644);
    let files = (0..threads).map(open).collect::<Result<Vec<File>, _>>()?;
    let data = [7; 4096];
    let large = vec![7; 1 << 20];
    let end = AtomicU64::new(0);
    for threads in [1, 2, 4, threads] {
        measure("size (local)", threads, calls, &files, |file, _| {
            file.size_hint().expect("the file is open");
        });
        measure("write 4 KiB", threads, calls / 4, &files, |file, number| {
            file.pwrite(&data, (number % 64 * 4096) as u64).expect("write succeeds");
        });
        measure("write 4 KiB and fsync", threads, calls / 10, &files, |file, number| {
            file.pwrite(&data, (number % 64 * 4096) as u64).expect("write succeeds");
            file.fsync().expect("fsync succeeds");
        });
        measure("write 1 MiB, one file", threads, calls / 20, &files, |_, _| {
            let offset = end.fetch_add(large.len() as u64, Ordering::Relaxed);
            files[0].pwrite(&large, offset).expect("write succeeds");
        });
    }
    drop(files);
    client.shut_down()?;
    drop(client);
    peer.wait()?;
    Ok(())
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("client_threads: {error}");
            ExitCode::FAILURE
        }
    }
}
