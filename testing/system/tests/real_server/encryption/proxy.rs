//! A proxy that records, and can change, all traffic between this thread's programs and a cluster.
//!
//! Clients take the servers' addresses from the cluster map. The thread therefore moves to a network
//! namespace in which the proxy listens at those addresses.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};

use bb_proto::meta::Hello;
use bb_proto::{HEADER_BYTES, Header, meta};
use bb_transport::link::Frame;
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// A fault waits until its stream has carried this much, and so has left the handshake.
const FAULT_AFTER_BYTES: usize = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Changes one byte, once.
    Flip { to_server: bool },
    /// Sends one TLS record twice, once.
    Repeat { to_server: bool },
    /// Removes the offer of encryption from every Hello.
    Downgrade,
}

/// One direction of a connection.
pub struct Stream {
    pub server: String,
    pub to_server: bool,
    pub bytes: Vec<u8>,
}

#[derive(Default)]
pub struct State {
    pub fault: Option<Fault>,
    pub streams: Vec<Stream>,
}

#[derive(Clone, Default)]
pub struct Proxy(Arc<Mutex<State>>);

fn spawn(run: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().spawn(run).expect("a thread");
}

impl Proxy {
    pub fn interpose(addresses: Vec<String>) -> Self {
        let (proxy, (sender, listeners)) = (Self::default(), mpsc::channel::<(_, String)>());
        let outside = proxy.clone();
        // This thread and those that it starts stay in the servers' namespace.
        spawn(move || {
            for (listener, address) in listeners {
                let proxy = outside.clone();
                spawn(move || proxy.accept(&listener, &address));
            }
        });
        // SAFETY: the file descriptor table stays shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace");
        assert!(
            Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("ip").success()
        );
        for address in addresses {
            sender
                .send((TcpListener::bind(&address).expect("a free port"), address))
                .expect("sent");
        }
        proxy
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic")
    }

    pub fn has_seen(&self, text: &[u8]) -> bool {
        self.state().streams.iter().any(|it| it.bytes.windows(text.len()).any(|part| part == text))
    }

    fn accept(&self, listener: &TcpListener, address: &str) {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(address) else { continue };
            for (from, to, to_server) in [(&client, &server, true), (&server, &client, false)] {
                let [from, to] = [from, to].map(|it| it.try_clone().expect("a descriptor"));
                let (proxy, mut state) = (self.clone(), self.state());
                let index = state.streams.len();
                state.streams.push(Stream {
                    server: address.to_owned(),
                    to_server,
                    bytes: Vec::new(),
                });
                spawn(move || {
                    let _ = to.set_nodelay(true).and_then(|()| proxy.copy(index, &from, &to));
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    }

    fn copy(&self, index: usize, mut from: &TcpStream, mut to: &TcpStream) -> std::io::Result<()> {
        let mut head = [0; HEADER_BYTES];
        from.read_exact(&mut head)?;
        let header = Header::decode(&head).expect("a frame");
        let mut body = vec![0; header.body_len as usize];
        from.read_exact(&mut body)?;
        let hello = meta::decode::<Hello>(&body).ok().filter(|_| header.flags == 0);
        let has_records = hello.as_ref().is_some_and(|hello| hello.encrypts);
        if let Some(hello) = hello.filter(|_| self.state().fault == Some(Fault::Downgrade)) {
            body = meta::encode(&Hello { encrypts: false, ..hello });
        }
        let mut bytes = Frame::new(header, body, Vec::new()).expect("fits").into_wire().0;
        loop {
            self.pass(index, &mut bytes);
            to.write_all(&bytes)?;
            bytes = vec![0; 5];
            from.read_exact(&mut bytes)?;
            if has_records && (20..=23).contains(&bytes[0]) {
                bytes.resize(5 + usize::from(u16::from_be_bytes([bytes[3], bytes[4]])), 0);
                from.read_exact(&mut bytes[5..])?;
            }
        }
    }

    fn pass(&self, index: usize, bytes: &mut Vec<u8>) {
        let State { fault, streams } = &mut *self.state();
        let stream = &mut streams[index];
        stream.bytes.extend_from_slice(bytes);
        match *fault {
            _ if stream.bytes.len() < FAULT_AFTER_BYTES => return,
            Some(Fault::Flip { to_server }) if to_server == stream.to_server => {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
            }
            Some(Fault::Repeat { to_server }) if to_server == stream.to_server => {
                bytes.extend_from_within(..);
            }
            _ => return,
        }
        *fault = None;
    }
}
