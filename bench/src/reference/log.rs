//! The skeleton's server for small operations: a log of its own, one backup, and the names of the
//! backing file system.
//!
//! A thread for each connection, one that writes the log, one that makes names durable. The log has one
//! write under way, which takes all that waits, and O_DSYNC. What was tried with 64 jobs, and gave
//! nothing that stood out of the noise: two and three writes under way; the thread that received
//! a record as the one that writes.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use super::frames::{ASK, BACKUP, CREATE, DONE, Head, Incoming};
use super::wire::{Aligned, tune};
use super::{Fallible, PAGE, or_exit};

/// Of the log, in one write.
const GROUP_BYTES: usize = 1 << 20;

/// What waits for the log.
struct Group {
    memory: Aligned,
    len: usize,
    /// Records of our clients in it, and of the server that we are the backup of.
    own: u64,
    copies: u64,
}

impl Group {
    fn new() -> Self {
        Self { memory: Aligned::new(GROUP_BYTES), len: 0, own: 0, copies: 0 }
    }

    fn add(&mut self, records: &[u8]) -> Fallible<()> {
        let end = self.len + records.len();
        let room = self.memory.bytes_mut().get_mut(self.len..end).ok_or("too much under way")?;
        room.copy_from_slice(records);
        self.len = end;
        Ok(())
    }
}

/// Records of our clients are answered in the order in which they came: how many are where is enough.
struct State {
    waiting: Group,
    spare: Option<Group>,
    /// Place of the next group.
    at: u64,
    /// Client and job of each record that has no answer yet.
    asked: VecDeque<(usize, u32)>,
    /// Records of our clients: so many came, are durable here, and at the backup.
    came: u64,
    here: u64,
    there: u64,
    /// Files that were made and whose bytes are to come here, whether or not they came.
    made: u64,
    /// How many of those that came have a durable name.
    named: u64,
    answered: u64,
    clients: Vec<Arc<TcpStream>>,
    primary: Option<Arc<TcpStream>>,
}

/// What clients are told, a message for each.
#[derive(Default)]
struct Answers(Vec<(Arc<TcpStream>, Vec<u8>)>);

impl Answers {
    fn add(&mut self, stream: &Arc<TcpStream>, job: u32) {
        let frame = Head::bare(DONE, job).bytes();
        match self.0.iter_mut().find(|(other, _)| Arc::ptr_eq(other, stream)) {
            Some((_, frames)) => frames.extend_from_slice(&frame),
            None => self.0.push((Arc::clone(stream), frame.to_vec())),
        }
    }

    fn send(self) {
        for (stream, frames) in self.0 {
            // Answers are much shorter than what a socket holds, so two threads' do not mix. A client that
            // went away gets none.
            let _ = (&*stream).write_all(&frames);
        }
    }
}

struct Server {
    log: File,
    /// Its size: after the end it begins again.
    bytes: u64,
    /// Directory of the files that are made, if any are.
    names: Option<PathBuf>,
    backup: Mutex<TcpStream>,
    /// All servers in their order, where those that have the bytes are asked first; none for ourselves.
    asked: Vec<Option<Mutex<TcpStream>>>,
    state: Mutex<State>,
    to_write: Condvar,
    to_name: Condvar,
}

/// Serves for as long as the process lives; prints its address, and hears that of its backup, and where
/// files of one client are spread over all servers, those of all.
///
/// # Errors
/// Of the file or of the network.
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
    let mut backup = connect(addresses.next().ok_or("no backup")?)?;
    let others = addresses.map(|address| (address != own).then(|| connect(address)).transpose());
    let others = others.collect::<Fallible<Vec<_>>>()?;
    let clones = others.iter().flatten().map(TcpStream::try_clone);
    let answering = clones.collect::<Result<Vec<_>, _>>()?;
    backup.write_all(&Head::bare(BACKUP, 0).bytes())?;
    let acknowledged = Incoming::new(backup.try_clone()?);
    let state = State {
        waiting: Group::new(),
        spare: None,
        at: 0,
        asked: VecDeque::new(),
        came: 0,
        here: 0,
        there: 0,
        made: 0,
        named: if names.is_some() { 0 } else { u64::MAX },
        answered: 0,
        clients: Vec::new(),
        primary: None,
    };
    let server = Arc::new(Server {
        log,
        bytes,
        names,
        backup: Mutex::new(backup),
        asked: others.into_iter().map(|stream| stream.map(Mutex::new)).collect(),
        state: Mutex::new(state),
        to_write: Condvar::new(),
        to_name: Condvar::new(),
    });
    server.spawn("floor-backup", |server| server.backup_answers(acknowledged))?;
    for stream in answering {
        server.spawn("floor-asked", |server| server.asked_answers(Incoming::new(stream)))?;
    }
    server.spawn("floor-log", |server| server.writer())?;
    if server.names.is_some() {
        server.spawn("floor-names", |server| server.namer())?;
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
        let mut questions = vec![Vec::new(); self.asked.len()];
        let mut copies = false;
        while incoming.receive()? {
            while let Some((head, payload)) = incoming.next()? {
                match head.what {
                    BACKUP => {
                        copies = true;
                        self.state()?.primary = Some(Arc::clone(&stream));
                    }
                    CREATE => {
                        let (at, path) = payload.split_first().ok_or("no path")?;
                        let path = std::str::from_utf8(path)?;
                        OpenOptions::new().write(true).create_new(true).open(path)?;
                        let at = usize::from(*at);
                        if let Some(Some(_)) = self.asked.get(at) {
                            let number = u32::try_from(client << 16)? | head.number;
                            questions[at].extend_from_slice(&Head::bare(ASK, number).bytes());
                        } else {
                            expected.push(head.number);
                        }
                    }
                    ASK => expected.push(head.number),
                    _ => {
                        records.extend_from_slice(&head.bytes());
                        records.extend_from_slice(payload);
                        jobs.push((client, head.number));
                    }
                }
            }
            for (stream, questions) in self.asked.iter().zip(&mut questions) {
                if let (Some(stream), false) = (stream, questions.is_empty()) {
                    stream.lock().map_err(|_| "a thread panicked")?.write_all(questions)?;
                    questions.clear();
                }
            }
            if !expected.is_empty() {
                self.state()?.made += expected.len() as u64;
                let answer = |number| Head::bare(DONE, number).bytes();
                let answers: Vec<u8> = expected.drain(..).flat_map(answer).collect();
                (&*stream).write_all(&answers)?;
            }
            if !jobs.is_empty() {
                self.store(&records, &mut jobs, copies)?;
                records.clear();
            }
        }
        Ok(())
    }

    /// Into our log, and unless they are copies already, to the backup.
    fn store(&self, records: &[u8], jobs: &mut Vec<(usize, u32)>, copies: bool) -> Fallible<()> {
        let count = jobs.len() as u64;
        if copies {
            let mut state = self.state()?;
            state.waiting.add(records)?;
            state.waiting.copies += count;
            jobs.clear();
        } else {
            // Held for both: the backup gets them in the order in which they wait here.
            let mut backup = self.backup.lock().map_err(|_| "a thread panicked")?;
            let mut state = self.state()?;
            state.waiting.add(records)?;
            state.waiting.own += count;
            state.came += count;
            state.asked.extend(jobs.drain(..));
            drop(state);
            backup.write_all(records)?;
            self.to_name.notify_one();
        }
        self.to_write.notify_one();
        Ok(())
    }

    /// One write under way, which takes all that waits.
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
            state.here += group.own;
            if group.copies > 0
                && let Some(primary) = state.primary.clone()
            {
                drop(state);
                let count = u32::try_from(group.copies)?;
                (&*primary).write_all(&Head::bare(DONE, count).bytes())?;
                state = self.state()?;
            }
            (group.len, group.own, group.copies) = (0, 0, 0);
            state.spare = Some(group);
            self.answer(state);
        }
    }

    fn backup_answers(&self, mut incoming: Incoming) -> Fallible<()> {
        while incoming.receive()? {
            let mut more = 0;
            while let Some((head, _)) = incoming.next()? {
                more += u64::from(head.number);
            }
            let mut state = self.state()?;
            state.there += more;
            self.answer(state);
        }
        Ok(())
    }

    /// Tells clients that the servers which are to have the bytes know of it.
    fn asked_answers(&self, mut incoming: Incoming) -> Fallible<()> {
        while incoming.receive()? {
            let mut answers = Answers::default();
            while let Some((head, _)) = incoming.next()? {
                let client = (head.number >> 16) as usize;
                answers.add(&self.state()?.clients[client], head.number & 0xffff);
            }
            answers.send();
        }
        Ok(())
    }

    /// One fsync of the directory for all whose files were made before it began. It waits for those who
    /// have made theirs and are about to send bytes: they would wait for the next one, which takes as
    /// long. (Without that a quarter fewer files; several fsyncs at a time were no better than one.)
    fn namer(&self) -> Fallible<()> {
        let Some(names) = &self.names else { return Ok(()) };
        let directory = File::open(names)?;
        loop {
            let idle = |state: &mut State| state.came == state.named || state.made > state.came;
            let state = self.to_name.wait_while(self.state()?, idle).map_err(|_| "panicked")?;
            let came = state.came;
            drop(state);
            directory.sync_all()?;
            let mut state = self.state()?;
            state.named = came;
            self.answer(state);
        }
    }

    /// Tells clients what is durable here, at the backup, and by its name.
    fn answer(&self, mut state: MutexGuard<'_, State>) {
        let durable = state.here.min(state.there).min(state.named);
        let mut answers = Answers::default();
        while state.answered < durable {
            let Some((client, job)) = state.asked.pop_front() else { break };
            state.answered += 1;
            answers.add(&state.clients[client], job);
        }
        drop(state);
        answers.send();
    }
}
