//! The reference server for small writes and file creation. It has a log and one backup, and
//! creates files on the backing file system.
//!
//! There is one thread per connection, one that writes the log, and one that fsyncs the directory.
//! The log uses group commit: one O_DSYNC write is in flight, and it carries all waiting records.
//! With 64 jobs, neither two or three writes in flight nor writing from the receiving thread gave a
//! measurable gain.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use super::frames::{ANNOUNCE, BACKUP, CREATE, DONE, Header, Incoming};
use super::wire::{Aligned, tune};
use super::{Fallible, PAGE, or_exit};

/// Largest log write.
const GROUP_BYTES: usize = 1 << 20;

/// A batch of records for one log write.
struct Group {
    memory: Aligned,
    len: usize,
    /// Number of records from this server's clients. `copies` counts those from its primary.
    own: u64,
    copies: u64,
}

impl Group {
    fn new() -> Self {
        Self { memory: Aligned::new(GROUP_BYTES), len: 0, own: 0, copies: 0 }
    }

    fn add(&mut self, records: &[u8]) -> Fallible<()> {
        let end = self.len + records.len();
        let destination =
            self.memory.bytes_mut().get_mut(self.len..end).ok_or("too many records in flight")?;
        destination.copy_from_slice(records);
        self.len = end;
        Ok(())
    }
}

/// Shared state. Records are acknowledged in arrival order, so counters are enough to track them.
struct State {
    waiting: Group,
    spare: Option<Group>,
    /// Log offset of the next batch.
    at: u64,
    /// Client and job of each unacknowledged record.
    unacknowledged: VecDeque<(usize, u32)>,
    /// Client records received. The next two fields count those that are durable here and on the
    /// backup.
    received: u64,
    durable_locally: u64,
    durable_on_backup: u64,
    /// Created files whose data goes to this server, whether or not the data has arrived.
    created: u64,
    /// Received records whose directory entry is durable.
    dir_synced: u64,
    acknowledged: u64,
    clients: Vec<Arc<TcpStream>>,
    primary: Option<Arc<TcpStream>>,
}

/// Replies, batched into one message per client.
#[derive(Default)]
struct Replies(Vec<(Arc<TcpStream>, Vec<u8>)>);

impl Replies {
    fn add(&mut self, stream: &Arc<TcpStream>, job: u32) {
        let frame = Header::bare(DONE, job).bytes();
        match self.0.iter_mut().find(|(other, _)| Arc::ptr_eq(other, stream)) {
            Some((_, frames)) => frames.extend_from_slice(&frame),
            None => self.0.push((Arc::clone(stream), frame.to_vec())),
        }
    }

    fn send(self) {
        for (stream, frames) in self.0 {
            // Replies are much smaller than the socket buffer, so writes from two threads do not
            // interleave. Errors from disconnected clients are ignored.
            let _ = (&*stream).write_all(&frames);
        }
    }
}

struct Server {
    log: File,
    /// Log size. Writes wrap around at the end.
    bytes: u64,
    /// The directory in which files are created, if any.
    names: Option<PathBuf>,
    backup: Mutex<TcpStream>,
    /// Connections for announcing new files, indexed by server. The entry for this server is
    /// `None`.
    peers: Vec<Option<Mutex<TcpStream>>>,
    state: Mutex<State>,
    to_write: Condvar,
    to_sync: Condvar,
}

/// Runs a server until the process is killed. It prints its address, then reads one line: the
/// backup's address, followed by all servers' addresses if a client's files are spread over them.
///
/// # Errors
/// Fails on a file or network error.
pub fn log_server(log: &Path, names: Option<PathBuf>) -> Fallible<()> {
    let mut options = OpenOptions::new();
    let log = options.write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC).open(log)?;
    let bytes = log.metadata()?.len();
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let own = listener.local_addr()?.to_string();
    println!("{own}");
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    let mut addresses = line.split_whitespace();
    let connect = |address: &str| -> Fallible<TcpStream> {
        let stream = TcpStream::connect(address)?;
        tune(&stream)?;
        Ok(stream)
    };
    let mut backup = connect(addresses.next().ok_or("no backup address on standard input")?)?;
    let others = addresses.map(|address| (address != own).then(|| connect(address)).transpose());
    let others = others.collect::<Fallible<Vec<_>>>()?;
    let clones = others.iter().flatten().map(TcpStream::try_clone);
    let peer_streams = clones.collect::<Result<Vec<_>, _>>()?;
    backup.write_all(&Header::bare(BACKUP, 0).bytes())?;
    let acknowledged = Incoming::new(backup.try_clone()?);
    let state = State {
        waiting: Group::new(),
        spare: None,
        at: 0,
        unacknowledged: VecDeque::new(),
        received: 0,
        durable_locally: 0,
        durable_on_backup: 0,
        created: 0,
        dir_synced: if names.is_some() { 0 } else { u64::MAX },
        acknowledged: 0,
        clients: Vec::new(),
        primary: None,
    };
    let server = Arc::new(Server {
        log,
        bytes,
        names,
        backup: Mutex::new(backup),
        peers: others.into_iter().map(|stream| stream.map(Mutex::new)).collect(),
        state: Mutex::new(state),
        to_write: Condvar::new(),
        to_sync: Condvar::new(),
    });
    server.spawn("floor-backup", |server| server.receive_backup_replies(acknowledged))?;
    for stream in peer_streams {
        server.spawn("floor-peers", |server| server.receive_peer_replies(Incoming::new(stream)))?;
    }
    server.spawn("floor-log", |server| server.writer())?;
    if server.names.is_some() {
        server.spawn("floor-names", |server| server.sync_directory())?;
    }
    loop {
        let (stream, _) = listener.accept()?;
        tune(&stream)?;
        server.spawn("floor-conn", |server| server.connection(stream))?;
    }
}

impl Server {
    fn spawn(
        self: &Arc<Self>,
        name: &str,
        body: impl FnOnce(&Self) -> Fallible<()> + Send + 'static,
    ) -> Fallible<()> {
        let server = Arc::clone(self);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || or_exit(body(&server)))?;
        Ok(())
    }

    fn state(&self) -> Fallible<MutexGuard<'_, State>> {
        self.state.lock().map_err(|_| "a thread panicked".into())
    }

    fn connection(&self, stream: TcpStream) -> Fallible<()> {
        let mut incoming = Incoming::new(stream.try_clone()?);
        let stream = Arc::new(stream);
        let mut state = self.state()?;
        let client = state.clients.len();
        state.clients.push(Arc::clone(&stream));
        drop(state);
        let (mut records, mut jobs, mut expected) = (Vec::new(), Vec::new(), Vec::new());
        let mut announcements = vec![Vec::new(); self.peers.len()];
        let mut copies = false;
        while incoming.receive()? {
            while let Some((head, payload)) = incoming.next()? {
                match head.kind {
                    BACKUP => {
                        copies = true;
                        self.state()?.primary = Some(Arc::clone(&stream));
                    }
                    CREATE => {
                        let (at, path) =
                            payload.split_first().ok_or("create request without a path")?;
                        let path = std::str::from_utf8(path)?;
                        OpenOptions::new().write(true).create_new(true).open(path)?;
                        let at = usize::from(*at);
                        if let Some(Some(_)) = self.peers.get(at) {
                            let number = u32::try_from(client << 16)? | head.number;
                            announcements[at]
                                .extend_from_slice(&Header::bare(ANNOUNCE, number).bytes());
                        } else {
                            expected.push(head.number);
                        }
                    }
                    ANNOUNCE => expected.push(head.number),
                    _ => {
                        records.extend_from_slice(&head.bytes());
                        records.extend_from_slice(payload);
                        jobs.push((client, head.number));
                    }
                }
            }
            for (stream, announcements) in self.peers.iter().zip(&mut announcements) {
                if let (Some(stream), false) = (stream, announcements.is_empty()) {
                    stream.lock().map_err(|_| "a thread panicked")?.write_all(announcements)?;
                    announcements.clear();
                }
            }
            if !expected.is_empty() {
                self.state()?.created += expected.len() as u64;
                let reply = |number| Header::bare(DONE, number).bytes();
                let replies: Vec<u8> = expected.drain(..).flat_map(reply).collect();
                (&*stream).write_all(&replies)?;
            }
            if !jobs.is_empty() {
                self.store(&records, &mut jobs, copies)?;
                records.clear();
            }
        }
        Ok(())
    }

    /// Queues records for the log, and forwards them to the backup unless they are copies.
    fn store(&self, records: &[u8], jobs: &mut Vec<(usize, u32)>, copies: bool) -> Fallible<()> {
        let count = jobs.len() as u64;
        if copies {
            let mut state = self.state()?;
            state.waiting.add(records)?;
            state.waiting.copies += count;
            jobs.clear();
        } else {
            // Hold the lock for both steps, so that the backup receives records in log order.
            let mut backup = self.backup.lock().map_err(|_| "a thread panicked")?;
            let mut state = self.state()?;
            state.waiting.add(records)?;
            state.waiting.own += count;
            state.received += count;
            state.unacknowledged.extend(jobs.drain(..));
            drop(state);
            backup.write_all(records)?;
            self.to_sync.notify_one();
        }
        self.to_write.notify_one();
        Ok(())
    }

    /// Writes the log. Each write carries all waiting records.
    fn writer(&self) -> Fallible<()> {
        loop {
            let idle = |state: &mut State| state.waiting.len == 0;
            let waiting = self.to_write.wait_while(self.state()?, idle);
            let mut state = waiting.map_err(|_| "a thread panicked")?;
            let next = state.spare.take().unwrap_or_else(Group::new);
            let mut group = std::mem::replace(&mut state.waiting, next);
            let len = group.len.next_multiple_of(PAGE);
            if state.at + len as u64 > self.bytes {
                state.at = 0;
            }
            let at = state.at;
            state.at += len as u64;
            drop(state);
            self.log.write_all_at(&group.memory.bytes()[..len], at)?;
            let mut state = self.state()?;
            state.durable_locally += group.own;
            if group.copies > 0
                && let Some(primary) = state.primary.clone()
            {
                drop(state);
                let count = u32::try_from(group.copies)?;
                (&*primary).write_all(&Header::bare(DONE, count).bytes())?;
                state = self.state()?;
            }
            (group.len, group.own, group.copies) = (0, 0, 0);
            state.spare = Some(group);
            self.acknowledge(state);
        }
    }

    fn receive_backup_replies(&self, mut incoming: Incoming) -> Fallible<()> {
        while incoming.receive()? {
            let mut more = 0;
            while let Some((head, _)) = incoming.next()? {
                more += u64::from(head.number);
            }
            let mut state = self.state()?;
            state.durable_on_backup += more;
            self.acknowledge(state);
        }
        Ok(())
    }

    /// Replies to a client's create once the server that will store the data has acknowledged the
    /// announcement.
    fn receive_peer_replies(&self, mut incoming: Incoming) -> Fallible<()> {
        while incoming.receive()? {
            let mut replies = Replies::default();
            while let Some((head, _)) = incoming.next()? {
                let client = (head.number >> 16) as usize;
                replies.add(&self.state()?.clients[client], head.number & 0xffff);
            }
            replies.send();
        }
        Ok(())
    }

    /// Issues one directory fsync for all files created before it starts. It first waits for the
    /// data of files that are already created, because those would otherwise wait for a second
    /// fsync. Without that wait the rate is a quarter lower. Concurrent fsyncs were no faster than
    /// one.
    fn sync_directory(&self) -> Fallible<()> {
        let Some(names) = &self.names else { return Ok(()) };
        let directory = File::open(names)?;
        loop {
            let idle = |state: &mut State| {
                state.received == state.dir_synced || state.created > state.received
            };
            let state =
                self.to_sync.wait_while(self.state()?, idle).map_err(|_| "a thread panicked")?;
            let received = state.received;
            drop(state);
            directory.sync_all()?;
            let mut state = self.state()?;
            state.dir_synced = received;
            self.acknowledge(state);
        }
    }

    /// Acknowledges the records that are durable here, on the backup and in the directory.
    fn acknowledge(&self, mut state: MutexGuard<'_, State>) {
        let durable = state.durable_locally.min(state.durable_on_backup).min(state.dir_synced);
        let mut replies = Replies::default();
        while state.acknowledged < durable {
            let Some((client, job)) = state.unacknowledged.pop_front() else { break };
            state.acknowledged += 1;
            replies.add(&state.clients[client], job);
        }
        drop(state);
        replies.send();
    }
}
