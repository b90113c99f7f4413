//! A scripted HTTP server on the loopback interface, which can also act as a faulty proxy.
#![expect(clippy::disallowed_methods, reason = "real sockets need real threads")]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::{environment, location};
use crate::Bucket;
use crate::connections::STALL_TIMEOUT;

pub const SECRET: &str = "mock-secret";
pub const TOKEN: &str = "mock/token+";

#[derive(Clone)]
pub struct Message {
    /// The request line and the headers.
    pub head: String,
    pub body: Vec<u8>,
}

#[derive(Clone)]
pub enum Action {
    Reply(Vec<u8>),
    /// Sends these bytes, and closes the connection.
    Cut(Vec<u8>),
    /// Sends these bytes, of which the last 30 take 50 ms each.
    Trickle(Vec<u8>),
}

pub fn bytes(status: u16, headers: &[&str], body: &str) -> Vec<u8> {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len()).into()
}

pub fn reply(status: u16, headers: &[&str], body: &str) -> Action {
    Action::Reply(bytes(status, headers, body))
}

pub fn refusal(status: u16, code: &str) -> Action {
    reply(status, &[], &format!("<Error><Code>{code}</Code><Message>Sorry.</Message></Error>"))
}

/// Passes a request on to a real server, and returns its reply. The proxy repeats a request that
/// stalls, because the tests count the client's attempts.
pub fn forward(endpoint: &str, request: &Message) -> Vec<u8> {
    (0..4).find_map(|_| forward_once(endpoint, request)).expect("the server replies")
}

fn forward_once(endpoint: &str, request: &Message) -> Option<Vec<u8>> {
    let mut server = TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap();
    let head = request.head.replace("expect: 100-continue\r\n", "");
    server.write_all(format!("{head}connection: close\r\n\r\n").as_bytes()).unwrap();
    server.write_all(&request.body).unwrap();
    let mut reply = Vec::new();
    server.set_read_timeout(Some(STALL_TIMEOUT / 4)).unwrap();
    if let Err(error) = server.read_to_end(&mut reply) {
        eprintln!("{error} after '{}', for {head}", reply.escape_ascii());
        return None;
    }
    Some(reply)
}

#[derive(Default)]
pub struct Mock {
    pub endpoint: String,
    requests: Arc<Mutex<Vec<String>>>,
    connections: Arc<AtomicUsize>,
}

impl Mock {
    /// `script` gets each request with its number, from 0 on.
    pub fn start(script: impl Fn(usize, Message) -> Action + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let mock = Self { endpoint, ..Self::default() };
        let (requests, connections) = (Arc::clone(&mock.requests), Arc::clone(&mock.connections));
        let answer = Arc::new(move |request: Message| {
            let mut requests = requests.lock().unwrap();
            let number = requests.len();
            requests.push(request.head.clone());
            drop(requests);
            script(number, request)
        });
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                connections.fetch_add(1, Ordering::Relaxed);
                let answer = Arc::clone(&answer);
                std::thread::spawn(move || serve(&stream, &*answer));
            }
        });
        mock
    }

    /// Takes the actions in turn, and repeats the last.
    pub fn sequence<const N: usize>(actions: [Action; N]) -> Self {
        Self::start(move |number, _| actions[number.min(N - 1)].clone())
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    pub fn bucket(&self, max_attempts: u32) -> Bucket {
        let environment = environment(&[
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("AWS_SESSION_TOKEN", TOKEN),
            ("AWS_MAX_ATTEMPTS", &max_attempts.to_string()),
        ]);
        Bucket::open_with(&location("b"), &environment).unwrap()
    }
}

fn serve(mut stream: &TcpStream, answer: &dyn Fn(Message) -> Action) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        head.truncate(head.len() - 2);
        if head.contains("expect: 100-continue") {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body)?;
        match answer(Message { head, body }) {
            Action::Reply(bytes) => stream.write_all(&bytes)?,
            Action::Cut(bytes) => return stream.write_all(&bytes),
            Action::Trickle(bytes) => {
                let (start, end) = bytes.split_at(bytes.len() - 30);
                stream.write_all(start)?;
                for byte in end {
                    bb_testkit::clock::pause(50);
                    stream.write_all(&[*byte])?;
                }
            }
        }
    }
}
