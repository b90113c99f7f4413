//! The reference data path at queue depth 1. Each connection has a thread that makes blocking
//! calls. There is no batching and no handoff, which gives the fewest system calls and wake-ups
//! between an application and a disk.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::client::{Completed, monotonic, run};
use super::frames::{BACKUP, DONE, HEADER_BYTES, Incoming, READ, WRITE, put};
use super::wire::{Aligned, tune};
use super::{Fallible, PAGE, or_exit};

/// Log space for a one-page write. The header makes its frame longer than a page.
const RECORD_BYTES: usize = 2 * PAGE;

struct Server {
    /// The file that serves both as the source of pages and as the log.
    file: File,
    bytes: u64,
    /// Offset of the next record.
    end: AtomicU64,
    backup: String,
}

/// A connection with one request in flight at a time.
struct Peer {
    stream: TcpStream,
    incoming: Incoming,
    frame: Vec<u8>,
}

impl Peer {
    fn new(stream: TcpStream) -> Fallible<Self> {
        tune(&stream)?;
        let incoming = Incoming::new(stream.try_clone()?);
        Ok(Self { stream, incoming, frame: Vec::new() })
    }

    fn connect(address: &str) -> Fallible<Self> {
        Self::new(TcpStream::connect(address)?)
    }

    fn send(&mut self, kind: u8, payload: &[u8]) -> Fallible<()> {
        self.frame.clear();
        put(&mut self.frame, kind, 0, payload)?;
        Ok(self.stream.write_all(&self.frame)?)
    }

    /// Waits for the reply and copies out its payload.
    fn receive_reply(&mut self, user: &mut [u8]) -> Fallible<()> {
        loop {
            if let Some((_, payload)) = self.incoming.next()? {
                user.get_mut(..payload.len())
                    .ok_or("the reply is larger than the buffer")?
                    .copy_from_slice(payload);
                return Ok(());
            }
            if !self.incoming.receive()? {
                return Err("a server closed the connection".into());
            }
        }
    }
}

/// Runs a server until the process is killed. It prints its address, then reads its backup's
/// address.
///
/// # Errors
/// Fails on a file or network error.
pub fn serial_server(file: &Path) -> Fallible<()> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC);
    let file = options.open(file)?;
    let bytes = file.metadata()?.len();
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let mut backup = String::new();
    std::io::stdin().lock().read_line(&mut backup)?;
    let backup = backup.trim().to_owned();
    let server = Arc::new(Server { file, bytes, end: AtomicU64::new(0), backup });
    loop {
        let client = Peer::new(listener.accept()?.0)?;
        let server = Arc::clone(&server);
        std::thread::Builder::new()
            .name("floor-conn".to_owned())
            .spawn(move || or_exit(server.serve(client)))?;
    }
}

impl Server {
    fn serve(&self, mut client: Peer) -> Fallible<()> {
        let (mut page, mut record) = (Aligned::new(PAGE), Aligned::new(RECORD_BYTES));
        let mut backup = None;
        let mut is_backup = false;
        while client.incoming.receive()? {
            while let Some((head, payload)) = client.incoming.next()? {
                match head.kind {
                    BACKUP => is_backup = true,
                    READ => {
                        let at = u64::from_le_bytes(payload.try_into()?);
                        self.file.read_exact_at(page.bytes_mut(), at)?;
                        client.send(DONE, page.bytes())?;
                    }
                    _ => {
                        let len = HEADER_BYTES + payload.len();
                        let destination =
                            record.bytes_mut().get_mut(..len).ok_or("the record is too large")?;
                        destination[..HEADER_BYTES].copy_from_slice(&head.bytes());
                        destination[HEADER_BYTES..].copy_from_slice(payload);
                        if !is_backup {
                            self.copy(&mut backup, &record.bytes()[..len])?;
                        }
                        let at = self.end.fetch_add(RECORD_BYTES as u64, Ordering::Relaxed);
                        self.file.write_all_at(record.bytes(), at % self.bytes)?;
                        if let Some(backup) = &mut backup {
                            backup.receive_reply(&mut [])?;
                        }
                        client.send(DONE, b"")?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sends a record to the backup. Each client has its own connection to the backup.
    fn copy(&self, backup: &mut Option<Peer>, record: &[u8]) -> Fallible<()> {
        if backup.is_none() {
            let mut peer = Peer::connect(&self.backup)?;
            peer.send(BACKUP, b"")?;
            *backup = Some(peer);
        }
        let Some(backup) = backup else { return Ok(()) };
        Ok(backup.stream.write_all(record)?)
    }
}

/// Parameters of the single client.
#[derive(Clone, Debug)]
pub struct SerialTask {
    /// Server addresses.
    pub servers: Vec<String>,
    /// If set, read pages from this many leading bytes of the servers' files. Otherwise write.
    pub read: Option<u64>,
    /// Largest number of operations.
    pub ops: u64,
    /// No operation starts after this time.
    pub seconds: f64,
}

/// Runs the client, with the protocol of bench/c/load on standard input and output.
///
/// # Errors
/// Fails on a network error.
pub fn serial_client(task: &SerialTask) -> Fallible<()> {
    let servers = task.servers.iter().map(|server| Peer::connect(server));
    let mut servers = servers.collect::<Fallible<Vec<_>>>()?;
    let mut rng = fastrand::Rng::with_seed(0);
    let mut user = vec![7; PAGE];
    run(|| {
        let mut done = Completed::default();
        let start = monotonic()?;
        while done.ops < task.ops {
            let began = monotonic()?;
            if done.ops > 0 && began - start > task.seconds {
                break;
            }
            let server = rng.usize(..servers.len());
            if let Some(bytes) = task.read {
                let at = rng.u64(..bytes / PAGE as u64) * PAGE as u64;
                servers[server].send(READ, &at.to_le_bytes())?;
                servers[server].receive_reply(&mut user)?;
                std::hint::black_box(&user);
            } else {
                user[..8].copy_from_slice(&done.ops.to_le_bytes());
                servers[server].send(WRITE, &user)?;
                servers[server].receive_reply(&mut [])?;
            }
            done.latencies_ns.push((monotonic()? - began) * 1e9);
            done.ops += 1;
            done.bytes += PAGE as u64;
        }
        Ok(done)
    })
}
