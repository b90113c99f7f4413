//! Operations on whole objects.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use jiff::fmt::rfc2822::DateTimeParser;
use rusty_s3::Method;

use crate::client::{self, Client, Failure, Reply, Request, header};
use crate::connections::{STALL_TIMEOUT, agent};
use crate::names::{METADATA_PREFIX, metadata_headers};
use crate::object::{unquoted, whole_seconds_ns};
use crate::profile::{Profile, process_environment};
use crate::{Error, Location, Object, Page, xml};

/// A bucket and a pool of connections to its server. Any number of threads may share it.
pub struct Bucket {
    pub(crate) client: Client,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Bucket({})", self.client.address.base_url())
    }
}

impl Bucket {
    /// Finds the settings and credentials, without using the network. If there are no
    /// credentials, requests are anonymous.
    pub fn open(location: &Location) -> Result<Self, Error> {
        Self::open_with(location, &process_environment())
    }

    /// Like [`open`](Self::open), but takes `HOME` and the AWS variables from `environment`.
    pub fn open_with(
        location: &Location,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let profile = Profile::load(location.profile.as_deref(), environment)?;
        let address = location.address(&profile)?;
        let (identity, max_attempts) = (profile.identity()?, profile.max_attempts()?);
        let is_https = address.base_url().scheme() == "https";
        let agent = agent(is_https, profile.ca_bundle().as_deref(), STALL_TIMEOUT)?;
        Ok(Self { client: Client { agent, address, identity, max_attempts } })
    }

    /// Lists the objects whose keys start with `prefix`, at any depth. `token` is the
    /// [`next`](Page::next) of the previous page.
    pub fn list(&self, prefix: &str, token: Option<&str>) -> Result<Page, Error> {
        let mut request = Request::listing("list", prefix);
        request.query.extend([("list-type", "2"), ("max-keys", "1000")]);
        request.query.extend(token.map(|token| ("continuation-token", token)));
        self.client.call(&request, |reply| {
            let mut page = xml::page(&client::result(&mut reply?)?).map_err(Failure::malformed)?;
            if token.is_some() && page.next.as_deref() == token {
                return Err(Failure::malformed("the listing does not advance"));
            }
            // A server that normalises the prefix lists other keys.
            page.objects.retain(|object| object.key.starts_with(prefix));
            Ok(page)
        })
    }

    /// Returns an object's attributes, or `None` if the object or the bucket does not exist.
    pub fn head(&self, key: &str) -> Result<Option<Object>, Error> {
        self.client.call(&Request::object("look up", Method::Head, key)?, |reply| match reply {
            Err(failure) if failure.errno == libc::ENOENT => Ok(None),
            reply => {
                let mut reply = reply?;
                client::result(&mut reply)?;
                attributes(key, &reply).map(Some)
            }
        })
    }

    /// Returns exactly the bytes in `range`. Fails with `ESTALE` if the object no longer has this
    /// `etag`, or ends before the range does. A missing object gives `ENOENT` or
    /// `ESTALE`, depending on the server. An empty range sends no request.
    pub fn get(&self, key: &str, etag: &str, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let mut request = Request::object("read", Method::Get, key)?;
        let etag = unquoted(etag);
        if range.start == range.end {
            return Ok(Vec::new());
        }
        if range.start > range.end || etag.is_empty() {
            let cause = if etag.is_empty() { "it has no ETag" } else { "the range is reversed" };
            return Err(Error::invalid(format!("cannot read the object {key:?}: {cause}")));
        }
        let length = range.end - range.start;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(usize::try_from(length).unwrap_or(usize::MAX)).map_err(|_| {
            Error::new(libc::ENOMEM, format!("cannot allocate {length} bytes to read {key:?}"))
        })?;
        request.headers.insert("if-match".into(), format!("\"{etag}\""));
        request.headers.insert("range".into(), format!("bytes={}-{}", range.start, range.end - 1));
        self.client.call(&request, |reply| {
            let mut reply = reply?;
            check_range(&reply, etag, &range)?;
            bytes.clear();
            // Reading to the end of the body returns the connection to the pool.
            client::read(&mut reply, length + 1, &mut bytes)?;
            if bytes.len() as u64 != length {
                return Err(Failure::transient(libc::EIO, "the reply has the wrong length"));
            }
            Ok(())
        })?;
        Ok(bytes)
    }

    /// Creates or replaces an object atomically. The server verifies a checksum of `data`.
    ///
    /// The names in `metadata` are lower case, and its values are printable ASCII. Together they
    /// have at most 2,048 bytes.
    pub fn put(
        &self,
        key: &str,
        metadata: &BTreeMap<String, String>,
        data: &[u8],
    ) -> Result<(), Error> {
        let mut request = Request::object("write", Method::Put, key)?;
        request.headers.extend(metadata_headers(metadata)?);
        request.set_body(data);
        self.client.call(&request, |reply| stored_etag(reply?).map(drop))
    }

    /// Deletes an object. It is not an error if the object does not exist.
    pub fn delete(&self, key: &str) -> Result<(), Error> {
        self.client.call(&Request::object("delete", Method::Delete, key)?, removed)
    }
}

/// Requires an ETag, so that the status 200 of another web server does not pass for stored data.
pub(crate) fn stored_etag(mut reply: Reply) -> Result<String, Failure> {
    client::result(&mut reply)?;
    let etag = header(&reply, "etag").map(unquoted).filter(|etag| !etag.is_empty());
    etag.map(str::to_owned).ok_or_else(|| Failure::malformed("it has no ETag"))
}

/// A retry after a lost reply finds nothing to remove.
pub(crate) fn removed(reply: Result<Reply, Failure>) -> Result<(), Failure> {
    match reply {
        Err(failure) if failure.errno == libc::ENOENT => Ok(()),
        reply => client::result(&mut reply?).map(drop),
    }
}

fn content_length(reply: &Reply) -> Option<u64> {
    header(reply, "content-length")?.parse().ok()
}

fn attributes(key: &str, reply: &Reply) -> Result<Object, Failure> {
    let modified = header(reply, "last-modified")
        .and_then(|text| DateTimeParser::new().parse_timestamp(text).ok())
        .ok_or_else(|| Failure::malformed("it has no valid Last-Modified"))?;
    let metadata = reply.headers().iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
        Some((name.to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
    });
    Ok(Object {
        key: key.to_owned(),
        size: content_length(reply)
            .ok_or_else(|| Failure::malformed("it has no Content-Length"))?,
        etag: unquoted(header(reply, "etag").unwrap_or_default()).to_owned(),
        modified_ns: whole_seconds_ns(modified),
        metadata: metadata.collect(),
    })
}

/// A server or a cache may ignore `If-Match` or `Range`.
fn check_range(reply: &Reply, etag: &str, range: &Range<u64>) -> Result<(), Failure> {
    if header(reply, "etag").is_some_and(|found| unquoted(found) != etag) {
        return Err(Failure::permanent(libc::ESTALE, "the object has changed"));
    }
    let sent = match header(reply, "content-range") {
        Some(text) => parse_content_range(text),
        None => content_length(reply).filter(|_| reply.status() == 200).map(|length| 0..length),
    };
    match sent {
        Some(sent) if sent == *range => Ok(()),
        Some(sent) if sent.start == range.start && sent.end < range.end => {
            Err(Failure::permanent(libc::ESTALE, format!("the object has only {} bytes", sent.end)))
        }
        _ => Err(Failure::malformed("it does not have the requested range")),
    }
}

fn parse_content_range(text: &str) -> Option<Range<u64>> {
    let (first, last) = text.strip_prefix("bytes ")?.split_once('/')?.0.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?)
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(fuzz_content_ranges, ["bytes 0-9/100"], |text: text| {
        parse_content_range(text).is_some()
    });
}
