//! The reference data path for random 4 KiB reads. Like Burstbay, each process has one thread and
//! one io_uring. It handles all completions before it sends, so each connection gets one message
//! per iteration.

use std::fs::{File, OpenOptions};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use io_uring::squeue::Entry;
use io_uring::types::Fd;
use io_uring::{IoUring, opcode};

use super::client::{Completed, monotonic, run};
use super::frames::{DONE, READ, ReceiveBuffer, put};
use super::wire::{Aligned, tune};
use super::{Fallible, PAGE};

/// Ring size. It exceeds the number of operations in flight in the whole benchmark.
const ENTRIES: u32 = 256;

/// The operation that a completion belongs to, with the index of its link or buffer.
#[derive(Clone, Copy)]
enum Event {
    Accepted,
    Received(usize),
    Sent(usize),
    Read(usize),
}

impl Event {
    fn word(self) -> u64 {
        let (kind, number) = match self {
            Self::Accepted => (0, 0),
            Self::Received(link) => (1, link),
            Self::Sent(link) => (2, link),
            Self::Read(buffer) => (3, buffer),
        };
        kind << 32 | number as u64
    }

    fn of(word: u64) -> Self {
        let number = (word & 0xffff_ffff) as usize;
        match word >> 32 {
            0 => Self::Accepted,
            1 => Self::Received(number),
            2 => Self::Sent(number),
            _ => Self::Read(number),
        }
    }
}

struct Link {
    stream: TcpStream,
    received: ReceiveBuffer,
    /// Bytes queued for the next send.
    out: Vec<u8>,
    /// Bytes being sent. The unsent part starts at `from`.
    sending: Vec<u8>,
    from: usize,
}

struct Links {
    ring: IoUring,
    all: Vec<Link>,
}

impl Links {
    fn new() -> Fallible<Self> {
        let mut options = IoUring::builder();
        let ring = options.setup_single_issuer().setup_defer_taskrun().build(ENTRIES)?;
        Ok(Self { ring, all: Vec::new() })
    }

    fn push(&mut self, entry: Entry, event: Event) -> Fallible<()> {
        let entry = entry.user_data(event.word());
        // SAFETY: links, buffers and files are never dropped, so the memory that an entry points to
        // lives as long as the process. A buffer is not touched until its completion.
        Ok(unsafe { self.ring.submission().push(&entry) }?)
    }

    fn add(&mut self, stream: TcpStream) -> Fallible<()> {
        tune(&stream)?;
        let new = Link {
            stream,
            received: ReceiveBuffer::new(),
            out: Vec::new(),
            sending: Vec::new(),
            from: 0,
        };
        self.all.push(new);
        self.receive(self.all.len() - 1)
    }

    fn receive(&mut self, link: usize) -> Fallible<()> {
        let fd = Fd(self.all[link].stream.as_raw_fd());
        let free_space = self.all[link].received.free_space();
        let entry =
            opcode::Recv::new(fd, free_space.as_mut_ptr(), u32::try_from(free_space.len())?)
                .build();
        self.push(entry, Event::Received(link))
    }

    fn send(&mut self, link: usize) -> Fallible<()> {
        let Link { stream, sending, from, .. } = &self.all[link];
        let rest = &sending[*from..];
        let fd = Fd(stream.as_raw_fd());
        let entry = opcode::Send::new(fd, rest.as_ptr(), u32::try_from(rest.len())?);
        self.push(entry.build(), Event::Sent(link))
    }

    /// Sends all queued bytes, then waits for at least one completion.
    fn poll(&mut self, events: &mut Vec<(Event, i32)>) -> Fallible<()> {
        for index in 0..self.all.len() {
            let link = &mut self.all[index];
            if link.sending.is_empty() && !link.out.is_empty() {
                std::mem::swap(&mut link.sending, &mut link.out);
                link.from = 0;
                self.send(index)?;
            }
        }
        self.ring.submit_and_wait(1)?;
        events.extend(self.ring.completion().map(|c| (Event::of(c.user_data()), c.result())));
        Ok(())
    }

    fn sent(&mut self, index: usize, count: i32) -> Fallible<()> {
        let link = &mut self.all[index];
        link.from += usize::try_from(count)?;
        if link.from < link.sending.len() {
            return self.send(index);
        }
        link.sending.clear();
        Ok(())
    }
}

/// The buffer for one page read, and the job that requested it.
struct PageBuffer {
    memory: Aligned,
    link: usize,
    job: u32,
}

struct Server {
    links: Links,
    file: File,
    buffers: Vec<PageBuffer>,
    free: Vec<usize>,
}

/// Serves pages of the file until the process is killed. Prints the server's address first.
///
/// # Errors
/// Fails on a file or network error.
pub fn page_server(file: &Path) -> Fallible<()> {
    let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(file)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let mut server = Server { links: Links::new()?, file, buffers: Vec::new(), free: Vec::new() };
    server.accept(listener.as_raw_fd())?;
    let mut events = Vec::new();
    loop {
        server.links.poll(&mut events)?;
        for (event, result) in events.drain(..) {
            match event {
                Event::Accepted => {
                    // SAFETY: accept has just returned this descriptor, and it has no other owner.
                    server.links.add(unsafe { TcpStream::from_raw_fd(result) })?;
                    server.accept(listener.as_raw_fd())?;
                }
                // The client disconnected. Its link stays in the table, unused.
                Event::Received(_) if result <= 0 => {}
                Event::Received(link) => server.received(link, usize::try_from(result)?)?,
                Event::Sent(link) => server.links.sent(link, result)?,
                Event::Read(buffer) if usize::try_from(result) == Ok(PAGE) => {
                    server.read(buffer)?;
                }
                Event::Read(_) => return Err("a page read failed or was short".into()),
            }
        }
    }
}

impl Server {
    fn accept(&mut self, listener: RawFd) -> Fallible<()> {
        let null = std::ptr::null_mut();
        let entry = opcode::Accept::new(Fd(listener), null, null.cast()).build();
        self.links.push(entry, Event::Accepted)
    }

    fn received(&mut self, link: usize, count: usize) -> Fallible<()> {
        self.links.all[link].received.advance(count);
        while let Some((head, payload)) = self.links.all[link].received.next()? {
            let at = u64::from_le_bytes(payload.try_into()?);
            let buffer = self.free.pop().unwrap_or_else(|| {
                self.buffers.push(PageBuffer { memory: Aligned::new(PAGE), link, job: 0 });
                self.buffers.len() - 1
            });
            let to = &mut self.buffers[buffer];
            (to.link, to.job) = (link, head.number);
            let memory = to.memory.bytes_mut();
            let len = u32::try_from(memory.len())?;
            let entry = opcode::Read::new(Fd(self.file.as_raw_fd()), memory.as_mut_ptr(), len)
                .offset(at)
                .build();
            self.links.push(entry, Event::Read(buffer))?;
        }
        self.links.receive(link)
    }

    fn read(&mut self, buffer: usize) -> Fallible<()> {
        let PageBuffer { memory, link, job } = &self.buffers[buffer];
        put(&mut self.links.all[*link].out, DONE, *job, memory.bytes())?;
        self.free.push(buffer);
        Ok(())
    }
}

/// Parameters of one client process.
#[derive(Clone, Debug)]
pub struct PagesTask {
    /// Server addresses.
    pub servers: Vec<String>,
    /// Pages are read from the first `bytes` of each server's file.
    pub bytes: u64,
    /// This client's number.
    pub rank: u64,
    /// Queue depth.
    pub depth: usize,
    /// No operation starts after this time.
    pub seconds: f64,
}

/// Runs a client for random reads, with the protocol of bench/c/load on standard input and output.
///
/// # Errors
/// Fails on a network error.
pub fn pages(task: &PagesTask) -> Fallible<()> {
    let mut links = Links::new()?;
    for server in &task.servers {
        links.add(TcpStream::connect(server)?)?;
    }
    run(|| {
        let mut client = Client {
            links,
            pages: task.bytes / PAGE as u64,
            rng: fastrand::Rng::with_seed(task.rank),
            began: vec![0.0; task.depth],
        };
        for job in 0..task.depth {
            client.request_page(job)?;
        }
        let (mut done, mut user) = (Completed::default(), vec![0; PAGE]);
        let (mut in_flight, mut events) = (task.depth, Vec::new());
        let start = monotonic()?;
        while in_flight > 0 {
            client.links.poll(&mut events)?;
            for (event, result) in events.drain(..) {
                let link = match event {
                    Event::Received(link) if result > 0 => link,
                    Event::Sent(link) => {
                        client.links.sent(link, result)?;
                        continue;
                    }
                    _ => return Err("a server closed the connection".into()),
                };
                client.links.all[link].received.advance(usize::try_from(result)?);
                let now = monotonic()?;
                while let Some((head, page)) = client.links.all[link].received.next()? {
                    user.copy_from_slice(page);
                    std::hint::black_box(&user);
                    let job = head.number as usize;
                    done.latencies_ns.push((now - client.began[job]) * 1e9);
                    done.ops += 1;
                    done.bytes += PAGE as u64;
                    if now - start < task.seconds {
                        client.request_page(job)?;
                    } else {
                        in_flight -= 1;
                    }
                }
                client.links.receive(link)?;
            }
        }
        Ok(done)
    })
}

struct Client {
    links: Links,
    pages: u64,
    rng: fastrand::Rng,
    began: Vec<f64>,
}

impl Client {
    /// Requests a random page.
    fn request_page(&mut self, job: usize) -> Fallible<()> {
        let at = self.rng.u64(..self.pages) * PAGE as u64;
        let link = self.rng.usize(..self.links.all.len());
        self.began[job] = monotonic()?;
        put(&mut self.links.all[link].out, READ, u32::try_from(job)?, &at.to_le_bytes())
    }
}
