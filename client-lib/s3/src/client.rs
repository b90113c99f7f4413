//! Signs and sends requests, and decides which failures to retry.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::time::Duration;

use base64::Engine;
use md5::{Digest, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rusty_s3::Method;
use ureq::http::{self, Response};
use ureq::{Agent, AsSendBody, Body, SendBody};

use crate::error::printable;
use crate::profile::Identity;
use crate::retry::Backoff;
use crate::signature::Signer;
use crate::{Error, StreamedPart, check_key, xml};

/// A page of 1,000 keys of 1,024 bytes, each percent-encoded, has under 4 MiB.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// A server that refuses a large body closes the connection, and its reply would be lost. Such a
/// body therefore waits for `100 Continue`.
const EXPECT_CONTINUE_BYTES: usize = 256 << 10;
const QUERY_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(crate) type Reply = Response<Body>;

pub(crate) struct Request<'a> {
    /// Completes "cannot ..." in a message.
    action: &'static str,
    method: Method,
    /// The key, or the prefix of a listing.
    subject: &'a str,
    is_listing: bool,
    /// Signing needs these two maps sorted.
    pub(crate) query: BTreeMap<&'static str, &'a str>,
    pub(crate) headers: BTreeMap<String, String>,
    body: &'a [u8],
    /// Replaces `body`.
    stream: Option<&'a StreamedPart<'a>>,
    pub(crate) read_timeout: Option<Duration>,
}

impl<'a> Request<'a> {
    pub(crate) fn object(
        action: &'static str,
        method: Method,
        key: &'a str,
    ) -> Result<Self, Error> {
        check_key(key)?;
        Ok(Self { method, is_listing: false, query: BTreeMap::new(), ..Self::listing(action, key) })
    }

    pub(crate) fn listing(action: &'static str, prefix: &'a str) -> Self {
        Self {
            action,
            method: Method::Get,
            subject: prefix,
            is_listing: true,
            // XML cannot carry every character of a key.
            query: [("prefix", prefix), ("encoding-type", "url")].into(),
            headers: BTreeMap::new(),
            body: &[],
            stream: None,
            read_timeout: None,
        }
    }

    /// Every server verifies MD5, whereas older ones silently ignore the faster checksums.
    fn set_checksum(&mut self, md5: [u8; 16]) {
        let text = base64::engine::general_purpose::STANDARD.encode(md5);
        self.headers.insert("content-md5".into(), text);
    }

    /// Sets the body and its checksum.
    pub(crate) fn set_body(&mut self, body: &'a [u8]) {
        self.set_checksum(Md5::digest(body).into());
        self.body = body;
    }

    /// Sets a body that each attempt reads again.
    pub(crate) fn set_stream(&mut self, part: &'a StreamedPart<'a>) {
        self.set_checksum(part.checksum.md5());
        self.stream = Some(part);
    }
}

/// The failure of one attempt.
pub(crate) struct Failure {
    pub(crate) errno: i32,
    cause: String,
    is_transient: bool,
}

impl Failure {
    pub(crate) fn permanent(errno: i32, cause: impl Into<String>) -> Self {
        Self { errno, cause: cause.into(), is_transient: false }
    }

    pub(crate) fn transient(errno: i32, cause: impl Into<String>) -> Self {
        Self { errno, cause: cause.into(), is_transient: true }
    }

    pub(crate) fn malformed(cause: impl std::fmt::Display) -> Self {
        Self::permanent(libc::EPROTO, format!("the reply is not valid S3: {cause}"))
    }

    /// Classifies an error reply. The reply to HEAD has only a status.
    pub(crate) fn refusal(status: u16, refusal: &xml::Refusal) -> Self {
        let xml::Refusal { code, message } = refusal;
        let cause = match (code.as_str(), message.as_str()) {
            ("", _) => format!("HTTP status {status}"),
            (code, "") => code.to_owned(),
            (code, message) => format!("{code}: {}", message.trim_end_matches('.')),
        };
        let errno = match (status, code.as_str()) {
            (_, "RequestTimeout") | (408, _) => return Self::transient(libc::ETIMEDOUT, cause),
            (_, "InternalError" | "ServiceUnavailable" | "SlowDown" | "OperationAborted")
            // The body was damaged on its way.
            | (_, "BadDigest" | "IncompleteBody")
            | (429 | 500 | 502..=504 | 520..=599, _) => return Self::transient(libc::EIO, cause),
            (300..=399, _) => {
                let advice = "redirects are not followed, so check the endpoint and the region";
                return Self::permanent(libc::EREMOTE, format!("{cause}; {advice}"));
            }
            (_, "QuotaExceeded") | (507, _) => libc::ENOSPC,
            (_, "EntityTooLarge") | (413, _) => libc::EFBIG,
            (_, "KeyTooLongError") => libc::ENAMETOOLONG,
            (_, "AccessDenied" | "ExpiredToken" | "InvalidToken") | (401 | 403, _) => libc::EACCES,
            (_, "NoSuchUpload") | (404, _) => libc::ENOENT,
            (412 | 416, _) => libc::ESTALE,
            (405 | 501, _) => libc::ENOTSUP,
            (400, _) => libc::EINVAL,
            _ => libc::EIO,
        };
        Self::permanent(errno, cause)
    }
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Self {
        let tls = |error: &dyn std::fmt::Display| {
            // rustls has no variant for this error of its verifier.
            let advice = if error.to_string().contains("CaUsedAsEndEntity") {
                "the server presents a CA certificate as its own; it needs one with \
                 basicConstraints=CA:FALSE, which may be self-signed"
            } else {
                "check the endpoint, and set AWS_CA_BUNDLE if it has a private CA"
            };
            Self::permanent(libc::EPROTO, format!("TLS failed: {error}; {advice}"))
        };
        match error {
            ureq::Error::Timeout(_) => Self::transient(libc::ETIMEDOUT, "the server timed out"),
            ureq::Error::Rustls(error) => tls(&error),
            ureq::Error::Io(error) => match error.get_ref() {
                Some(inner) if inner.is::<rustls::Error>() => tls(inner),
                Some(inner) if let Some(source) = inner.downcast_ref::<Error>() => {
                    Self::permanent(source.errno, source.to_string())
                }
                _ if error.kind() == ErrorKind::UnexpectedEof => {
                    Self::transient(libc::EIO, "the server closed the connection")
                }
                _ => Self::transient(libc::EIO, error.to_string()),
            },
            ureq::Error::HostNotFound
            | ureq::Error::ConnectionFailed
            | ureq::Error::BodyStalled => Self::transient(libc::EIO, error.to_string()),
            _ => Self::permanent(libc::EPROTO, error.to_string()),
        }
    }
}

pub(crate) struct Client {
    pub(crate) agent: Agent,
    pub(crate) address: rusty_s3::Bucket,
    pub(crate) identity: Identity,
    pub(crate) max_attempts: Option<u32>,
}

impl Client {
    /// Repeats a request until `interpret` accepts its outcome, or a failure is final. A reply
    /// that reaches `interpret` has a status of 2xx.
    pub(crate) fn call<T>(
        &self,
        request: &Request<'_>,
        mut interpret: impl FnMut(Result<Reply, Failure>) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::new(self.max_attempts);
        loop {
            match interpret(self.attempt(request)) {
                Ok(value) => return Ok(value),
                Err(failure) if failure.is_transient && backoff.wait() => {}
                Err(failure) => return Err(self.error(request, &failure, backoff.failures())),
            }
        }
    }

    fn attempt(&self, request: &Request<'_>) -> Result<Reply, Failure> {
        let url = self.url(request);
        let mut headers = request.headers.clone();
        if let Some(credentials) = &self.identity.credentials {
            let signer =
                Signer { credentials, region: self.address.region(), time: jiff::Timestamp::now() };
            signer.sign(request.method, &url, &mut headers);
        }
        let mut builder =
            http::Request::builder().method(request.method.to_str()).uri(url.as_str());
        for (name, value) in headers {
            builder = builder.header(name, value);
        }
        if request.body.len() >= EXPECT_CONTINUE_BYTES || request.stream.is_some() {
            builder = builder.header("expect", "100-continue");
        }
        let mut reply = match request.method {
            _ if let Some(part) = request.stream => {
                let builder = builder.header("content-length", part.checksum.bytes());
                self.send(builder.body(SendBody::from_reader(&mut part.reader())), request)
            }
            Method::Put | Method::Post => self.send(builder.body(request.body), request),
            _ => self.send(builder.body(()), request),
        }?;
        if reply.status().is_success() {
            return Ok(reply);
        }
        let refusal = document(&mut reply).ok().and_then(|text| xml::refusal(&text));
        Err(Failure::refusal(reply.status().as_u16(), &refusal.unwrap_or_default()))
    }

    fn send(
        &self,
        message: http::Result<http::Request<impl AsSendBody>>,
        request: &Request<'_>,
    ) -> Result<Reply, ureq::Error> {
        let mut message = message?;
        if request.read_timeout.is_some() {
            let config = self.agent.configure_request(message);
            message = config.timeout_per_read(request.read_timeout).build();
        }
        self.agent.run(message)
    }

    fn url(&self, request: &Request<'_>) -> url::Url {
        let mut url =
            self.address.object_url(if request.is_listing { "" } else { request.subject });
        let encode = |(name, value): (_, &&str)| {
            format!("{name}={}", utf8_percent_encode(value, QUERY_ESCAPES))
        };
        let query = request.query.iter().map(encode).collect::<Vec<_>>().join("&");
        url.set_query(Some(query.as_str()).filter(|query| !query.is_empty()));
        url
    }

    fn error(&self, request: &Request<'_>, failure: &Failure, attempts: u32) -> Error {
        let mut message = format!(
            "cannot {} s3://{}/{} at {}: {}",
            request.action,
            self.address.name(),
            request.subject,
            self.address.base_url().origin().ascii_serialization(),
            self.without_secrets(&failure.cause),
        );
        if failure.is_transient && attempts > 1 {
            message += &format!(" ({attempts} attempts)");
        }
        let Identity { credentials, source } = &self.identity;
        match (failure.errno, credentials) {
            (libc::EACCES, Some(_)) => message += &format!("; the keys came from {source}"),
            (libc::EACCES, None) => {
                message += &format!(
                    "; the request was anonymous, because no credentials were found: set \
                     AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add keys to {source}"
                );
            }
            _ => {}
        }
        Error::new(failure.errno, printable(&message))
    }

    /// A server or a library may quote the request in its message.
    fn without_secrets(&self, cause: &str) -> String {
        let credentials = self.identity.credentials.iter();
        let secrets = credentials.flat_map(|keys| [Some(keys.secret()), keys.token()]).flatten();
        let cause = secrets.fold(cause.to_owned(), |cause, secret| cause.replace(secret, "..."));
        let words =
            cause.split(' ').map(|word| if word.contains("Signature=") { "..." } else { word });
        words.collect::<Vec<_>>().join(" ").chars().take(500).collect()
    }
}

pub(crate) fn header<'a>(reply: &'a Reply, name: &str) -> Option<&'a str> {
    reply.headers().get(name)?.to_str().ok()
}

/// Appends at most `limit` bytes of the body to `bytes`.
pub(crate) fn read(reply: &mut Reply, limit: u64, bytes: &mut Vec<u8>) -> Result<(), Failure> {
    reply.body_mut().as_reader().take(limit).read_to_end(bytes).map_err(ureq::Error::from)?;
    Ok(())
}

/// Reads a whole XML body, which also returns the connection to the pool.
fn document(reply: &mut Reply) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    read(reply, DOCUMENT_BYTES_MAX + 1, &mut bytes)?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(Failure::malformed("it is larger than 8 MiB"));
    }
    String::from_utf8(bytes).map_err(|_| Failure::malformed("it is not UTF-8"))
}

/// Reads the body of a successful reply. A server that has already sent the status 200 reports a
/// failure in the body.
pub(crate) fn result(reply: &mut Reply) -> Result<String, Failure> {
    let text = document(reply)?;
    xml::refusal(&text).map_or(Ok(text), |refusal| Err(Failure::refusal(200, &refusal)))
}
