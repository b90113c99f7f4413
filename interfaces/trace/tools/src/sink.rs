//! Where a trace goes: a file that several hosts may append to, or a socket.

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bb_icf::Run;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use crate::format::Reader;
use crate::handshake::Key;
use crate::{Result, cannot, shown};

/// A receiver that accepts nothing for so long has failed.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The argument of `-c`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A file.
    File(PathBuf),
    /// `tcp://HOST:PORT`
    Tcp(String),
    /// `unix:PATH`
    Unix(PathBuf),
}

impl Address {
    /// A relative path starts at `directory`.
    pub fn parse(text: &OsStr, directory: &Path) -> Self {
        let rest = |prefix: &str| {
            let rest = text.as_bytes().strip_prefix(prefix.as_bytes())?;
            Some(OsString::from(OsStr::from_bytes(rest.strip_prefix(b"//").unwrap_or(rest))))
        };
        match (rest("tcp:"), rest("unix:")) {
            (Some(address), _) => Self::Tcp(address.to_string_lossy().into_owned()),
            (_, Some(path)) => Self::Unix(directory.join(path)),
            _ => Self::File(directory.join(text)),
        }
    }
}

/// An open destination.
pub struct Sink {
    name: PathBuf,
    stream: Stream,
}

enum Stream {
    /// With its first bytes, once this sink has written to it.
    File(File, Vec<u8>),
    /// `None` after an error, which may have cut a member.
    Socket(Option<Box<dyn Write + Send>>),
}

/// NFS appends correctly only under a lock. Lustre appends correctly even if it has no locks.
fn locked<T>(file: &File, call: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    let _ = fcntl_lock(file, FlockOperation::LockExclusive);
    let result = call(file);
    let _ = fcntl_lock(file, FlockOperation::Unlock);
    result
}

/// Empties the trace of another run. Any other file stays.
fn claim(file: &File, run: &str) -> io::Result<()> {
    let mut reader = Reader::new(file);
    if !reader.is_trace()? {
        return Err(io::Error::other("it exists and is not a trace"));
    }
    let is_own = reader.next_chunk()?.is_some_and(|chunk| chunk.run == run);
    if is_own || reader.bytes == 0 { Ok(()) } else { file.set_len(0) }
}

/// A process that outlives its run must not add to the trace of the next.
fn append(mut file: &File, start: &mut Vec<u8>, member: &[u8]) -> io::Result<()> {
    let first_bytes = |file: &File, len| {
        let mut bytes = vec![0; len];
        file.read_at(&mut bytes, 0).map(|len| bytes[..len].to_vec())
    };
    if first_bytes(file, start.len())? != *start {
        return Err(io::Error::other("another run has replaced it"));
    }
    file.write_all(member)?;
    if start.is_empty() {
        *start = first_bytes(file, 256)?;
    }
    Ok(())
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
    }
    result
}

impl Sink {
    /// Opens the destination of a run.
    ///
    /// # Errors
    /// A message that names the destination.
    pub fn open(address: &Address, run: &Run) -> Result<Self> {
        match address {
            Address::Tcp(text) => Self::socket(connect(text), Path::new(text), run),
            Address::Unix(path) => Self::socket(UnixStream::connect(path), path, run),
            Address::File(path) => Self::file(path, Some(&run.id)),
        }
    }

    fn socket<S>(connected: io::Result<S>, name: &Path, run: &Run) -> Result<Self>
    where
        S: Read + Write + AsFd + Send + 'static,
    {
        let failed = cannot("connect to", name);
        let mut socket = connected.map_err(&failed)?;
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&socket, direction, Some(TIMEOUT))
                .map_err(|errno| failed(errno.into()))?;
        }
        Key::load(&run.instances)?.greet(&mut socket).map_err(&failed)?;
        Ok(Self { name: name.to_owned(), stream: Stream::Socket(Some(Box::new(socket))) })
    }

    /// Opens the file of the run with this id. Without one, the file keeps its contents.
    ///
    /// # Errors
    /// A message that names the file.
    pub fn file(path: &Path, run: Option<&str>) -> Result<Self> {
        if path.metadata().is_ok_and(|metadata| !metadata.is_file())
            && path != Path::new("/dev/null")
        {
            return Err(format!("cannot write '{}': it is not a regular file", shown(path)));
        }
        let file = OpenOptions::new().read(true).append(true).create(true).open(path);
        let file = file.map_err(cannot("write", path))?;
        if let Some(run) = run {
            locked(&file, |file| claim(file, run)).map_err(cannot("write", path))?;
        }
        Ok(Self { name: path.to_owned(), stream: Stream::File(file, Vec::new()) })
    }

    /// Appends a member.
    ///
    /// # Errors
    /// A message that names the destination.
    pub fn write(&mut self, member: &[u8]) -> Result<()> {
        let result = match &mut self.stream {
            Stream::File(file, start) => locked(file, |file| append(file, start, member)),
            Stream::Socket(slot) => match slot.take() {
                Some(mut socket) => socket.write_all(member).map(|()| *slot = Some(socket)),
                None => Err(io::ErrorKind::BrokenPipe.into()),
            },
        };
        result.map_err(cannot("write to", &self.name))
    }
}
