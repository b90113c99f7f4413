//! Multipart uploads.

use std::collections::BTreeMap;
use std::time::Duration;

use md5::{Digest, Md5};
use rusty_s3::Method;

use crate::bucket::{removed, stored_etag};
use crate::client::{self, Failure, Request};
use crate::names::metadata_headers;
use crate::object::{SECOND_NS, unquoted};
use crate::{Bucket, Error, StreamedPart, check_key, xml};

const PARTS_MAX: usize = 10_000;
/// Some servers are silent while they join the parts.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(600);

/// A multipart upload that can be continued.
pub struct UnfinishedUpload {
    /// Its id.
    pub id: String,
    /// The ETags of its parts, by their numbers.
    pub etags: BTreeMap<u16, String>,
}

impl Bucket {
    /// Starts a multipart upload, and returns its id. An existing object stays until the upload
    /// is completed. `metadata` has the limits of [`put`](Self::put).
    pub fn begin_upload(
        &self,
        key: &str,
        metadata: &BTreeMap<String, String>,
    ) -> Result<String, Error> {
        let mut request = Request::object("start the upload of", Method::Post, key)?;
        request.query.insert("uploads", "");
        request.headers.extend(metadata_headers(metadata)?);
        self.client.call(&request, |reply| {
            xml::upload_id(&client::result(&mut reply?)?).map_err(Failure::malformed)
        })
    }

    /// Uploads the part `number`, from 1 to 10,000, and returns its ETag. The server verifies a
    /// checksum of `data`. Every part but the last needs at least 5 MiB.
    pub fn put_part(
        &self,
        key: &str,
        upload: &str,
        number: u16,
        data: &[u8],
    ) -> Result<String, Error> {
        let mut request = upload_request("write a part of", Method::Put, key, upload)?;
        request.set_body(data);
        self.send_part(request, key, number)
    }

    /// Like [`put_part`](Self::put_part), for a part that is not in memory.
    pub fn put_streamed_part(
        &self,
        key: &str,
        upload: &str,
        number: u16,
        part: &StreamedPart<'_>,
    ) -> Result<String, Error> {
        let mut request = upload_request("write a part of", Method::Put, key, upload)?;
        request.set_stream(part);
        self.send_part(request, key, number)
    }

    fn send_part(&self, request: Request<'_>, key: &str, number: u16) -> Result<String, Error> {
        check_part_number(key, number.into())?;
        let number = number.to_string();
        let mut request = request;
        request.query.insert("partNumber", &number);
        self.client.call(&request, |reply| stored_etag(reply?))
    }

    /// Creates or replaces the object atomically. `etags` are those of the parts 1, 2 and so on.
    pub fn complete_upload(&self, key: &str, upload: &str, etags: &[String]) -> Result<(), Error> {
        check_part_number(key, etags.len())?;
        let body = xml::part_list(etags);
        let mut request = upload_request("complete the upload of", Method::Post, key, upload)?;
        request.headers.insert("content-type".into(), "application/xml".into());
        request.set_body(body.as_bytes());
        request.read_timeout = Some(COMPLETION_TIMEOUT);
        let mut attempts = 0;
        let outcome = self.client.call(&request, |reply| {
            attempts += 1;
            // After the status 200, a body that is cut short leaves the outcome unknown.
            xml::completion(&client::result(&mut reply?)?)
                .map_err(|cause| Failure::transient(libc::EIO, format!("invalid reply: {cause}")))
        });
        match outcome {
            // An attempt whose reply was lost may have completed the upload.
            Err(error) if error.errno == libc::ENOENT && attempts > 1 => {
                let found = self.head(key)?.map(|object| object.etag);
                if found.is_some() && found == joined_etag(etags) { Ok(()) } else { Err(error) }
            }
            outcome => outcome,
        }
    }

    /// Discards an upload and its parts. It is not an error if the upload does not exist.
    pub fn abort_upload(&self, key: &str, upload: &str) -> Result<(), Error> {
        self.client
            .call(&upload_request("abort the upload of", Method::Delete, key, upload)?, removed)
    }

    /// Discards the unfinished uploads of exactly this key that began at or after `since_ns`, in
    /// nanoseconds since 1970. The server's clock decides, to the second. If the server does
    /// not report when an upload began, its oldest part counts, and an upload without parts stays.
    pub fn abort_uploads(&self, key: &str, since_ns: i64) -> Result<(), Error> {
        self.visit_uploads(key, since_ns, |id| self.abort_upload(key, id))
    }

    /// The upload that [`abort_uploads`](Self::abort_uploads) would discard, if there is exactly one.
    pub fn unfinished_upload(
        &self,
        key: &str,
        since_ns: i64,
    ) -> Result<Option<UnfinishedUpload>, Error> {
        let mut ids = Vec::new();
        self.visit_uploads(key, since_ns, |id| {
            ids.push(id.to_owned());
            Ok(())
        })?;
        let [id] = &ids[..] else { return Ok(None) };
        let mut etags = BTreeMap::new();
        loop {
            let marker = etags.keys().next_back().map(u16::to_string);
            let mut request = upload_request("list the parts of", Method::Get, key, id)?;
            request.query.extend(marker.as_deref().map(|marker| ("part-number-marker", marker)));
            let known = etags.len();
            etags.extend(self.client.call(&request, |reply| {
                xml::parts(&client::result(&mut reply?)?).map_err(Failure::malformed)
            })?);
            if etags.len() == known {
                return Ok(Some(UnfinishedUpload { id: id.clone(), etags }));
            }
        }
    }

    fn visit_uploads(
        &self,
        key: &str,
        since_ns: i64,
        mut visit: impl FnMut(&str) -> Result<(), Error>,
    ) -> Result<(), Error> {
        check_key(key)?;
        let since_ns = since_ns.saturating_sub(since_ns.rem_euclid(SECOND_NS));
        let mut marker: Option<(String, String)> = None;
        loop {
            let mut request = Request::listing("list the uploads of", key);
            request.query.insert("uploads", "");
            // SeaweedFS confirms the encoding of this listing, but does not apply it.
            if !key.contains(char::is_control) {
                request.query.remove("encoding-type");
            }
            if let Some((key, upload)) = &marker {
                request.query.extend([("key-marker", key.as_str()), ("upload-id-marker", upload)]);
            }
            let page = self.client.call(&request, |reply| {
                let page =
                    xml::uploads(&client::result(&mut reply?)?).map_err(Failure::malformed)?;
                if page.next.is_some() && page.next == marker {
                    return Err(Failure::malformed("the listing does not advance"));
                }
                Ok(page)
            })?;
            for upload in page.uploads.iter().filter(|upload| upload.key == key) {
                if self.start_ns(upload)?.is_some_and(|start_ns| start_ns >= since_ns) {
                    visit(&upload.id)?;
                }
            }
            marker = page.next;
            if marker.is_none() {
                return Ok(());
            }
        }
    }

    fn start_ns(&self, upload: &xml::Upload) -> Result<Option<i64>, Error> {
        if upload.initiated_ns.is_some() {
            return Ok(upload.initiated_ns);
        }
        let request = upload_request("list the parts of", Method::Get, &upload.key, &upload.id)?;
        self.client.call(&request, |reply| match reply {
            Err(failure) if failure.errno == libc::ENOENT => Ok(None),
            reply => xml::oldest_part_ns(&client::result(&mut reply?)?).map_err(Failure::malformed),
        })
    }
}

/// Without an upload id, a server could take the request as one to replace or delete the object.
fn upload_request<'a>(
    action: &'static str,
    method: Method,
    key: &'a str,
    upload: &'a str,
) -> Result<Request<'a>, Error> {
    if upload.is_empty() {
        return Err(Error::invalid(format!("cannot {action} {key:?}: the upload id is empty")));
    }
    let mut request = Request::object(action, method, key)?;
    request.query.insert("uploadId", upload);
    Ok(request)
}

fn check_part_number(key: &str, number: usize) -> Result<(), Error> {
    if (1..=PARTS_MAX).contains(&number) {
        return Ok(());
    }
    Err(Error::invalid(format!("the upload of {key:?} must have 1 to 10,000 parts, not {number}")))
}

/// The ETag of a multipart object: the MD5 of its parts' MD5s, and their number.
fn joined_etag(etags: &[String]) -> Option<String> {
    let mut hash = Md5::new();
    for etag in etags {
        hash.update(u128::from_str_radix(unquoted(etag), 16).ok()?.to_be_bytes());
    }
    Some(format!("{:032x}-{}", u128::from_be_bytes(hash.finalize().into()), etags.len()))
}
