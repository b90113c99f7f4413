//! A read-only HTTP/1.1 server: one GET or HEAD request per connection, with fixed limits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::Rt;
use bb_runtime::uring::{Receive, RingFd, SendBuffer, Uring};

/// The limit for the request line and the headers. Browsers send the cookies of all ports of a host.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;
/// A further connection closes the oldest, so idle connections cannot block a scrape.
const CONNECTIONS_MAX: usize = 64;
/// The time for receiving a request, and again for sending its reply.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long unread input is discarded after a reply. Closing earlier would reset the connection,
/// and the peer could lose the reply.
const LINGER: Duration = Duration::from_secs(1);
/// The pause after a failed accept, which usually lacked a descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The page's own code may run, and may fetch only from this server.
const SECURITY_HEADERS: &str = "Content-Security-Policy: default-src 'none'; \
    script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'\r\nX-Content-Type-Options: nosniff\r\n";

#[derive(Clone)]
pub(super) struct Reply {
    status: u16,
    reason: &'static str,
    content_type: &'static str,
    body: Rc<str>,
}

impl Reply {
    pub fn ok(content_type: &'static str, body: &str) -> Self {
        Self { status: 200, reason: "OK", content_type, body: body.into() }
    }

    pub fn json(document: &serde_json::Value) -> Self {
        Self::ok("application/json", &document.to_string())
    }

    pub fn error(status: u16, reason: &'static str, text: &str) -> Self {
        Self { status, reason, ..Self::ok("text/plain; charset=utf-8", &format!("{text}\n")) }
    }

    fn encode(&self, with_body: bool) -> Vec<u8> {
        let Self { status, reason, content_type, body } = self;
        let challenge = if *status == 401 { "WWW-Authenticate: Bearer\r\n" } else { "" };
        let head = format!(
            "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\
             Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\
             {challenge}{SECURITY_HEADERS}\r\n",
            body.len()
        );
        (head + if with_body { body } else { "" }).into_bytes()
    }
}

/// Serves for ever.
pub(super) async fn serve<F: Future<Output = Reply> + 'static>(
    rt: Rt,
    uring: Uring,
    listener: TcpListener,
    get: impl Fn(Request) -> F + 'static,
) {
    let (listener, get) = (uring.adopt(listener.into()), Rc::new(get));
    let open = Rc::new(RefCell::new(BTreeMap::new()));
    for number in 0..=u64::MAX {
        let Ok(socket) = uring.accept(&listener).await else {
            rt.sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (clock, uring, get, all) = (rt.clone(), uring.clone(), get.clone(), open.clone());
        let task = rt.spawn(async move {
            // An error or a timeout concerns only this peer.
            let _ = exchange(&clock, &uring, &socket, &*get).await;
            all.borrow_mut().remove(&number);
        });
        let oldest = {
            let mut open = open.borrow_mut();
            open.insert(number, task);
            if open.len() > CONNECTIONS_MAX { open.pop_first() } else { None }
        };
        oldest.inspect(|(_, task)| task.abort());
    }
}

async fn exchange<F: Future<Output = Reply>>(
    rt: &Rt,
    uring: &Uring,
    socket: &RingFd,
    get: &impl Fn(Request) -> F,
) -> io::Result<()> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let bytes = match rt.timeout(TIMEOUT, receive(uring, socket)).await.map_err(timed_out)?? {
        Ok(request) => {
            let with_body = !request.is_head;
            get(request).await.encode(with_body)
        }
        Err(refusal) => refusal.encode(true),
    };
    let sent = uring.send(socket, vec![SendBuffer::Bytes(bytes)]);
    rt.timeout(TIMEOUT, sent).await.map_err(timed_out)??;
    socket.shutdown(Shutdown::Write)?;
    let discard = async {
        let read = || uring.recv_bytes(socket, vec![0; 4096], 0..4096, Receive::AtOnce);
        while read().await.0.is_ok_and(|bytes| bytes > 0) {
            rt.yield_now().await;
        }
    };
    rt.timeout(LINGER, discard).await.map_err(timed_out)
}

pub(super) struct Request {
    /// Without the query.
    pub path: String,
    /// The bearer token, or empty.
    pub token: String,
    is_head: bool,
}

async fn receive(uring: &Uring, socket: &RingFd) -> io::Result<Result<Request, Reply>> {
    let (mut head, mut len) = (vec![0; HEAD_BYTES_MAX], 0);
    loop {
        let (read, back) =
            uring.recv_bytes(socket, head, len..HEAD_BYTES_MAX, Receive::AtOnce).await;
        head = back;
        len += Some(read?).filter(|bytes| *bytes > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
        if let Some(parsed) = parse(&head[..len]).transpose() {
            return Ok(parsed);
        }
    }
}

/// Returns `None` if the request is incomplete.
fn parse(head: &[u8]) -> Result<Option<Request>, Reply> {
    let too_large =
        || Reply::error(431, "Request Header Fields Too Large", "the request is too large");
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(head) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) if head.len() < HEAD_BYTES_MAX => return Ok(None),
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
            return Err(too_large());
        }
        Err(_) => return Err(Reply::error(400, "Bad Request", "this port speaks plain HTTP/1.1")),
    }
    if !matches!(request.method, Some("GET" | "HEAD")) {
        return Err(Reply::error(405, "Method Not Allowed", "this server is read-only"));
    }
    let path = request.path.and_then(|target| target.split('?').next()).unwrap_or_default();
    let token = request.headers.iter().find_map(bearer_token).unwrap_or_default();
    Ok(Some(Request {
        path: path.to_owned(),
        token: token.to_owned(),
        is_head: request.method == Some("HEAD"),
    }))
}

fn bearer_token<'a>(header: &httparse::Header<'a>) -> Option<&'a str> {
    let (scheme, token) = str::from_utf8(header.value).ok()?.split_once(' ')?;
    let is_bearer =
        header.name.eq_ignore_ascii_case("authorization") && scheme.eq_ignore_ascii_case("bearer");
    is_bearer.then(|| token.trim())
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(
        fuzz_http_requests,
        ["GET /metrics?a HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer 0f\r\n\r\n"],
        |bytes: bytes| parse(bytes).is_ok()
    );
}
