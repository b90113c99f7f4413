//! The receiver: accepts the streams of collectors, merges them, and follows their sums.

use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use bb_health::text::{bytes, counted};
use bb_spool::Operation;
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use crate::clock::{SECOND_NS, now_ns, seconds};
use crate::format::{Chunk, Reader};
use crate::handshake::Key;
use crate::report::Summary;
use crate::sink::{Address, Sink};
use crate::{Result, cannot};

/// One for each host of a run.
const CONNECTIONS_MAX: usize = 4_096;
/// A silent peer keeps its thread for no longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

enum Message {
    Opened,
    Chunk(Box<Chunk>, Vec<u8>),
    /// With the bytes that were skipped, and any error.
    Closed(u64, Option<io::Error>),
}

/// A socket that listens.
pub struct Listener {
    /// The argument of `-c` that leads here.
    pub address: String,
    messages: Receiver<Message>,
    socket_file: Option<std::path::PathBuf>,
}

/// The state of a receiver, about once a second.
#[derive(serde::Serialize)]
pub struct Status {
    connections: usize,
    processes: usize,
    calls: u64,
    dropped: u64,
    read_bytes: u64,
    written_bytes: u64,
    read_bytes_per_second: f64,
    written_bytes_per_second: f64,
    busiest_file: Option<String>,
}

impl std::fmt::Display for Status {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        #[expect(clippy::cast_possible_truncation, reason = "a rate of bytes")]
        let rate = |value: f64| bytes(value as u64);
        let (calls, processes) = (counted(self.calls, "call"), self.processes);
        write!(out, "{calls} from {processes} process{}", if processes == 1 { "" } else { "es" })?;
        write!(out, "; read {} ({}/s)", bytes(self.read_bytes), rate(self.read_bytes_per_second))?;
        write!(
            out,
            ", written {} ({}/s)",
            bytes(self.written_bytes),
            rate(self.written_bytes_per_second)
        )?;
        if self.dropped > 0 {
            write!(out, "; {} dropped", self.dropped)?;
        }
        self.busiest_file.iter().try_for_each(|name| write!(out, "; most time in {name}"))
    }
}

fn receive(stream: impl Read, out: &SyncSender<Message>) {
    let mut reader = Reader::new(stream);
    let mut forward = || {
        if !reader.is_trace()? {
            return Err(io::Error::other("it is not a trace"));
        }
        while let Some(chunk) = reader.next_chunk()? {
            let message = Message::Chunk(chunk.into(), reader.member().to_vec());
            out.send(message).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(())
    };
    let error = forward().err();
    let _ = out.send(Message::Closed(reader.skipped, error));
}

fn authenticate(stream: &mut (impl Read + Write + AsFd), key: &Key) -> io::Result<()> {
    set_socket_timeout(&*stream, Timeout::Recv, Some(HANDSHAKE_TIMEOUT))?;
    key.admit(stream)?;
    Ok(set_socket_timeout(&*stream, Timeout::Recv, None)?)
}

fn accept<S: Read + Write + AsFd + Send + 'static>(
    key: Key,
    mut next: impl FnMut() -> io::Result<S> + Send + 'static,
) -> io::Result<Receiver<Message>> {
    let (out, messages) = mpsc::sync_channel(16);
    let out = Arc::new(out);
    std::thread::Builder::new().spawn(move || {
        loop {
            match next() {
                Ok(mut stream) if Arc::strong_count(&out) <= CONNECTIONS_MAX => {
                    let own = out.clone();
                    let key = key.clone();
                    let _ = std::thread::Builder::new().spawn(move || {
                        // Another user's connection leaves no mark, not even a note in the report.
                        if authenticate(&mut stream, &key).is_ok()
                            && own.send(Message::Opened).is_ok()
                        {
                            receive(stream, &own);
                        }
                    });
                }
                // The sender reports its failure.
                _ => std::thread::park_timeout(POLL_INTERVAL),
            }
        }
    })?;
    Ok(messages)
}

impl Listener {
    /// Listens on `tcp://HOST:PORT`, on `unix:PATH`, or on a port of the loopback address. Admits
    /// only the collectors that can read the key in the user's state directory `home`.
    ///
    /// # Errors
    /// A message that names the address.
    pub fn bind(text: &str, home: &Path) -> Result<Self> {
        let key = Key::load_or_create(home)?;
        let failed = cannot("listen on", Path::new(text));
        let address = match Address::parse(text.as_ref(), Path::new("")) {
            Address::Unix(path) => {
                let listener = UnixListener::bind(&path).map_err(&failed)?;
                let messages = accept(key, move || Ok(listener.accept()?.0)).map_err(&failed)?;
                return Ok(Self { address: text.to_owned(), messages, socket_file: Some(path) });
            }
            Address::Tcp(address) => address,
            Address::File(_) if text.parse::<u16>().is_ok() => format!("127.0.0.1:{text}"),
            Address::File(_) => text.to_owned(),
        };
        let listener = TcpListener::bind(address).map_err(&failed)?;
        let address = format!("tcp://{}", listener.local_addr().map_err(&failed)?);
        let messages = accept(key, move || Ok(listener.accept()?.0)).map_err(&failed)?;
        Ok(Self { address, messages, socket_file: None })
    }

    /// Receives until `is_stopped`, or with `is_once` until the last sender has gone.
    ///
    /// # Errors
    /// That of `sink`.
    pub fn run(
        &self,
        mut sink: Option<Sink>,
        is_once: bool,
        is_stopped: impl Fn() -> bool,
        mut show: impl FnMut(&Status),
    ) -> Result<Summary> {
        let (mut summary, mut connections, mut has_received) = (Summary::default(), 0, false);
        let (mut shown_ns, mut shown) = (now_ns(), (0, 0, 0));
        while !(is_stopped() || is_once && has_received && connections == 0) {
            match self.messages.recv_timeout(POLL_INTERVAL) {
                Ok(Message::Opened) => connections += 1,
                Ok(Message::Chunk(chunk, member)) => {
                    sink.as_mut().map_or(Ok(()), |sink| sink.write(&member))?;
                    summary.add(&chunk, &crate::report::Filter::default());
                    has_received = true;
                }
                Ok(Message::Closed(skipped, error)) => {
                    connections -= 1;
                    summary.skipped_bytes += skipped;
                    error
                        .into_iter()
                        .for_each(|error| summary.note(format!("a stream has failed: {error}")));
                }
                Err(_) => {}
            }
            let (all, elapsed) = (&summary.totals, now_ns() - shown_ns);
            let now =
                (all.all().calls, all.of(Operation::Read).bytes, all.of(Operation::Write).bytes);
            if elapsed >= SECOND_NS {
                if now != shown {
                    show(&Status {
                        connections,
                        processes: summary.processes.len(),
                        calls: now.0,
                        dropped: summary.dropped,
                        read_bytes: now.1,
                        written_bytes: now.2,
                        read_bytes_per_second: (now.1 - shown.1) as f64 / seconds(elapsed),
                        written_bytes_per_second: (now.2 - shown.2) as f64 / seconds(elapsed),
                        busiest_file: summary
                            .files
                            .iter()
                            .max_by_key(|file| file.totals.all().ns)
                            .map(|file| file.shown_name()),
                    });
                }
                (shown_ns, shown) = (shown_ns + elapsed, now);
            }
        }
        Ok(summary)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.socket_file.as_ref().map(std::fs::remove_file);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpStream};

    use bb_icf::Run;

    use super::*;
    use crate::format::encode;

    fn member(note: &str) -> Vec<u8> {
        encode(&Chunk { notes: vec![note.to_owned()], ..Chunk::default() })
    }

    #[test]
    fn receiver_admits_only_the_collectors_of_its_user() {
        let home = tempfile::tempdir().unwrap();
        let other_home = tempfile::tempdir().unwrap();
        Key::load_or_create(other_home.path()).unwrap();
        let listener = Listener::bind("0", home.path()).unwrap();
        let address = Address::parse(listener.address.as_ref(), Path::new(""));
        let open =
            |home: &Path| Sink::open(&address, &Run { instances: home.into(), ..Run::default() });

        assert!(open(other_home.path()).is_err_and(|why| why.contains("another user")));
        assert!(open(&home.path().join("none")).is_err_and(|why| why.contains("does not exist")));
        // One peer skips the handshake, and one gives a wrong signature.
        for start in [&[][..], &[0; 32]] {
            let mut stream = TcpStream::connect(listener.address.replace("tcp://", "")).unwrap();
            stream.write_all(&[start, &member("foreign")].concat()).unwrap();
            let _ = stream.shutdown(Shutdown::Write);
            let _ = stream.read_to_end(&mut Vec::new());
        }
        open(home.path()).unwrap().write(&member("own")).unwrap();

        let stored = home.path().join("trace");
        listener.run(Sink::file(&stored, None).ok(), true, || false, |_| ()).unwrap();
        assert_eq!(std::fs::read(stored).unwrap(), member("own"));
    }
}
